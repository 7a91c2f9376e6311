"""Makes Kafka offsets continue above those of another cluster, after a restore or a promotion."""

from __future__ import annotations

from collections.abc import Sequence

from corfu.client.log_client import LogClient
from corfu.cluster.skips import SKIPPED_MIN, first_number
from corfu.formats.entry import encode_entry
from corfu.formats.labels import Label, encode_headers
from corfu.gateway.kafka.state.commands import (
    COMMAND_LEVELS,
    RaiseLevel,
    SkipKafkaOffsets,
    encode_command,
)
from corfu.gateway.kafka.state.levels import FIRST_LEVEL
from corfu.messages import COMMANDS_STREAM, FENCE_FLOOR_COUNTER
from corfu.types import Offset, StreamId

from .checkpoints import REQUEST_TIMEOUT_S, CheckpointStore, request_deadline


def skip_entry(
    commands_stream: StreamId, floor: int, streams: Sequence[StreamId], time_us: int
) -> bytes:
    """Return the entry with a `SkipKafkaOffsets`, which first raises the level for it."""
    levels = map(RaiseLevel, range(FIRST_LEVEL + 1, COMMAND_LEVELS[SkipKafkaOffsets] + 1))
    records = [*map(encode_command, levels), encode_command(SkipKafkaOffsets(floor, (*streams,)))]
    return encode_entry(records, time_us, encode_headers([Label(commands_stream)] * len(records)))


async def skip_kafka_offsets(log: LogClient, floor: int, streams: Sequence[StreamId]) -> None:
    """Make the topics of some streams continue at `floor`, if the cluster has had a gateway.

    Without streams, it applies to all topics, including later ones. The call can be repeated after
    any error.
    """
    if not await log.directory.has_gateways(request_deadline(log)):
        return
    store = CheckpointStore(log)
    if (await store.refresh()).era:
        # A state rebuild that misses the command must skip as far.
        await store.update(lambda pointer: pointer._replace(floor=max(pointer.floor, floor)))
    entry = skip_entry(
        log.directory.known[COMMANDS_STREAM], floor, streams, log.internals.wall_us()
    )
    await log.append_entry(entry, timeout=REQUEST_TIMEOUT_S)


async def find_skips(log: LogClient) -> list[tuple[Offset, int]]:
    """Return the end of each skipped range and its Kafka floor, ascending.

    Those that precede a cluster's first gateway have no command. May raise UnavailableError.
    """
    await log.archive.learn_layout(request_deadline(log))
    if skipped := log.connection.layout.skipped:
        return [(each.end, first_number(each.end)) for each in skipped]
    # The layout forgets a range below the trim mark, but new groups' fences begin at its floor.
    fence = await log.archive.leader_counter(FENCE_FLOOR_COUNTER, request_deadline(log))
    if (end := fence // first_number(Offset(1))) < SKIPPED_MIN:
        return []
    return [(Offset(0), first_number(Offset(min(end, await log.tail(timeout=REQUEST_TIMEOUT_S)))))]
