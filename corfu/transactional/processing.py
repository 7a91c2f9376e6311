"""Exactly-once processing: commits a handler's writes together with the records that it has done.

The group's *done table* has the last processed position of each hash slot. Every commit reads and
writes the rows of its records, so of two members with one record only one commits, whatever their
leases say (rule `done-decides`). The group's cursors follow later, as lower bounds.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextvars import copy_context
from typing import NamedTuple, TypeVar

from corfu.api.function_calls import FunctionCall
from corfu.api.internals import LogInternals
from corfu.api.retries import LASTING_ERRORS, RETRY_S_MAX, RETRY_S_MIN, ConsumerBackoff, retry
from corfu.errors import (
    ChangedError,
    CorfuError,
    NotAwaitedError,
    TooLargeError,
    WriteInTransactionError,
)
from corfu.groups.dead_letters import MemberCrashedError
from corfu.groups.handler_calls import start_in_context
from corfu.messages import GROUP_SLOTS, GuardedInfo
from corfu.runtime.loggers import LOG
from corfu.stream_records import StreamRecord
from corfu.transactional.dead_letter_commit import FailedRecord, commit_dead_letter
from corfu.transactional.done_outputs import check_outputs
from corfu.transactional.done_streams import STREAMS_KEY, DoneStreams, decode_done_streams
from corfu.transactional.tables import Table
from corfu.transactional.transactions import Caller, Transaction, run_transaction
from corfu.transactional.turns import SAMPLE_RECORDS, TurnPolicy
from corfu.types import Position

T = TypeVar("T")

Handler = Callable[..., object]
"""A function of a transaction and a record, or a list of records. It may be `async`."""

PROCESS_BATCH_SIZE = 1000

_SLOT, _POSITION = struct.Struct(">H"), struct.Struct(">QI")
"""The key and the value of a row of the done table."""

SINGLE_RECORDS_KEY = b"S"
"""This row exists if a mirror's promotion has marked single records as processed.

