"""The desk for Produce: checks batches, puts them into entries in their order, writes index notes.

Async over the books. A partition has at most one entry in flight, and all that came for it
meanwhile shares the next. So its batches stand in the log in the order in which they came, and each
is judged against all before it: native readers never see a repeated one.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from corfu.batches import (
    BadBatchError,
    BatchInfo,
    Codec,
    check_batch,
    fit_entry,
    open_batch,
    stamped,
)
from corfu.errors import UnavailableError
from corfu.gateway.core.broker import Books
from corfu.gateway.core.read_cache import Led, Shelf, find_led
from corfu.gateway.core.replay import first_of
from corfu.gateway.kafka.messages import Caller, ProduceRequest, ProduceResponse, Session
from corfu.gateway.state.commands import Applied, IndexNote, due_note
from corfu.gateway.state.errors import Code, RefusedError
from corfu.gateway.state.model import partition_at
from corfu.gateway.state.partitions import NO_TIME, Key, sequence_after
from corfu.labels import BATCH_JOINS, BATCH_TRANSACTIONAL, BatchLabel, first_slot

from .configs import TOPIC_CONFIGS

_FLIGHTS = 8
"""Entries under way at most."""

_SHARED_BYTES = 256 << 10
"""An entry of this size takes no further partition: a consumer of one must read it whole."""

_RECORD_ERRORS_MAX = 10_000

_ZSTD_SINCE, _JOINS_SINCE = 7, 12
"""Versions of Produce."""


class _Rules(NamedTuple):
    """What a topic's configs ask of its batches."""

    bytes_max: int
    needs_keys: bool
    stamps: bool
    before_ms_max: int
    after_ms_max: int


class _BadRecordsError(RefusedError):
    """A batch is refused for some of its records, by their places in it."""

    def __init__(self, code: Code, text: str, indexes: list[int]) -> None:
        super().__init__(code, text)
        self.indexes = indexes


class _Call(Struct):
    """A request, and how many of its batches have no verdict yet."""

    done: asyncio.Future[ProduceResponse]
    response: ProduceResponse
    left: int = 0


class _Waiting(Struct):
    """A batch without a verdict. `is_fresh`: the ledger has caught up since it came."""

    label: BatchLabel
    batch: bytes
    answer: ProduceResponse.Partition
    call: _Call
    is_fresh: bool = False

    def settle(self, verdict: int | Code) -> None:
        if isinstance(verdict, Code):
            self.answer.error_code, self.answer.log_append_time_ms = verdict, NO_TIME
        else:
            self.answer.base_offset = verdict
        self.call.left -= 1
        if not self.call.left and not self.call.done.done():
            self.call.done.set_result(self.call.response)


