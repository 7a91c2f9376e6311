"""A replica's data folder: votes in the journal, and the applied state in a snapshot file.

The snapshot is one checksummed file that is replaced atomically, so the state and its slot can
never disagree. A journal file is released only once a snapshot covers all votes in it.

Once the directory is open, each snapshot first writes the file `directory`, which repeats the slot
and the state. One rename then advances all three, and that file takes precedence.
"""

from __future__ import annotations

import enum
import struct
from typing import Annotated

import xxhash
from msgspec import Meta, MsgspecError, Struct, field, json

from corfu.cluster.features import NEWEST_VERSION
from corfu.errors import CorfuError, CorruptionError, WireError
from corfu.formats import schema
from corfu.journal.execute import execute_all
from corfu.journal.format import (
    JournalError,
    JournalIdentity,
    JournalRecord,
    JournalSettings,
    Location,
    RecordHeader,
    record_bytes,
)
from corfu.journal.planner import Journal, replace_file
from corfu.journal.recovery import Recovered, create, recover
from corfu.ports import Disk, DiskOperation, SyncFolder
from corfu.runtime.key_manager import REQUIRED, rules_operations
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.directory import Directory, required_version
from corfu.sequencer.state.model import ReplicaState, decode_image, encode_image
from corfu.types import (
    NO_BALLOT,
    OFFSET_MAX,
    Ballot,
    ClusterId,
    Epoch,
    Incarnation,
    ReplicaId,
    Slot,
)

from .acceptor import AcceptedRecord, Acceptor, AcceptorDoubt, PromisedRecord
from .learner import Learner

# The identity file.

IDENTITY_NAME = "identity"
OUTDATED_PREFIX = "outdated-"
FORMAT_VERSION = 1
"""Format version of a folder in which no feature is enabled; see `identity_version`."""
FORMAT_VERSION_MAX = FORMAT_VERSION + NEWEST_VERSION

_MAGIC = b"CORFUSEQ"
_HEADER = struct.Struct("<8sHQ")


class DamagedReplicaError(CorruptionError):
    """A replica's folder has lost votes or state, so the replica must be replaced."""


class OutdatedFolderError(DamagedReplicaError):
    """A replica's folder is older than its cluster (rule `outdated-folder-stops`)."""

    def __init__(self, marker: str) -> None:
        super().__init__(
            marker,
            "this folder was formatted again or restored, and is older than its cluster: replace "
            "this replica with corfu sequencer replace",
        )


def outdated_marker(state: ReplicaState) -> str:
    """Return the name of the file that marks a folder as outdated, until a forced recovery."""
    return f"{OUTDATED_PREFIX}{state.formatted:016x}"


class ExpelledError(CorfuError):
    """This replica has been replaced or removed, so its data folder is obsolete."""

    def __init__(self) -> None:
        super().__init__(
            "this replica is no member of its cluster any more: it was replaced or removed"
        )


class ReplicaIdentity(Struct, frozen=True):
    """The owner of a data folder, set by `format` and never changed."""

    cluster: ClusterId
    replica: ReplicaId
    incarnation: Incarnation


def identity_version(directory: Directory) -> int:
    """Return a folder's format version. Releases that lack one of its features refuse to start."""
    return FORMAT_VERSION + required_version(directory)


def encode_identity(identity: ReplicaIdentity, version: int = FORMAT_VERSION) -> bytes:
    """Return the contents of the identity file."""
    body = schema.pack(identity)
    return _HEADER.pack(_MAGIC, version, xxhash.xxh3_64_intdigest(body)) + body


def read_identity(disk: Disk) -> ReplicaIdentity:
    """Return the identity of the folder's replica.

    Raises:
        CorruptionError: No replica was formatted here, or the file is damaged or too new.
    """
    if IDENTITY_NAME not in disk.names():
        # Never recreate it: a replica that forgot its votes would allow two conflicting majorities.
        raise CorruptionError(IDENTITY_NAME, "no sequencer replica was formatted in this folder")
    data = disk.read(IDENTITY_NAME, 0, disk.size(IDENTITY_NAME))
    if len(data) < _HEADER.size or not data.startswith(_MAGIC):
        raise CorruptionError(IDENTITY_NAME, "byte 0 on: not the identity of a sequencer replica")
    _, version, digest = _HEADER.unpack_from(data)
    if not FORMAT_VERSION <= version <= FORMAT_VERSION_MAX:
        raise CorruptionError(
            IDENTITY_NAME,
            f"format version {version}; this program knows up to {FORMAT_VERSION_MAX}",
        )
    body = data[_HEADER.size :]
    if digest != xxhash.xxh3_64_intdigest(body):
        raise CorruptionError(
            IDENTITY_NAME, f"damaged: bytes {_HEADER.size} to {len(data)} fail their digest"
        )
    try:
        return schema.unpack(ReplicaIdentity, body)
    except WireError as error:
        raise CorruptionError(IDENTITY_NAME, str(error)) from error


