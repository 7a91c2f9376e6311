"""The embedded log is the model of a cluster: the same operations must have the same outcomes."""

import pytest

from corfu.client.settings import ClientSettings
from corfu.sequencer.settings import SequencerSettings
from tests.sim.archive.cluster import ArchiveScenario
from tests.sim.embedded.logs import Folder
from tests.sim.embedded.operations import SETTLE_S, Session, operations
from tests.size import sized

OPERATIONS = 60

CLIENT = ClientSettings(cache_bytes=0)
"""A client's cache may keep a record that another client has deleted."""

SEQUENCER = SequencerSettings(hole_sweep_s=SETTLE_S / 3)
"""A new stream's history begins at the last closed offset, which must therefore be the tail."""

KNOWN_DIFFERENCES = {238: "a queue's table holds back only the start of an embedded log"}


def on_embedded_log(steps, seed):
    async def run(folder):
        async def open_clients():
            return [await folder.log()] * 2

        return await Session(open_clients).run(steps)

    return Folder(seed=seed).play(run)


def on_cluster(steps, seed):
    async def run(scenario):
        async def open_clients():
            return [await scenario.log() for _ in range(2)]

        await scenario.archive_on(hot_s=3600, hot_bytes=1 << 30)
        return await Session(open_clients).run(steps)

    return ArchiveScenario(seed=seed, client=CLIENT, sequencer=SEQUENCER).play(run)


def first_difference(steps, seed):
    outcomes = zip(steps, on_embedded_log(steps, seed), on_cluster(steps, seed), strict=True)
    return next(((n, *each) for n, each in enumerate(outcomes) if each[1] != each[2]), None)


@pytest.mark.sized
@pytest.mark.parametrize("seed", range(sized(1, 5, 300)))
def test_random_operations_have_equal_outcomes(seed, request):
    if reason := KNOWN_DIFFERENCES.get(seed):
        request.applymarker(pytest.mark.xfail(reason=reason, strict=True))
    assert first_difference(operations(seed, OPERATIONS), seed) is None
