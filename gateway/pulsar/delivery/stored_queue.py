"""The queue of a durable subscription, whose rows are stored in its topic's fenced appends."""

from __future__ import annotations

from collections.abc import Callable

from corfu.gateway.core.pulsar_rows import group_key_row, owner_key
from corfu.gateway.pulsar.topics.entries import ROW_OVERHEAD_BYTES, RowChanges, rows_bytes
from corfu.gateway.pulsar.topics.topic import LoadedTopic
from corfu.queues.rows import encode_write, row_bytes_max
from corfu.queues.state import QueueState, QueueWrite

_CURSOR_LAG_MAX = 10_000
"""A cursor is stored without an ack once the queue has read this many offsets beyond it."""


class StoredQueue:
    """A `RowSource` for one queue.

    Attributes:
        state: The queue.
        owner: The label of the key that owns the subscription, if any.
        mask_bits: The width of the widest mask that it has had, which bounds the size of a row.
    """

    def __init__(
        self,
        topic: LoadedTopic,
        name: bytes,
        state: QueueState,
        on_deleted: Callable[[bytes], None],
    ) -> None:
        """`on_deleted` gets the name once the queue is removed and all its rows are deleted."""
        self.state = state
        self.mask_bits = max([e.mask for e in state.unfinished().values()], default=1).bit_length()
        self._topic, self._name, self._on_deleted = topic, name, on_deleted
        keys = owner_key(name), group_key_row(name)
        self._stored_labels = self._written_labels = {key: topic.rows.get(key) for key in keys}
        self.owner, self.key_label = (
            None if row is None else row.decode() for row in self._stored_labels.values()
        )
        self._write: QueueWrite | None = None
        self._has_rows_left = False

    def request_store(self) -> None:
        """Have the queue's changes stored soon."""
        if self.state.has_changes or self._is_cursor_behind():
            self._topic.request_store(self)

    async def wait_until_stored(self) -> None:
        """Wait until all changes so far are durable. Raises PulsarError if the topic closes."""
        version = self.state.version
        while self._label_changes() or self.state.stored_version < version:
            await self._topic.store(self)

    def next_rows(self, bytes_max: int) -> RowChanges:
        """See `RowSource`."""
        row_bytes = ROW_OVERHEAD_BYTES + row_bytes_max(self._name, self.mask_bits)
        labels = self._label_changes()
        self._written_labels = self._stored_labels | labels
        rows_max = max(1, (bytes_max - rows_bytes(labels)) // row_bytes - 1)
        self._write = self.state.next_write(rows_max, force=self._is_cursor_behind())
        self._has_rows_left = self.state.has_changes
        return (
            labels if self._write is None else labels | dict(encode_write(self._name, self._write))
        )

    def on_stored(self) -> None:
        """See `RowSource`."""
        self._stored_labels = self._written_labels
        write, self._write = self._write, None
        if write is None:
            return
        self.state.on_stored(write)
        if self.state.has_changes:
            # Rows that did not fit follow at once, and new changes after the usual interval.
            self._topic.request_store(self, is_urgent=self._has_rows_left)
        elif self.state.is_removed:
            self._on_deleted(self._name)

    def _label_changes(self) -> dict[bytes, bytes | None]:
        """Return the rows of `owner` and `key_label` that differ from the stored ones."""
        labels = (None, None) if self.state.is_removed else (self.owner, self.key_label)
        values = (None if label is None else label.encode() for label in labels)
        rows = zip(self._stored_labels.items(), values, strict=True)
        return {key: value for (key, stored), value in rows if value != stored}

    def _is_cursor_behind(self) -> bool:
        """Without this, a new owner would read again all that an idle partition has skipped."""
        state = self.state
        return not len(state) and state.read_position.offset - state.cursor.offset > _CURSOR_LAG_MAX
