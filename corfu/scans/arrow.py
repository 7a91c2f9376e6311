"""Records as Arrow record batches. pyarrow, of the extra `arrow`, is imported on first use."""

from __future__ import annotations

import importlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import cache
from types import ModuleType
from typing import TYPE_CHECKING

from corfu.errors import CorfuError, UsageError
from corfu.formats.labels import NO_STREAM
from corfu.formats.value import Value
from corfu.scans.columns import Buffers, ColumnBuffers, ColumnSelector
from corfu.types import StreamId

if TYPE_CHECKING:
    from pyarrow import Array, DataType, RecordBatch, Schema, Table


def load_pyarrow(name: str = "pyarrow") -> ModuleType:
    """Import pyarrow, or one of its modules. Raises UsageError if that fails."""
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise UsageError(
            f"Arrow and Parquet output need the package pyarrow ({error}): "
            "run `pip install pyarrow`, or install corfu-log with the extra `arrow`"
        ) from error


@cache
def schema() -> Schema:
    """Return the schema of all record batches. `Log.scan_arrow` describes the columns."""
    pa = load_pyarrow()
    time = pa.timestamp("us", "UTC")
    header = pa.struct([pa.field("name", pa.string(), False), pa.field("value", pa.binary())])
    return pa.schema(
        [
            pa.field("offset", pa.int64(), False),
            pa.field("index", pa.int64(), False),
            pa.field("stream", pa.string()),
            pa.field("key", pa.binary()),
            pa.field("headers", pa.list_(header), False),
            pa.field("time", time, False),
            pa.field("append_time", time, False),
            pa.field("data", pa.binary()),
        ]
    )


def record_batch(columns: ColumnBuffers, rows: int) -> RecordBatch:
    """Wrap the buffers of `rows` records in a record batch, without copying them."""
    pa, types = load_pyarrow(), {field.name: field.type for field in schema()}

    def wrap(
        kind: DataType, length: int, buffers: Buffers, children: list[Array] | None = None
    ) -> Array:
        # Only the columns of byte strings have a validity bitmap.
        no_bitmap = [None] if len(buffers) <= 1 else []
        wrapped = [*no_bitmap, *map(pa.py_buffer, buffers)]
        return pa.Array.from_buffers(kind, length, wrapped, children=children)

    header_count = memoryview(columns.header_offsets[0]).cast("i")[-1]
    names = wrap(pa.string(), header_count, columns.header_names)
    values = wrap(pa.binary(), header_count, columns.header_values)
    headers = wrap(types["headers"].value_type, header_count, [], [names, values])
    arrays = [
        wrap(types["offset"], rows, columns.offsets),
        wrap(types["index"], rows, columns.indexes),
        wrap(types["stream"], rows, columns.streams),
        wrap(types["key"], rows, columns.keys),
        wrap(types["headers"], rows, columns.header_offsets, [headers]),
        wrap(types["time"], rows, columns.times),
        wrap(types["append_time"], rows, columns.append_times),
        wrap(types["data"], rows, columns.data),
    ]
    return pa.RecordBatch.from_arrays(arrays, schema=schema())


async def record_batches(
    lists: AsyncGenerator[list[Value], None],
    selector: ColumnSelector,
    names: dict[StreamId, str],
    list_streams: Callable[[], Awaitable[dict[StreamId, str]]],
    count_read: Callable[[int, int, int], object],
    *,
    follow: bool,
) -> AsyncGenerator[RecordBatch, None]:
    """Convert the DATA values of a scan to record batches, none of which is empty.

    Args:
        lists: The values, in the lists in which they arrive.
        selector: Selects the wanted records.
        names: The stream names that are already known.
        list_streams: Returns the names of all streams. It is called for an unknown id. A stream
            that it does not return was removed, and its name is null.
        count_read: Receives the entries, records and data bytes of each batch.
        follow: Whether to end a batch after each list, and not only when it is full.
    """
    builder, looked_up = selector.builder, {NO_STREAM, *names}
    async with aclosing(_fill(lists, selector, follow=follow)) as batch_ends:
        async for _ in batch_ends:
            if not (rows := len(builder)):
                continue
            if not (ids := builder.stream_ids()) <= looked_up:
                names = names | await list_streams()
                looked_up.update(ids, names)
            count_read(selector.entries, rows, builder.data_bytes)
            selector.entries = 0
            yield record_batch(selector.take(names), rows)


async def _fill(
    lists: AsyncGenerator[list[Value], None], selector: ColumnSelector, *, follow: bool
) -> AsyncGenerator[None, None]:
    """Pass the values to the selector, and yield wherever a batch ends."""
    try:
        async with aclosing(lists):
            async for values in lists:
                for value in values:
                    for _ in selector.add(value):
                        yield
                if follow:
                    yield
    except CorfuError:
        # Deliver the records before the failing offset first.
        yield
        raise
    yield


async def table_of(batches: AsyncGenerator[RecordBatch, None]) -> Table:
    """Collect all record batches of a scan in a table."""
    async with aclosing(batches):
        return load_pyarrow().Table.from_batches([batch async for batch in batches], schema())
