"""Reads of the records at known positions, which transfer little else."""

from __future__ import annotations

from collections.abc import Iterable

from corfu.api.backend import Backend
from corfu.formats.batches import ENTRY_EXPANDED_BYTES_MAX
from corfu.formats.large import is_main
from corfu.formats.partial import STORED_RECORDS, ranges_of, reader_flags
from corfu.formats.value import Value
from corfu.messages import SlotMapping
from corfu.scans.scanner import Scanner
from corfu.stream_records import RecordSelector, StreamRecord
from corfu.types import Offset, Position, StreamId


async def read_stored_records(
    backend: Backend, positions: Iterable[tuple[Offset, int]], deadline: float
) -> dict[Offset, Value]:
    """Return entries that have the stored records, such as Kafka batches, at some positions.

    The result omits large appends, and the records that `Backend.read_ranges` omits.
    """
    values = await backend.read_ranges(ranges_of(positions), STORED_RECORDS, deadline)
    return {
        offset: value
        for offset, value in values.items()
        if value.indexes is not None or not is_main(value.headers)
    }


async def read_positions(
    scanner: Scanner, wanted: dict[StreamId, str], positions: Iterable[Position], deadline: float
) -> list[StreamRecord]:
    """Return the records of some streams at granted positions, in log order.

    The result may omit any record, so the caller must scan for the rest.
    """
    log, asked = scanner.log, set(positions)
    mapping = scanner.mapping_for(list(wanted.values()))
    flags = reader_flags(log.backend.codec, by_key=mapping is SlotMapping.KEY)
    values = await log.backend.read_ranges(ranges := ranges_of(asked), flags, deadline)
    selector = RecordSelector(wanted, None, 0, None, log.backend.codec, mapping)
    found: list[StreamRecord] = []
    expanded_bytes = 0
    for offset in dict.fromkeys([each[0] for each in ranges]):
        if (value := values.get(offset)) is not None and is_main(value.headers):
            indexes = [each.index for each in asked if each.offset == offset]
            value = await scanner.joined_at(value, indexes, deadline)
        if value is not None:
            is_done = False
            while not is_done:
                if expanded_bytes > ENTRY_EXPANDED_BYTES_MAX:
                    # A scan skips the earlier Kafka batches, and pauses between the others.
                    return found
                is_done = selector.take(value)
                expanded_bytes += selector.expanded_bytes
                records = selector.batch(log.reads, log.now()).records
                found += [each for each in records if each.position in asked]
    return found
