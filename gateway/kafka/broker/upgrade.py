"""Raises the gateway level from outside a gateway: `corfu gateway upgrade`.

A gateway does this itself when it starts, and `corfu sequencer upgrade` does it too. A cluster that
no longer runs one keeps its level, which may be too low for large appends, the archive or tenants.
"""

from __future__ import annotations

from corfu.client.log_client import LogClient
from corfu.formats.entry import encode_entry
from corfu.formats.labels import Label, encode_headers
from corfu.gateway.kafka.state.commands import GatewayCommand, RaiseLevel, encode_command
from corfu.messages import COMMANDS_STREAM
from corfu.types import Offset

from .checkpoints import REQUEST_TIMEOUT_S, CheckpointStore, request_deadline, target_level


async def raise_level(log: LogClient) -> int | None:
    """Raise the gateway level to `target_level`. No gateway needs to be running.

    The call is idempotent, so it can be repeated after any error.

    Returns:
        The previous level, or None if no gateway has run, in which case nothing is changed.

    Raises:
        NewerFormatError: The level is already higher than this release supports.
        UnavailableError, AppendError: The level may or may not have been raised.
    """
    store = CheckpointStore(log)
    if not await log.directory.has_gateways(request_deadline(log)):
        return None
    before = await store.refresh()
    if not before.era:
        return None
    if before.level >= (target := await target_level(log)):
        return before.level
    for level in range(before.level + 1, target + 1):
        await append_command(log, RaiseLevel(level), log.clock.unix_us())
    # The pointer changes last: it permits large appends, which must follow the command in the log.
    await store.update(lambda pointer: pointer._replace(level=max(pointer.level, target)))
    return before.level


async def append_command(log: LogClient, command: GatewayCommand[object], time_us: int) -> Offset:
    """Append an idempotent command from outside a gateway, and return its offset."""
    (stream,) = await log.directory.stream_ids(
        [COMMANDS_STREAM], request_deadline(log), create=False
    )
    entry = encode_entry([encode_command(command)], time_us, encode_headers([Label(stream)]))
    return await log.append_entry(entry, timeout=REQUEST_TIMEOUT_S)
