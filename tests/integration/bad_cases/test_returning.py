"""A removed unit that returns with a superseded value, and a disk that is wiped twice."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

import corfu
from corfu.client.settings import ClientSettings
from corfu.messages import StatusIs
from corfu.types import State, UnitId
from tests.integration.bad_cases.clients import Clients, judge
from tests.integration.bad_cases.unit_contents import above, held
from tests.integration.redundancy import leader_process, status_of, whole
from tests.integration.running import DEADLINE_S, local_cluster

pytestmark = [pytest.mark.processes, pytest.mark.more]

HEAD, MIDDLE, TAIL = 1, 2, 3

CHAIN_WRITES = ClientSettings(spread_path_s=math.inf, relay_when_stalling=False)
"""On a busy machine, a default client may also offer its entry to the tail unit."""

FAILURE_TIMEOUTS = ("unit_dead_s=5", "second_dead_s=10")
"""If the paused unit were dropped while the head lives, the head would complete the write."""


def _lists(status: StatusIs, unit: int) -> bool:
    return any(each.id == unit for each in status.layout.units)


async def test_returning_unit_never_serves_its_superseded_value(
    tmp_path: Path,
) -> None:
    async with local_cluster(
        tmp_path / "log", chains=1, replicas=3, failover=True, settings=FAILURE_TIMEOUTS
    ) as cluster:
        before = (await status_of(cluster)).layout.unit(UnitId(HEAD)).incarnation
        async with (
            corfu.connect(cluster.cluster) as log,
            Clients(cluster, working=False, settings=CHAIN_WRITES) as quiet,
        ):
            for _ in range(20):
                await quiet.append()
            head, middle = (cluster.process("storage", id_) for id_ in (HEAD, MIDDLE))
            middle.pause()
            at = await log.tail(timeout=DEADLINE_S)
            assert await quiet.append(1.0) is None, "it was not acknowledged"
            assert await above(cluster, HEAD, at, DEADLINE_S) == at + 1
            lost = (await held(cluster, HEAD, at, at + 1))[at]
            assert lost.state is State.DATA
            await head.kill()
            # Also what waits in its socket is gone with it: nobody else has seen the value.
            await middle.kill()
            await cluster.restart(middle)
            # No trims: what the units hold at the offset is to be seen in the end.
            async with Clients(cluster, trims=False) as clients:
                await status_of(cluster, lambda status: not _lists(status, HEAD))
                # What only the old head held is decided without it.
                assert await log.fill(at, timeout=DEADLINE_S) is State.JUNK
                await clients.more(50)
                await cluster.restart(head)
                status = await whole(cluster)
                await clients.more(50)
            assert status.layout.unit(UnitId(HEAD)).incarnation != before
            for unit in (HEAD, MIDDLE, TAIL):
                assert (await held(cluster, unit, at, at + 1))[at].state is State.JUNK
            with pytest.raises(corfu.JunkError):
                await log.read(at, timeout=DEADLINE_S)
        await judge(cluster, quiet.history + clients.history)


async def test_disk_wiped_and_wiped_again_on_the_same_address_during_a_failover(
    tmp_path: Path,
) -> None:
    async with local_cluster(tmp_path / "log", chains=1, replicas=3, failover=True) as cluster:
        before = (await status_of(cluster)).layout.unit(UnitId(MIDDLE)).incarnation
        async with Clients(cluster) as clients:
            leader = await leader_process(cluster)
            unit = cluster.process("storage", MIDDLE)
            for _ in range(2):
                await unit.kill()
                await cluster.reformat(unit)
                unit = await cluster.restart(unit)
                # The first of the two is just about to be met by this leader.
                await leader.kill()
            await clients.more()
            await cluster.restart(leader)
            status = await whole(cluster)
            await clients.more(50)
        assert status.layout.unit(UnitId(MIDDLE)).incarnation != before
        assert unit.status is None
        await judge(cluster, clients.history)
