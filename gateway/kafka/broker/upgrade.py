"""Raises the cluster's gateway level once all live gateways support it: `corfu gateway upgrade`.

The `RaiseLevel` command stops older gateways that are running, and the level in the checkpoint
pointer stops those that would later start from a checkpoint beyond that command.
"""

from __future__ import annotations

from corfu.client.log_client import LogClient
from corfu.errors import CorfuError, UnavailableError
from corfu.formats.entry import encode_entry
from corfu.formats.labels import Label, encode_headers
from corfu.gateway.core.membership import live_gateways
from corfu.gateway.core.tasks import POLL_INTERVAL_S
from corfu.gateway.kafka.state.commands import GatewayCommand, RaiseLevel, encode_command
from corfu.gateway.kafka.state.levels import LATEST_LEVEL, parse_label
from corfu.messages import COMMANDS_STREAM
from corfu.types import Offset

from .checkpoints import REQUEST_TIMEOUT_S, CheckpointStore, request_deadline


class OldGatewaysError(CorfuError):
    """The level was not raised, because live gateways do not support the new one."""

    def __init__(self, names: list[str]) -> None:
        super().__init__(
            f"gateway level {LATEST_LEVEL} is not supported by the gateways at {', '.join(names)}: "
            "upgrade corfu-log there and restart them, or stop them"
        )


async def raise_level(log: LogClient, time_us: int) -> int | None:
    """Raise the gateway level to `LATEST_LEVEL`. No gateway needs to be running.

    The call is idempotent, so it can be repeated after any error.

    Returns:
        The previous level, or None if no gateway has run, in which case nothing is changed.

    Raises:
        OldGatewaysError: A live gateway is too old.
        NewerFormatError: The level is already higher than this release supports.
        UnavailableError, AppendError: The level may or may not have been raised.
    """
    store = CheckpointStore(log)
    if not await log.directory.has_gateways(request_deadline(log)):
        return None
    before = await store.refresh()
    if not before.era:
        return None
    if before.level == LATEST_LEVEL:
        return before.level
    if old := [name for name, level in await _supported_levels(log) if level < LATEST_LEVEL]:
        raise OldGatewaysError(sorted(old))
    for level in range(before.level + 1, LATEST_LEVEL + 1):
        await append_command(log, RaiseLevel(level), time_us)
    # The pointer changes last: it permits large appends, which must follow the command in the log.
    await store.update(lambda pointer: pointer._replace(level=LATEST_LEVEL))
    return before.level


async def append_command(log: LogClient, command: GatewayCommand[object], time_us: int) -> Offset:
    """Append an idempotent command from outside a gateway, and return its offset."""
    (stream,) = await log.directory.stream_ids(
        [COMMANDS_STREAM], request_deadline(log), create=False
    )
    entry = encode_entry([encode_command(command)], time_us, encode_headers([Label(stream)]))
    return await log.append_entry(entry, timeout=REQUEST_TIMEOUT_S)


async def _supported_levels(log: LogClient) -> list[tuple[str, int]]:
    """Return each live gateway's name and the highest level that it supports."""
    deadline = request_deadline(log)
    while log.endpoint.now() < deadline:
        labels = [each.label for each in await live_gateways(log, deadline)]
        # After an election, a gateway has no label until its next heartbeat.
        if all(labels):
            return list(map(parse_label, labels))
        await log.endpoint.sleep(POLL_INTERVAL_S)
    raise UnavailableError("a gateway has not reported its level to the leader: try again")
