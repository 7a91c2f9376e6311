"""Continues from the Kafka offsets that archivers have assigned before the first gateway."""

from __future__ import annotations

from corfu.client.log_client import LogClient
from corfu.cluster.archive_counts import COUNTS_CELL, missing_offsets_warning
from corfu.formats.archive_results import PartitionEnds
from corfu.formats.generations import stream_of
from corfu.gateway.core.tasks import LOG
from corfu.gateway.kafka.state.model import GatewayState
from corfu.messages.overloads import GetPartitionEnds
from corfu.types import Offset

from .checkpoints import request_deadline


async def prefer_archive(log: LogClient) -> None:
    """Read what was archived without a checkpoint only from the archive, since no index has it.

    Call this once the trim limit is set, after which no more such entries are archived, and before
    the state is loaded. It warns of records that have no Kafka offsets there.
    """
    if await log.archive.is_on():
        status = await log.archive.status(request_deadline(log))
        log.archive.prefer_archive_below(status.uncounted_until)
        cell = (await log.directory.cells(request_deadline(log))).get(COUNTS_CELL)
        if warning := missing_offsets_warning(status, cell):
            LOG.warning("%s", warning)


async def continue_from_archive(log: LogClient, state: GatewayState) -> None:
    """Advance a cluster's first state to the archive's end (rule `first-gateway-continues`).

    Raises:
        UnavailableError: No archiver of this version has answered.
    """
    if COUNTS_CELL not in await log.directory.cells(request_deadline(log)):
        return
    found = await log.archive.expect(
        PartitionEnds,
        lambda request, burst: GetPartitionEnds(request, burst),
        request_deadline(log),
        "get the Kafka offsets of the archived records",
    )
    await log.directory.learn_new_streams(request_deadline(log))
    await log.guarded.learn_new(request_deadline(log))
    log.archive.prefer_archive_below(found.archived)
    state.at = found.archived
    # Removed streams come last, in case they would exceed the limit of topics.
    names = log.directory.names
    for generation, number, end in sorted(found.ends, key=lambda each: each[0] not in names):
        stream = stream_of(generation)
        topic = state.native_topic(stream) if generation == stream else None
        if topic is not None and number < len(topic.partitions):
            topic.partitions[number].append_archived(end, Offset(state.at - 1))
            state.highest = max(state.highest, end)
    for generation, number, start, end in found.gaps:
        if (topic := state.unnamed.get(stream_of(generation))) is not None:
            gaps = (*topic.skipped.get(number, ()), (start, end))
            topic.skipped = topic.skipped | {number: gaps}
