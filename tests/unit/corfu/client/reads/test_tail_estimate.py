"""Reading without a leader, up to the tail that replicas estimate from the units."""

from __future__ import annotations

import pytest

from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.log import EARLIEST, Edge, Place
from corfu.messages import (
    GetStatus,
    GetTail,
    Message,
    NotLeader,
    ReplicaRole,
    StatusIs,
    UnitStatus,
)
from corfu.types import Address, Offset, Position, Slot, SyncMode
from tests.unit.corfu.client_world import (
    DROP,
    REPLICAS,
    Drop,
    FakeCluster,
    Script,
    filled_cluster,
    run,
)


def status(cluster: FakeCluster, message: GetStatus, local_tails: tuple[int, ...]) -> StatusIs:
    layout, mark = cluster.layout, Offset(cluster.trim_mark)
    units = tuple(
        UnitStatus(
            unit.id, unit.incarnation, unit.address, 1, layout.epoch, restarted=False, doubt=False,
            frozen=False, local_tail=Offset(tail), free_bytes=1, sync=SyncMode.ALWAYS,
        )
        for unit, tail in zip(layout.units, local_tails, strict=False)
    )  # fmt: skip
    member = layout.replicas[0]
    return StatusIs(
        request=message.request, replica=member.id, incarnation=member.incarnation,
        role=ReplicaRole.ELECTING, votes=True, granting=False, ballot=layout.leader.ballot,
        leader=None, leader_heard_ms=None, chosen_until=Slot(9), applied=Slot(9), snapshot=Slot(0),
        layout=layout, pending_epoch=None, tail=None, reserved_until=Offset(100),
        closed_until=mark, trim_mark=mark, lost=(), units=units, gone=(), replicas=(),
        wanted_chains=2, wanted_replicas=2, rebuilds=(), goals=(), drained=(),
    )  # fmt: skip


def one_replica_left(cluster: FakeCluster, *local_tails: int) -> Script:
    """Return a script under which one replica replies, and it is not the leader."""

    async def script(to: Address, message: Message) -> Message | Drop | None:
        if to in REPLICAS[1:]:
            return DROP
        if isinstance(message, GetTail):
            return NotLeader(message.request, cluster.layout.epoch, None)
        if isinstance(message, GetStatus):
            return status(cluster, message, local_tails)
        return None

    return script


def test_tail_estimate_without_a_leader_follows_the_last_stored_entry() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        cluster.script = one_replica_left(cluster, 3, 20, 7)
        began = cluster.now()
        assert await log.tail(linearizable=False) == 20
        assert cluster.now() - began < 3
        # An offset that was never reserved was not granted, whatever a unit reports.
        cluster.script = one_replica_left(cluster, 2**40)
        assert await log.tail(linearizable=False) == 100
        with pytest.raises(UnavailableError, match="confirmed"):
            await log.tail(timeout=5)

    run(test, filled_cluster(20))


def test_scan_to_a_known_end_needs_no_leader() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        cluster.script = one_replica_left(cluster, 20)
        with pytest.raises(UnavailableError):
            await anext(log.scan(timeout=5))
        end = await log.tail(linearizable=False)
        began = cluster.now()
        for stop, count in ((end, 20), (Position(Offset(4), 1), 5), (Position(Offset(4), 0), 4)):
            assert len([record async for record in log.scan(EARLIEST, stop)]) == count
        assert cluster.now() - began < 5

    run(test, filled_cluster(20))


def test_scan_to_an_end_that_units_hold_needs_no_leader() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        cluster.script = one_replica_left(cluster, 20)
        assert len([record async for record in log.scan(5, 12, timeout=5)]) == 7
        with pytest.raises(UnavailableError, match="confirmed"):
            await anext(log.scan(5, 21, timeout=5))

    run(test, filled_cluster(20))


@pytest.mark.parametrize("start", [EARLIEST, 15, Position(Offset(15), 0)])
def test_follow_from_what_units_hold_needs_no_leader(start: Place | Edge) -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        cluster.script = one_replica_left(cluster, 20)
        following = log.follow(start)
        count = 20 if start is EARLIEST else 5
        assert [(await anext(following)).data for _ in range(count)][-1] == b"19"
        assert cluster.now() < 10

    run(test, filled_cluster(20))


def test_seek_of_a_time_that_units_hold_needs_no_leader() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        cluster.script = one_replica_left(cluster, 20)
        assert await log.seek(0, timeout=5) == 0
        # It is unknown whether a later entry has an older timestamp.
        with pytest.raises(UnavailableError, match="confirmed"):
            await log.seek(10**9, timeout=5)

    run(test, filled_cluster(20))


def test_tail_is_unavailable_if_no_replica_replies() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        async def nobody(to: Address, message: Message) -> Message | Drop | None:
            return DROP

        cluster.script = nobody
        with pytest.raises(UnavailableError, match="no replica"):
            await log.tail(linearizable=False, timeout=4)

    run(test)
