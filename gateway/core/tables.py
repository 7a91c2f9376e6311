"""Reading of the tables in which Kinesis and Pulsar gateways keep their state."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import aclosing
from typing import TypeVar

from corfu.backend import ScanRules
from corfu.client.log_client import LogClient
from corfu.errors import LostError, TrimmedError
from corfu.places import EARLIEST
from corfu.stream_records import StreamRecord
from corfu.table_follower import TableSource
from corfu.types import Offset

from .tasks import retry_until_available

T = TypeVar("T")


async def load_at_start(
    log: LogClient, load: Callable[[], Awaitable[T]], table: str, loss: str
) -> T:
    """Retry `load` until the cluster answers. If rows may be missing, add the remedy to the error.

    `loss` completes the sentence "accept with --on-lost skip that ...".
    """
    try:
        return await retry_until_available(log, load)
    except (TrimmedError, LostError) as error:
        error.args = (
            f"{error}. The table {table} may have had rows there: restore a backup, or accept "
            f"with --on-lost skip that {loss}",
        )
        raise


async def scan_table(
    log: LogClient,
    source: TableSource,
    offsets: tuple[Offset, Offset],
    rules: ScanRules,
    apply: Callable[[StreamRecord], None],
) -> None:
    """Call `apply` for a table's records in a range of offsets. Raises the errors of a scan."""
    (start, end), table, skips = offsets, source.stream, source.on_lost == "skip"
    begin = max(start, log.internals.backend.known.trim_mark) if skips else start
    batches = log.internals.scanner.select_streams(
        {table.id: table.name},
        begin,
        end,
        EARLIEST if skips else begin,
        on_lost=source.on_lost,
        rules=rules,
    )
    async with aclosing(batches):
        async for batch in batches:
            for record in batch.records:
                apply(record)
