"""Reads what the source has besides records: its consumers, policies, topics and catalogs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from corfu.client.log_client import LogClient
from corfu.formats.key_placement import applied_hash
from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.gateway.kafka.broker.state_reader import KafkaState
from corfu.messages import (
    DONE_PREFIX,
    MIRROR_GROUP_SUFFIX,
    QUEUE_GROUP_SUFFIX,
    GuardedInfo,
    PolicyOwner,
    Retention,
    StreamState,
    is_droppable,
)
from corfu.transactional.table_reader import Rows
from corfu.types import Offset, StreamId

from .catalogs import CatalogReader, Catalogs
from .dead_letters import default_letter_streams, read_letters
from .groups import groups_reading, read_groups
from .kafka_groups import KafkaGroupReader, KafkaPositions, groups_of
from .queues import NO_TOPIC, MirroredQueue, QueueName, read_queue
from .state import MirroredGroup, MirrorOptions, MirrorSpec
from .subscriptions import SubscriptionReader
from .topics import SourceTopic


class SourceSnapshot(NamedTuple):
    """The state that a mirror copies periodically. It precedes any tail that is read later.

    Attributes:
        groups: The mirrored native groups.
        other_groups: The native groups of the streams that are not mirrored.
        queues: The mirrored queues, and the Pulsar subscriptions.
        pulsar_rows: The other state rows of Pulsar topics.
        unknown_pulsar_keys: See `PulsarState.unknown_keys`.
        letter_rows: The rows about the queues' dead letters.
        other_letters: The dead-letter streams that are not mirrored, each after its mirrored group.
        kafka: The positions of Kafka groups and partitions; None if the stored ones must stay.
        kafka_groups: The names of the Kafka groups of the streams.
        kafka_problem: Why the state of the Kafka gateways is unknown, or "".
        states: The streams' states. An idle archive has only those that gateways have stored.
        retention: The log's retention.
        trim_mark: The log's trim mark.
    """

    groups: dict[str, MirroredGroup]
    other_groups: list[str]
    queues: dict[QueueName, MirroredQueue]
    pulsar_rows: Rows
    unknown_pulsar_keys: dict[str, list[bytes]]
    letter_rows: Rows
    other_letters: list[tuple[str, str]]
    kafka: KafkaPositions | None
    kafka_groups: list[str]
    kafka_problem: str
    states: dict[str, StreamState]
    retention: Retention
    trim_mark: Offset


class SourceShapes(NamedTuple):
    """The state that must precede the records. There are no topics without Kafka gateways."""

    ids: dict[str, StreamId]
    topics: dict[str, SourceTopic]
    catalogs: Catalogs


class SourceReader:
    """Reads the source of one mirror. Calls must not overlap."""

    def __init__(self, log: LogClient, spec: MirrorSpec, ids: Mapping[str, StreamId]) -> None:
        self.kafka = KafkaState(log)
        self._log, self._spec, self._ids = log, spec, dict(ids)
        self.dropped: set[str] = set()
        """The mirrored tables that the source no longer has."""
        self._catalogs = CatalogReader(log, spec.streams)
        self._kafka_groups = KafkaGroupReader(self.kafka, spec.streams)
        self._subscriptions = SubscriptionReader(log)

    @property
    def streams(self) -> dict[StreamId, str]:
        """The mirrored streams, by their latest known ids."""
        return {id_: name for name, id_ in self._ids.items()}

    def set_table(self, name: str, id_: StreamId | None) -> None:
        """Record the present id of a table, or None if it is dropped."""
        if id_ is None:
            self.dropped.add(name)
        else:
            self.dropped.discard(name)
            self._ids[name] = id_

    async def follow_removals(
        self, snapshot: SourceSnapshot | None, copies: Mapping[str, GuardedInfo]
    ) -> None:
        """After reading a tail, find the removed streams and their successors.

        A removed stream counts as deleted in the snapshot, so that its policy is not copied. That
        policy deletes all records. `copies` has the guarded streams of the target.
        """
        log, directory = self._log, self._log.directory
        guarded = {name: copies.get(self._spec.target_name(name)) for name in self._ids}
        names = [name for name, copy in guarded.items() if not is_droppable(copy)]
        await log.guarded.refresh_expired(names, request_deadline(log))
        if names and directory.expects_removals:
            await directory.refresh_shapes(request_deadline(log), names)
        for name in names:
            if guarded[name] is None and not directory.expects_removals:
                continue
            id_ = await directory.find_stream(name, request_deadline(log))
            if id_ is not None:
                self._ids[name] = max(id_, self._ids[name])
            elif snapshot is not None and name in snapshot.states:
                snapshot.states[name] = replace(snapshot.states[name], is_hidden=True)

    async def read_snapshot(self, options: MirrorOptions) -> SourceSnapshot:
        """Read the consumers and policies."""
        log, spec = self._log, self._spec
        groups = await read_groups(log, spec)
        queues, pulsar_rows, unknown_pulsar_keys = await self._subscriptions.read(self._ids)
        letter_rows: Rows = {}
        other_letters: list[tuple[str, str]] = []
        for name, group in groups.items():
            if name.endswith(QUEUE_GROUP_SUFFIX):
                dead, rows = await read_letters(log, name, spec.streams)
                letter_rows |= rows
                queues[NO_TOPIC, name.encode()] = await read_queue(log, name, group)
            else:
                dead = await default_letter_streams(log, name, group.streams)
            other_letters += [(name, each) for each in dead if each not in spec.streams]
        states = await self._read_states()
        readers = [each.name for each in await groups_reading(log, spec.streams)]
        return SourceSnapshot(
            groups,
            [n for n in readers if n not in spec.groups and not n.endswith(MIRROR_GROUP_SUFFIX)],
            queues,
            pulsar_rows,
            unknown_pulsar_keys,
            letter_rows,
            other_letters,
            await self._kafka_groups.read(with_groups=options.kafka_groups),
            groups_of(self.kafka.state, spec.streams),
            self.kafka.problem,
            states,
            (await log.directory.retention(request_deadline(log))).retention,
            log.internals.backend.known.trim_mark,
        )

    async def _read_states(self) -> dict[str, StreamState]:
        archive = self._log.archive
        if not await archive.has_policies(fresh=False):
            return {}
        is_on = await archive.is_on(fresh=False)
        found = await archive.states_of([*self._ids.values()], request_deadline(self._log))
        # Tables and the other topics get their policies only when an idle archive is activated.
        return {
            name: state
            for name, state in zip(self._ids, found, strict=True)
            if is_on or state.owner in (PolicyOwner.TOPIC, PolicyOwner.GATEWAY)
        }

    async def read_shapes(self, tail: Offset) -> SourceShapes:
        """Read the topics and catalogs as of at least `tail`."""
        topics = await self.read_topics(tail)
        return SourceShapes(dict(self._ids), topics, await self._catalogs.read(tail))

    async def read_topics(self, tail: Offset) -> dict[str, SourceTopic]:
        """Read the topics. One that was created again may have a new stream."""
        directory, topics = self._log.directory, {}
        if not (is_current := await self.kafka.advance(tail)):
            if not self.kafka.problem:
                return {}
            await directory.refresh_shapes(request_deadline(self._log), self._spec.streams)
        for name, old in self._ids.items():
            if name in self.dropped:
                topics[name] = SourceTopic(is_deleted=True)
                continue
            topic = self.kafka.state.topic(name)
            if name not in directory.guarded:
                self._ids[name] = max(
                    old, directory.known.get(name, old), topic.stream if topic else old
                )
            earlier = () if topic is None else tuple(topic.earlier)
            if is_current and topic is not None:
                found = SourceTopic(len(topic.partitions), topic.hash, dict(topic.configs), earlier)
            elif (shape := directory.shapes.get(name)) is not None:
                found = SourceTopic(shape.partitions, shape.hash, None, earlier, is_current)
            else:
                found = SourceTopic(is_deleted=name not in directory.known)
            topics[name] = replace(found, applied_hash=applied_hash(self._ids[name], found.hash))
        return topics

    async def done_tables(self, earlier: Mapping[str, MirroredGroup]) -> dict[StreamId, str]:
        """Return the groups' done tables. One that does not exist has no record below the tail."""
        log = self._log
        groups = {**earlier, **await read_groups(log, self._spec)}
        names = [f"{DONE_PREFIX}{each.id}" for each in groups.values()]
        await log.guarded.find(names, log.internals.deadline(None))
        return {log.directory.guarded[n].id: n for n in names if n in log.directory.guarded}
