"""The embedded log is the model of a cluster: the same operations must have the same outcomes."""

import pytest

from corfu.client.settings import ClientSettings
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.lab.sim.fault.base import restart_if_running
from tests.sim.archive.cluster import ArchiveScenario
from tests.sim.embedded.logs import Folder
from tests.sim.embedded.operations import SETTLE_S, Failure, Operation, Session, operations
from tests.size import sized

OPERATIONS = 60

CLIENT = ClientSettings(cache_bytes=0)
"""A client's cache may keep a record that another client has deleted."""

SEQUENCER = SequencerSettings(hole_sweep_s=SETTLE_S / 3)
"""The leader closes all offsets during a pause, so the session knows which ones are unclosed."""

KNOWN_DIFFERENCES = {146: "an erased job holds back a trim only in a cluster"}


def on_embedded_log(steps, seed):
    async def run(folder):
        async def open_clients():
            return [await folder.log()] * 2

        return await Session(open_clients).run(steps)

    return Folder(seed=seed).play(run)


def on_cluster(steps, seed):
    """Return the outcomes, and `Session.may_refuse`."""

    async def run(scenario):
        async def open_clients():
            # Like an embedded log that is opened again, a new leader has no write marks.
            for replica in scenario.replicas:
                restart_if_running(replica)
            return [await scenario.log() for _ in range(2)]

        await scenario.archive_on(hot_s=3600, hot_bytes=1 << 30)
        session = Session(open_clients)
        return await session.run(steps), session.may_refuse

    return ArchiveScenario(seed=seed, client=CLIENT, sequencer=SEQUENCER).play(run)


def first_difference(steps, seed):
    of_cluster, may_refuse = on_cluster(steps, seed)
    outcomes = zip(steps, on_embedded_log(steps, seed), of_cluster, strict=True)
    for number, (step, expected, found) in enumerate(outcomes):
        if found == expected:
            continue
        if step in may_refuse and not isinstance(expected[1], Failure):
            # Only the embedded log has committed, so the later outcomes cannot be compared.
            return first_difference(steps[:number] + steps[number + 1 :], seed)
        return number, step, expected, found
    return None


@pytest.mark.sized
@pytest.mark.parametrize("seed", range(sized(1, 5, 300)))
def test_random_operations_have_equal_outcomes(seed, request):
    if reason := KNOWN_DIFFERENCES.get(seed):
        request.applymarker(pytest.mark.xfail(reason=reason, strict=True))
    assert first_difference(operations(seed, OPERATIONS), seed) is None


@pytest.mark.more
@pytest.mark.parametrize("pauses", [False, True])
def test_cluster_refuses_a_history_only_if_its_stream_began_among_unclosed_offsets(pauses):
    transaction = Operation("transact", 0, ("t", "b", "k0", "v2"))
    steps = [
        Operation("append", 0, ([("a", "v0", None)],)),
        Operation("append", 0, ([("b", "v1", "k0")],), pauses),
        Operation("trim_log", 0, (1,)),
        transaction,
    ]
    assert on_cluster(steps, 1)[1] == ([] if pauses else [transaction])
    assert first_difference(steps, 1) is None
