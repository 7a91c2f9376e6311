"""Checks that the crash campaign finds each bug planted here."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from msgspec import structs

import corfu.journal.folder
import corfu.journal.planner
import corfu.journal.recovery
import corfu.journal.scan
import corfu.sequencer.paxos.storage
import corfu.storage_units.handlers.writes
import corfu.storage_units.storage.identity
import corfu.storage_units.storage.index_file
import corfu.storage_units.storage.recovery
import corfu.storage_units.unit
from corfu.core.effects import Effect, Send
from corfu.journal import format as journal_format
from corfu.journal.execute import execute
from corfu.journal.files import Releases
from corfu.journal.folder import JournalFolder
from corfu.journal.format import RECORD_HEADER_BYTES, RecordHeader
from corfu.journal.planner import Journal, replace_file
from corfu.journal.recovery import Recovered, _Recovery
from corfu.journal.state import InDoubtTail
from corfu.messages import Message, Sealed
from corfu.ports import Allocate, Disk, DiskOperation, Remove, Rename, Sync, SyncFolder, WriteAt
from corfu.storage_units.storage.index_file import FileIndex
from corfu.storage_units.unit import StorageUnit
from corfu.types import Address
from tests.crash.campaign import Campaign, Limits, Problem
from tests.crash.cluster import recording
from tests.crash.plan import SUBJECTS
from tests.size import sized

pytestmark = pytest.mark.sized

Patch = pytest.MonkeyPatch


@pytest.fixture(autouse=True)
def _fresh_recordings() -> Iterator[None]:
    """A recording of the planted bug is nobody else's, and one without it is not this test's."""
    recording.cache_clear()
    yield
    recording.cache_clear()


def found(kind: str, damage: str, states: int = 3000, seed: int = 1) -> list[Problem]:
    limits = Limits(problems=8)
    return Campaign(SUBJECTS[kind](), damage, limits).run(seed, states).problems


def without(
    dropped: type[DiskOperation], make: Callable[..., tuple[DiskOperation, ...]]
) -> Callable[..., tuple[DiskOperation, ...]]:
    return lambda *args: tuple(each for each in make(*args) if not isinstance(each, dropped))


def fsync_skipped_before_the_reply(patch: Patch) -> None:
    patch.setattr(Journal, "cut", without(Sync, Journal.cut))


def name_not_synced_before_the_reply(patch: Patch) -> None:
    patch.setattr(Journal, "cut", without(SyncFolder, Journal.cut))


def file_freed_before_that_is_durable(patch: Patch) -> None:
    def add(self: Releases, serial: int, file_bytes: int) -> None:
        self.pending[serial] = file_bytes
        self._freed.append(serial)
        self.stale = True

    cut = Journal.cut

    def freeing_first(self: Journal) -> tuple[DiskOperation, ...]:
        operations = cut(self)
        frees = [
            each
            for each in operations
            if isinstance(each, Remove)
            or (isinstance(each, Rename) and each.old.startswith("journal-"))
        ]
        return (*frees, *(each for each in operations if each not in frees))

    patch.setattr(Releases, "add", add)
    patch.setattr(Journal, "cut", freeing_first)


def damage_taken_for_a_torn_end(patch: Patch) -> None:
    run = _Recovery.run

    def forgiving(self: _Recovery, **options) -> Recovered:
        recovered = run(self, **options)
        return structs.replace(recovered, damage=())

    patch.setattr(_Recovery, "run", forgiving)


def header_digest_unchecked(patch: Patch) -> None:
    def decode(data: memoryview, at: int, position: int, seed: int) -> RecordHeader | None:
        del position, seed
        if at + RECORD_HEADER_BYTES > len(data) or data[at : at + 4] != journal_format.RECORD_MAGIC:
            return None
        _, kind, flags, own, length, _, offset, epoch, entry_id, digest, _ = (
            journal_format._RECORD.unpack_from(data, at)
        )
        return RecordHeader(kind, flags, offset, epoch, entry_id, length, digest, bool(own & 1))

    patch.setattr(corfu.journal.scan, "decode_record_header", decode)
    patch.setattr(corfu.journal.planner, "decode_record_header", decode)


def body_digest_unchecked(patch: Patch) -> None:
    def body_of(data: memoryview, at: int, header: RecordHeader) -> memoryview:
        start = at + RECORD_HEADER_BYTES
        return data[start : start + header.body_bytes]

    patch.setattr(corfu.journal.scan, "body_of", body_of)
    patch.setattr(corfu.journal.planner, "body_of", body_of)


def digests_not_bound_to_the_serial(patch: Patch) -> None:
    file_seed = journal_format.file_seed

    def unbound(incarnation: bytes, serial: int, origin: journal_format.Origin) -> int:
        return file_seed(incarnation, 0 * serial, origin)

    patch.setattr(corfu.journal.folder, "file_seed", unbound)
    patch.setattr(corfu.journal.planner, "file_seed", unbound)


def recovery_that_syncs_nothing(patch: Patch) -> None:
    def lazy(disk: Disk, operations: tuple[DiskOperation, ...]) -> None:
        for operation in operations:
            if not (isinstance(operation, Sync) and operation.name.startswith("journal-")):
                execute(disk, operation)

    write_again = _Recovery._rewrite_last_batch

    def writing(self: _Recovery, *args: Any) -> Journal:
        with pytest.MonkeyPatch.context() as meanwhile:
            meanwhile.setattr(corfu.journal.recovery, "execute_all", lazy)
            return write_again(self, *args)

    patch.setattr(_Recovery, "_rewrite_last_batch", writing)


def cut_file_believed(patch: Patch) -> None:
    patch.setattr(JournalFolder, "_refuse_cut", lambda self, serial: None)


def snapshot_renamed_before_its_fsync(patch: Patch) -> None:
    patch.setattr(corfu.sequencer.paxos.storage, "replace_file", without(Sync, replace_file))


def identity_written_in_place(patch: Patch) -> None:
    def in_place(name: str, data: bytes) -> tuple[DiskOperation, ...]:
        return Allocate(name, 0), WriteAt(name, 0, data), Sync(name), SyncFolder()

    patch.setattr(corfu.storage_units.storage.identity, "replace_file", in_place)


def index_trusted_without_its_digest(patch: Patch) -> None:
    def is_valid_index(data: bytes, *_: object) -> bool:
        return len(data) > 100

    decode = corfu.storage_units.storage.index_file.decode_index

    def decoded(*args: Any) -> FileIndex | None:
        index = decode(*args)
        if index is not None:
            # A range of 2**60 offsets would take forever.
            index.runs = [run for run in index.runs if run.end - run.start < 100 and run.step]
        return index

    patch.setattr(corfu.storage_units.storage.index_file, "is_valid_index", is_valid_index)
    patch.setattr(corfu.storage_units.storage.recovery, "decode_index", decoded)


def index_renamed_before_its_fsync(patch: Patch) -> None:
    files = corfu.storage_units.storage.journal_files
    patch.setattr(files, "replace_file", without(Sync, replace_file))
    index_trusted_without_its_digest(patch)


def seal_answered_before_it_is_durable(patch: Patch) -> None:
    handle = StorageUnit.handle

    def hasty(self: StorageUnit, message: Message, sender: Address, now: float) -> list[Effect]:
        return [
            structs.replace(effect, ordered=False)
            if isinstance(effect, Send) and isinstance(effect.message, Sealed)
            else effect
            for effect in handle(self, message, sender, now)
        ]

    patch.setattr(StorageUnit, "handle", hasty)


def stored_told_before_it_is_durable(patch: Patch) -> None:
    stored = corfu.storage_units.handlers.writes._stored_reply

    def hasty(*args: Any) -> Send:
        return structs.replace(stored(*args), ordered=False)

    patch.setattr(corfu.storage_units.handlers.writes, "_stored_reply", hasty)


def acceptor_that_votes_in_doubt(patch: Patch) -> None:
    recover = corfu.sequencer.paxos.storage._recover

    def sure(*args: object) -> Recovered:
        return structs.replace(recover(*args), doubt=InDoubtTail())  # type: ignore[arg-type]

    patch.setattr(corfu.sequencer.paxos.storage, "_recover", sure)


PLANTED: list[tuple[Callable[[Patch], None], str, str, str]] = [
    (fsync_skipped_before_the_reply, "journal", "crash", "is lost"),
    (fsync_skipped_before_the_reply, "unit", "crash", "taken for damage"),
    (fsync_skipped_before_the_reply, "replica", "crash", "votes no more"),
    (fsync_skipped_before_the_reply, "local", "crash", "is lost"),
    (name_not_synced_before_the_reply, "journal", "crash", "is lost"),
    (file_freed_before_that_is_durable, "journal", "crash", "is missing"),
    (damage_taken_for_a_torn_end, "journal", "flip", "not named"),
    (header_digest_unchecked, "journal", "flip", "nobody ever wrote"),
    (body_digest_unchecked, "journal", "flip", "nobody ever wrote"),
    (digests_not_bound_to_the_serial, "journal", "crash", "is back"),
    (recovery_that_syncs_nothing, "journal", "crash again", "shows something else"),
    (cut_file_believed, "journal", "cut", "nobody says so"),
    (snapshot_renamed_before_its_fsync, "replica", "crash", "snapshot"),
    (identity_written_in_place, "unit", "crash", "identity"),
    (index_trusted_without_its_digest, "unit", "flip", "index"),
    (index_renamed_before_its_fsync, "unit", "crash", ""),
    (seal_answered_before_it_is_durable, "unit", "crash", "sealed went back"),
    (stored_told_before_it_is_durable, "unit", "crash", "is lost"),
    (acceptor_that_votes_in_doubt, "replica", "flip", "nobody says so"),
]


@pytest.mark.parametrize(("plant", "kind", "damage", "text"), PLANTED[:: sized(6, 4, 1)])
def test_planted_disk_bug_is_found(
    plant: Callable[[Patch], None],
    kind: str,
    damage: str,
    text: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    plant(monkeypatch)
    problems = found(kind, damage)
    assert problems
    assert any(text in problem.text for problem in problems), "\n".join(map(str, problems))
