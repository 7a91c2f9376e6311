"""Test helpers: builds layouts from lists of chains."""

from corfu.cluster.layout import Layout, Leader, Segment, Unit
from corfu.types import (
    NO_BALLOT,
    Address,
    ClusterId,
    Epoch,
    Incarnation,
    Offset,
    ReplicaId,
    SyncMode,
    UnitId,
)

UNITS = tuple(
    Unit(UnitId(n), Incarnation(bytes([n]) * 16), Address("127.0.0.1", 9000 + n))
    for n in range(1, 7)
)


def layout(*segments: Segment) -> Layout:
    return Layout(
        cluster=ClusterId(b"testtest"),
        epoch=Epoch(1),
        first_offset=Offset(0),
        leader=Leader(ReplicaId(1), NO_BALLOT),
        replicas=(),
        units=UNITS,
        sync=SyncMode.ALWAYS,
        min_replicas=2,
        segments=segments,
    )
