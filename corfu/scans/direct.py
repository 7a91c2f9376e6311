"""Delivery of a pushed entry straight from the socket's callback to a follower's iterator.

A scan's generators handle the archive, large appends and errors. An ordinary entry needs none of
them, and resuming them would cost as much as the rest of its delivery.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from typing import Generic, TypeVar

from corfu.api.context import LogContext
from corfu.formats.value import Value
from corfu.scans.iterators import ChunkFetcher
from corfu.stream_records import RecordSelector, StreamRecord

T = TypeVar("T")


class DirectDelivery(Generic[T]):
    """Implements `ScanRules.deliver` for one iterator."""

    def __init__(
        self, log: LogContext, chunk_of: Callable[[list[StreamRecord]], Iterable[T]]
    ) -> None:
        self._log = log
        self._chunk_of = chunk_of
        self._fetcher: Callable[[], ChunkFetcher[Iterable[T]] | None] = lambda: None

    def attach(self, fetcher: ChunkFetcher[Iterable[T]]) -> None:
        """Set the receiver. A strong reference would keep an abandoned follow running."""
        self._fetcher = weakref.ref(fetcher)

    def deliver(self, selector: RecordSelector, value: Value) -> bool:
        """Pass an entry's records to the iterator. Return False if the scan must yield it."""
        fetcher = self._fetcher()
        if fetcher is None or fetcher.offered is not None:
            return False
        if records := selector.select_pushed(value, self._log.reads, self._log.now()):
            fetcher.offer(self._chunk_of(records))
        return bool(records)
