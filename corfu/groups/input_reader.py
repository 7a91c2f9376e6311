"""Reads a group's streams, without the records that were done before the streams changed."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Sequence
from contextlib import aclosing
from functools import partial

from corfu.api.backend import ScanRules
from corfu.cluster.group_inputs import by_slot, cursors_ahead, lowest
from corfu.messages import GroupInputs, SlotMapping
from corfu.places import OnLost
from corfu.scans.scanner import Scanner
from corfu.stream_records import StreamBatch
from corfu.types import Position


async def follow_streams(
    scanner: Scanner,
    streams: Sequence[str],
    on_lost: OnLost,
    present_inputs: Callable[[], Awaitable[GroupInputs]],
    start: Position,
    *,
    slots: Collection[int],
    mapping: SlotMapping,
    rules: ScanRules,
) -> AsyncGenerator[StreamBatch, None]:
    """Follow some slots from `start` on, and each stream from its own cursors if they are later."""
    inputs = await present_inputs()
    read = partial(
        scanner.read_streams,
        follow=True,
        on_lost=on_lost,
        slots=slots,
        mapping=mapping,
        rules=rules,
    )
    while ahead := cursors_ahead(inputs, start):
        # A stream is not read below its cursors, where retention may be deleting it.
        later = {name: at for name, runs in ahead.items() if (at := lowest(runs)) > start}
        cursors = {name: by_slot(runs) for name, runs in ahead.items() if name not in later}
        end = min([*later.values(), *map(max, cursors.values())])
        if names := [name for name in streams if name not in later]:
            async with aclosing(read(names, start)) as batches:
                async for batch in batches:
                    records = [
                        each
                        for each in batch.records
                        if each.position < end
                        and not (
                            each.stream in cursors
                            and each.position < cursors[each.stream][each.slot]
                        )
                    ]
                    yield StreamBatch([records] if records else [], min(batch.reached, end))
                    if batch.reached >= end:
                        break
        else:
            yield StreamBatch([], end)
        start = end
    async with aclosing(read(streams, start)) as batches:
        async for batch in batches:
            yield batch