class ProduceDesk:
    """Answers Produce."""

    def __init__(self, books: Books, shelf: Shelf) -> None:
        self._books = books
        self._shelf = shelf
        self._queues: dict[Key, deque[_Waiting]] = {}
        """Of the partitions that are ready, or have an entry in flight."""
        self._ready: deque[Key] = deque()
        self._idle: list[asyncio.Future[None]] = []
        self._is_waking = False
        self._held: dict[Session, asyncio.Event] = {}
        """Set once the connection's last request has queued its batches."""
        self._due: dict[Key, None] = {}
        self._is_due = asyncio.Event()
        books.on_applied.append(self._mind_growth)
        books.on_slots.append(self._mind_slots)

    async def run(self) -> None:
        """Append what is queued, until cancelled."""
        await first_of(self._index_on(), *[self._append_on() for _ in range(_FLIGHTS)])

    def produce(self, request: ProduceRequest, caller: Caller) -> asyncio.Future[ProduceResponse]:
        """Answer once every batch is durable or refused, whichever `acks` was asked for."""
        found, before = self._find(request), self._held.get(caller.session)
        if before is None and Code not in map(type, found):
            return self._begin(request, caller, found)
        own = self._held[caller.session] = asyncio.Event()
        return asyncio.get_running_loop().create_task(self._hold(request, caller, before, own))

    def _find(self, request: ProduceRequest) -> list[Led | Code]:
        is_sound = request.acks in (-1, 0, 1)
        return [
            find_led(self._books, topic.name, each.index)
            if is_sound
            else Code.INVALID_REQUIRED_ACKS
            for topic in request.topic_data
            for each in topic.partition_data
        ]

    async def _hold(
        self,
        request: ProduceRequest,
        caller: Caller,
        before: asyncio.Event | None,
        own: asyncio.Event,
    ) -> ProduceResponse:
        """First learn what another gateway may have told the client; no later request overtakes."""
        try:
            if Code in map(type, self._find(request)):
                # Else the ledger is taken as it is, and the client tries again.
                with suppress(UnavailableError):
                    await self._books.catch_up()
            if before is not None:
                await before.wait()
        finally:
            own.set()
            if self._held.get(caller.session) is own:
                del self._held[caller.session]
        return await self._begin(request, caller, self._find(request))

    def _begin(
        self, request: ProduceRequest, caller: Caller, found: list[Led | Code]
    ) -> asyncio.Future[ProduceResponse]:
        topics: list[ProduceResponse.Topic] = []
        call = _Call(asyncio.get_running_loop().create_future(), ProduceResponse(topics))
        leds = iter(found)
        for topic in request.topic_data:
            answers = [self._queue(next(leds), each, caller, call) for each in topic.partition_data]
            topics.append(ProduceResponse.Topic(topic.name, answers))
        if call.left:
            self._wake()
        else:
            call.done.set_result(call.response)
        return call.done

    def _queue(
        self, led: Led | Code, asked: ProduceRequest.Partition, caller: Caller, call: _Call
    ) -> ProduceResponse.Partition:
        """Return a partition's answer; that of a sound batch is completed by its verdict."""
        if isinstance(led, Code):
            return ProduceResponse.Partition(asked.index, led)
        answer = ProduceResponse.Partition(asked.index, log_start_offset=self._shelf.start(led))
        batch = bytes(asked.records or b"")
        rules = _rules_in(led.topic.configs) if led.topic.configs else _USUAL_RULES
        now_ms = self._books.wall_ms()
        try:
            checked = _checked(batch, rules, caller.version, now_ms)
        except RefusedError as error:
            answer.error_code, answer.error_message = error.code, error.text
            if isinstance(error, _BadRecordsError):
                indexes = error.indexes[:_RECORD_ERRORS_MAX]
                answer.record_errors = [ProduceResponse.RecordError(n, error.text) for n in indexes]
            return answer
        if rules.stamps:
            batch, checked = stamped(batch, now_ms), replace(checked, newest_ms=now_ms)
            answer.log_append_time_ms = now_ms
        if led.key not in self._queues:
            self._queues[led.key] = deque()
            self._ready.append(led.key)
        label = _label_of(led, checked, len(batch), caller.version)
        self._queues[led.key].append(_Waiting(label, batch, answer, call))
        call.left += 1
        return answer

    def _wake(self) -> None:
        if self._ready and self._idle and not self._is_waking and not self._idle[-1].cancelled():
            self._is_waking = True
            self._idle.pop().set_result(None)

    async def _append_on(self) -> None:
        while True:
            while not self._ready:
                self._idle.append(asyncio.get_running_loop().create_future())
                await self._idle[-1]
                self._is_waking = False
            keys, entry = self._cut()
            self._wake()
            if entry:
                verdicts = await self._books.append([(each.label, each.batch) for each in entry])
                for each, verdict in zip(entry, verdicts, strict=True):
                    each.settle(verdict)
            elif doubted := [key for key in keys if self._queues[key]]:
                await self._freshen(doubted)
            for key in keys:
                if self._queues[key]:
                    self._ready.append(key)
                else:
                    del self._queues[key]

    def _cut(self) -> tuple[list[Key], list[_Waiting]]:
        """Take the batches of the next entry, and the partitions that have to wait for it."""
        keys: list[Key] = []
        entry: list[_Waiting] = []
        size = 0
        while self._ready and size < _SHARED_BYTES:
            key = self._ready[0]
            if entry and not self._can_join(key, len(entry), size):
                break
            keys.append(self._ready.popleft())
            size = self._take(key, entry, size)
            if not entry and self._queues[key]:
                # Its first batch waits for `_freshen`, which is to hold up no other partition.
                break
        return keys, entry

    def _can_join(self, key: Key, count: int, size: int) -> bool:
        label = self._queues[key][0].label
        return fit_entry(count + 1, size + label.size) and self._books.ledger.judge(label) is None

    def _take(self, key: Key, entry: list[_Waiting], size: int) -> int:
        """Move a partition's new batches to `entry`, and answer the others; return its size."""
        queue, is_led = self._queues[key], self._books.leads(key)
        last: dict[int, BatchLabel] = {}
        while queue and fit_entry(len(entry) + 1, size + queue[0].label.size):
            label = queue[0].label
            if label.producer >= 0 and label.producer in last:
                if not _follows(label, last[label.producer]):
                    break
                verdict = None
            else:
                verdict = self._books.ledger.judge(label) if is_led else Code.NOT_LEADER_OR_FOLLOWER
            if verdict is None:
                entry.append(queue.popleft())
                last[label.producer] = label
                size += label.size
            elif is_led and isinstance(verdict, Code) and not queue[0].is_fresh:
                break
            else:
                self._turn_away(key, queue.popleft(), verdict)
        return size

    def _turn_away(self, key: Key, waiting: _Waiting, verdict: int | Code) -> None:
        """Answer a batch that is not appended: a repeat as the first time, or a refusal."""
        if waiting.answer.log_append_time_ms != NO_TIME and not isinstance(verdict, Code):
            partition = self._books.ledger.topics[key[0]].partitions[key[1]]
            for *_, offset, newest_ms in partition.producers[waiting.label.producer].batches:
                if offset == verdict:
                    waiting.answer.log_append_time_ms = newest_ms
        waiting.settle(verdict)

    async def _freshen(self, keys: list[Key]) -> None:
        """Catch up before a refusal: one from an outdated ledger could end a sound producer."""
        waiting = [each for key in keys for each in self._queues[key]]
        try:
            await self._books.catch_up()
        except UnavailableError:
            for key in keys:
                while self._queues[key]:
                    self._queues[key].popleft().settle(Code.NOT_LEADER_OR_FOLLOWER)
        for each in waiting:
            each.is_fresh = True

    # Index notes.

    def _mind_growth(self, applied: Applied) -> None:
        enough = self._books.settings.page_pieces
        for key in applied.grown:
            partition = partition_at(self._books.ledger, *key)
            if partition and len(partition.levels[0]) >= enough and self._books.leads(key):
                self._due[key] = None
                self._is_due.set()

    def _mind_slots(self, gained: frozenset[int], _lost: frozenset[int]) -> None:
        for topic in self._books.ledger.topics.values():
            for number in range(len(topic.partitions)):
                if topic.slot(number) in gained:
                    self._due[topic.generation, number] = None
                    self._is_due.set()

    async def _index_on(self) -> None:
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            keys, self._due = self._due, {}
            await asyncio.gather(*map(self._write, filter(None, map(self._due_note, keys))))

    def _due_note(self, key: Key) -> IndexNote | None:
        partition, settings = partition_at(self._books.ledger, *key), self._books.settings
        if partition is None or not self._books.leads(key):
            return None
        return due_note(partition, key, settings.page_pieces, settings.part_bytes)

    async def _write(self, note: IndexNote) -> None:
        # After a failure the pieces stay in the ledger, and the next batch makes them due again.
        with suppress(UnavailableError):
            if page := await self._books.write(note):
                self._shelf.keep_page(note.key, page, note.pieces)
            self._due[note.key] = None
            self._is_due.set()


