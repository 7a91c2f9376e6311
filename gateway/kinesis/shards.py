"""Shards and resharding, as pure values.

A shard is a range of hash keys over a range of log offsets. Records are not stored by shard, so
resharding moves no data: it ends some shards and starts others at one offset.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import pairwise
from operator import attrgetter

from msgspec.structs import replace

from corfu.gateway.core.kinesis_rows import THIS_ENTRY, Shard
from corfu.types import Offset

from .errors import ErrorType, KinesisError, check_limit, invalid_argument, not_found

HASH_KEYS = 1 << 128
HASH_HEADER = "kinesis.hash"
"""The record header that holds an `ExplicitHashKey`, in decimal."""

OPEN_SHARDS_MAX = 1024
SHARDS_MAX = 8192
"""Includes the closed shards whose records are still retained."""


def hash_key(partition_key: bytes) -> int:
    """Return the hash key of a record without an explicit one."""
    return int.from_bytes(hashlib.md5(partition_key, usedforsecurity=False).digest())


def parse_hash_key(text: bytes | None) -> int | None:
    """Return the value of an explicit hash key; None if it is invalid."""
    if text is None or not text.isdigit() or len(text) > len(str(HASH_KEYS)):
        return None
    return value if (value := int(text)) < HASH_KEYS else None


def find_shard(shards: Iterable[Shard], id_: str) -> Shard:
    """Return the shard with this id. Raises KinesisError."""
    digits = id_.removeprefix("shardId-")
    number = int(digits) if digits.isdigit() else None
    for shard in shards:
        if shard.number == number and shard.id == id_:
            return shard
    raise not_found(f"shard {id_}")


def uniform_shards(count: int, start: Offset, time_ms: int) -> tuple[Shard, ...]:
    """Return the first shards of a stream. Raises KinesisError if they are too many."""
    ranges = enumerate(pairwise(_uniform_bounds(count)))
    return tuple(Shard(number, *hashes, (), start, time_ms) for number, hashes in ranges)


def _uniform_bounds(count: int) -> list[int]:
    check_limit(count, OPEN_SHARDS_MAX, "open shards")
    return [*(HASH_KEYS // count * number for number in range(count)), HASH_KEYS]


class ShardMap:
    """The shards that were open during a range of offsets in which none began or ended."""

    def __init__(self, shards: Iterable[Shard], offset: Offset) -> None:
        """Select the shards that were open at `offset`."""
        found = sorted((e for e in shards if e.covers(offset)), key=attrgetter("first_hash"))
        self._first_hashes = [each.first_hash for each in found]
        self._shards = [(each.number, each.id) for each in found]
        self._start = max((each.start for each in found), default=offset)
        self._end = min((each.end for each in found if each.end is not None), default=None)
        self.is_complete = sum(each.end_hash - each.first_hash for each in found) == HASH_KEYS
        """False if the stream did not exist at the offset, or shards of that time have expired."""

    def covers(self, offset: Offset) -> bool:
        """Return True if the same shards were open at this offset."""
        return self._start <= offset and (self._end is None or offset < self._end)

    def shard_of(self, hash_: int) -> tuple[int, str]:
        """Return the number and the id of the shard with this hash key."""
        return self._shards[bisect_right(self._first_hashes, hash_) - 1]


class Resharding:
    """Splits and merges that take effect together, at the offset of the row that stores them.

    Each method raises KinesisError if its change is invalid.
    """

    def __init__(self, shards: Sequence[Shard], time_ms: int) -> None:
        self._shards = {each.number: each for each in shards}
        # The newest shard is open, so it is still listed, and no number is used twice.
        self._next_number = shards[-1].number + 1
        # The clocks of gateways differ, and a shard must not end before it starts.
        self._time_ms = max(time_ms, shards[-1].start_ms)

    def split(self, shard: Shard, at: int) -> tuple[Shard, Shard]:
        """Replace a shard with two, of which the second begins at the hash key `at`."""
        self._close(shard)
        if not shard.first_hash < at < shard.end_hash:
            raise invalid_argument(
                f"{shard.id} cannot be split at {at}: use a hash key from {shard.first_hash + 1} "
                f"to {shard.end_hash - 1}"
            )
        return self._add(shard.first_hash, at, shard), self._add(at, shard.end_hash, shard)

    def merge(self, shard: Shard, adjacent: Shard) -> Shard:
        """Replace two adjacent shards with one."""
        self._close(shard)
        self._close(adjacent)
        low, high = sorted((shard, adjacent), key=attrgetter("first_hash"))
        if low.end_hash != high.first_hash:
            raise invalid_argument(f"{shard.id} and {adjacent.id} are not adjacent")
        return self._add(low.first_hash, high.end_hash, shard, adjacent)

    def make_uniform(self, count: int) -> None:
        """Split and merge until `count` shards of equal size are open."""
        shards = sorted(self._open_shards(), key=attrgetter("first_hash"), reverse=True)
        for end_hash in _uniform_bounds(count)[1:]:
            parts: list[Shard] = []
            while shards and shards[-1].first_hash < end_hash:
                parts.append(shards.pop())
            if parts[-1].end_hash > end_hash:
                parts[-1], rest = self.split(parts[-1], end_hash)
                shards.append(rest)
            while len(parts) > 1:
                # Merging in pairs keeps short the chain of parents that a reader must finish.
                pairs = zip(parts[::2], parts[1::2], strict=False)
                parts = [self.merge(*pair) for pair in pairs] + parts[len(parts) // 2 * 2 :]

    def result(self, trim_horizon: Offset) -> tuple[Shard, ...]:
        """Return all shards by number, without those that end below the trim horizon."""
        kept = [
            each
            for each in self._shards.values()
            if each.end == THIS_ENTRY or not each.ends_by(trim_horizon)
        ]
        check_limit(len(self._open_shards()), OPEN_SHARDS_MAX, "open shards")
        check_limit(len(kept), SHARDS_MAX, "shards, including the closed ones with records")
        return tuple(kept)

    def _open_shards(self) -> list[Shard]:
        return [each for each in self._shards.values() if each.end is None]

    def _close(self, shard: Shard) -> None:
        if shard.end is not None:
            raise KinesisError(ErrorType.IN_USE, f"{shard.id} is already merged or split")
        self._shards[shard.number] = replace(shard, end=THIS_ENTRY, end_ms=self._time_ms)

    def _add(self, first_hash: int, end_hash: int, *parents: Shard) -> Shard:
        numbers = tuple(each.number for each in parents)
        shard = Shard(self._next_number, first_hash, end_hash, numbers, THIS_ENTRY, self._time_ms)
        self._shards[shard.number] = shard
        self._next_number += 1
        return shard
