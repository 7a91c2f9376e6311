"""`AppendPauses`: delays the plain appends of an embedded log while a condition reads their stream.

This replaces the leader's write marks and row locks. Conditional appends overtake the delayed ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from corfu.client.appends.packing import Queue
from corfu.formats.conditions import RowHashes, stream_hashes
from corfu.types import StreamId


class AppendPauses:
    """The paused streams of an append queue."""

    def __init__(self, queue: Queue, on_resume: Callable[[], None]) -> None:
        self._queue = queue
        self._on_resume = on_resume
        self._names: dict[int, str] = {}
        """The streams that conditions may read, by each of their two hashes."""
        self._paused: list[set[str]] = []

    def add_stream(self, name: str, stream: StreamId) -> None:
        """Record that conditions may read a stream."""
        self._names.update(dict.fromkeys(stream_hashes(stream), name))

    def streams_read(self, rows: RowHashes) -> set[str]:
        """Return the streams, but not the tables, that a condition reads."""
        return {self._names[each] for each in rows.reads if each in self._names}

    @contextmanager
    def pause(self, streams: set[str]) -> Iterator[None]:
        """Keep the plain appends of these streams in the queue."""
        self._paused.append(streams)
        try:
            yield
        finally:
            self._paused.remove(streams)
            self._on_resume()

    @property
    def has_paused_stream(self) -> bool:
        """Whether conditional calls must overtake the plain ones."""
        return any(self._paused)

    def blocks_queue(self) -> bool:
        """Return True if a queued plain call writes a paused stream."""
        return any(
            getattr(record, "stream", None) in streams
            for streams in filter(None, self._paused)
            for call in self._queue
            if call.columns and not call.is_conditional
            for record in (call.records[:1] if call.only_stream else call.records)
        )
