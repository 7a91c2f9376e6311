"""The history of a stream with plain and conditional writers, and its check against the log."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from corfu.errors import NotAppendedError
from corfu.stream_records import StreamRecord
from corfu.tools.lab.sim.checks.invariants import RuleBroken

RULES = {
    "unchanged": "no record of a conditional append's key lies between `unchanged_since` and it",
    "key-history": "a transaction has read exactly the records of its keys that precede its commit",
    "snapshot": "a read-only transaction has read one prefix of the log, with all earlier writes",
    "atomic": "a transaction's event and job are in one entry",
    "outcome": "an acknowledged write is in the log once, and a refused one is not",
    "starvation": "without faults, neither plain nor conditional writers wait indefinitely",
}


@dataclass(frozen=True, slots=True)
class Scan:
    """The names of the records that a transaction has read. The key None means all keys."""

    key: bytes | None
    start: int
    names: list[bytes | None]


@dataclass(slots=True)
class Write:
    """One attempt to append a record, whose data is its unique name."""

    name: bytes
    kind: str
    unchanged_since: int | None = None
    scans: list[Scan] = field(default_factory=list)
    has_job: bool = False
    is_refused: bool = False


class StreamHistory:
    """All attempts of all writers. It outlives the processes that are killed."""

    def __init__(self) -> None:
        self.writes: dict[bytes | None, Write] = {}
        self.acknowledged: list[Write] = []
        self.snapshots: list[tuple[int, list[Scan]]] = []
        """For each read-only transaction: the length of `acknowledged` before it, and its scans."""

    def new_write(self, kind: str) -> Write:
        """Record an attempt whose outcome is unknown so far."""
        write = Write(b"%s-%d" % (kind.encode(), len(self.writes)), kind)
        self.writes[write.name] = write
        return write

    @contextmanager
    def call(self, *first: Write) -> Iterator[list[Write]]:
        """Record the outcome of a call. Yield its attempts, of which only the last may commit."""
        attempts = list(first)
        try:
            yield attempts
            self.acknowledged.append(attempts[-1])
        except NotAppendedError:
            for each in attempts:
                each.is_refused = True
            raise
        finally:
            for each in attempts[:-1]:
                each.is_refused = True

    def check(self, records: Sequence[StreamRecord], jobs: Sequence[StreamRecord]) -> None:
        """Compare the history with the final records and jobs, or raise RuleBroken."""
        offsets: dict[bytes | None, int] = {}
        for number, record in enumerate(records):
            write = self.writes[record.data]
            if write.is_refused or write.name in offsets:
                raise RuleBroken(f"outcome: {write.name!r} must not be at {record.position}")
            offsets[write.name] = record.position.offset
            _check_condition(write, record, records[:number])
        if missing := [each.name for each in self.acknowledged if each.name not in offsets]:
            raise RuleBroken(f"outcome: {missing[0]!r} was acknowledged, but is not in the log")
        expected = [(name, at) for name, at in offsets.items() if self.writes[name].has_job]
        if (found := [(each.data, each.position.offset) for each in jobs]) != expected:
            raise RuleBroken(f"atomic: the jobs are {found}, and not {expected}")
        for count, scans in self.snapshots:
            seen = [name for scan in scans for name in scan.names]
            seen += [each.name for each in self.acknowledged[:count]]
            last = max((offsets.get(name, -1) for name in seen), default=-1)
            prefix = [each for each in records if each.position.offset <= last]
            _check_scans(f"snapshot: a transaction after offset {last}", scans, prefix)


def _check_condition(write: Write, record: StreamRecord, earlier: Sequence[StreamRecord]) -> None:
    what, since = f"{write.name!r} at {record.position}", write.unchanged_since
    if since is not None and (changes := _names(earlier, record.key, since)):
        raise RuleBroken(f"unchanged: {what} follows {changes}, which are not below {since}")
    _check_scans(f"key-history: {what}", write.scans, earlier)


def _check_scans(what: str, scans: Sequence[Scan], prefix: Sequence[StreamRecord]) -> None:
    for scan in scans:
        if scan.names != (names := _names(prefix, scan.key, scan.start)):
            raise RuleBroken(
                f"{what} has read {len(scan.names)} records of {scan.key!r} that end with "
                f"{scan.names[-3:]}, and not {len(names)} that end with {names[-3:]}"
            )


def _names(records: Sequence[StreamRecord], key: bytes | None, start: int) -> list[bytes | None]:
    return [e.data for e in records if key in (None, e.key) and e.position.offset >= start]
