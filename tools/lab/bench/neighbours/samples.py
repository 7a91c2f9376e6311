"""The latencies of a probe's records, from their send to their acknowledgement and delivery."""

from __future__ import annotations

import os
from collections.abc import Callable

from .kinds import SMALL_BYTES

Latencies = dict[str, list[float]]
"""Latencies in seconds, by operation or reader."""


class Samples:
    """Times the records of one turn. Any thread may report an outcome."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._sent: dict[bytes, float] = {}
        self._acknowledged: dict[bytes, float] = {}
        self._delivered: dict[bytes, float] = {}

    def new_record(self) -> bytes:
        """Return a unique record, which the caller sends immediately."""
        data = os.urandom(SMALL_BYTES)
        self._sent[data] = self._now()
        return data

    def acknowledge(self, data: bytes) -> None:
        """Record that the producer's call has succeeded."""
        self._acknowledged[data] = self._now() - self._sent[data]

    def deliver(self, data: bytes | None) -> None:
        """Record a delivery, unless it is repeated or another writer's record."""
        if data is not None and (sent := self._sent.get(data)) is not None:
            self._delivered.setdefault(data, self._now() - sent)

    @property
    def missing(self) -> int:
        """The number of records that still lack their acknowledgement or delivery."""
        return len(self._sent) - min(len(self._acknowledged), len(self._delivered))

    def take(self) -> Latencies:
        """Return the latencies once none is missing, and begin a new turn."""
        found = {"send": [*self._acknowledged.values()], "delivery": [*self._delivered.values()]}
        self._sent, self._acknowledged, self._delivered = {}, {}, {}
        return found
