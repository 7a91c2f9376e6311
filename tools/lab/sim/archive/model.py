"""A model of the archive's native workload that keeps every record, and checks all reads."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial

from corfu.errors import LostError, TrimmedError
from corfu.formats.labels import NO_STREAM
from corfu.formats.letter_origins import POSITION_HEADER
from corfu.messages import UNKNOWN_STREAM
from corfu.stream_records import StreamRecord
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.world import World
from corfu.types import Offset, Position, Record, StreamId

from .audit import ArchiveAuditor
from .files import NAME_HEADER, StoredRecord

PLAIN = ""
"""Stands for the stream of records that have none."""

PLAIN_PREFIX = b"<plain>"
"""The data of a record without a stream is this, the record's name, a space, and padding."""

BEGINNING = Position(Offset(0), 0)


@dataclass(slots=True, eq=False)
class Written:
    """A record that a writer has sent. Its position is None until somebody has learned it."""

    name: bytes
    stream: str
    key: bytes | None
    data: bytes | None
    position: Position | None = None
    acknowledged: float = math.inf
    is_refused: bool = False


@dataclass(slots=True)
class Scan:
    """One scan or follow, and what it has delivered when.

    Attributes:
        streams: The streams that it reads; None for the whole log.
        start: Where it starts; None for EARLIEST.
        key: The record key that it reads; None for all records.
        ended: When it reached the tail or raised `error`; None if it ended for another reason.
    """

    streams: tuple[str, ...] | None
    start: Position | None
    began: float
    skips_lost: bool = False
    key: bytes | None = None
    delivered: list[tuple[float, Written]] = field(default_factory=list)
    first_at: float | None = None
    """When it delivered its first record, which may be another workload's."""
    ended: float | None = None
    error: TrimmedError | LostError | None = None

    def __str__(self) -> str:
        key = "" if self.key is None else f", key {self.key!r},"
        return f"the scan of {self.streams}{key} from {self.start} at {self.began:.3f} s"


