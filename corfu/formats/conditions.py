"""The condition of an append: what was read, as of which offset, and what is written. No I/O.

The leader compares only hashes. A match therefore proves no conflict, and the client decides by
reading the log (rule `log-decides`).
"""

from __future__ import annotations

import math
import struct
from collections.abc import Awaitable, Callable, Collection, Container, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from corfu.errors import NotAppendedError
from corfu.formats.labels import NO_STREAM, NewRecord
from corfu.messages import CONDITION_HASHES_MAX
from corfu.types import Offset, StreamId

HASH_MASK = 2**64 - 1
"""The simulator narrows the hashes of keys, to cause collisions."""

DROP_MARKER_KEY = b"\xffcorfu.drop"
"""A tombstone of this key announces that its table may be dropped (rule `marker-before-drop`)."""

ReadKeys = Collection[bytes] | None
"""The keys that were read from one stream. None stands for the whole stream."""

CheckLog = Callable[[Offset, Offset, float], Awaitable[Offset]]
"""Checks the offsets `[snapshot, until)` before a deadline, and returns the new snapshot.

It raises ChangedError if one of them has a conflicting record, or cannot be read any more.
"""

_ANY_RECORD, _EVERY_KEY = 1 << 32, 2 << 32
"""Added to a stream's id, these are the seeds of its two hashes that stand for no single key.

Every write marks the first, which readers of the whole stream check (rule `write-marks-stream`).
A write of too many keys marks the second instead of them, which all readers of keys check.
"""

PURGE_FENCE = NO_STREAM
"""A stream id that each purge writes and each dead letter reads (rule `purge-fences-letters`)."""

PLAIN_READ_TAG = 0xFFFF_FFFE
"""The high half of a read that has a plain stream's id in its low half, instead of a hash.

It makes the leader check that stream's plain tokens (rule `plain-token-marks-streams`).
"""


class RefusalLimitError(NotAppendedError):
    """The leader has refused a condition, and the allowed checks of the log have not sufficed."""


class Condition:
    """The condition of one entry.

    Attributes:
        snapshot: The reads are valid as of this offset. It rises with each passed `check_log`.
        reads: The number of leading `hashes` that stand for reads.
        hashes: See `GetTokenIf`.
        check_log: See `CheckLog`.
        check_timeout: Limits the time of each check, by raising RefusalLimitError.
        checks_left: How often `advance` may still check the log. By default, there is no limit.
    """

    __slots__ = ("check_log", "check_timeout", "checks_left", "hashes", "reads", "snapshot")

    def __init__(
        self,
        snapshot: Offset,
        read: Mapping[StreamId, ReadKeys],
        written: Mapping[StreamId, Collection[bytes]],
        check_log: CheckLog,
        plain: Container[StreamId] = (),
    ) -> None:
        """Both mappings together must have at most `CONDITION_HASHES_MAX` / 2 streams.

        `plain` must contain each stream of `read` that is not guarded. If `written` omits a stream
        of the entry, other than a guarded one, all its keys count as written.
        """
        tags = [PLAIN_READ_TAG << 32 | id_ for id_ in read if id_ in plain]
        read_count = len(tags) + sum(1 + len(keys or ()) for keys in read.values())
        written_count = sum(1 + len(keys) for keys in written.values())
        if len(read) + len(tags) + written_count > CONDITION_HASHES_MAX:
            writes = [_hash(id_ + seed) for id_ in written for seed in (_ANY_RECORD, _EVERY_KEY)]
        else:
            writes = [h for id_, keys in written.items() for h in _hashes(id_, keys, _ANY_RECORD)]
        if (excess := read_count + len(writes) - CONDITION_HASHES_MAX) > 0:
            read = _with_whole_streams(read, excess)
        reads = tags + [
            each
            for id_, keys in read.items()
            for each in _hashes(id_, keys or (), _ANY_RECORD if keys is None else _EVERY_KEY)
        ]
        # Keys come from sets. Sorting keeps a simulated run independent of Python's hash seed.
        reads.sort()
        self.snapshot = snapshot
        self.reads = len(reads)
        self.hashes = struct.pack(f">{len(reads) + len(writes)}Q", *reads, *writes)
        self.checks_left = math.inf
        self.check_log = check_log
        self.check_timeout: Callable[[], AbstractAsyncContextManager[None]] = nullcontext

    @classmethod
    def always(cls, written: Mapping[StreamId, Collection[bytes]]) -> Condition:
        """Return the condition of an entry that depends on no read."""

        async def check_nothing(_start: Offset, until: Offset, _deadline: float) -> Offset:
            return until

        return cls(Offset(0), {}, written, check_nothing)

    def as_of(self, snapshot: Offset) -> Condition:
        """Return the condition of another entry that reads and writes the same keys."""
        other = Condition.__new__(Condition)
        other.snapshot, other.reads, other.hashes = snapshot, self.reads, self.hashes
        other.checks_left, other.check_timeout = math.inf, nullcontext
        other.check_log = self.check_log
        return other

    async def advance(self, until: Offset, deadline: float) -> None:
        """Raise the snapshot to at least `until`. Raises RefusalLimitError; see `CheckLog`."""
        if self.reads and self.snapshot < until:
            if self.checks_left < 1:
                raise RefusalLimitError("other writes keep preceding the token request")
            self.checks_left -= 1
            async with self.check_timeout():
                self.snapshot = await self.check_log(self.snapshot, until, deadline)