OWNER_REPLICA = 2
"""Owner kind of a replica's journal; storage units use 1."""

SNAPSHOT_NAME = "snapshot"
DIRECTORY_NAME = "directory"


class _Kind(enum.IntEnum):
    """Journal record kinds. The numbers are stored on disk and must never change."""

    PROMISED = 1
    ACCEPTED = 2
    CHOSEN = 3


_FLAG_BLANK = 1
_FLAG_DOUBT_ENDS = 2
_FLAG_JOINING = 4

_BALLOT = struct.Struct(">QQ")
_NO_ID = bytes(16)
_NO_SLOT = Slot(0)
_SNAPSHOT_MAGIC = b"CORFUSNP"
_SNAPSHOT_VERSION = 2
_SNAPSHOT = struct.Struct("<8sHQQ")


def _pack_ballot(ballot: Ballot) -> bytes:
    return _BALLOT.pack(ballot.round, ballot.replica)


def _unpack_ballot(data: bytes) -> Ballot:
    round_, replica = _BALLOT.unpack(data)
    return Ballot(round_, ReplicaId(replica))


def encode_snapshot(slot: Slot, state: ReplicaState) -> bytes:
    """Return the contents of the snapshot file: `slot` and the state, under one digest."""
    body = schema.pack(state)
    digest = xxhash.xxh3_64_intdigest(slot.to_bytes(8, "little") + body)
    return _SNAPSHOT.pack(_SNAPSHOT_MAGIC, _SNAPSHOT_VERSION, slot, digest) + body


def read_snapshot(disk: Disk) -> tuple[Slot, ReplicaState]:
    """Return the slot and state of the snapshot file.

    Raises:
        CorruptionError: The file is missing, damaged, or of another format version.
    """
    if SNAPSHOT_NAME not in disk.names():
        raise DamagedReplicaError(SNAPSHOT_NAME, "missing; this replica must be replaced")
    data = disk.read(SNAPSHOT_NAME, 0, disk.size(SNAPSHOT_NAME))
    if len(data) < _SNAPSHOT.size or not data.startswith(_SNAPSHOT_MAGIC):
        raise DamagedReplicaError(
            SNAPSHOT_NAME, "byte 0 on: not a snapshot; this replica must be replaced"
        )
    _, version, slot, digest = _SNAPSHOT.unpack_from(data)
    if version != _SNAPSHOT_VERSION:
        raise CorruptionError(
            SNAPSHOT_NAME, f"format version {version}; this program knows {_SNAPSHOT_VERSION}"
        )
    body = data[_SNAPSHOT.size :]
    if digest != xxhash.xxh3_64_intdigest(slot.to_bytes(8, "little") + body):
        raise DamagedReplicaError(
            SNAPSHOT_NAME,
            f"damaged: bytes {_SNAPSHOT.size} to {len(data)} fail their digest; "
            "this replica must be replaced",
        )
    try:
        return Slot(slot), schema.unpack(ReplicaState, body)
    except WireError as error:
        raise CorruptionError(SNAPSHOT_NAME, str(error)) from error


def read_applied(disk: Disk, identity: ReplicaIdentity) -> tuple[Slot, ReplicaState, Directory]:
    """Return slot, state and directory, completing a snapshot that a crash interrupted."""
    snapshot, state = read_snapshot(disk)
    if state.cluster != identity.cluster:
        raise CorruptionError(SNAPSHOT_NAME, f"of another cluster, {state.cluster.hex()}")
    if DIRECTORY_NAME not in disk.names():
        if _HEADER.unpack(disk.read(IDENTITY_NAME, 0, _HEADER.size))[1] > FORMAT_VERSION:
            raise DamagedReplicaError(DIRECTORY_NAME, "missing; this replica must be replaced")
        return snapshot, state, Directory()
    data = disk.read(DIRECTORY_NAME, 0, disk.size(DIRECTORY_NAME))
    try:
        slot, state, directory = decode_image(data)
    except WireError as error:
        raise DamagedReplicaError(
            DIRECTORY_NAME, f"{error}; this replica must be replaced"
        ) from error
    if slot < snapshot or state.cluster != identity.cluster:
        raise DamagedReplicaError(
            DIRECTORY_NAME, "not this snapshot's; this replica must be replaced"
        )
    if slot > snapshot:
        rest = _keep_old_versions_out(identity, directory) + snapshot_operations(slot, state)
        execute_all(disk, (SyncFolder(), *rest))
    return slot, state, directory