class ArchiveModel:
    """Everything that was written, deleted and read. Its checks raise RuleBroken.

    Attributes:
        ids: The id of each stream of the workload.
        deletions: For each trim or delete that has returned: when, the stream, and its start.
    """

    def __init__(self, world: World, auditor: ArchiveAuditor) -> None:
        self._world = world
        self._auditor = auditor
        self.ids: dict[str, StreamId] = {PLAIN: NO_STREAM}
        self.written: dict[bytes, Written] = {}
        self.deletions: list[tuple[float, str, int]] = []
        self.erasures: list[tuple[float, str, bytes, int]] = []
        self.scans: list[Scan] = []
        self._at: dict[Position, Written] = {}
        auditor.record_permits.append(self._is_erased_letter)

    def _is_erased_letter(self, record: StoredRecord) -> bool:
        """Return True for a dead letter whose record is erased (rule `erasure-covers-letters`)."""
        written = self.written.get(name_of(record.data, record.name))
        if written is None or written.position is None or record.stream in self.ids.values():
            return False
        origin = self.ids[written.stream], written.key, written.position.offset
        return self._auditor.erasures.covers(*origin)

    def place(self, written: Written, position: Position) -> None:
        """Record the position that an append or a read has reported for a record."""
        if written.position not in (None, position) or written.is_refused:
            raise RuleBroken(f"position: {written} is at {position}")
        if (other := self._at.setdefault(position, written)) is not written:
            raise RuleBroken(f"position: {position} is both {other.name!r} and {written.name!r}")
        written.position = position

    def observe(self, record: Record | StreamRecord, began: float) -> Written | None:
        """Check a record of a read that `began` then. Return None for another workload's."""
        name = name_of(record.data, dict(record.headers).get(NAME_HEADER))
        if (written := self.written.get(name)) is None:
            return None
        if POSITION_HEADER in dict(record.headers):
            self._check_letter(written, record, began)
            return None
        self.place(written, record.position)
        sent = written.stream, written.key, written.data
        if isinstance(record, StreamRecord):
            is_same = sent == (record.stream, record.key, record.data)
        else:
            is_same = (written.key, written.data or b"") == (record.key, record.data)
        if not is_same:
            raise RuleBroken(f"position: {written} was read as {record}")
        for returned, stream, start in self.deletions:
            if returned < began and stream == written.stream and record.position.offset < start:
                raise RuleBroken(
                    f"revived: a read at {began:.3f} s gets {name!r} at {record.position}, "
                    f"but {stream} was deleted below {start} at {returned:.3f} s"
                )
        for returned, stream, key, until in self.erasures:
            if returned < began and (stream, key) == sent[:2] and record.position.offset < until:
                raise RuleBroken(f"erased: a read at {began:.3f} s gets {record}")
        return written

    def _check_letter(self, written: Written, letter: Record | StreamRecord, began: float) -> None:
        origin = Position.parse(dict(letter.headers)[POSITION_HEADER] or b"")
        self._world.count("dead letters read")
        for returned, stream, key, until in self.erasures:
            is_same = (stream, key) == (written.stream, written.key)
            if returned < began and is_same and origin.offset < until:
                raise RuleBroken(f"erased: a read at {began:.3f} s gets the dead letter {letter}")

    def start_of(self, stream: str, time: float = math.inf) -> int:
        """Return the offset below which a stream's records were deleted at a time."""
        return self._auditor.start_of(self.ids[stream], time)

    def is_expired_loss(self, position: Position, time: float = math.inf) -> bool:
        """Return True if a record was lost, and retention has passed its offset."""
        if position in self._auditor.lost:
            return position.offset < self._auditor.start_of(UNKNOWN_STREAM, time)
        return (
            "lost chain" in self._world.faults
            and position.offset < self._auditor.start_of(UNKNOWN_STREAM, time)
            and all(record.position != position for record in self._auditor.ever_stored)
        )

    def compacted(self) -> dict[Position, float]:
        """Return when compaction removed each record."""
        return {record.position: at for record, at in self._auditor.compacted_at.items()}

    def was_erased(self, written: Written, time: float) -> bool:
        """Return True if an erasure had removed a record by a time, or covered a deleted one."""
        if (at := written.position) is None:
            return False
        stream = self.ids[written.stream]
        # The archive cannot remove a record that a trim has deleted, but a backup may have it.
        removed = self._auditor.erasures.stored_at(stream, written.key, at.offset)
        if removed < math.inf and at.offset >= self.start_of(written.stream, time):
            removed = self.compacted().get(at, math.inf)
        return removed < math.inf and removed <= time

    def placed(self) -> Iterator[tuple[Position, Written]]:
        """Yield the records whose position is known, in log order."""
        return iter(sorted(self._at.items(), key=lambda each: each[0]))

    @property
    def is_archive_on(self) -> bool:
        """Whether the command that turns the archive on has been chosen."""
        return self._auditor.is_on

    @property
    def has_losses(self) -> bool:
        """Whether a chain or a file was abandoned."""
        return "lost chain" in self._world.faults or bool(self._auditor.losses)

    def check_loss(self, offset: int, streams: tuple[str, ...] | None = None) -> None:
        """Check that only an abandoned chain or file makes a reader of `streams` lose a record."""
        if "lost chain" in self._world.faults:
            return
        losses = [each for each in self._auditor.losses if each.first <= offset <= each.last]
        if any(self.ids[s] in each.streams for each in losses for s in streams or self.ids):
            return
        if any(offset in (each.first, each.last) for each in losses):
            raise RuleBroken(f"abandoned: a reader of {streams} gets LostError at offset {offset}")
        for position, written in self._at.items():
            if position.offset == offset and written.acknowledged < math.inf:
                raise RuleBroken(f"kept: {written.name!r} at {position} is reported as lost")

    def check_scans(self) -> None:
        """Check that each scan has delivered, in order, all that no deletion explains."""
        for record in self._auditor.ever_stored:
            written = self.written.get(name_of(record.data, record.name))
            # A dead letter has the name of its record.
            if written is not None and record.stream in self.ids.values():
                self.place(written, record.position)
        placed, compacted = list(self.placed()), self.compacted()
        stored = {record.position for record in self._auditor.ever_stored}
        for scan in self.scans:
            # The units can lose an entry that the worker has read, but not yet archived.
            evicted, delivered = (
                self._auditor.trim_mark.at(scan.began),
                {w for _, w in scan.delivered},
            )
            wanted = [
                (position, written)
                for position, written in placed
                if position >= (scan.start or BEGINNING)
                and (scan.streams is None or written.stream in scan.streams)
                and scan.key in (None, written.key)
                and (
                    not scan.skips_lost
                    or written in delivered
                    or (position in stored and position.offset < evicted)
                )
            ]
            self._check_scan(scan, wanted, compacted)
            if isinstance(scan.error, TrimmedError):
                self._check_error(scan, scan.error)

    def _check_scan(
        self, scan: Scan, wanted: list[tuple[Position, Written]], compacted: dict[Position, float]
    ) -> None:
        delivered = iter(scan.delivered)
        time, following = next(delivered, (scan.ended, None))
        missed: dict[tuple[str, bytes | None], Written] = {}
        for position, written in wanted:
            if written is following:
                time, following = next(delivered, (scan.ended, None))
                missed.pop((written.stream, written.key), None)
            elif time is None or (following is None and not _must_reach(scan, position, written)):
                continue
            elif self._is_reported_loss(scan, position, time):
                missed.pop((written.stream, written.key), None)
            elif compacted.get(position, math.inf) <= time:
                missed[written.stream, written.key] = written
            elif position.offset < self._accepted_start(
                scan, written.stream, time
            ) or self.is_expired_loss(position, time):
                missed.pop((written.stream, written.key), None)
            else:
                raise RuleBroken(f"kept: {scan} skips {written.name!r} at {position}")
        if following is not None:
            raise RuleBroken(f"kept: {scan} delivers {following.name!r} twice or out of order")
        if scan.ended is not None and scan.error is None and not scan.skips_lost:
            for written in missed.values():
                self._check_missed_key(scan, written, compacted)

    def _is_reported_loss(self, scan: Scan, position: Position, time: float) -> bool:
        """Return True if a record was abandoned, and a scan has not silently passed its file."""
        if (loss := self._auditor.lost.get(position)) is None or loss.at > time:
            return False
        if scan.skips_lost:
            return True
        last = scan.delivered[-1][1].position if scan.delivered else None
        is_complete = scan.ended is not None and scan.error is None
        return not is_complete and (last is None or last.offset <= loss.last)

    def _check_missed_key(
        self, scan: Scan, last: Written, compacted: dict[Position, float]
    ) -> None:
        """Check a key for which a complete scan got nothing after a compacted record."""
        assert last.position is not None
        assert scan.ended is not None
        start = self.start_of(last.stream, scan.ended)
        is_erased = partial(self._auditor.erasures.covers, self.ids[last.stream], last.key)
        for position, written in self._at.items():
            is_same = (written.stream, written.key) == (last.stream, last.key)
            is_gone = position.offset < start or (written.data is None and position in compacted)
            is_gone = is_gone or position in self._auditor.lost
            is_gone = is_gone or (is_same and is_erased(position.offset))
            if is_same and position >= last.position and is_gone:
                return
        raise RuleBroken(f"table: {scan} gets nothing for {last.key!r} from {last.position} on")

    def _accepted_start(self, scan: Scan, stream: str, time: float) -> int:
        """Return the offset below which a scan may skip a stream's records without an error."""
        if scan.streams is None and stream != PLAIN:
            return self.start_of(stream, time)
        if scan.start is None:
            return self.start_of(stream, time if scan.first_at is None else scan.first_at)
        return 0

    def _check_error(self, scan: Scan, error: TrimmedError) -> None:
        """Check that a scan which got TrimmedError had not passed the start of what it reads."""
        assert scan.ended is not None
        last = scan.delivered[-1][1].position if scan.delivered else None
        reached = (scan.start or BEGINNING).offset if last is None else last.offset + 1
        start = max(self.start_of(each, scan.ended) for each in scan.streams or (PLAIN,))
        if not reached < error.trim_mark <= start:
            raise RuleBroken(f"start: {scan} has reached {reached} of {start}, and gets: {error}")


def _must_reach(scan: Scan, position: Position, written: Written) -> bool:
    """Return True if a scan that has ended has passed a record."""
    if scan.error is None:
        return written.acknowledged < scan.began
    return isinstance(scan.error, LostError) and position.offset < scan.error.offset


def name_of(data: bytes | None, header: bytes | None) -> bytes:
    """Return a record's name, given its data and its `NAME_HEADER`; empty if it has none."""
    if header is None and data is not None and data.startswith(PLAIN_PREFIX):
        return data[len(PLAIN_PREFIX) :].split()[0]
    return header or b""
