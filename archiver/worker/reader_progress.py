"""The readers for which a record must be finished too: Kafka's, Kinesis's and the backup."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from typing import NamedTuple

from corfu.archiver.files.ages import older_than
from corfu.archiver.files.follower import request_deadline
from corfu.client.log_client import LogClient
from corfu.errors import CorfuError
from corfu.gateway.core.catalog_entries import CATALOGS, Interface, catalog_entry
from corfu.gateway.kafka.broker.state_reader import KafkaState
from corfu.messages import AgesAre, CountsAre, GetCounts
from corfu.text.escaping import escape_name
from corfu.transactional.tables import read_rows
from corfu.types import Offset, StreamId

from .kafka_offsets import CheckpointReader

_KINESIS_S = 24 * 3600
"""Kinesis's consumers store their checkpoints elsewhere, and expect at least this retention."""

_BACKUP_AGE_S_MAX = 2 * 24 * 3600
"""An older backup counts as abandoned. Otherwise a single one would keep all later records."""


class ReaderProgress(NamedTuple):
    """A reader that may still need a stream from an offset on. `reader` is a description."""

    offset: Offset
    stream: StreamId
    reader: str


class ProgressReader:
    """Finds how far the readers without a hold have got. Calls must not overlap."""

    def __init__(self, log: LogClient, checkpoints: CheckpointReader) -> None:
        self._log = log
        self._checkpoints = checkpoints

    async def read(self, streams: Mapping[str, StreamId], ages: AgesAre) -> list[ReaderProgress]:
        """Return the progress in some streams. After an error, no record counts as finished."""
        kinds = (
            self._of_backup(streams),
            self._of_kafka(streams),
            self._of_kinesis(streams, ages),
        )
        try:
            return [each for kind in kinds async for each in kind]
        except CorfuError as error:
            # The limits by time and size must still be applied.
            reader = f"readers whose progress is unknown ({error})"
            return [ReaderProgress(Offset(0), stream, reader) for stream in streams.values()]

    async def _of_backup(self, streams: Mapping[str, StreamId]) -> AsyncIterator[ReaderProgress]:
        log, message = self._log, GetCounts(self._log.endpoint.new_request())
        reply = await log.directory.expect(CountsAre, message, request_deadline(log), "find backup")
        counts = {each.name: each.value for each in reply.counts}
        if counts.get("backup_age_s", _BACKUP_AGE_S_MAX) < _BACKUP_AGE_S_MAX:
            for stream in streams.values():
                yield ReaderProgress(Offset(counts["backup_offset"]), stream, "the next backup")

    async def _of_kafka(self, streams: Mapping[str, StreamId]) -> AsyncIterator[ReaderProgress]:
        kafka = KafkaState(self._log)
        if not await self._log.directory.has_gateways(request_deadline(self._log)):
            return
        # Without a checkpoint, the groups' offsets are lost.
        kafka.state = await self._checkpoints.refresh() or kafka.state
        for topic in filter(None, map(kafka.state.topic, streams)):
            named = kafka.state.groups.named.items()
            groups = {name: own for name, g in named if (own := g.commits.get(topic.generation))}
            for number, partition in enumerate(topic.partitions if groups else ()):
                offset, group = min(
                    (own[number].offset if number in own else 0, name)
                    for name, own in groups.items()
                )
                at = await kafka.position_of(topic, number, max(offset, partition.start))
                yield ReaderProgress(
                    at.offset, topic.stream, f"the Kafka group {escape_name(group)}"
                )

    async def _of_kinesis(
        self, streams: Mapping[str, StreamId], ages: AgesAre
    ) -> AsyncIterator[ReaderProgress]:
        log, kinesis = self._log, Interface.KINESIS
        rows = await read_rows(log.internals, CATALOGS[kinesis], "skip", request_deadline(log))
        for name, stream in streams.items():
            if (entry := catalog_entry(kinesis, rows, name)) and not entry.is_deleted:
                yield ReaderProgress(older_than(ages, _KINESIS_S), stream, "Kinesis's consumers")