Their keys are this one and a position. Such a copy has another slot or order than its original, so
it can follow an unprocessed record of its slot.
"""

_ATTEMPTS_MAX = 8
"""After this many conflicts, a member pauses, and begins again with its whole batch."""


def done_row(slot: int, position: Position) -> tuple[bytes, bytes]:
    """Return the key and value of a row of a done table."""
    return _SLOT.pack(slot), _POSITION.pack(*position)


def single_record_key(position: Position) -> bytes:
    """Return the key that marks one record as processed. See `SINGLE_RECORDS_KEY`."""
    return SINGLE_RECORDS_KEY + _POSITION.pack(*position)


def decode_done_rows(rows: Mapping[bytes, bytes]) -> tuple[dict[int, Position], set[Position]]:
    """Return the last processed position of each slot, and the single processed records."""
    slots = [key for key in rows if len(key) == _SLOT.size]
    last = {_SLOT.unpack(key)[0]: Position(*_POSITION.unpack(rows[key])) for key in slots}
    return last, {Position(*_POSITION.unpack(key[1:])) for key in rows if len(key) > _SLOT.size}


class ProcessOptions(NamedTuple):
    """The validated arguments of `Member.process`, and the group's name and done table.

    `batch_size` is None if the handler takes single records instead of lists.
    """

    handle: Handler
    batch_size: int | None
    tries: int
    dead: str | None
    group: str
    done: Table
    streams: tuple[str, ...]
    original_streams: tuple[str, ...]


class BatchOwner(NamedTuple):
    """The callbacks of the member whose batches are processed.

    Attributes:
        is_interrupted: Returns True if the member has stopped, or must return its batch. Any thread
            may call it.
        may_be_erased: Returns True if a purge may have ended since the batch was read.
        pause: Waits some seconds. Returns False as soon as the member is interrupted.
        yield_if_due: Lets the event loop run, if handlers have blocked it for a while.
        is_caused_by_exit: Returns True if the program's end may have caused a handler's error.
    """

    is_interrupted: Callable[[], bool]
    may_be_erased: Callable[[], bool]
    pause: Callable[[float], Awaitable[bool]]
    yield_if_due: Callable[[], Awaitable[None]]
    is_caused_by_exit: Callable[[Exception], Awaitable[bool]]


class _Progress(NamedTuple):
    """How many leading records are now done, and the error of the next one if it has failed."""

    records: int
    error: Exception | None = None


class _BatchReturnedError(Exception):
    """The member was interrupted while it waited for a retry."""


class Processor:
    """Processes the batches of one member, in as few transactions as possible."""

    def __init__(
        self, log: LogInternals, caller: Caller, options: ProcessOptions, owner: BatchOwner
    ) -> None:
        self._log = log
        self._caller = caller
        self._options = options
        self._owner = owner
        self._turns = TurnPolicy(log)
        self._call_size = options.batch_size or 1
        """The number of records per call of the handler, halved to find the one that fails."""
        self.size = self._size_max = max(PROCESS_BATCH_SIZE, self._call_size)
        """The number of records per transaction, halved when they do not fit in one append."""
        self._reached = 0
        """How many leading records the last attempt has handled, or begun to handle."""
        self._unfinished = 0
        """How many leading records were in progress at an interruption, and are not committed.

        The member still commits them, because the program may rely on the one that has stopped it.
        """
        self._has_backlog = False
        self._outputs: dict[str, GuardedInfo] = {}
        """The tables that `check_outputs` has accepted."""

    def close(self) -> None:
        """Release the member's lock, if it has one."""
        self._turns.end_turn()

    async def open(self) -> bool:
        """Create the done table. Return False if the member has stopped meanwhile."""
        done = self._options.done

        async def create() -> bool:
            await self._caller.in_loop(done.create())
            return True

        return bool(await self._until_available(create))

    async def process(self, left: list[StreamRecord], crashes: int) -> None:
        """Commit the leading records of a batch, and remove them from it, even if this then raises.

        That usually takes one commit. `crashes` is the number of processes that have died
        while handling the first record.
        """
        options, owner = self._options, self._owner
        self._has_backlog, self._unfinished = len(left) >= self.size, 0
        tried = crashes if options.dead is not None else 0
        error: Exception = MemberCrashedError(
            f"the process died in {tried} of {options.tries} tries"
        )
        while True:
            if tried < options.tries:
                progress = await self._until_available(lambda: self._transact(left[: self.size]))
            elif await owner.is_caused_by_exit(error):
                break
            else:
                progress = await self._give_up(left[0], error)
            if progress is None:
                break
            del left[: progress.records]
            self._unfinished = max(0, self._unfinished - progress.records)
            tried = 0 if progress.records else tried
            if progress.error is not None:
                self._turns.end_turn()
                error, tried = progress.error, tried + 1
                self._report(left[0], error, tried)
                pause_s = min(RETRY_S_MIN * 2 ** min(tried - 1, 16), RETRY_S_MAX)
                if tried < options.tries and not await owner.pause(pause_s):
                    break
            elif (progress.records and not self._unfinished) or self._is_interrupted():
                break

    def _report(self, record: StreamRecord, error: Exception, tried: int) -> None:
        """Log a failed call of the handler, or raise its error if that ends the processing."""
        options = self._options
        what = f"record {record.position} of {record.stream}, try {tried} of {options.tries}"
        if tried == options.tries and options.dead is None:
            error.add_note(f"group {options.group}: {what}")
            raise error
        LOG.warning("%s failed: %r", what, error)

    async def _until_available(
        self, attempt: Callable[[], Coroutine[object, object, T]]
    ) -> T | None:
        """Repeat an attempt until it succeeds. The done table decides after an unknown outcome."""
        backoff = ConsumerBackoff(f"group {self._options.group}", self._log.backend.new_backoff())

        async def pause(error: CorfuError) -> None:
            self._turns.end_turn()
            if not await self._owner.pause(backoff.on_error(error)):
                raise _BatchReturnedError

        try:
            return await retry(attempt, pause, ends_on=LASTING_ERRORS)
        except _BatchReturnedError:
            return None

    def _is_interrupted(self, index: int = 0) -> bool:
        """Return True if the handler must not be called for the record with this index."""
        owner = self._owner
        return owner.is_interrupted() and (index >= self._unfinished or owner.may_be_erased())

    async def _transact(self, records: list[StreamRecord]) -> _Progress:
        """Like `_attempt`, but repeat it with a lock on its rows after a conflict."""
        in_loop, next_pause_s = self._caller.in_loop, self._log.backend.new_backoff()
        tx, conflicts = await in_loop(self._turns.begin(self._is_interrupted)), 0
        while tx is not None:
            try:
                return await self._attempt(tx, records)
            except ChangedError:
                if (conflicts := conflicts + 1) == _ATTEMPTS_MAX:
                    raise
            self._remember_unfinished()
            if conflicts > 1 and self._reached:
                # Plain appends wait for a lock only briefly.
                records = records[: (self._reached + 1) // 2]
            pause_s = next_pause_s() if conflicts > 1 else 0
            tx = await in_loop(self._turns.retry(tx, pause_s, self._is_interrupted))
        return _Progress(0)

    def _remember_unfinished(self) -> None:
        """Have an interrupted member repeat the records of an attempt that was not committed."""
        if self._owner.is_interrupted():
            self._unfinished = max(self._unfinished, self._reached)

    async def _attempt(self, tx: Transaction, records: list[StreamRecord]) -> _Progress:
        """Handle leading records, and commit them."""
        progress, self._reached = _Progress(0), 0
        try:
            processed = await self._caller.in_loop(self._read_done(tx, records))
            # Handlers usually keep their state under the keys of the records.
            keys = {each.key: None for each in records if each.key is not None}
            slots = [each.slot for each in records]
            tx._expect_keys(keys, is_main_writer=max(slots) - min(slots) >= GROUP_SLOTS // 2)
            with tx._running():
                progress = await self._handle(tx, records, processed)
            await self._caller.in_loop(self._check_outputs(tx))
            # A large append delays readers, so it is used only for a single record.
            large = progress.records <= 1
            await self._caller.in_loop(self._turns.commit(tx, self._has_backlog, large=large))
        except TooLargeError as error:
            # Rule `one-entry`.
            self.size = max(1, progress.records // 2)
            self._remember_unfinished()
            return _Progress(0, error if progress.records == 1 else None)
        finally:
            tx._end()
        if progress.records == self.size:
            self.size = min(self._size_max, self.size + self.size // 16 + 1)
        return progress

    async def _check_outputs(self, tx: Transaction) -> None:
        """Call `check_outputs` if the handlers have written a table for the first time.

        That has its own transaction, because the first batches of all members would conflict.
        """
        tables, options = tx._written_tables, self._options

        async def check(own: Transaction) -> None:
            own._written_tables.update(tables)
            await check_outputs(own, options.done, options.group)

        outputs = {name: (await each._open(tx._deadline())).stream for name, each in tables.items()}
        if not outputs.items() <= self._outputs.items():
            await run_transaction(self._log, Caller(), check, (), None)
            existing = self._outputs.items() & self._log.backend.guarded.items()
            self._outputs = dict(existing) | outputs

    async def _read_done(self, tx: Transaction, records: list[StreamRecord]) -> set[Position]:
        """Return the positions of those of the records that are already processed."""
        done, last = self._options.done, {}
        keys = {slot: _SLOT.pack(slot) for slot in dict.fromkeys([r.slot for r in records])}
        wanted = [SINGLE_RECORDS_KEY, STREAMS_KEY, *keys.values()]
        singles, _, *values = await tx.get_many(done, wanted)
        savepoint = tx._savepoint()
        streams = await self._switch_streams(tx)
        if tx._savepoint() != savepoint:
            values = await tx.get_many(done, keys.values())
        for slot, value in zip(keys, values, strict=True):
            if value is not None:
                last[slot] = Position(*_POSITION.unpack(value))
        found = {r.position for r in records if r.slot in last and r.position <= last[r.slot]}
        if streams.earlier:
            found |= {r.position for r in records if streams.covers(r.stream, r.slot, r.position)}
        if singles is not None:
            marks = await tx.get_many(done, [single_record_key(r.position) for r in records])
            found |= {r.position for r, row in zip(records, marks, strict=True) if row is not None}
        return found

    async def _switch_streams(self, tx: Transaction) -> DoneStreams:
        """Make the slots' rows apply to this member's streams. See `done_streams`."""
        options, done = self._options, self._options.done
        value = await tx.get(done, STREAMS_KEY)
        old = (
            decode_done_streams(value)
            if value
            else DoneStreams(frozenset(options.original_streams), {})
        )
        if old.streams == frozenset(options.streams):
            return old
        keys, rows = list(map(_SLOT.pack, range(GROUP_SLOTS))), {}
        for key, value in zip(keys, await tx.get_many(done, keys), strict=True):
            if value is not None:
                rows[key] = value
                tx.delete(done, key)
        new = old.switched(options.streams, decode_done_rows(rows)[0])
        tx.put(done, STREAMS_KEY, new.encode())
        return new

    async def _handle(
        self, tx: Transaction, records: list[StreamRecord], processed: set[Position]
    ) -> _Progress:
        """Call the handler until it fails, the time is up or the member is interrupted."""
        options, now, size_max = self._options, self._log.now, self._options.batch_size
        indexes = [index for index, each in enumerate(records) if each.position not in processed]
        new = [records[index] for index in indexes]
        count, failure, until = 0, None, math.inf
        while count < len(new):
            await self._owner.yield_if_due()
            if now() > until or self._is_interrupted(indexes[count]):
                break
            end = min(count + self._call_size, len(new))
            self._reached = indexes[end - 1] + 1
            failure = await self._call(tx, new[count:end] if size_max else new[count])
            if failure is not None:
                self._call_size = max(1, (end - count) // 2)
                if end - count > 1:
                    first = new[count].position
                    LOG.warning(
                        "batch of %d records from %s failed: %r", end - count, first, failure
                    )
                    failure = None
                break
            if size_max:
                self._call_size = min(2 * self._call_size, size_max)
            if count < SAMPLE_RECORDS:
                until = self._turns.time_limit(tx, min(end, SAMPLE_RECORDS))
            count = end
        for slot, position in {each.slot: each.position for each in new[:count]}.items():
            tx.put(options.done, *done_row(slot, position))
        return _Progress(indexes[count] if count < len(new) else len(records), failure)

    async def _call(
        self, tx: Transaction, argument: StreamRecord | list[StreamRecord]
    ) -> Exception | None:
        """Call the handler once. If it fails, discard its writes and return its error."""
        savepoint, failure = tx._savepoint(), None
        try:
            with FunctionCall(self._log.identity):
                work = self._caller.call(self._options.handle, tx, argument)
                if (rest := start_in_context(copy_context(), work)) is not None:
                    await rest
            if tx._unchecked:
                await self._caller.in_loop(tx._check_appends(savepoint))
        except (NotAwaitedError, WriteInTransactionError):
            raise
        except Exception as error:  # noqa: BLE001 - it is retried, raised or a dead letter
            tx._roll_back(savepoint)
            failure = error
        tx._raise_failure()
        return failure

    async def _give_up(self, record: StreamRecord, error: Exception) -> _Progress | None:
        """Commit a record's dead letter, together with its row of the done table."""
        options = self._options
        failed = FailedRecord(options.group, record, error, self._owner.may_be_erased)

        async def mark_done(tx: Transaction) -> bool:
            if await self._read_done(tx, [record]):
                return False
            tx.put(options.done, *done_row(record.slot, record.position))
            return True

        async def attempt() -> _Progress:
            assert options.dead is not None
            await self._caller.in_loop(
                commit_dead_letter(self._log, options.dead, failed, mark_done)
            )
            return _Progress(1)

        return await self._until_available(attempt)
