"""Reads of the records at known positions, which transfer little else."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable

from corfu.api.backend import Backend
from corfu.formats.large import is_main
from corfu.formats.partial import STORED_RECORDS, ranges_of, reader_flags
from corfu.messages import SlotMapping
from corfu.scans.scanner import Scanner
from corfu.stream_records import RecordSelector, StreamRecord
from corfu.types import Offset, Position, StreamId


async def read_stored_records(
    backend: Backend, positions: Iterable[tuple[Offset, int]], deadline: float
) -> dict[tuple[Offset, int], bytes]:
    """Return stored records, such as Kafka batches, by offset and index.

    The result omits the records of large appends, and those that `Backend.read_ranges` omits.
    """
    positions = list(positions)
    values = await backend.read_ranges(ranges_of(positions), STORED_RECORDS, deadline)
    found: dict[tuple[Offset, int], bytes] = {}
    for position in positions:
        offset, index = position
        if (value := values.get(offset)) is None:
            continue
        if (indexes := value.indexes) is not None:
            if (at := bisect_left(indexes, index)) < len(indexes) and indexes[at] == index:
                found[position] = value.records[at]
        elif index < len(value.records) and not is_main(value.headers):
            found[position] = value.records[index]
    return found


async def read_positions(
    scanner: Scanner, wanted: dict[StreamId, str], positions: Iterable[Position], deadline: float
) -> list[StreamRecord]:
    """Return the records of some streams at granted positions, in log order.

    The result omits what `read_stored_records` does, so the caller must scan for the rest.
    """
    log, asked = scanner.log, set(positions)
    mapping = scanner.mapping_for(list(wanted.values()))
    flags = reader_flags(log.backend.codec, by_key=mapping is SlotMapping.KEY)
    values = await log.backend.read_ranges(ranges := ranges_of(asked), flags, deadline)
    selector = RecordSelector(wanted, None, 0, None, log.backend.codec, mapping)
    found: list[StreamRecord] = []
    for offset in dict.fromkeys([each[0] for each in ranges]):
        if (value := values.get(offset)) is not None and not is_main(value.headers):
            is_done = False
            while not is_done:
                is_done = selector.take(value)
                records = selector.batch(log.reads, log.now()).records
                found += [each for each in records if each.position in asked]
    return found
