"""`ManualTransaction`: the internal interface through which queues and mirrors commit."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Self

from corfu.api.internals import LogInternals
from corfu.formats.labels import NewRecord
from corfu.transactional.transactions import Transaction


class ManualTransaction(Transaction):
    """One attempt of a transaction that its caller commits.

    Use it as a context manager, call `commit`, and retry after a ChangedError yourself. Each read
    and the commit have the log's default timeout.
    """

    def __init__(self, log: LogInternals) -> None:
        super().__init__(log, None)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self._end()

    def append_records(self, records: Iterable[NewRecord]) -> None:
        """Like `append`, for records that are already built."""
        self._appends += records

    def append_copy(self, record: NewRecord, slot: int | None) -> None:
        """Append a record to a stream or table that this log has opened. None is the usual slot.

        A transaction that uses this method must not append in any other way.
        """
        self._appends.append(record)
        self._slots.append(slot)

    async def commit(self, *, large: bool) -> None:
        """Append the writes in one entry, or with `large` in a large append if they need one.

        Raises:
            ChangedError: A row that was read has changed.
            TooLargeError: The writes do not fit.
            AppendError: See `Log.append`.
        """
        await self._check_appends()
        await self._commit(large=large)
