"""`ArrowScan`: a range of the log that Arrow libraries read through blocking calls."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from functools import partial
from typing import TYPE_CHECKING

from corfu.client.directory.client import checked_streams
from corfu.log import Log
from corfu.places import Edge, OnLost, Place, check_on_lost, checked_place
from corfu.scans.arrow import load_pyarrow, schema
from corfu.scans.scanner import ScanOptions
from corfu.sync.iterators import blocking
from corfu.sync.thread import LogThread
from corfu.types import Position

if TYPE_CHECKING:
    from pyarrow import RecordBatch, Schema


class ArrowScan:
    """The record batches of a fixed range of the log. Created by `SyncLog.scan_arrow`.

    Iterate over it, or pass it to a library that accepts an Arrow stream, such as DuckDB, Polars or
    pandas. It keeps no records: each iteration or query reads the range again, so the log must
    still be open.

    Attributes:
        schema: The columns, which `Log.scan_arrow` describes.
        end: The end of the range, which is at most the tail at the time of creation. `follow(end)`
            yields exactly the records after this scan.
    """

    def __init__(
        self,
        thread: LogThread,
        log: Log,
        start: Place | Edge,
        end: Place | Edge | None,
        streams: Iterable[str] | None,
        on_lost: OnLost,
        timeout: float | None,
        keys: tuple[bytes] | None = None,
    ) -> None:
        """Check the arguments and fix the end. A library would report errors only as text."""
        self.schema: Schema = schema()
        start, end = checked_place(start), None if end is None else checked_place(end)
        check_on_lost(on_lost)
        names = None if streams is None else checked_streams(streams)
        timeout_s = log.internals.timeout_seconds(timeout)
        self.end: Place = thread.call(_fixed_end(log, start, end, names, timeout_s))
        self._thread = thread
        options = ScanOptions(start, self.end, on_lost, timeout, keys=keys)
        self._scan = partial(log.internals.scanner.arrow_batches, names, options)

    def __repr__(self) -> str:
        return f"<ArrowScan up to {self.end}>"

    def __iter__(self) -> Generator[RecordBatch, None, None]:
        return blocking(self._thread, self._scan())

    def __arrow_c_schema__(self) -> object:
        """Export the schema through the Arrow PyCapsule interface."""
        return self.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        """Start a scan, and export it through the Arrow PyCapsule interface."""
        reader = load_pyarrow().RecordBatchReader.from_batches(self.schema, iter(self))
        return reader.__arrow_c_stream__(requested_schema)


async def _fixed_end(
    log: Log,
    start: Place | Edge,
    end: Place | Edge | None,
    names: tuple[str, ...] | None,
    timeout_s: float,
) -> Place:
    _, stop = await log.internals.scanner.scan_range(start, end, timeout_s)
    if names is not None:
        await log.internals.scanner.ids_of(names, timeout_s, waits=False)
    return end if isinstance(end, Position) and end.offset < stop else stop
