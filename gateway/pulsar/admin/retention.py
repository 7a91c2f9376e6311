"""Admin requests about retention, which is the policy of a topic's stream.

They change only streams that a Pulsar gateway has created. The leader lets a key with the gateway
mark set a time limit; a size limit needs a gateway with an admin's key.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct, field
from msgspec.structs import replace

from corfu.client.stream_policies import set_gateway_policy
from corfu.messages import PolicyOwner, StreamPolicy, StreamState

from .calls import AdminCall, precondition_failed

_MIB = 1 << 20
_UNLIMITED = -1
_Limit = Annotated[int, Meta(ge=_UNLIMITED, lt=2**40)]


class _Retention(Struct):
    minutes: _Limit = field(name="retentionTimeInMinutes")
    size_mib: _Limit = field(name="retentionSizeInMB")


async def get_retention(call: AdminCall) -> _Retention | None:
    """Return the limits of a topic's stream; None if the log's retention applies."""
    if (state := await _state(call)) is None or state.policy.inherits:
        return None
    minutes, size_mib = -(-state.policy.time_s // 60), -(-state.policy.size_bytes // _MIB)
    return _Retention(minutes or _UNLIMITED, size_mib or _UNLIMITED)


async def set_retention(call: AdminCall) -> None:
    """Set the limits of a topic's stream. They also delete unacknowledged messages."""
    wanted = call.json(_Retention)
    if not (wanted.minutes and wanted.size_mib):
        raise precondition_failed(
            "a retention limit cannot be 0, because acknowledgements delete no messages here: use "
            "a positive limit, or -1 for none"
        )
    state, partitions = await _changeable_state(call), (await call.find_topic()).partitions or 1
    time_s, size_bytes = max(0, wanted.minutes) * 60, max(0, wanted.size_mib) * _MIB
    # Pulsar's size limit applies to each partition.
    size_bytes = min(size_bytes * partitions, 2**62)
    policy = replace(state.policy, inherits=False, time_s=time_s, size_bytes=size_bytes)
    await _store(call, state, policy)


async def remove_retention(call: AdminCall) -> None:
    """Return a topic to the log's retention. A compacted topic gets no limits instead."""
    state = await _changeable_state(call)
    inherits = not state.policy.compacts
    await _store(call, state, replace(state.policy, inherits=inherits, time_s=0, size_bytes=0))


async def _state(call: AdminCall) -> StreamState | None:
    """Return the policy state of the topic's stream; None if the archive is off."""
    log = call.service.log
    await call.find_topic()
    if not await log.archive.is_on():
        return None
    stream = await call.service.catalog.open_stream(call.topic.stream)
    return await log.archive.state_of(stream.id, log.internals.deadline(None))


async def _changeable_state(call: AdminCall) -> StreamState:
    if (state := await _state(call)) is None:
        raise precondition_failed(
            "the retention of a single topic needs the archive: see `corfu archive on`"
        )
    # An admin may also change a managed stream that is older than the archive, or was deleted once.
    is_for_admin = call.caller.is_admin and state.owner in (PolicyOwner.NOBODY, PolicyOwner.ADMIN)
    is_managed = (await call.find_topic()).is_managed
    if not is_managed or not (state.owner is PolicyOwner.GATEWAY or is_for_admin):
        raise precondition_failed(
            f"Pulsar requests do not set the policy of stream {call.topic.stream}: use "
            "`corfu retention set --stream`"
        )
    return state


async def _store(call: AdminCall, old: StreamState, policy: StreamPolicy) -> None:
    log = call.service.log
    await set_gateway_policy(log.archive, old, policy, log.internals.deadline(None))