def journal_identity(identity: ReplicaIdentity) -> JournalIdentity:
    """Return the identity that a replica's journal is bound to."""
    return JournalIdentity(identity.cluster, OWNER_REPLICA, identity.replica, identity.incarnation)


class VoteJournal:
    """Writes votes to the journal, and releases the journal files that a snapshot covers."""

    def __init__(self, journal: Journal, acceptor: Acceptor, slots: dict[int, int]) -> None:
        self.journal = journal
        self._acceptor = acceptor
        self._slots = slots

    def has_room(self, body_bytes: int) -> bool:
        """Return True if a vote of this size fits; if not, it is neither cast nor answered."""
        needed = record_bytes(body_bytes)
        return needed <= min(self.journal.room(reserve=True), self.journal.record_bytes_max())

    def append(self, record: PromisedRecord | AcceptedRecord, chosen_until: Slot) -> None:
        """Journal a promise or vote, with the hint that slots up to `chosen_until` are chosen."""
        match record:
            case PromisedRecord(ballot, ends_doubt):
                flags = _FLAG_DOUBT_ENDS if ends_doubt else _doubt_flag(self._acceptor.doubt)
                self._put(_promised(ballot, flags))
                if ends_doubt and self.journal.doubt:
                    self.journal.doubt_settled()
            case AcceptedRecord(slot, ballot, value):
                id_ = _pack_ballot(ballot)
                self._put(JournalRecord(_Kind.ACCEPTED, 0, slot, chosen_until, id_, value))

    def append_chosen(self, slot: Slot, value: bytes) -> None:
        """Journal a chosen value that this acceptor may not have accepted."""
        self._put(JournalRecord(_Kind.CHOSEN, 0, slot, slot, _NO_ID, value))

    def release(self, snapshot: Slot) -> None:
        """Release the finished files that hold nothing above the durable snapshot's slot."""
        for serial in self.journal.live:
            if self._slots.get(serial, 0) <= snapshot:
                self._slots.pop(serial, None)
                self.journal.release(serial)

    def _put(self, record: JournalRecord) -> None:
        place = self.journal.append(record)
        self._slots[place.serial] = max(self._slots.get(place.serial, 0), record.offset)


def _promised(ballot: Ballot, flags: int) -> JournalRecord:
    return JournalRecord(_Kind.PROMISED, flags, 0, 0, _pack_ballot(ballot), b"")


def _doubt_flag(doubt: AcceptorDoubt) -> int:
    return {AcceptorDoubt.BLANK: _FLAG_BLANK, AcceptorDoubt.JOINING: _FLAG_JOINING}.get(doubt, 0)


def _made(flags: int) -> AcceptorDoubt:
    if flags & _FLAG_BLANK:
        return AcceptorDoubt.BLANK
    return AcceptorDoubt.JOINING if flags & _FLAG_JOINING else AcceptorDoubt.NONE


