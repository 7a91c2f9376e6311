"""With the archive on or idle, turns the configs of topics into the policies of their streams.

Only the sequencer's directory deletes, never a command in the log: a state rebuild can lose one. A
policy is therefore stored while a client's request is served. It is raised to "keep everything"
before the command is written, so a crash in between deletes nothing. Every call may raise
UnavailableError.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from msgspec.structs import replace

from corfu.admin.stream_policies import discard_idle_policy
from corfu.admin.waiting import Waiter
from corfu.api.policy_arguments import TOMBSTONES_S
from corfu.client.log_client import LogClient
from corfu.errors import NotMarkedError, TrimHeldError, UsageError
from corfu.gateway.core.catalog_entries import Interface
from corfu.gateway.core.ownership import Limits, RetentionRight, StreamOwnership, limits_in_force
from corfu.gateway.core.stream_registry import StreamRegistry
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kafka.state.topics import Topic
from corfu.messages import (
    KEEP_FOREVER,
    PolicyOwner,
    Retention,
    StreamPolicy,
    StreamState,
    TopicPolicy,
)
from corfu.text.commands import command_text
from corfu.types import Offset, StreamId

from .checkpoints import request_deadline
from .gateway_mark import require_mark

POLICY_CONFIGS = frozenset(
    {
        *("cleanup.policy", "retention.ms", "retention.bytes", "delete.retention.ms"),
        *("min.compaction.lag.ms", "max.compaction.lag.ms"),
    }
)

_NUMBER_MAX = 2**62


def _number(configs: Mapping[str, str], name: str) -> int | None:
    try:
        return min(int(configs[name]), _NUMBER_MAX)
    except (KeyError, ValueError):
        # Handlers store only numbers, but any writer can append a command.
        return None


def _seconds(time_ms: int | None) -> int:
    """Round a limit up to whole seconds. Return 0 for no limit."""
    return 0 if time_ms is None or not 0 <= time_ms < _NUMBER_MAX else max(1, -(-time_ms // 1000))


def policy_of(configs: Mapping[str, str], partitions: int) -> StreamPolicy:
    """Return the policy that a topic's configs describe. Unset limits are those of the log."""
    cleanups = {each.strip() for each in configs.get("cleanup.policy", "delete").split(",")}
    time_ms, size = _number(configs, "retention.ms"), _number(configs, "retention.bytes")
    size_bytes = 0 if size is None or size < 0 else min(max(1, size) * partitions, _NUMBER_MAX)
    kept: tuple[bool, int, int] = time_ms is None and not size_bytes, _seconds(time_ms), size_bytes
    if "delete" not in cleanups:
        kept = False, 0, 0
    if "compact" not in cleanups:
        return StreamPolicy(*kept)
    delay_ms = _number(configs, "delete.retention.ms")
    lag_ms_min = _number(configs, "min.compaction.lag.ms")
    return StreamPolicy(
        *kept,
        compacts=True,
        tombstones_s=TOMBSTONES_S
        if delay_ms is None
        else _seconds(delay_ms) or _NUMBER_MAX // 1000,
        lag_s_min=(_seconds(lag_ms_min) or _NUMBER_MAX // 1000) if lag_ms_min else 0,
        lag_s_max=_seconds(_number(configs, "max.compaction.lag.ms")),
    )


def defaults_in_force(
    partitions: int, state: StreamState | None, retention: Retention
) -> Retention:
    """Return the limits that a topic's unset retention.ms and retention.bytes stand for."""
    if state is None or state.policy.inherits:
        return retention
    time_s, size_bytes = limits_in_force(state, retention)
    return replace(retention, time_s=time_s, size_bytes=-(-size_bytes // partitions))


def limit_configs(limits: Retention) -> dict[str, str]:
    """Return the topic configs that state these limits of time and size."""
    return {
        "retention.ms": str(limits.time_s * 1000 or -1),
        "retention.bytes": str(limits.size_bytes or -1),
    }


def configs_in_force(
    configs: Mapping[str, str], partitions: int, state: StreamState | None, retention: Retention
) -> Mapping[str, str]:
    """Return a topic's configs, with the values of its stream's policy where that differs."""
    if state is None:
        return configs
    in_force = limit_configs(defaults_in_force(partitions, state, retention))
    if not state.overrides_topic:
        if _limits_of(policy_of(configs, partitions)) == limits_in_force(state, retention):
            return configs
        return {name: in_force.get(name, value) for name, value in configs.items()}
    policy = state.policy
    cleanups = ["compact"] * policy.compacts
    cleanups += ["delete"] * bool(policy.time_s or policy.size_bytes or not policy.compacts)
    in_force["cleanup.policy"] = ",".join(cleanups)
    if policy.compacts:
        in_force["delete.retention.ms"] = str(policy.tombstones_s * 1000)
    if policy.lag_s_max:
        in_force["max.compaction.lag.ms"] = str(min(policy.lag_s_max * 1000, _NUMBER_MAX))
    return {**configs, **in_force}


def _limits_of(policy: StreamPolicy) -> Limits:
    return Limits(policy.time_s, policy.size_bytes)


async def get_retention(log: LogClient) -> Retention:
    """Fetch the log's retention policy. May raise UnavailableError."""
    return (await log.directory.retention(request_deadline(log))).retention


async def stream_states(log: LogClient, streams: list[StreamId]) -> dict[StreamId, StreamState]:
    """Return the states of streams; none if the archive is off."""
    if not streams or not await log.archive.is_on(fresh=False):
        return {}
    return {
        each.stream: each for each in await log.archive.states_of(streams, request_deadline(log))
    }


async def accepted_configs(
    registry: StreamRegistry,
    stream: StreamOwnership,
    partitions: int,
    before: Mapping[str, str],
    after: Mapping[str, str],
) -> Mapping[str, str]:
    """Return the configs to store for a request. Raise RefusedError if they would be ignored."""
    log, state, actor = registry.log, stream.state, registry.actor()
    right = stream.retention_right(actor)
    changed = {n: v for n, v in after.items() if n in POLICY_CONFIGS and v != before.get(n)}
    if not changed or right is RetentionRight.ENFORCED:
        return after
    retention = await get_retention(log)
    if right is RetentionRight.NONE:
        described = limit_configs(retention)
        described |= configs_in_force(before, partitions, state, retention)
        if _settings_of(described | changed, partitions) == _settings_of(described, partitions):
            if stream.owner in (Interface.NATIVE, Interface.KAFKA):
                return after
            # Stored configs would take the policy from its owner.
            kept = {name: before[name] for name in changed if name in before}
            return {name: value for name, value in after.items() if name not in changed} | kept
    elif stream.id is None or stream.owner is Interface.KAFKA:
        return after
    elif not await log.archive.has_policies():
        # The configs of all topics then only keep records, which `check_retention` ensures.
        return after
    else:
        # An idle archive has the policies too.
        state = state or await log.archive.state_of(stream.id, request_deadline(log))
        old, new = policy_of(before, partitions), policy_of(after, partitions)
        if state.owner is PolicyOwner.TOPIC or _applies_unadopted(state, old, new, retention):
            return after
    raise RefusedError(Code.POLICY_VIOLATION, str(stream.retention_refusal(actor)))


def _settings_of(configs: Mapping[str, str], partitions: int) -> tuple[StreamPolicy, StreamPolicy]:
    """Return the policy of some configs, and one with the limits that cleanup.policy disables."""
    with_all_limits = {**configs, "cleanup.policy": "compact,delete"}
    return policy_of(configs, partitions), policy_of(with_all_limits, partitions)


def _applies_unadopted(
    state: StreamState, old: StreamPolicy, new: StreamPolicy, retention: Retention
) -> bool:
    """Return True if a change applies to a stream whose topic can keep records, but delete none."""
    with_old_limits = replace(
        new, inherits=old.inherits, time_s=old.time_s, size_bytes=old.size_bytes
    )
    if new.compacts and with_old_limits != old:
        return False
    protected = replace(state, owner=PolicyOwner.UNADOPTED, policy=new)
    return new.inherits or limits_in_force(protected, retention) == _limits_of(new)


async def delete_topic_records(registry: StreamRegistry, topic: Topic, end: Offset) -> None:
    """Delete a topic's records below `end` for all clients, if its configs decide its policy.

    Raises RefusedError, and deletes nothing, if they are held or a native group reads them.
    """
    log = registry.log
    stream = await registry.ownership(topic.name, request_deadline(log))
    if stream.deletes_records(registry.actor()):
        await require_mark(log, f"delete the records of the topic {topic.name}")
    state = stream.state or await log.archive.state_of(topic.stream, request_deadline(log))
    if stream.id != topic.stream or state.owner is not PolicyOwner.TOPIC:
        return
    deadline = request_deadline(log)
    plan = await log.deleter.plan_deletion(topic.name, end, deadline, as_admin=False, state=state)
    try:
        # An idle archive needs no mark: `store_policy` then discards the topic's policy.
        with suppress(NotMarkedError):
            await log.deleter.apply(plan, Waiter(log.endpoint.now, deadline), waits=False)
    except TrimHeldError as error:
        drop = command_text("corfu stream drop", topic.name, options="--force")
        raise RefusedError(Code.POLICY_VIOLATION, f"{error}: first run {drop}") from error
    except UsageError as error:
        raise RefusedError(Code.POLICY_VIOLATION, str(error)) from error


async def _set_policy(log: LogClient, wanted: TopicPolicy) -> None:
    """Store a policy or, without the gateway mark, the nearest one that the leader accepts."""
    try:
        await log.archive.set_topic_policies([wanted], request_deadline(log))
    except NotMarkedError as refusal:
        state = await log.archive.state_of(wanted.stream, request_deadline(log))
        if state.owner is not PolicyOwner.TOPIC:
            nearest = replace(wanted, protects_only=True)
        elif state.is_new_topic and wanted.policy == StreamPolicy():
            nearest = TopicPolicy(wanted.stream, 0, wanted.policy)
        elif (wanted.policy == state.policy and not wanted.start) or await discard_idle_policy(
            log.archive, wanted.stream, request_deadline(log)
        ):
            return
        else:
            raise RefusedError(Code.POLICY_VIOLATION, str(refusal)) from refusal
        # A refusal means that another gateway has just stored the new topic's policy.
        with suppress(NotMarkedError):
            await log.archive.set_topic_policies([nearest], request_deadline(log))


async def hold_records(log: LogClient, state: GatewayState, stream: StreamId) -> None:
    """Keep all records of a stream until `store_policy` is called with a later state."""
    await _set_policy(log, TopicPolicy(stream, state.at, KEEP_FOREVER))


async def store_policy(
    log: LogClient, state: GatewayState, stream: StreamId, deleted_at: int = 0
) -> None:
    """Store the policy of a stream's present topic. Delete the records below `deleted_at`."""
    topic = state.topic_of(stream)
    policy = StreamPolicy() if topic is None else policy_of(topic.configs, len(topic.partitions))
    await _set_policy(log, TopicPolicy(stream, state.at, policy, Offset(deleted_at)))
    if deleted_at and topic is not None:
        # The topic was created again meanwhile, and must not count as deleted.
        await store_policy(log, state, stream)


async def protect_topics(log: LogClient, state: GatewayState) -> None:
    """Store what the configs of topics from before the archive must keep. This deletes nothing."""
    policies = [
        TopicPolicy(topic.stream, state.at, policy, protects_only=True)
        for topic in state.topics.values()
        if topic.configs
        and (policy := policy_of(topic.configs, len(topic.partitions))) != StreamPolicy()
    ]
    await log.archive.set_topic_policies(policies, request_deadline(log))
