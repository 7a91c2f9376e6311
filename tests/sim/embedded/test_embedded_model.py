"""The embedded log is the model of a cluster: the same operations must have the same outcomes."""

import asyncio

import pytest

from corfu.client.settings import ClientSettings
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.lab.sim.fault.base import restart_if_running
from tests.sim.archive.cluster import ArchiveScenario
from tests.sim.embedded.logs import Folder
from tests.sim.embedded.operations import SETTLE_S, Failure, Operation, Session, operations
from tests.size import sized

OPERATIONS = 60
ARCHIVERS_REPORT_S = 3

CLIENT = ClientSettings(cache_bytes=0)
"""A client's cache may keep a record that another client has deleted."""

SEQUENCER = SequencerSettings(hole_sweep_s=SETTLE_S / 3)
"""The leader closes all offsets during a pause."""


def on_embedded_log(steps, seed):
    async def run(folder):
        async def open_clients():
            return [await folder.log()] * 2

        return await Session(open_clients).run(steps)

    return Folder(seed=seed).play(run)


def on_cluster(steps, seed):
    async def run(scenario):
        async def open_clients():
            # Like an embedded log that is opened again, a new leader has no write marks.
            for replica in scenario.replicas:
                restart_if_running(replica)
            # Until the archivers have reported to it, idle timeouts would end reads of old records.
            await asyncio.sleep(ARCHIVERS_REPORT_S)
            return [await scenario.log() for _ in range(2)]

        await scenario.archive_on(hot_s=3600, hot_bytes=1 << 30)
        return await Session(open_clients).run(steps)

    return ArchiveScenario(seed=seed, client=CLIENT, sequencer=SEQUENCER).play(run)


def first_difference(steps, seed):
    outcomes = zip(steps, on_embedded_log(steps, seed), on_cluster(steps, seed), strict=True)
    for number, (step, expected, found) in enumerate(outcomes):
        if found != expected:
            return number, step, expected, found
    return None


@pytest.mark.sized
@pytest.mark.parametrize("seed", range(sized(1, 5, 300)))
def test_random_operations_have_equal_outcomes(seed):
    assert first_difference(operations(seed, OPERATIONS), seed) is None


@pytest.mark.more
@pytest.mark.rule("creation-follows-tokens")
def test_trim_just_before_the_creation_of_a_stream_leaves_its_history_whole():
    steps = [
        Operation("append", 0, ([("a", "v0", None)],)),
        Operation("append", 0, ([("b", "v1", "k0")],), pauses=False),
        Operation("trim_log", 0, (1,)),
        Operation("transact", 0, ("t", "b", "k0", "v2")),
    ]
    assert not isinstance(on_cluster(steps, 1)[-1][1], Failure)
    assert first_difference(steps, 1) is None


@pytest.mark.more
@pytest.mark.parametrize("failure", ["retry", None])
def test_erased_job_holds_back_a_trim_in_both_logs(failure):
    work = Operation("work", 1, ("q", ("a",), None, failure or "ack"))
    append = Operation("append", 0, ([("a", "v0", "k0")],))
    steps = [
        *((append, work) if failure else (work, append)),
        Operation("erase", 0, ("a", "k0", "latest")),
        Operation("trim_log", 1, ("latest",)),
        Operation("replay", 1, ("q",)),
    ]
    assert first_difference(steps, 1) is None


@pytest.mark.more
def test_rows_of_batches_and_concurrent_puts_expire_in_both_logs():
    steps = [
        Operation("append", 0, ([("a", f"v{number}", "k0") for number in range(5)],)),
        Operation("put_all", 0, ("t", {"k1": "v5", "k2": "v6"})),
        Operation("project", 1, ("p", ("a",), None, "t", 3)),
        Operation("expire", 0, ("t", "k1", "v7")),
        Operation("scan", 1, ("t", None, None)),
    ]
    outcomes = on_embedded_log(steps, 1)
    assert outcomes[3][1] == [(b"k1", b"v7")]
    assert on_cluster(steps, 1) == outcomes


@pytest.mark.more
def test_reads_of_several_rows_and_records_are_equal_in_both_logs():
    steps = [
        Operation("watch", 0, ("t", "k1", "v0")),
        Operation("append", 0, ([("a", f"v{number}", "k0") for number in range(1, 6)],)),
        Operation("put", 0, ("t", "k2", "v6")),
        Operation("purge", 0, (None,)),
        Operation("rows", 1, ("t", "k2")),
        Operation("last", 1, ("a", "k0")),
        Operation("watch", 1, ("t", "k0", "v7")),
    ]
    outcomes = on_embedded_log(steps, 1)
    assert outcomes[0][0][0] == ([], (b"k1", b"v0"))
    assert outcomes[4][1][1] == [None, b"v6", b"v0k1", b"v6", None]
    assert [len(records) for records in outcomes[5][0]] == [0, 3, 5]
    assert outcomes[6][0][0] == ([(b"k1", b"v0k1"), (b"k2", b"v6")], (b"k0", b"v7"))
    assert on_cluster(steps, 1) == outcomes