class _Replayed(Struct):
    """The acceptor state that results from replaying the journal."""

    promised: Ballot = NO_BALLOT
    made: AcceptorDoubt = AcceptorDoubt.NONE
    """How the folder was formatted, until the replica first votes."""
    accepted: dict[Slot, tuple[Ballot, bytes]] = field(default_factory=dict)
    chosen: dict[Slot, bytes] = field(default_factory=dict)
    hint: Slot = _NO_SLOT
    slots: dict[int, int] = field(default_factory=dict)
    acceptor: Acceptor | None = None

    def replay(self, place: Location, header: RecordHeader, body: bytes) -> None:
        if not header.opening:
            self.slots[place.serial] = max(self.slots.get(place.serial, 0), header.offset)
        slot = Slot(header.offset)
        match header.kind:
            case _Kind.PROMISED:
                self.promised = max(self.promised, _unpack_ballot(header.entry_id))
                self.made = _made(header.flags)
                if header.flags & _FLAG_DOUBT_ENDS:
                    # Earlier hints are unreliable: the vote that held the chosen value may be the
                    # one that was lost.
                    self.hint = Slot(0)
            case _Kind.ACCEPTED:
                ballot = _unpack_ballot(header.entry_id)
                self.promised = max(self.promised, ballot)
                held = self.accepted.get(slot)
                if held is None or held[0] <= ballot:
                    self.accepted[slot] = (ballot, body)
                self.hint = max(self.hint, Slot(header.epoch))
            case _Kind.CHOSEN:
                self.chosen[slot] = body
            case _:
                raise CorruptionError("journal", f"a record of unknown kind {header.kind}")

    def opening(self) -> list[JournalRecord]:
        """Return the first record of each new file: the promise, which then pins no old file."""
        if self.acceptor is None:
            return [_promised(self.promised, _doubt_flag(self.made))]
        return [_promised(self.acceptor.promised, _doubt_flag(self.acceptor.doubt))]

    def chosen_value(self, slot: Slot) -> bytes | None:
        """Return a slot's value if it is known to be chosen."""
        if slot in self.chosen:
            return self.chosen[slot]
        # Every slot up to the hint was chosen, and this acceptor held the chosen value: either as a
        # fetched value, or as its highest vote.
        if slot <= self.hint and slot in self.accepted:
            return self.accepted[slot][1]
        return None


class RestoredReplica(Struct, frozen=True):
    """The acceptor, learner and vote journal that were recovered from a data folder."""

    acceptor: Acceptor
    learner: Learner
    votes: VoteJournal


def format_folder(
    disk: Disk,
    identity: ReplicaIdentity,
    slot: Slot,
    state: ReplicaState,
    settings: JournalSettings,
    made: AcceptorDoubt,
    directory: Directory | None = None,
    *,
    required: bool = False,
) -> None:
    """Format an empty folder for a replica: a snapshot at `slot`, a journal, the identity.

    `made` is BLANK for a replica of a new cluster, and JOINING for one of a running cluster.
    With `required`, the replica refuses requests without a key.

    Raises:
        CorruptionError: A replica was formatted here before.
        OSError: A disk operation failed.
    """
    if IDENTITY_NAME in disk.names():
        raise CorruptionError(IDENTITY_NAME, "this folder was formatted before")
    execute_all(disk, replace_file(SNAPSHOT_NAME, encode_snapshot(slot, state)))
    version = FORMAT_VERSION
    if directory is not None and directory.is_open:
        execute_all(disk, replace_file(DIRECTORY_NAME, encode_image(slot, state, directory)))
        version = identity_version(directory)
    replayed = _Replayed(made=made)
    try:
        create(disk, journal_identity(identity), settings, replayed.opening)
    except JournalError as error:
        raise CorruptionError("journal", str(error)) from error
    if required:
        execute_all(disk, rules_operations(REQUIRED))
    # Write this last: a folder without it counts as unformatted, whatever a crash left in it.
    execute_all(disk, replace_file(IDENTITY_NAME, encode_identity(identity, version)))


def restore(disk: Disk, identity: ReplicaIdentity, settings: SequencerSettings) -> RestoredReplica:
    """Recover a replica from its folder. Everything recovered is durable on return.

    Raises:
        CorruptionError: The journal is damaged before its last commit mark, or a file is missing.
            An acknowledged vote may be lost, so this replica must not vote again and has to be
            replaced.
        OSError: A disk operation failed.
    """
    snapshot, state, directory = read_applied(disk, identity)
    replayed = _Replayed()
    recovered = _recover(disk, identity, settings.journal, replayed)
    doubt = AcceptorDoubt.NONE
    if recovered.doubt:
        doubt = AcceptorDoubt.TORN
        # See `replay`: a missing vote makes every hint unreliable.
        replayed.hint = Slot(0)
    # A joining replica has cast no vote before a snapshot lists it, so it cannot have lost one.
    may_have_voted = recovered.doubt and any(
        each.incarnation == identity.incarnation for each in (*state.replicas, *state.removed)
    )
    if replayed.made is AcceptorDoubt.BLANK or (
        replayed.made is AcceptorDoubt.JOINING and not may_have_voted
    ):
        doubt = replayed.made
    accepted = {slot: vote for slot, vote in replayed.accepted.items() if slot > snapshot}
    acceptor = Acceptor(replayed.promised, accepted, snapshot, doubt)
    replayed.acceptor = acceptor
    learner = Learner(state, directory, snapshot, keep_slots=2 * settings.snapshot_slots)
    slot = Slot(snapshot + 1)
    while (value := replayed.chosen_value(slot)) is not None:
        learner.learn(slot, value)
        slot = Slot(slot + 1)
    return RestoredReplica(
        acceptor, learner, VoteJournal(recovered.journal, acceptor, replayed.slots)
    )


