"""The directory's rows for the holds of mirrors and Pulsar subscriptions. No I/O.

The commands need `ClusterFeature.RELEASE_0_7`, and tolerate being applied late or twice. A mirror's
row is named by the digest of its secret, and a topic's row by the id of its stream.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct
from msgspec.structs import replace

from corfu.formats import schema
from corfu.messages import PolicyOwner, SubscriptionHold, pulsar_state_table
from corfu.types import Offset, StreamId

from .directory import Directory, DirectoryCommand, Kind
from .guarded_rows import readable_id
from .policies import state_of, store_state

MIRROR_HOLDS_MAX = 256

_REVISION = b"hold-revision"


class MirrorRow(Struct, frozen=True):
    """A mirror's hold. It names the streams, because one that is created again has a new id."""

    revision: int
    mirror: str
    streams: tuple[str, ...]
    offset: Offset


class SubscriptionRow(Struct, frozen=True):
    """The hold of a Pulsar topic."""

    revision: int
    hold: SubscriptionHold


def _key(stream: StreamId) -> bytes:
    return stream.to_bytes(8, "little")


def mirror_rows(directory: Directory) -> dict[bytes, MirrorRow]:
    """Return the holds of all mirrors, by digest."""
    rows = directory.entries(Kind.MIRROR_HOLD)
    return {digest: schema.unpack(MirrorRow, row) for digest, row in rows.items()}


def subscription_row(directory: Directory, stream: StreamId) -> SubscriptionRow | None:
    """Return the hold of a stream's Pulsar topic; None if nobody has reported one."""
    row = directory.get(Kind.SUBSCRIPTION_HOLD, _key(stream))
    return None if row is None else schema.unpack(SubscriptionRow, row)


def has_pulsar_state(directory: Directory, stream: StreamId) -> bool:
    """Return True if a stream has ever been loaded as a Pulsar topic."""
    return pulsar_state_table(stream).encode() in directory.entries(Kind.GUARDED)


def _next_revision(directory: Directory) -> int:
    revision = directory.number(Kind.OWN, _REVISION) + 1
    directory.put_number(Kind.OWN, _REVISION, revision)
    return revision


def _outdate_cutoffs(directory: Directory, streams: Iterable[StreamId]) -> None:
    """Refuse the cutoffs of Kafka partitions that an archiver has planned before a new hold."""
    for state in (state_of(directory, stream) for stream in streams):
        if state.topic_revision and state.owner in (PolicyOwner.TOPIC, PolicyOwner.UNADOPTED):
            store_state(directory, replace(state, version=state.version + 1))


class ChangeMirrorHold(DirectoryCommand, frozen=True):
    """Command for `HoldForMirror`."""

    digest: bytes
    mirror: str
    streams: tuple[str, ...]
    offset: Offset

    def changes(self, directory: Directory) -> bool:
        """Return False if the directory already has this hold."""
        if (row := directory.get(Kind.MIRROR_HOLD, self.digest)) is None:
            return bool(self.streams)
        return not self.streams or schema.unpack(MirrorRow, row).offset != self.offset

    def apply(self, directory: Directory) -> str | None:
        """Add, move or remove the hold. It moves back if the mirror's target was restored."""
        if not self.changes(directory):
            return None
        rows = directory.entries(Kind.MIRROR_HOLD)
        if not self.streams:
            directory.remove(Kind.MIRROR_HOLD, self.digest)
            return None
        if (old := rows.get(self.digest)) is None and len(rows) >= MIRROR_HOLDS_MAX:
            return (
                f"mirrors have {MIRROR_HOLDS_MAX} holds, which is the limit: end those of retired "
                "mirrors with corfu retention release"
            )
        if old is None or self.offset < schema.unpack(MirrorRow, old).offset:
            ids = (readable_id(directory, name) for name in self.streams)
            _outdate_cutoffs(directory, filter(None, ids))
        row = MirrorRow(_next_revision(directory), self.mirror, self.streams, self.offset)
        directory.put(Kind.MIRROR_HOLD, self.digest, schema.pack(row))
        return None


class ChangeSubscriptionHolds(DirectoryCommand, frozen=True):
    """Command for `HoldForSubscriptions`."""

    topics: tuple[SubscriptionHold, ...]

    def apply(self, directory: Directory) -> str | None:
        """Store each hold that is newer than its topic's stored one."""
        for new in self.topics:
            row = subscription_row(directory, new.stream)
            if not has_pulsar_state(directory, new.stream):
                continue
            if row is not None and new.version <= row.hold.version:
                continue
            was_held = row is None or (row.hold.subscription and row.hold.offset <= new.offset)
            if new.subscription and not was_held:
                _outdate_cutoffs(directory, [new.stream])
            _store(directory, new)
        return None


def _store(directory: Directory, hold: SubscriptionHold) -> None:
    row = SubscriptionRow(_next_revision(directory), hold)
    directory.put(Kind.SUBSCRIPTION_HOLD, _key(hold.stream), schema.pack(row))


class RemoveHold(DirectoryCommand, frozen=True):
    """Command for `ReleaseHold`."""

    revision: int

    def apply(self, directory: Directory) -> str | None:
        """End the hold with this revision, if there still is one."""
        for digest, row in mirror_rows(directory).items():
            if row.revision == self.revision:
                directory.remove(Kind.MIRROR_HOLD, digest)
        for packed in list(directory.entries(Kind.SUBSCRIPTION_HOLD).values()):
            topic = schema.unpack(SubscriptionRow, packed)
            if topic.revision == self.revision:
                _store(directory, SubscriptionHold(topic.hold.stream, topic.hold.version))
        return None


def forget_holds(directory: Directory, kind: Kind) -> None:
    """Remove the rows of one kind, for a restore or a recovery. Subscriptions are read again."""
    for name in list(directory.entries(kind)):
        directory.remove(kind, name)
