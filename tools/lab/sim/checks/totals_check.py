"""Compares the totals in the units' indexes with a read of the log, at the end of a run."""

from __future__ import annotations

import math

from corfu.admin.index_totals import UnitTotals
from corfu.admin.record_counts import read_totals
from corfu.formats.stream_totals import COUNT_ESTIMATED
from corfu.storage_units.settings import UnitSettings
from corfu.tools.lab.sim.world import World

from .invariants import RuleBroken


async def check_totals(world: World) -> None:
    """Raise RuleBroken if the indexes miss a stream, or a figure that is no estimate is wrong."""
    options = world.options
    # A unit counts an entry that junk has replaced, if it pages the offset out before indexing it.
    pages_early = options.unit.offset_index_bytes_max < UnitSettings().offset_index_bytes_max
    if not options.keyed_reads or world.archiver_hosts or pages_early:
        return
    log = await world.client()[0].open()
    edges = await log.internals.backend.edges(log.internals.deadline(options.settle_s))
    read = await read_totals(log, range(*edges), math.inf, lambda _: None)
    indexed = await UnitTotals(log).collect(range(*edges))
    is_stable = edges == await log.internals.backend.edges(log.internals.deadline(options.settle_s))
    await log.close()
    if not is_stable or indexed.gap or read.unreadable:
        return
    world.count("totals compared")
    for stream in sorted(indexed.totals.keys() | read.totals.keys()):
        found, true = indexed.totals.get(stream), read.totals.get(stream)
        if found and true:
            exact_end = 2 if found[1] & COUNT_ESTIMATED else 3 if found[1] | true[1] else 4
            if found[2:exact_end] == true[2:exact_end]:
                continue
        raise RuleBroken(f"totals: the indexes have {found}, but a read finds {true}")
