"""Admin requests about retention, which is the policy of a topic's stream.

`core/ownership.py` has the rules. A size limit also needs a gateway with an admin's key. Pulsar's
size limit applies to each partition, and that of a policy to the whole stream.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct, field
from msgspec.structs import replace

from corfu.gateway.core.ownership import Actor, RetentionRight, StreamOwnership
from corfu.messages import StreamPolicy

from .calls import AdminCall, precondition_failed

_MIB = 1 << 20
_SIZE_BYTES_MAX = 2**62
_UNLIMITED = -1
_Limit = Annotated[int, Meta(ge=_UNLIMITED, lt=2**40)]


class _Retention(Struct):
    minutes: _Limit = field(name="retentionTimeInMinutes")
    size_mib: _Limit = field(name="retentionSizeInMB")


async def get_retention(call: AdminCall) -> _Retention | None:
    """Return the limits in force. If they are the log's, return None unless `applied` is set."""
    catalog, row = call.service.catalog, await call.find_topic()
    stream = await catalog.open_stream(call.topic, row)
    state = await catalog.registry.policy_state(stream.id, _deadline(call))
    if (state is None or state.policy.inherits) and not call.flag("applied"):
        return None
    time_s, size_bytes = await catalog.registry.limits(state, _deadline(call))
    minutes, size_mib = -(-time_s // 60), -(-size_bytes // (_MIB * (row.partitions or 1)))
    return _Retention(minutes or _UNLIMITED, size_mib or _UNLIMITED)


async def set_retention(call: AdminCall) -> None:
    """Set the limits of a topic's stream. They delete only acknowledged messages."""
    wanted = call.json(_Retention)
    if not (wanted.minutes and wanted.size_mib):
        raise precondition_failed(
            "a retention limit cannot be 0, because acknowledgements delete no messages here: use "
            "a positive limit, or -1 for none"
        )
    partitions = (await call.find_topic()).partitions or 1
    stream, old = await _find_policy(call)
    time_s = max(0, wanted.minutes) * 60
    size_bytes = min(max(0, wanted.size_mib) * _MIB * partitions, _SIZE_BYTES_MAX)
    await _store(call, stream, replace(old, inherits=False, time_s=time_s, size_bytes=size_bytes))


async def remove_retention(call: AdminCall) -> None:
    """Return a topic to the log's retention. A compacted topic gets no limits instead."""
    stream, old = await _find_policy(call)
    await _store(call, stream, replace(old, inherits=not old.compacts, time_s=0, size_bytes=0))


async def scale_size_limit(call: AdminCall, before: int, after: int) -> None:
    """Keep the size limit of each partition when their number has grown, if the caller may."""
    (stream, old), actor = await _find_policy(call), _actor(call)
    is_allowed = actor.has_admin_key and stream.retention_right(actor) is RetentionRight.ENFORCED
    if old.size_bytes and is_allowed:
        size_bytes = min(old.size_bytes * after // before, _SIZE_BYTES_MAX)
        await _store(call, stream, replace(old, size_bytes=size_bytes))


async def _find_policy(call: AdminCall) -> tuple[StreamOwnership, StreamPolicy]:
    catalog = call.service.catalog
    await catalog.open_stream(call.topic, await call.find_topic())
    stream = await catalog.registry.ownership(call.topic.stream, _deadline(call))
    return stream, StreamPolicy() if stream.state is None else stream.state.policy


async def _store(call: AdminCall, stream: StreamOwnership, policy: StreamPolicy) -> None:
    await call.service.catalog.registry.set_policy(stream, _actor(call), policy, _deadline(call))


def _actor(call: AdminCall) -> Actor:
    return call.service.catalog.registry.actor(is_admin=call.caller.is_admin)


def _deadline(call: AdminCall) -> float:
    return call.service.log.internals.deadline(None)
