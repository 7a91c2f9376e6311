"""Delivery of a pushed entry straight from the socket's callback to a follower's iterator.

A scan's generators handle the archive, large appends and errors. An ordinary entry needs none of
them, and resuming them would cost as much as the rest of its delivery.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from typing import Generic, TypeVar

from corfu.formats.value import Value
from corfu.scans.iterators import ChunkFetcher

S = TypeVar("S")
T = TypeVar("T")

Deliver = Callable[[Callable[[Value], list[S]], Value], bool]
"""The type of `DirectDelivery.deliver`."""


class DirectDelivery(Generic[S, T]):
    """Implements `ScanRules.deliver` for one iterator."""

    def __init__(self, chunk_of: Callable[[list[S]], Iterable[T]]) -> None:
        self._chunk_of = chunk_of
        self._fetcher: Callable[[], ChunkFetcher[Iterable[T]] | None] = lambda: None

    def attach(self, fetcher: ChunkFetcher[Iterable[T]]) -> None:
        """Set the receiver. A strong reference would keep an abandoned follow running."""
        self._fetcher = weakref.ref(fetcher)

    def deliver(self, select: Callable[[Value], list[S]], value: Value) -> bool:
        """Pass what `select` finds in an entry to the iterator.

        Returns False if the scan must yield the entry, as it must if `select` finds nothing.
        """
        fetcher = self._fetcher()
        if fetcher is None or fetcher.offered is not None:
            return False
        if selected := select(value):
            fetcher.offer(self._chunk_of(selected))
        return bool(selected)
