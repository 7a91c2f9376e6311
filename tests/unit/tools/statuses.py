"""Test helpers: the status replies of a small cluster's replicas."""

from __future__ import annotations

from corfu.cluster.layout import Layout, Leader, Replica, Segment, Unit
from corfu.messages import ReplicaRole, StatusIs, UnitStatus
from corfu.types import (
    NO_INCARNATION,
    Address,
    Ballot,
    ClusterId,
    Epoch,
    Offset,
    ReplicaId,
    RequestId,
    Slot,
    SyncMode,
    UnitId,
)

BALLOT = Ballot(1, ReplicaId(1))

REPLICAS = tuple(
    Replica(ReplicaId(i), NO_INCARNATION, Address("127.0.0.1", 9000 + i)) for i in (1, 2, 3)
)

UNITS = tuple(Unit(UnitId(i), NO_INCARNATION, Address("127.0.0.1", 9100 + i)) for i in (1, 2))

LAYOUT = Layout(
    ClusterId(bytes(8)),
    Epoch(4),
    Offset(100),
    Leader(ReplicaId(1), BALLOT),
    REPLICAS,
    UNITS,
    SyncMode.ALWAYS,
    2,
    (Segment(Offset(0), None, ((UnitId(1), UnitId(2)),)),),
)


def unit_status(unit: Unit) -> UnitStatus:
    return UnitStatus(
        unit.id,
        unit.incarnation,
        unit.address,
        heard_ms=10,
        epoch=LAYOUT.epoch,
        restarted=False,
        doubt=False,
        frozen=False,
        local_tail=Offset(100),
        free_bytes=10**9,
        sync=SyncMode.ALWAYS,
    )


def status_reply(replica: int, *, granting: bool = False) -> StatusIs:
    return StatusIs(
        RequestId(NO_INCARNATION, 1),
        ReplicaId(replica),
        NO_INCARNATION,
        ReplicaRole.LEADS if granting else ReplicaRole.FOLLOWS,
        True,
        granting,
        BALLOT,
        ReplicaId(1),
        0,
        Slot(9),
        Slot(9),
        Slot(0),
        LAYOUT,
        None,
        Offset(120),
        Offset(400),
        Offset(100),
        Offset(0),
        (),
        tuple(unit_status(unit) for unit in UNITS),
        (),
        (),
        1,
        2,
        (),
        (),
        (),
    )


ASKED = tuple(replica.address for replica in REPLICAS)

HEALTHY = [status_reply(1, granting=True), status_reply(2), status_reply(3)]
