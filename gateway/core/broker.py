"""What the desks of one gateway share: the ledger, the slots that it leads, and the way to write.

Async over a log client. There is one rule: append, meet the entry in the ledger, and answer with
the ledger's verdict.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import count, groupby
from typing import NamedTuple, TypeVar, cast

from msgspec import Struct
from msgspec.structs import replace

from corfu.client.chain_reader import Value
from corfu.client.log_client import LogClient
from corfu.entry import encode_entry
from corfu.errors import (
    AppendError,
    AppendUnknownError,
    NotAppendedError,
    UnavailableError,
    UsageError,
    WireError,
)
from corfu.gateway.state.commands import (
    FENCED,
    NOTE_BYTES_MAX,
    SERIAL,
    Applied,
    Chunk,
    Claimed,
    Joined,
    Left,
    Note,
    encode_note,
)
from corfu.gateway.state.errors import Code
from corfu.gateway.state.model import NO_NODE, Ledger, Node
from corfu.gateway.state.partitions import Key
from corfu.labels import (
    BATCH_COPY,
    BATCH_TRANSACTIONAL,
    SLOTS,
    BatchLabel,
    Label,
    encode_batch_headers,
    encode_headers,
    first_slot,
)
from corfu.types import Offset, State

from .checkpoints import PATIENCE_S, deadline_of
from .membership import Seat, seated
from .recovery import BooksSettings, Keeper
from .replay import LOG, LOOK_S, first_of, patiently
from .topics import find_topics, mend_shapes, wrong_shapes

V = TypeVar("V")

_NOTES_MAX = 4096
"""Of one entry: each takes room in its headers."""

_SHAPING_MAX = 8
"""A thousand new topics at once would keep the sequencer from granting tokens and leases."""

_STOP_S = 3.0
"""A hand-over is given up after so long: by then the slots are free anyway."""

_LEASE_LOOK_S = 0.02

_WATCH_S = 5.0
"""After somebody else wrote to an own partition, the log is followed without rest for so long."""

_BEHIND_MS = 100
"""Nor is there a rest after an entry that is older than this."""

_CUT_OFF_S = 1.0
"""So long after the lease, the others take a gateway for dead."""

_HEARD_SINCE_S = 2.0
"""A gateway that is heard so long after another one began to watch it lives."""


class FencedError(UnavailableError):
    """A note did not count, because this gateway does not lead its slot."""

    def __init__(self) -> None:
        super().__init__("another gateway has taken over")


class _Queued(NamedTuple):
    record: bytes
    slot: int | None
    verdict: asyncio.Future[object] | None


class _Sent(Struct):
    """An own entry on its way. Its time and headers tell it from all others."""

    value: Value
    entry: bytes
    verdicts: list[object] | None = None
    is_over: asyncio.Future[None] | None = None


class Books:
    """See the module.

    Attributes:
        node: Its node id, once it is `ready`.
        ready: Set when it has caught up and leads its first slots.
        shaping: Held while the directory is asked about a topic.
        on_slots: Each is called with the slots gained and lost; one of the two is empty.
        on_applied: Each is called after every entry of a stream.
    """

    def __init__(
        self,
        log: LogClient,
        host: str,
        port: int,
        *,
        rng: random.Random,
        wall_ms: Callable[[], int],
        node: int | None = None,
        label: str = "",
        settings: BooksSettings | None = None,
    ) -> None:
        """Take an open log; nothing is sent before `run`.

        Args:
            log: Has at least a writer's key.
            host: Where clients reach this gateway.
            port: The same.
            rng: Seeded differently in every process.
            wall_ms: Milliseconds since 1970.
            node: None: the id that this address had before, else the lowest free one.
            label: What `seated` tells of it; by default its address.
            settings: For tests.
        """
        self.log, self.host, self.port, self.rng, self.wall_ms = log, host, port, rng, wall_ms
        self.now = log.endpoint.now
        self.node = NO_NODE
        self.member = rng.randrange(1, 2**64)
        self.ready = asyncio.Event()
        self.shaping = asyncio.Semaphore(_SHAPING_MAX)
        self.on_slots: list[Callable[[frozenset[int], frozenset[int]], None]] = []
        self.on_applied: list[Callable[[Applied], None]] = []
        self.settings = settings or BooksSettings()
        self._keeper = Keeper(log, self.member, wall_ms, self.settings)
        self._keeper.on_applied.append(self._applied)
        self._keeper.on_counting = self._slots_changed
        self._keeper.may_rest = self._may_rest
        self._watch_until = 0.0
        self._applied_us = 0
        self._seat = Seat(
            log,
            self.member,
            label or f"{host}:{port}",
            lambda gained, lost: self._slots_changed(),
            lambda slots: self._drain(),
        )
        self._given_id = node
        self._leading: dict[int, int] = {}
        self._queue: deque[_Queued] = deque()
        self._sent: dict[int, _Sent] = {}
        self._time_us = 0
        self._has_notes = asyncio.Event()
        self._has_news = asyncio.Event()
        self._stops = asyncio.Event()

    @property
    def ledger(self) -> Ledger:
        """Never keep it across an await: a recount replaces it, after all slots were lost."""
        return self._keeper.ledger

    @property
    def trim_mark(self) -> Offset:
        """Where the log begins; fresh after `catch_up`."""
        return self._keeper.trim_mark

    @property
    def is_cut_off(self) -> bool:
        """Whether the cluster has been silent for so long that others may lead its slots."""
        return self.now() > self._seat.lease_until + _CUT_OFF_S

    @property
    def may_be_replaced(self) -> bool:
        """Whether it is cut off, and knows other gateways: clients are better off with those."""
        return self.is_cut_off and any(node.id != self.node for node in self.ledger.living())

    def fence(self, slot: int) -> int | None:
        """Return the fence under which this gateway leads a slot; None if it does not."""
        return self._leading.get(slot)

    def leads(self, key: Key) -> bool:
        """Tell whether a partition exists, and this gateway leads it."""
        topic = self.ledger.topics.get(key[0])
        return topic is not None and self.fence(topic.slot(key[1])) is not None

    async def catch_up(self) -> None:
        """See `Follower.catch_up`."""
        await self._keeper.catch_up()

    async def run(self) -> None:
        """Keep the books until `stop`.

        Raises:
            UsageError: Its node id is another's, or it lacks the version, codec or key to go on.
            UnavailableError: The cluster did not answer at the start, or is too old.
        """
        await first_of(self._keep(), self._stopped_late())

    def stop(self) -> None:
        """Hand all slots over, and let `run` return."""
        self._stops.set()
        self._seat.leave()

    async def _keep(self) -> None:
        await self._keeper.open()
        tail = await self.log.tail(timeout=PATIENCE_S)
        await first_of(self._keeper.run(), self._write_notes(), self._lead(tail))

    async def _stopped_late(self) -> None:
        await self._stops.wait()
        if self.node != NO_NODE:
            await self.log.endpoint.sleep(_STOP_S)

    # Writing.

    async def write(self, note: Note[V], slot: int | None = None) -> V:
        """Append a note, and return its verdict. Notes count once, in the order of the calls.

        Raises:
            FencedError: This gateway does not lead `slot` where the note stands.
            UnavailableError: The note did not count. Or, with the outcome `unknown`, a recount came
                between; then all slots were lost, and come back only after this.
        """
        fence = 0 if slot is None else self.fence(slot)
        if fence is None:
            raise FencedError
        records, size = [encode_note(note, slot, fence)], self.settings.part_bytes
        if len(whole := records[0]) > NOTE_BYTES_MAX:
            raise UnavailableError(f"a note of {len(whole):,} bytes is too long")
        if len(whole) > size:
            cut = [whole[start : start + size] for start in range(0, len(whole), size)]
            records = [encode_note(Chunk(n, len(cut), data)) for n, data in enumerate(cut)]
        future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self._queue += [_Queued(record, slot, None) for record in records[:-1]]
        self._queue.append(_Queued(records[-1], slot, future))
        self._has_notes.set()
        return cast("V", await future)

    async def append(
        self, batches: Sequence[tuple[BatchLabel, bytes]], slot: int | None = None
    ) -> list[int | Code]:
        """Append batches as one entry; return for each its first offset, or why it was refused.

        A label's stream and slot are set here. Its fence is that of its partition's slot, or of
        `slot` if one is given.
        """
        deadline = self.now() + self.log.settings.timeout_s
        while self.now() < deadline:
            placed = [self._placed(label, slot) for label, _ in batches]
            labels = [each for each in placed if isinstance(each, BatchLabel)]
            verdicts: list[object] | None = []
            if labels:
                pairs = zip(placed, batches, strict=True)
                records = [data for each, (_, data) in pairs if isinstance(each, BatchLabel)]
                verdicts = await self._append_in_lease(records, labels)
            if verdicts is not None:
                found = iter(cast("list[int | Code]", verdicts))
                unknown = Code.REQUEST_TIMED_OUT
                return [e if isinstance(e, Code) else next(found, unknown) for e in placed]
        return [Code.NOT_LEADER_OR_FOLLOWER] * len(batches)

    def _placed(self, label: BatchLabel, slot: int | None) -> BatchLabel | Code:
        topic = self.ledger.topics.get(label.generation)
        if topic is None:
            return Code.UNKNOWN_TOPIC_OR_PARTITION
        if self.fence(topic.slot(label.partition) if slot is None else slot) != label.fence:
            return Code.NOT_LEADER_OR_FOLLOWER
        waits = label.flags & (BATCH_TRANSACTIONAL | BATCH_COPY) == BATCH_TRANSACTIONAL
        stream = self.ledger.streams.pending if waits else topic.stream
        first = first_slot(label.partition, len(topic.partitions))
        return replace(label, stream=stream, slot=first)

    async def _append_in_lease(
        self, records: Sequence[bytes], labels: Sequence[BatchLabel]
    ) -> list[object] | None:
        """Try once. Native readers know no fences, so no batch gets an offset after the lease."""
        left_s = self._seat.lease_until - self.now()
        sent = self._begin(records, encode_batch_headers(labels))
        try:
            if left_s > 0:
                with suppress(NotAppendedError):
                    await self._send(sent, left_s)
            if sent.verdicts is None:
                await self.log.endpoint.sleep(_LEASE_LOOK_S)
            return sent.verdicts
        finally:
            self._end(sent)

    async def _write_notes(self) -> None:
        queue = self._queue
        for serial in count(1):
            while not queue:
                self._has_notes.clear()
                await self._has_notes.wait()
            taken = [queue.popleft()]
            room = self.settings.part_bytes - len(taken[0].record)
            while queue and len(taken) < _NOTES_MAX and (room := room - len(queue[0].record)) >= 0:
                taken.append(queue.popleft())
            verdicts = await self._send_notes([each.record for each in taken], serial)
            for queued, verdict in zip(taken, verdicts, strict=True):
                _settle(queued, verdict)

    async def _send_notes(self, records: list[bytes], serial: int) -> list[object]:
        stream = self.ledger.streams.notes
        labels = [Label(stream)] * len(records)
        labels[0] = Label(stream, key=SERIAL.pack(self.member, serial))
        sent = self._begin(records, encode_headers(labels))
        try:
            await self._send(sent, PATIENCE_S)
            # It may still come, late. Only a repeat that is met makes sure that it will not count.
            while sent.verdicts is None:
                await patiently(self.log, lambda: self._send(sent, PATIENCE_S))
        except NotAppendedError as error:
            return [UnavailableError(str(error)) for _ in records]
        finally:
            self._end(sent)
        unknown = "the log was counted anew meanwhile"
        return sent.verdicts or [UnavailableError(unknown, "unknown") for _ in records]

    def _begin(self, records: Sequence[bytes], headers: bytes) -> _Sent:
        time_us = self._time_us = max(self.wall_ms() * 1000, self._time_us + 1)
        entry = encode_entry(records, time_us, headers)
        value = Value(Offset(0), State.DATA, records, len(entry), time_us, None, headers)
        sent = self._sent[time_us] = _Sent(value, entry)
        return sent

    async def _send(self, sent: _Sent, timeout_s: float) -> None:
        """Append an entry, and wait until the ledger is past wherever it may stand.

        Its verdicts stay None if it is not there, and are empty if a checkpoint has passed over it.
        """
        ledger = self.ledger
        try:
            offset = await self.log.append_entry(sent.entry, timeout=timeout_s)
        except AppendUnknownError:
            await patiently(self.log, self.catch_up)
        else:
            self._keeper.offer(sent.value._replace(offset=offset))
            await self._keeper.reached(offset + 1)
        if sent.verdicts is None and self.ledger is not ledger:
            sent.verdicts = []

    def _end(self, sent: _Sent) -> None:
        del self._sent[sent.value.timestamp_us]
        if sent.is_over is not None:
            sent.is_over.set_result(None)

    async def _drain(self) -> None:
        """Wait for the entries that are on their way now."""
        for time_us in list(self._sent):
            if (sent := self._sent.get(time_us)) is not None:
                sent.is_over = sent.is_over or asyncio.get_running_loop().create_future()
                await asyncio.shield(sent.is_over)

    def _applied(self, applied: Applied) -> None:
        value = applied.value
        sent = self._sent.get(value.timestamp_us)
        if sent is not None and sent.value.headers == value.headers:
            applied.value = sent.value._replace(offset=value.offset)
            sent.verdicts = sent.verdicts or applied.verdicts
        elif any(map(self.leads, applied.grown)):
            self._watch_until = self.now() + _WATCH_S
        self._applied_us = value.timestamp_us
        if applied.notes and any(isinstance(e, Joined | Claimed | Left) for e in applied.notes):
            self._slots_changed()
        for callback in self.on_applied:
            callback(applied)

    def _may_rest(self) -> bool:
        is_behind = abs(self.wall_ms() - self._applied_us // 1000) > _BEHIND_MS
        return not is_behind and self.now() >= self._watch_until

    # Leading.

    async def _lead(self, tail: Offset) -> None:
        # This may take long, and `catch_up` would read it all a second time.
        await self._keeper.reached(tail)
        await patiently(self.log, self._join)
        await first_of(
            self._seat.run(),
            patiently(self.log, self._claim),
            patiently(self.log, self._do_chores),
        )
        try:
            await self.write(Left(self.node, self.member))
            # So that the next start is quick, and a trim before it has less to take away.
            await self._keeper.checkpoint()
        except (UnavailableError, AppendError) as error:
            LOG.warning("stopping without a checkpoint: %s", error)

    async def _join(self) -> None:
        while True:
            await self.catch_up()
            id_, seen = self._wanted_id(), self.ledger.at
            if (old := self.ledger.nodes.get(id_)) is not None and old.member != self.member:
                await self._outlive(old)
            note = Joined(id_, self.host, self.port, self.member, seen, self._keeper.dictionaries)
            if await self.write(note):
                self.node = id_
                return
            if self.ledger.nodes.get(id_) is old:
                raise UsageError(f"no gateway can be node {id_} at {self.host}:{self.port}")

    def _wanted_id(self) -> int:
        if self._given_id is not None:
            return self._given_id
        nodes, address = self.ledger.nodes, (self.host, self.port)
        own = [node.id for node in nodes.values() if (node.host, node.port) == address]
        return own[-1] if own else next(id_ for id_ in count(1) if id_ not in nodes)

    async def _outlive(self, old: Node) -> None:
        """Wait until the process that had this node id is taken for dead; raise if it lives."""
        began = self.now()
        while True:
            watched_s = self.now() - began
            members = await seated(self.log, deadline_of(self.log))
            found = next((each for each in members if each.member == old.member), None)
            if found is None:
                return
            if found.label and watched_s - found.silent_ms / 1e3 > _HEARD_SINCE_S:
                raise UsageError(
                    f"another gateway runs as node {old.id}, at {old.host}:{old.port}: "
                    "give each one its own --advertise and --node"
                )
            await self.log.endpoint.sleep(LOOK_S)

    async def _claim(self) -> None:
        """Claim the seat's slots, and tell the desks of them once the ledger agrees."""
        drained: Ledger | None = None
        while True:
            self._has_news.clear()
            await self._keeper.reached(0)
            ledger = self.ledger
            node = ledger.nodes.get(self.node)
            if ledger is not drained:
                # Slots come back under their old fences: nothing from before may land after that.
                await self._drain()
                drained = ledger
            elif node is None or node.member != self.member:
                await self._join()
            elif runs := self._unclaimed():
                await self.write(Claimed(self.node, self.member, runs))
            else:
                self._lead_only(self._claimed())
                await self._has_news.wait()

    def _claimed(self) -> dict[int, int]:
        ledger = self.ledger
        return {
            slot: fence
            for slot, fence in (self._seat.fences if self._keeper.is_counting else {}).items()
            if (ledger.fences[slot], ledger.leaders[slot]) == (fence, self.node)
        }

    def _unclaimed(self) -> tuple[tuple[int, int, int], ...]:
        claimed = self._claimed()
        wanted = {
            slot: fence
            for slot, fence in self._seat.fences.items()
            if slot not in claimed and not self.ledger.is_fenced(slot, fence)
        }
        runs = [(fence, [*slots]) for fence, slots in groupby(range(SLOTS), wanted.get)]
        return tuple((slots[0], slots[-1] + 1, fence) for fence, slots in runs if fence is not None)

    def _slots_changed(self) -> None:
        """Give up at once what is no longer this gateway's; `_claim` sees to the rest."""
        self._lead_only(dict(self._leading.items() & self._claimed().items()))
        self._has_news.set()

    def _lead_only(self, leading: dict[int, int]) -> None:
        before, self._leading = frozenset(self._leading), leading
        gained, lost = frozenset(leading) - before, before.difference(leading)
        if not (gained or lost):
            return
        LOG.info("node %d leads %d of %d slots", self.node, len(leading), SLOTS)
        for _ in range(len(self._queue)):
            if (queued := self._queue.popleft()).slot in lost:
                _settle(queued, FENCED)
            else:
                self._queue.append(queued)
        for callback in self.on_slots:
            callback(gained, lost)
        self.ready.set()

    async def _do_chores(self) -> None:
        """What one gateway does for all: the leader of slot 0."""
        keeper, settings = self._keeper, self.settings
        due, wrong = self.now() + settings.chores_s, frozenset[str]()
        while True:
            await self.log.endpoint.sleep(settings.look_s)
            if self.fence(0) is None:
                continue
            if keeper.needs_checkpoint():
                await keeper.checkpoint()
            if self.now() >= due:
                due = self.now() + settings.chores_s
                await find_topics(self)
                # Only what was wrong last time, too: else its note may be on its way.
                before, wrong = wrong, wrong_shapes(self)
                await mend_shapes(self, sorted(before & wrong))
                if await keeper.wants_checkpoint():
                    await keeper.checkpoint()


def _settle(queued: _Queued, verdict: object) -> None:
    future = queued.verdict
    if future is None or future.done():
        return
    if verdict is FENCED:
        future.set_exception(FencedError())
    elif isinstance(verdict, WireError):
        future.set_exception(UnavailableError(f"the ledger has skipped {verdict}"))
    elif isinstance(verdict, UnavailableError):
        future.set_exception(verdict)
    else:
        future.set_result(verdict)
