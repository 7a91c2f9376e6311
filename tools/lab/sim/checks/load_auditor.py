"""Checks rule `repair-bounded-by-bytes` for every load of journal records by a simulated unit."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from corfu.config import ENTRY_BYTES_MAX
from corfu.core.effects import Effect
from corfu.core.scheduler import Suspended, WorkKind
from corfu.journal.format import RECORD_HEADER_BYTES
from corfu.messages import Copy, Message, ReadRun
from corfu.storage_units.handlers import loads
from corfu.storage_units.handlers.loads import OnEntries, RecordLoader
from corfu.storage_units.repair import scrub
from corfu.storage_units.storage.index import StoredEntry
from corfu.tools.lab.sim.world import World
from corfu.types import Offset

from .invariants import RuleBroken

RULES = {
    "load-bound": "a unit has at most `loads_max` loads for each kind of background work, and "
    "each has one record or stays within its limit of bytes",
}

_BACKGROUND = (WorkKind.REPAIR, WorkKind.INSPECTION, WorkKind.SCRUB, WorkKind.FILLS)


@contextmanager
def audited_loads(world: World) -> Iterator[None]:
    """Check the loads of all units during a block."""
    start = RecordLoader.start

    def audited(
        loader: RecordLoader, offsets: Iterable[Offset], then: OnEntries, **flags: Any
    ) -> list[Effect]:
        def on_entries(entries: Mapping[Offset, StoredEntry], now: float) -> list[Effect]:
            # A Copy fills its reply. The index rounds lengths up, so their sum may be higher.
            if _is_for(work, Copy):
                size = sum(len(each.entry) for each in entries.values())
                _check_size(world, work, len(entries), size)
            return then(entries, now)

        offsets = list(offsets)
        effects = start(loader, offsets, on_entries, **flags)
        work: Suspended = loader._tickets[loader._next_ticket][0].work
        if work.queue.kind in _BACKGROUND:
            _check_count(world, work)
            if flags.get("headers_only"):
                _check_size(world, work, len(offsets), RECORD_HEADER_BYTES * len(offsets))
            elif not _is_for(work, Copy):
                size = sum(map(loader._store.length_bound, offsets))
                _check_size(world, work, len(offsets), size)
        return effects

    RecordLoader.start = audited  # type: ignore[method-assign, assignment]
    try:
        yield
    finally:
        RecordLoader.start = start  # type: ignore[method-assign]


def _is_for(work: Suspended, *kinds: type[Message]) -> bool:
    return work.request is not None and isinstance(work.request.message, kinds)


def _check_size(world: World, work: Suspended, records: int, size: int) -> None:
    kind = work.queue.kind.name.lower()
    if records > 1 and size > (limit := _bytes_max(work)):
        world.fail(RuleBroken(f"load-bound: a load for {kind} has {size} bytes, above {limit}"))


def _check_count(world: World, work: Suspended) -> None:
    kind = work.queue.kind.name.lower()
    if work.queue.suspended > world.options.unit.loads_max:
        world.fail(RuleBroken(f"load-bound: a unit has {work.queue.suspended} loads for {kind}"))


def _bytes_max(work: Suspended) -> int:
    if work.queue.kind is WorkKind.SCRUB:
        return scrub._STEP_BYTES
    if _is_for(work, Copy, ReadRun):
        return ENTRY_BYTES_MAX
    return loads._LOAD_BYTES_MAX