def _with_whole_streams(read: Mapping[StreamId, ReadKeys], excess: int) -> dict[StreamId, ReadKeys]:
    """Replace the largest sets of keys by their whole streams, to save `excess` hashes."""
    result = dict(read)
    for count, id_ in sorted([(len(keys or ()), id_) for id_, keys in read.items()], reverse=True):
        if excess > 0:
            result[id_] = None
            excess -= count
    assert excess <= 0
    return result


def stream_hashes(stream: StreamId) -> tuple[int, int]:
    """Return two hashes, of which every condition that reads or writes a stream has one."""
    return _hash(stream + _ANY_RECORD), _hash(stream + _EVERY_KEY)


def row_hashes(stream: StreamId, keys: Iterable[bytes]) -> list[int]:
    """Return the hashes of some keys of a stream.

    Keys of three bytes often collide with similar keys of a stream with a close id, which costs a
    check of the log. The function cannot change: clients of all versions must agree on it.
    """
    return [xxh3_64_intdigest(key, stream) & HASH_MASK for key in keys]


def _hash(seed: int) -> int:
    return xxh3_64_intdigest(b"", seed)


def _hashes(stream: StreamId, keys: Iterable[bytes], seed: int) -> list[int]:
    return [_hash(stream + seed), *row_hashes(stream, keys)]


def written_keys(
    records: Iterable[NewRecord], guarded: Container[str]
) -> dict[str, dict[bytes, None]]:
    """Return the keys that records write, for each guarded stream that has one of them."""
    found: dict[str, dict[bytes, None]] = {}
    for record in records:
        if record.stream in guarded:
            keys = found.setdefault(record.stream, {})
            if record.key is not None:
                keys[record.key] = None
    return found


class RowHashes(NamedTuple):
    """The hashes of what a transaction reads and writes."""

    reads: frozenset[int] = frozenset()
    writes: frozenset[int] = frozenset()

    @classmethod
    def decode(cls, reads: int, hashes: bytes) -> RowHashes:
        """Decode the fields of a well-formed `GetTokenIf` or `LockRows`."""
        numbers = struct.unpack(f">{len(hashes) // 8}Q", hashes)
        return cls(frozenset(numbers[:reads]), frozenset(numbers[reads:]))

    def encode(self) -> tuple[int, bytes]:
        """Return the arguments of `decode`."""
        numbers = *sorted(self.reads), *sorted(self.writes)
        return len(self.reads), struct.pack(f">{self.size}Q", *numbers)

    @property
    def size(self) -> int:
        """The number of hashes."""
        return len(self.reads) + len(self.writes)

    def covers(self, other: RowHashes) -> bool:
        """Return True if these hashes include all of `other`."""
        return other.reads <= self.reads and other.writes <= self.writes