def _follows(label: BatchLabel, before: BatchLabel) -> bool:
    """Tell whether a producer's batch is sure to be judged as the one before it."""
    if (label.epoch, label.flags, label.fence) != (before.epoch, before.flags, before.fence):
        return False
    return label.sequence == sequence_after(before.sequence, before.count)


def _rules_in(own: dict[str, str]) -> _Rules:
    configs = TOPIC_CONFIGS | own
    return _Rules(
        int(configs["max.message.bytes"]),
        "compact" in configs["cleanup.policy"],
        configs["message.timestamp.type"] == "LogAppendTime",
        int(configs["message.timestamp.before.max.ms"]),
        int(configs["message.timestamp.after.max.ms"]),
    )


_USUAL_RULES = _rules_in({})


def _checked(batch: bytes, rules: _Rules, version: int, now_ms: int) -> BatchInfo:
    """Return what a batch holds; raises RefusedError if its topic does not take it."""
    if len(batch) > rules.bytes_max:
        text = f"a batch of {len(batch):,} bytes; max.message.bytes is {rules.bytes_max:,}"
        raise RefusedError(Code.MESSAGE_TOO_LARGE, text)
    try:
        checked = check_batch(batch)
    except BadBatchError as error:
        raise RefusedError(Code(error.error_code), str(error)) from error
    if checked.codec is Codec.ZSTD and version < _ZSTD_SINCE:
        raise RefusedError(Code.UNSUPPORTED_COMPRESSION_TYPE, "zstd needs a newer client")
    if checked.is_transactional and checked.producer < 0:
        raise RefusedError(Code.INVALID_RECORD, "a transactional batch of no producer")
    oldest_ms, newest_ms = now_ms - rules.before_ms_max, now_ms + rules.after_ms_max
    if not rules.stamps and (checked.oldest_ms < oldest_ms or checked.newest_ms > newest_ms):
        times = enumerate([record.time_ms for record in open_batch(batch)])
        if bad := [n for n, ms in times if ms != NO_TIME and not oldest_ms <= ms <= newest_ms]:
            text = f"a time outside of [{oldest_ms}, {newest_ms}]: see message.timestamp.*.max.ms"
            raise _BadRecordsError(Code.INVALID_TIMESTAMP, text, bad)
    if checked.keyless and rules.needs_keys:
        bad = [n for n, record in enumerate(open_batch(batch)) if record.key is None]
        text = "Compacted topic cannot accept message without key"
        raise _BadRecordsError(Code.INVALID_RECORD, text, bad)
    return checked


def _label_of(led: Led, checked: BatchInfo, size: int, version: int) -> BatchLabel:
    (generation, number), stream = led.key, led.topic.stream
    flags = BATCH_TRANSACTIONAL | BATCH_JOINS * (version >= _JOINS_SINCE)
    return BatchLabel(
        stream=stream,
        slot=first_slot(number, len(led.topic.partitions)),
        topic=stream,
        generation=generation,
        partition=number,
        fence=led.fence,
        count=checked.count,
        size=size,
        newest_ms=checked.newest_ms,
        producer=checked.producer,
        epoch=checked.epoch,
        sequence=checked.sequence,
        flags=flags if checked.is_transactional else 0,
    )
