"""Handler of ReadLast, which searches a chain backwards at its tail unit."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from corfu.effects import Effect, Send
from corfu.formats.filters import Filter, streams_in
from corfu.messages import UNSETTLED_MAX, Entries, Entry, ReadLast
from corfu.scheduler import WorkKind
from corfu.storage_units.storage.index import StoredEntry
from corfu.types import JUNK_ID, Address, Digest, Offset, State

from .context import UnitContext
from .reads import admit_read


class LastMatchHandler:
    """Handler of ReadLast."""

    def __init__(self, context: UnitContext) -> None:
        self._context = context

    def read(self, message: ReadLast, sender: Address, now: float) -> list[Effect]:
        """Submit a ReadLast to the scheduler, which serves it now or queues it."""
        job = partial(self._read, message, sender, {})
        return self._context.scheduler.submit(WorkKind.SHORT_READS, message, sender, job, now)

    def _read(
        self, message: ReadLast, sender: Address, loaded: Mapping[Offset, StoredEntry], _now: float
    ) -> list[Effect]:
        context, store = self._context, self._context.store
        position = admit_read(context, message, sender)
        if isinstance(position, list):
            return position
        only = Filter(frozenset(message.streams), message.slots)
        walk = position.offsets(message.offset, message.end)
        examined = [Offset(offset) for offset in walk[-UNSETTLED_MAX:]]
        start = examined[0] if len(examined) < len(walk) else message.offset
        listed: list[Entry] = []
        for offset in reversed(examined):
            state = store.state(offset)
            if state is State.DATA:
                stored = loaded.get(offset) or store.memory.entry(offset)
                if stored is None:
                    held = [each for each in examined if store.state(each) is State.DATA]
                    return context.loads.start(held, partial(self._read, message, sender))
                if not only.overlaps(streams_in(stored.entry)):
                    continue
                listed.append(Entry(offset, state, *stored.name[:2], stored.entry))
            elif state is not State.JUNK:
                listed.append(Entry(offset, state, JUNK_ID, Digest(0), b""))
            if state in (State.DATA, State.TRIMMED):
                start = offset
                break
        mark, entries = context.unit_state.mark_for_readers, tuple(reversed(listed))
        reply = Entries(message.request, message.epoch, start, message.end, mark, entries)
        return [Send(sender, reply)]
