"""A gateway's follower. It also keeps the floor ahead, writes checkpoints, and recounts.

Async over a log client. An entry may be trimmed or lost after one gateway counted it and before
another did. The other then appends `Recount`, which no ledger of its era passes. Each gateway
offers its ledger for the next era, and the anchor takes the first offer. One that has counted
everything offers at once, so nothing changes. One that has not waits for the others, and then
offers a ledger in which every partition has jumped to the floor.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from corfu.client.chain_reader import Value
from corfu.client.log_client import LogClient
from corfu.compression import dictionary_id
from corfu.entry import encode_entry
from corfu.gateway.state.commands import Recount, apply_entry, encode_note
from corfu.gateway.state.model import Ledger, Opened, OwnStreams
from corfu.gateway.state.partitions import At
from corfu.gateway.state.topics import TopicSpec, stream_of
from corfu.labels import Label, encode_headers
from corfu.messages import COMMANDS_STREAM, Retention
from corfu.types import Position, State

from .checkpoints import CHECKPOINTS_STREAM, PATIENCE_S, Anchor, deadline_of
from .membership import seated
from .replay import LOG, LOOK_S, Follower, first_of, patiently

PENDING_STREAM = "kafka:pending"

_OFFER_S = 30.0
"""How long a recount waits for a living gateway that may know more."""

_SMALL_BYTES, _BYTES_PER_WORK = 16 << 10, 64
"""A larger ledger is written less often, so that checkpoints stay a small part of the log."""

_PASSED_OFFSETS = 1 << 20
"""So many offsets without any stream's entry are worth a checkpoint, too: a start reads them."""


@dataclass(frozen=True, slots=True)
class BooksSettings:
    """Sizes and times; tests make them small.

    Attributes:
        floor_step: How far the floor is set above the highest offset.
        part_bytes: Notes and checkpoints are cut into entries of this size.
        checkpoint_work: After so much `Ledger.work` a checkpoint is written at once.
        chores_s: After any work, within this time. Retention is looked at as often.
        look_s: How often it is looked whether a checkpoint is due.
        page_pieces: So many pieces of a partition are worth an index note; at least 2.
    """

    floor_step: int = 1 << 22
    part_bytes: int = 900_000
    checkpoint_work: int = 20_000
    chores_s: float = 30.0
    look_s: float = 1.0
    page_pieces: int = 128


