"""Operations that create, change and delete topics.

The gateway state is authoritative. The sequencer's directory holds a copy of each topic's settings,
the stream's *shape*, for native writers and `corfu retention set`. The shape is set before the
command is written, and repaired afterwards. Every call may raise UnavailableError.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Protocol

from msgspec.structs import replace

from corfu.client.directory.deleted_streams import restore_name
from corfu.errors import LimitError
from corfu.formats.key_placement import NATIVE_SHAPE
from corfu.formats.labels import SLOTS
from corfu.gateway.core.ownership import RetentionRight
from corfu.gateway.core.stream_registry import StreamRegistry
from corfu.gateway.core.tasks import LOG
from corfu.gateway.kafka.state.commands import (
    ConfigureTopic,
    CreatePartitions,
    CreateReadOnlyTopic,
    CreateTopic,
    CreateTopicIfCurrent,
    DeleteTopic,
)
from corfu.gateway.kafka.state.conflicts import UNNAMED_TOPICS, Resource
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.topics import NATIVE_PARTITIONS, PARTITIONS_MAX, Topic
from corfu.messages import KeyHash, Shape, StreamPolicy, is_droppable
from corfu.refusals import GuardedStreamError, RetentionSetError
from corfu.types import Offset, StreamId

from .checkpoints import request_deadline
from .discovery_index import DiscoveryIndex
from .durability import check_durability
from .gateway_mark import require_mark
from .partition_quota import publish_deleted_topics
from .scheduler import SliceScheduler, WorkBudget
from .stream_removal import StreamRemover, remove_streams
from .topic_policies import (
    POLICY_CONFIGS,
    accepted_configs,
    delete_topic_records,
    hold_records,
    policy_of,
    store_policy,
)
from .topic_retention import check_retention, is_compacted, publish_retention, topic_retention

RESERVED_TOPICS = frozenset(
    {"__consumer_offsets", "__transaction_state", "__share_group_state", "__cluster_metadata"}
)
"""Kafka's internal topics. As ordinary, empty topics they would mislead monitoring tools."""


class _DirectoryFullError(RefusedError):
    """The directory has no room for another stream."""


class StateWriter(StreamRemover, Protocol):
    """The parts of the broker that topic operations need."""

    discovery: DiscoveryIndex
    registry: StreamRegistry
    scheduler: SliceScheduler
    shape_requests: asyncio.Semaphore

    async def catch_up(self) -> None:
        """Wait until the state includes every append that completed before this call."""

    async def catch_up_on(self, *, resources: Iterable[Resource] = ()) -> None:
        """Like `catch_up`, but only for the list of topics, configs, leaders and `resources`."""

    async def load_topics(self, names: Iterable[str]) -> None:
        """Wait until the state has the records that replay has skipped in these streams."""


async def discover_topics(broker: StateWriter, names: Iterable[str] | None = None) -> None:
    """Catch up, and create a topic for each native stream that does not have one yet.

    It also deletes the topics of dropped tables: those with these names, or by default all.
    """
    directory = broker.log.directory
    await asyncio.gather(_learn_streams(broker), broker.catch_up_on(resources=[UNNAMED_TOPICS]))
    await _delete_dropped_tables(broker, names)
    await _name_guarded_streams(broker)
    # A stream with a shape needs a name only if it has native records. Otherwise the gateway that
    # created it will write its command. The cached name may be that of a removed stream.
    await broker.load_topics(
        name
        for name in broker.discovery.streams_without_topics(broker.state)
        if name in directory.shapes
    )
    if shaped := [e for e in broker.discovery.unnamed(broker.state) if e in directory.shapes]:
        await directory.refresh_shapes(request_deadline(broker.log), shaped)
    if _commands_for_new_streams(broker, ()):
        commands = _commands_for_new_streams(broker, await _removable_streams(broker))
        await asyncio.gather(*map(broker.write, commands))


def _commands_for_new_streams(
    broker: StateWriter, deleted: Container[StreamId | None]
) -> list[CreateTopic]:
    state, directory = broker.state, broker.log.directory
    known = broker.discovery.streams_without_topics(state).items()
    streams = {name: id_ for name, id_ in known if name not in state.names and id_ not in deleted}
    streams |= broker.discovery.unnamed(state)
    return [
        CreateTopic(name, stream, NATIVE_PARTITIONS)
        for name, stream in streams.items()
        if stream not in state.generations
        and (name not in directory.shapes or stream in state.unnamed)
        and not (name in RESERVED_TOPICS or name in directory.guarded)
    ]


