"""The encoding of consumer subscriptions and assignments in the classic group protocol.

These are Kafka's ConsumerProtocolSubscription and ConsumerProtocolAssignment. Newer versions only
append fields.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from corfu.gateway.kafka.state.errors import Code, RefusedError

SUBSCRIBED_TOPICS_MAX = 30_000
"""Limit on the topic names in one subscription. No cluster has this many topics."""


class Subscription(NamedTuple):
    """The subscribed topics and owned partitions in a classic consumer's JoinGroup metadata."""

    topics: tuple[str, ...]
    owned: dict[str, list[int]]


def read_subscription(data: bytes) -> Subscription:
    """Decode a classic consumer's JoinGroup metadata, or raise RefusedError."""
    reader = _Reader(data)
    version = reader.number(2)
    topics = {reader.name() for _ in reader.topics()}
    reader.user_data()
    return Subscription(tuple(sorted(topics)), reader.partitions() if version else {})


def read_assignment(data: bytes) -> tuple[dict[str, list[int]], bytes]:
    """Decode a classic assignment into partitions and user data, or raise RefusedError."""
    if not data:
        return {}, b""
    reader = _Reader(data)
    reader.number(2)
    return reader.partitions(), reader.user_data()


def write_assignment(named: Mapping[str, Sequence[int]]) -> bytes:
    """Encode an assignment for a classic consumer."""
    topics = [
        struct.pack(f">h{len(name)}si{len(each)}i", len(name), name.encode(), len(each), *each)
        for name, each in named.items()
    ]
    return b"".join([struct.pack(">hi", 0, len(topics)), *topics, struct.pack(">i", -1)])


class _Reader:
    _PARTITIONS_MAX = 200_000

    def __init__(self, data: bytes) -> None:
        self._data, self._at, self._partitions = data, 0, 0

    def _take(self, size: int) -> bytes:
        self._at += size
        if size < 0 or self._at > len(self._data) or self._partitions > self._PARTITIONS_MAX:
            raise RefusedError(Code.INCONSISTENT_GROUP_PROTOCOL, "a member's metadata is malformed")
        return self._data[self._at - size : self._at]

    def number(self, size: int) -> int:
        return int.from_bytes(self._take(size), signed=True)

    def topics(self) -> range:
        if (count := self.number(4)) > SUBSCRIBED_TOPICS_MAX:
            text = f"a member's metadata lists more than {SUBSCRIBED_TOPICS_MAX} topics"
            raise RefusedError(Code.INCONSISTENT_GROUP_PROTOCOL, text)
        return range(count)

    def numbers(self) -> list[int]:
        count = max(self.number(4), 0)
        self._partitions += count
        data = self._take(4 * count)
        return list(struct.unpack(f">{count}i", data))

    def name(self) -> str:
        return self._take(self.number(2)).decode(errors="replace")

    def user_data(self) -> bytes:
        return self._take(max(self.number(4), 0))

    def partitions(self) -> dict[str, list[int]]:
        return {self.name(): self.numbers() for _ in self.topics()}