def _recover(
    disk: Disk, identity: ReplicaIdentity, settings: JournalSettings, replayed: _Replayed
) -> Recovered:
    try:
        recovered = recover(
            disk,
            journal_identity(identity),
            settings,
            replay=replayed.replay,
            opening=replayed.opening,
        )
    except JournalError as error:
        raise CorruptionError("journal", str(error)) from error
    for damage in recovered.damage:
        raise DamagedReplicaError(
            damage.file,
            f"damaged at byte {damage.position}; this replica votes no more: replace it",
        )
    for serial in recovered.missing:
        raise DamagedReplicaError(
            f"journal-{serial:016x}", "missing; this replica votes no more: replace it"
        )
    return recovered


def snapshot_operations(slot: Slot, state: ReplicaState) -> tuple[DiskOperation, ...]:
    """Return the operations that replace the snapshot, which then covers votes up to `slot`."""
    return replace_file(SNAPSHOT_NAME, encode_snapshot(slot, state))


def directory_operations(
    identity: ReplicaIdentity, learner: Learner, snapshot: Slot
) -> tuple[DiskOperation, ...]:
    """Return the operations to run before `snapshot_operations`.

    `snapshot` is the slot of the previous snapshot.
    """
    directory = learner.directory
    if not directory.is_open:
        return ()
    own = replace_file(DIRECTORY_NAME, encode_image(learner.applied, learner.state, directory))
    return (
        own + _keep_old_versions_out(identity, directory) if snapshot < directory.opened_at else own
    )


def forced_snapshot_operations(
    identity: ReplicaIdentity, slot: Slot, state: ReplicaState, directory: Directory
) -> tuple[DiskOperation, ...]:
    """Return the operations that install a state which Paxos has not chosen, above all votes.

    The first rename makes it take effect. The directory must be open.
    """
    image = replace_file(DIRECTORY_NAME, encode_image(slot, state, directory))
    return image + _keep_old_versions_out(identity, directory) + snapshot_operations(slot, state)


def _keep_old_versions_out(
    identity: ReplicaIdentity, directory: Directory
) -> tuple[DiskOperation, ...]:
    return replace_file(IDENTITY_NAME, encode_identity(identity, identity_version(directory)))


# The epoch history, kept only for operators. Nothing depends on it, so an unreadable file is
# ignored.

PAST_NAME = "past"


class EpochHistory(Struct, frozen=True):
    """When past epochs became active and, for those that this replica created, why."""

    times: dict[Epoch, float] = field(default_factory=dict)
    """Activation times, as Unix timestamps."""
    reasons: dict[Epoch, str] = field(default_factory=dict)


def read_past(disk: Disk) -> EpochHistory:
    """Return the stored epoch history, empty if it is missing or invalid. Raises OSError."""
    if PAST_NAME not in disk.names():
        return EpochHistory()
    try:
        return json.decode(disk.read(PAST_NAME, 0, disk.size(PAST_NAME)), type=EpochHistory)
    except (MsgspecError, UnicodeDecodeError):
        return EpochHistory()


def past_operations(past: EpochHistory) -> tuple[DiskOperation, ...]:
    """Return the operations that replace the epoch history file."""
    return replace_file(PAST_NAME, json.encode(past))


# The last backup, which is also kept only for operators.

BACKUP_NAME = "backup"


class LastBackup(Struct, frozen=True):
    """A backup that has the log below `offset`, as it was at `time`. Files have a Unix time."""

    offset: Annotated[int, Meta(ge=0, le=OFFSET_MAX)]
    time: float


def read_last_backup(disk: Disk) -> LastBackup | None:
    """Return the stored report; None if it is missing or invalid. Raises OSError."""
    if BACKUP_NAME not in disk.names():
        return None
    try:
        return json.decode(disk.read(BACKUP_NAME, 0, disk.size(BACKUP_NAME)), type=LastBackup)
    except (MsgspecError, UnicodeDecodeError):
        return None


def last_backup_operations(last: LastBackup) -> tuple[DiskOperation, ...]:
    """Return the operations that replace the file with the last backup."""
    return replace_file(BACKUP_NAME, json.encode(last))