async def _removable_streams(broker: StateWriter) -> Container[StreamId | None]:
    """Return the deleted streams if the cluster may soon remove some. See `topic_expiry.py`."""
    if not broker.log.directory.expects_removals:
        return ()
    return await broker.registry.deleted_streams.current()


async def _learn_streams(broker: StateWriter) -> None:
    # One request at a time, so that `shape_requests` limits the load on the directory.
    log = broker.log
    await log.directory.learn_new_streams(request_deadline(log))
    await log.guarded.learn_new(request_deadline(log))


async def _delete_dropped_tables(broker: StateWriter, wanted: Iterable[str] | None) -> None:
    """Delete the topics of dropped tables, and of deleted streams whose names tables have."""
    log, guarded = broker.log, broker.log.directory.guarded
    state, discovery = broker.state, broker.discovery
    # A new table may be dropped already, and a new stream may have a dropped table's name.
    examined = dict.fromkeys(discovery.streams_without_topics(state))
    examined |= dict.fromkeys(discovery.read_only_names(state) if wanted is None else wanted)
    existing = map(state.topic, filter(state.names.__contains__, examined))
    topics = [each for each in existing if each is not None and each.is_read_only]
    names = [name for name in filter(guarded.get, examined) if is_droppable(guarded[name])]
    names += [each.name for each in topics if each.name not in guarded]
    await log.guarded.refresh(names, request_deadline(log))
    dropped = [e for e in topics if e.name not in guarded or guarded[e.name].id > e.stream]
    named = filter(None, map(broker.state.topic, filter(guarded.__contains__, names)))
    dropped += [e for e in named if not e.is_read_only and guarded[e.name].id > e.stream]
    await asyncio.gather(*(broker.write(DeleteTopic(each.generation)) for each in dropped))


async def _name_guarded_streams(broker: StateWriter) -> None:
    """Create a read-only topic for each known guarded stream."""
    log = broker.log
    commands = [
        CreateReadOnlyTopic(name, stream)
        for name, stream in broker.discovery.streams_without_topics(broker.state).items()
        if name in log.directory.guarded and name not in RESERVED_TOPICS
    ]
    await asyncio.gather(*map(broker.write, commands))


def _check_changeable(topic: Topic) -> None:
    """Raise RefusedError, which clients do not retry, if a topic is a guarded stream."""
    if topic.is_read_only:
        raise RefusedError(
            Code.POLICY_VIOLATION,
            f"{topic.name} is a guarded stream or a table, which Kafka clients cannot configure "
            "or delete: use corfu stream or corfu table",
        )


async def create_topic(
    broker: StateWriter,
    name: str,
    partitions: int,
    configs: Mapping[str, str],
    hash: KeyHash = KeyHash.MURMUR2,  # noqa: A002
) -> Topic:
    """Create a topic whose name and configs are already validated. May raise RefusedError."""
    if not 0 < partitions <= SLOTS:
        raise RefusedError(Code.INVALID_PARTITIONS, f"A topic has 1 to {SLOTS} partitions.")
    while True:
        async with broker.shape_requests:
            await discover_topics(broker, [name])
        if name in broker.state.names:
            raise RefusedError(Code.TOPIC_ALREADY_EXISTS, f"Topic '{name}' already exists.")
        _check_partition_limit(broker, partitions)
        configs = await check_new_configs(broker, name, partitions, configs)
        was_deleted = name in broker.log.directory.known
        if policy_of(configs, partitions) != StreamPolicy() and await broker.log.archive.is_on():
            async with broker.shape_requests:
                await require_mark(broker.log, f"set what the topic {name} keeps")
        shape = Shape(partitions, hash, is_compacted(configs), broker.state.at)
        if topic := await _try_create(broker, name, shape, configs):
            await _publish(broker, topic.stream, {}, configs)
            if was_deleted:
                await publish_deleted_topics(broker)
            return topic


async def check_new_configs(
    broker: StateWriter,
    name: str,
    partitions: int,
    configs: Mapping[str, str],
    *,
    dry_run: bool = False,
) -> Mapping[str, str]:
    """Return the configs to store for a new topic, or raise RefusedError."""
    await check_durability(broker.log, {}, configs)
    await check_retention(broker.log, name, {}, configs, dry_run=dry_run)
    if name in broker.log.directory.known and not POLICY_CONFIGS.isdisjoint(configs):
        stream = await broker.registry.ownership(name, request_deadline(broker.log))
        return await accepted_configs(broker.registry, stream, partitions, {}, configs)
    return configs


