"""`CopyTransaction`: the internal interface through which a mirror commits copied records."""

from __future__ import annotations

from typing import TYPE_CHECKING, Self

from corfu.formats.labels import NewRecord
from corfu.transactions import Transaction

if TYPE_CHECKING:
    from corfu.log import Log


class CopyTransaction(Transaction):
    """One attempt of a transaction whose records may keep their hash slots.

    Use it as a context manager, call `commit`, and retry after a ChangedError yourself. Each read
    and the commit have the log's default timeout. It does not support `append`.
    """

    def __init__(self, log: Log) -> None:
        super().__init__(log, None)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self._end()

    def append_copy(self, record: NewRecord, slot: int | None) -> None:
        """Append a record to a stream or table that this log has opened. None is the usual slot."""
        self._appends.append(record)
        self._slots.append(slot)

    async def commit(self, *, large: bool) -> None:
        """Append the writes in one entry, or with `large` in a large append if they need one.

        Raises:
            ChangedError: A row that was read has changed.
            TooLargeError: The writes do not fit.
            AppendError: See `Log.append`.
        """
        await self._commit(large=large)
