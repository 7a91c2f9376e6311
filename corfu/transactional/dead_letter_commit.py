"""Commits the dead letter of a group's record, unless that record is erased first.

The letter's condition reads `PURGE_FENCE`. The leader therefore refuses it after an erasure or a
purge, however long it was in flight, and the member checks again (rule `purge-fences-letters`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

from corfu.api.internals import LogInternals
from corfu.errors import ChangedError
from corfu.formats.conditions import PURGE_FENCE, ReadKeys
from corfu.formats.labels import NewRecord
from corfu.groups.dead_letters import append_dead_letter, is_being_erased, is_deleted
from corfu.stream_records import StreamRecord
from corfu.transactional.manual_transaction import ManualTransaction
from corfu.transactional.transaction_reads import TransactionReads
from corfu.transactional.transactions import Transaction
from corfu.types import Offset, StreamId


class FailedRecord(NamedTuple):
    """A record that a member has given up on.

    Attributes:
        may_be_erased: Returns True if a purge may have ended since the record was read.
    """

    group: str
    record: StreamRecord
    error: Exception
    may_be_erased: Callable[[], bool]


class _RecordDeletedError(ChangedError):
    """The record of a dead letter no longer exists."""


class _LetterReads(TransactionReads):
    """The reads of a transaction that also depends on the existence of a failed record."""

    def __init__(self, log: LogInternals, failed: FailedRecord, letter: NewRecord) -> None:
        super().__init__(log)
        self._failed = failed
        self._letter = letter

    def by_stream(self) -> dict[StreamId, ReadKeys]:
        return super().by_stream() | {PURGE_FENCE: None}

    async def check_log(self, start: Offset, until: Offset, deadline: float) -> Offset:
        known = self._log.backend.known.tail if self._snapshot is None else until
        snapshot = await super().check_log(start, max(until, known), deadline)
        # This check must follow the choice of the snapshot, so that a later purge is above it.
        group, record, _, may_be_erased = self._failed
        erasures = await self._log.backend.erasures(deadline)
        is_in_doubt = may_be_erased() or record.position.offset < erasures.finished_until
        if await is_being_erased(self._log.backend, erasures, self._letter, deadline) or (
            is_in_doubt and await is_deleted(self._log.scanner, group, record)
        ):
            raise _RecordDeletedError(f"record {record.position} was deleted")
        return snapshot


async def commit_dead_letter(
    log: LogInternals,
    dead: str,
    failed: FailedRecord,
    mark_done: Callable[[Transaction], Awaitable[bool]] | None = None,
) -> None:
    """Append a record's dead letter to the stream `dead`, unless the record was erased.

    `mark_done` adds writes to the letter's transaction, or returns False if no letter is needed.
    Raises the errors of `Log.append`.
    """

    async def commit(letter: NewRecord) -> None:
        with ManualTransaction(log) as tx:
            tx._reads = _LetterReads(log, failed, letter)
            if mark_done is None or await mark_done(tx):
                tx.append_records([letter])
                with suppress(_RecordDeletedError):
                    await tx.commit(large=True)

    while True:
        with suppress(ChangedError):
            return await append_dead_letter(commit, dead, failed.group, failed.record, failed.error)