async def _try_create(
    broker: StateWriter, name: str, shape: Shape, configs: Mapping[str, str]
) -> Topic | None:
    """Create a topic's stream and the topic. Return None if a removal of streams interfered."""
    seen = shape.revision
    if broker.log.directory.known.get(name) in await _removable_streams(broker):
        await restore_name(broker.log, name)
    try:
        await _set_shape(broker, name, shape)
    except _DirectoryFullError:
        if not broker.state.deleted and broker.state.deleted.removed_at < seen:
            raise
        await remove_streams(broker, 1)
        return None
    stream = broker.log.directory.known[name]
    has_policies = await broker.log.archive.has_policies()
    is_default = policy_of(configs, shape.partitions) == StreamPolicy()
    if has_policies and not is_default and name not in broker.state.names:
        await hold_records(broker.log, broker.state, stream)
    generation = broker.state.next_generation(stream)
    create = CreateTopic(name, generation, shape.partitions, shape.hash, dict(configs))
    command = CreateTopicIfCurrent(create, seen)
    is_created = name not in broker.state.names and await broker.write(command)
    topic = broker.state.topics.get(generation)
    if not is_created and broker.state.deleted.may_be_removed(stream, seen):
        await remove_streams(broker, 0)
        return None
    await repair_shapes(broker, [name])
    if not is_created:
        _check_partition_limit(broker, shape.partitions)
        raise RefusedError(Code.TOPIC_ALREADY_EXISTS, f"Topic '{name}' already exists.")
    if topic is None:
        raise _deleted_error(name)
    return topic


async def delete_topic(broker: StateWriter, topic: Topic) -> None:
    """Delete a topic. Raise RefusedError if it is already deleted, or its records are held.

    Its records are deleted too if its configs decide its stream's policy.
    """
    _check_changeable(topic)
    if has_policies := await broker.log.archive.has_policies():
        await broker.catch_up()
    # While the topic exists, no record below this offset belongs to a later topic of that name.
    deleted_at = broker.state.at
    if has_policies and topic.generation in broker.state.topics:
        # The records go first, so that a client that repeats its request still finds the topic.
        await delete_topic_records(broker.registry, topic, Offset(deleted_at))
    if not await broker.write(DeleteTopic(topic.generation)):
        raise _deleted_error(topic.name)
    await _publish(broker, topic.stream, topic.configs, {}, deleted_at)
    await repair_shapes(broker, [topic.name])
    await publish_deleted_topics(broker)


async def add_partitions(broker: StateWriter, topic: Topic, partitions: int) -> None:
    """Increase a topic's partition count. May raise RefusedError."""
    _check_changeable(topic)
    # The policy has retention.bytes for all partitions together.
    if "retention.bytes" in topic.configs and await broker.log.archive.is_on():
        await require_mark(broker.log, f"raise the size limit of the topic {topic.name}")
    if not await broker.write(CreatePartitions(topic.generation, partitions)):
        if topic.generation not in broker.state.topics:
            raise _deleted_error(topic.name)
        _check_partition_limit(broker, partitions - len(topic.partitions))
        raise RefusedError(Code.INVALID_PARTITIONS, f"Topic already has {partitions} partitions.")
    if "retention.bytes" in topic.configs and await broker.log.archive.has_policies():
        await store_policy(broker.log, broker.state, topic.stream)
    await repair_shapes(broker, [topic.name])


async def configure_topic(
    broker: StateWriter, topic: Topic, changes: Mapping[str, str | None], *, replace: bool = False
) -> None:
    """Change a topic's configs; see `ConfigureTopic`. May raise RefusedError."""
    before = topic.configs
    wanted = ConfigureTopic(topic.generation, dict(changes), replace).apply_to(before)
    after, is_new_policy = await check_configs(broker, topic, wanted)
    command = ConfigureTopic(topic.generation, {name: after.get(name) for name in changes}, replace)
    if is_new_policy:
        await hold_records(broker.log, broker.state, topic.stream)
    if is_compacted(after):
        shape = Shape(len(topic.partitions), topic.hash, True, broker.state.at)
        await _set_shape(broker, topic.name, shape)
    exists_now = await broker.write(command)
    # Other requests must not store the policy, because a state rebuild may have lost its configs.
    is_changed = any(before.get(name) != after.get(name) for name in POLICY_CONFIGS)
    if is_changed or not POLICY_CONFIGS.isdisjoint(changes):
        await _publish(broker, topic.stream, before, after)
    await repair_shapes(broker, [topic.name])
    if not exists_now:
        raise _deleted_error(topic.name)