class Keeper(Follower):
    """The follower of one gateway; `open` it first."""

    def __init__(
        self, log: LogClient, member: int, wall_ms: Callable[[], int], settings: BooksSettings
    ) -> None:
        super().__init__(log)
        self.dictionaries = tuple(map(dictionary_id, log.settings.compression.dictionaries))
        self._member = member
        self._wall_ms = wall_ms
        self._settings = settings
        self._floor_is_near = asyncio.Event()
        self._checkpoint_bytes = 0

    async def open(self) -> None:
        """Make the gateways' streams and group, unless they are there."""
        log, names = self.log, (COMMANDS_STREAM, CHECKPOINTS_STREAM, PENDING_STREAM)
        await log.directory.open_gateways(deadline_of(log))
        ids = await log.directory.stream_ids(names, deadline_of(log), create=True)
        self.ledger = Ledger(
            cluster=bytes.fromhex(log.cluster),
            streams=OwnStreams(*ids),
            dictionaries=list(self.dictionaries),
        )

    async def run(self) -> None:
        """See `Follower`."""
        await first_of(super().run(), self._keep_floor_ahead())

    def offer(self, value: Value) -> None:
        """Apply an entry that this gateway has just appended, if it is the ledger's next."""
        if self.is_counting and value.offset == self.ledger.at:
            self._take(self.ledger.open(value, self._codec))

    # The floor.

    def _take(self, opened: Opened) -> bool:
        anchor = self.checkpoints.anchor
        room = anchor.floor - self.ledger.highest - opened.offsets
        # A later era has jumped to the floor that this one had, not to the one it has now.
        if room < 0 or anchor.era != self.ledger.era:
            return False
        if room < self._settings.floor_step // 2:
            self._floor_is_near.set()
        return super()._take(opened)

    async def _make_room(self, opened: Opened) -> None:
        await self._raise_floor(self.ledger.highest + opened.offsets)
        if self.checkpoints.anchor.era != self.ledger.era:
            self._set_counting(False)

    async def _keep_floor_ahead(self) -> None:
        while True:
            await self._floor_is_near.wait()
            await self._raise_floor(self.ledger.highest)
            self._floor_is_near.clear()

    async def _raise_floor(self, needed: int) -> None:
        era, step = self.ledger.era, self._settings.floor_step

        def raised(anchor: Anchor) -> Anchor:
            is_near = anchor.era == era and anchor.floor < needed + step // 2
            return anchor._replace(floor=needed + step) if is_near else anchor

        await patiently(self.log, partial(self.checkpoints.change, raised))

    # Checkpoints.

    def needs_checkpoint(self) -> bool:
        """Tell whether the newest checkpoint was trimmed, or is far behind."""
        is_trimmed = self.trim_mark > self.checkpoints.anchor.at
        return is_trimmed or self._spare_work() >= self._settings.checkpoint_work

    def _spare_work(self) -> int:
        """Return the work since the newest checkpoint, less what pays for the next one's size."""
        price = max(0, self._checkpoint_bytes - _SMALL_BYTES) // _BYTES_PER_WORK
        return self.ledger.work - self.checkpoints.anchor.work - price

    async def wants_checkpoint(self) -> bool:
        """Tell whether enough has changed, or retention is halfway to the newest checkpoint."""
        anchor, directory = await self.checkpoints.look(), self.log.directory
        if self._spare_work() > 0 or self.ledger.at - anchor.at > _PASSED_OFFSETS:
            return True
        kept = (await directory.retention(deadline_of(self.log))).retention
        if not (kept.time_s or kept.size_bytes):
            return False
        half = Retention(kept.revision, (kept.time_s + 1) // 2, (kept.size_bytes + 1) // 2)
        return (await directory.retention(deadline_of(self.log), half)).mark > anchor.at

    async def checkpoint(self) -> None:
        """Write the ledger as it is now; may raise UnavailableError and AppendError."""
        await self.catch_up()
        if not self.is_counting:
            return
        new = await self._write(self.ledger)

        def moved(anchor: Anchor) -> Anchor:
            is_newer = anchor.era == new.era and anchor.at < new.at
            return new._replace(floor=anchor.floor) if is_newer else anchor

        await self.checkpoints.change(moved)

    async def _write(self, ledger: Ledger) -> Anchor:
        settings, packed = self._settings, ledger.pack()
        new = Anchor(ledger.era, ledger.highest + settings.floor_step, ledger.at, work=ledger.work)
        self._checkpoint_bytes = len(packed)
        last_part = await self.checkpoints.write(
            packed, ledger.streams.checkpoints, settings.part_bytes, self._wall_ms() * 1000
        )
        return new._replace(last_part=last_part)

    # A new era.

    async def _find_ledger(self) -> None:
        while not await self._load():
            anchor = self.checkpoints.anchor
            await first_of(self._offer_next_era(anchor), self._moved_from(anchor))

    async def _moved_from(self, anchor: Anchor) -> None:
        while await patiently(self.log, self.checkpoints.look) == anchor:
            await self.log.endpoint.sleep(LOOK_S)

    async def _offer_next_era(self, anchor: Anchor) -> None:
        draft = Ledger.unpack(self.ledger.pack())
        is_exact = draft.is_closed and draft.era == anchor.era
        draft.era = anchor.era + 1
        if not is_exact:
            await self._recount(draft, anchor)
        draft.is_closed = False
        new = await self._write(draft)
        new = new._replace(floor=max(new.floor, anchor.floor))
        # Not if the floor has moved: somebody may have told offsets beyond the jump.
        await self.checkpoints.change(lambda found: new if found == anchor else found)
        if anchor.era and not is_exact and self.checkpoints.anchor == new:
            LOG.warning(
                "entries were trimmed or lost before a running gateway counted them: "
                "all partitions go on at offset %d",
                anchor.floor,
            )

    async def _recount(self, draft: Ledger, anchor: Anchor) -> None:
        """End the era, and count what is left of the log until nobody else can do better."""
        log, own = self.log, Recount(anchor.era, self._member, draft.at)
        LOG.info("counting the log from offset %d", max(draft.at, self.trim_mark))
        headers = encode_headers([Label(draft.streams.notes)])
        entry = encode_entry([encode_note(own)], self._wall_ms() * 1000, headers)
        await log.append_entry(entry, timeout=PATIENCE_S)
        recount = _Recounting(self, draft, anchor)
        await patiently(log, recount.go_on)
        for _ in range(int(_OFFER_S / LOOK_S)):
            living = await patiently(log, lambda: seated(log, deadline_of(log)))
            others = [recount.reached.get(e.member) for e in living if e.member != self._member]
            if all(reached is not None and reached <= own.reached for reached in others):
                break
            await log.endpoint.sleep(LOOK_S)
            await patiently(log, recount.go_on)
        recount.finish()


class _Recounting:
    """Counts past entries that cannot be read. What they said of topics is guessed from shapes."""

    def __init__(self, keeper: Keeper, draft: Ledger, anchor: Anchor) -> None:
        self.reached: dict[int, int] = {}
        """How far each gateway that asks for this recount has counted."""
        self._keeper = keeper
        self._directory = keeper.log.directory
        self._draft = draft
        self._anchor = anchor
        self._has_missed = True
        self._guessed: set[int] = set()

    async def go_on(self) -> None:
        log, draft = self._keeper.log, self._draft
        tail = await log.tail(timeout=PATIENCE_S)
        await self._directory.streams(deadline_of(log))
        await self._directory.refresh_shapes(deadline_of(log))
        async with aclosing(log.heads(draft.at, tail, whole=[draft.streams.notes])) as heads:
            async for values in heads:
                for value in values:
                    self._take(value)

    def finish(self) -> None:
        self._jump()
        if self._anchor.era:
            for stream in self._directory.names:
                self._guess(stream)
                self._draft.native_topic(stream)
        self._draft.first_offset = 0

    def _take(self, value: Value) -> None:
        self._has_missed |= value.state is not State.DATA
        opened = self._draft.open(value, self._keeper._codec)
        if value.headers:
            self._jump()
        for generation in opened.generations():
            self._guess(generation)
        # A guessed topic may have begun with fewer partitions, and so under other slots' fences.
        batches = [
            replace(label, fence=2**64 - 1) if label.generation in self._guessed else label
            for label in opened.batches
        ]
        applied = apply_entry(self._draft, opened._replace(batches=batches))
        self._keeper._report(applied)
        for note in applied.notes:
            if isinstance(note, Recount) and note.era == self._anchor.era:
                self.reached[note.member] = note.reached

    def _jump(self) -> None:
        if self._has_missed:
            self._has_missed = False
            self._draft.jump(self._anchor.floor, self._at())

    def _guess(self, generation: int) -> None:
        name = self._directory.names.get(stream_of(generation), "")
        shape = self._directory.shapes.get(name)
        if shape is not None and self._draft.is_new(generation):
            configs = {"cleanup.policy": "compact"} if shape.compacted else {}
            made = TopicSpec(name, generation, shape.partitions, shape.hash, configs)
            self._draft.add_topic(made)
            self._guessed.add(generation)
        elif shape is not None and (topic := self._draft.topic(name)) is not None:
            self._draft.widen_topic(topic, shape.partitions, self._draft.at)

    def _at(self) -> At:
        return At(Position(self._draft.at, 0), self._keeper._wall_ms())