async def check_configs(
    broker: StateWriter, topic: Topic, wanted: Mapping[str, str], *, dry_run: bool = False
) -> tuple[Mapping[str, str], bool]:
    """Return the configs to store, and whether they change the policy. May raise RefusedError."""
    _check_changeable(topic)
    log, registry = broker.log, broker.registry
    before, partitions, has_archive = (
        topic.configs,
        len(topic.partitions),
        await log.archive.is_on(),
    )
    await check_durability(log, before, wanted)
    if all(before.get(name) == wanted.get(name) for name in POLICY_CONFIGS):
        return wanted, False
    stream = await registry.ownership(topic.name, request_deadline(log))
    after = await accepted_configs(registry, stream, partitions, before, wanted)
    is_new = policy_of(after, partitions) != policy_of(before, partitions)
    if not has_archive:
        await check_retention(log, topic.name, before, after, dry_run=dry_run)
        return after, is_new and await log.archive.has_policies(fresh=False)
    right = stream.retention_right(registry.actor())
    if is_new and right is RetentionRight.ENFORCED:
        await require_mark(log, f"change what the topic {topic.name} keeps")
    return after, is_new and right is not RetentionRight.NONE


def stale_shapes(broker: StateWriter) -> frozenset[str]:
    """Return the streams whose shapes differ from the state, as after a crash between updates."""
    return frozenset(name for name in broker.log.directory.shapes if _corrected_shape(broker, name))


async def repair_shapes(broker: StateWriter, names: Sequence[str]) -> None:
    """Make the streams' shapes match their topics. With no names, only refresh all shapes."""
    async with broker.shape_requests:
        await broker.log.directory.refresh_shapes(request_deadline(broker.log), names)
    for name in names:
        if (shape := _corrected_shape(broker, name)) is not None:
            try:
                await _set_shape(broker, name, shape)
            except RefusedError as error:
                LOG.warning("topic %s: %s", name, error)


def _corrected_shape(broker: StateWriter, name: str) -> Shape | None:
    """Return the shape that a stream should have, or None if it already has it."""
    topic, found = broker.state.topic(name), broker.log.directory.shapes.get(name, NATIVE_SHAPE)
    # Native writers keep using a deleted topic's stream, so their keys must keep their slots.
    shape = replace(found, compacted=False)
    if topic is not None:
        compacted = is_compacted(topic.configs)
        shape = Shape(len(topic.partitions), topic.hash, compacted, found.revision)
    return None if shape == found else replace(shape, revision=broker.state.at)


async def _set_shape(broker: StateWriter, name: str, shape: Shape) -> None:
    try:
        async with broker.shape_requests:
            await broker.log.directory.shape_streams({name: shape}, request_deadline(broker.log))
    except LimitError as error:
        raise _DirectoryFullError(Code.POLICY_VIOLATION, str(error)) from error
    except RetentionSetError as error:
        raise RefusedError(Code.POLICY_VIOLATION, str(error)) from error
    except GuardedStreamError as error:
        why = f"{name} is a guarded stream or a table, whose topic appears by itself."
        raise RefusedError(Code.POLICY_VIOLATION, why) from error


def _check_partition_limit(broker: StateWriter, more: int) -> None:
    if not broker.state.has_room(more):
        raise RefusedError(
            Code.POLICY_VIOLATION,
            f"All topics together can have at most {PARTITIONS_MAX:,} partitions.",
        )


async def _publish(
    broker: StateWriter,
    stream: StreamId,
    before: Mapping[str, str],
    after: Mapping[str, str],
    deleted_at: int = 0,
) -> None:
    """Tell the sequencer of a change in a topic's retention, before the client learns of it."""
    if await broker.log.archive.has_policies(fresh=False):
        await store_policy(broker.log, broker.state, stream, deleted_at)
    is_changed = topic_retention("", before) != topic_retention("", after)
    if is_changed and not await broker.log.archive.is_on(fresh=False):
        # The summary visits every topic, and many changes may get here in the same turn.
        await WorkBudget(broker.scheduler).spend(len(broker.state.topics))
        await publish_retention(broker.log, broker.state)


def _deleted_error(name: str) -> RefusedError:
    return RefusedError(Code.UNKNOWN_TOPIC_OR_PARTITION, f"Topic '{name}' was deleted.")
