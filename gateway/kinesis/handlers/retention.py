"""Retention periods, which are the policies of streams. `core/ownership.py` has the rules."""

from __future__ import annotations

import math

from msgspec.structs import replace

from corfu.cluster.rights import Operation
from corfu.gateway.core.kinesis_rows import RETENTION_HOURS_MAX, RETENTION_HOURS_MIN, StreamRow
from corfu.gateway.core.ownership import RetentionRight
from corfu.gateway.kinesis.calls import KinesisCall, KinesisReply
from corfu.gateway.kinesis.errors import invalid_argument
from corfu.gateway.kinesis.requests import (
    DecreaseStreamRetentionPeriodInput,
    IncreaseStreamRetentionPeriodInput,
)
from corfu.gateway.kinesis.service import HOUR_S, KinesisService, KinesisStream
from corfu.messages import StreamPolicy, StreamState


async def increase_retention(
    service: KinesisService, call: KinesisCall, request: IncreaseStreamRetentionPeriodInput
) -> KinesisReply:
    """Serve IncreaseStreamRetentionPeriod."""
    return await _change(service, call, request, increases=True)


async def decrease_retention(
    service: KinesisService, call: KinesisCall, request: DecreaseStreamRetentionPeriodInput
) -> KinesisReply:
    """Serve DecreaseStreamRetentionPeriod."""
    return await _change(service, call, request, increases=False)


async def retention_hours(service: KinesisService, stream: KinesisStream, deadline: float) -> int:
    """Return a stream's period, rounded up. Kinesis's maximum also stands for any longer one."""
    state = await service.registry.policy_state(stream.in_log.id, deadline)
    return _reported(await _exact_hours(service, stream.row, state, deadline))


async def _change(
    service: KinesisService,
    call: KinesisCall,
    request: IncreaseStreamRetentionPeriodInput | DecreaseStreamRetentionPeriodInput,
    *,
    increases: bool,
) -> KinesisReply:
    name = call.authorized_name(request, Operation.ALTER_CONFIGS)
    hours = request.retention_period_hours
    if not RETENTION_HOURS_MIN <= hours <= RETENTION_HOURS_MAX:
        raise invalid_argument(
            f"the retention period cannot be {hours} hours: use {RETENTION_HOURS_MIN} to "
            f"{RETENTION_HOURS_MAX}"
        )
    stream, _ = await service.find(name, call.deadline)
    registry, actor = service.registry, service.registry.actor(is_admin=call.caller.is_admin)
    ownership = await registry.ownership(name, call.deadline)
    old = await _exact_hours(service, stream.row, ownership.state, call.deadline)
    right = ownership.retention_right(actor)
    is_satisfied = old >= hours if increases else old <= hours
    if right is RetentionRight.NONE or (right is RetentionRight.MINIMUM and ownership.state):
        # Terraform sends an increase after each CreateStream, whatever the stream reports.
        asks_for_minimum = increases and stream.row.created_ms > 0
        if not (is_satisfied and (hours == _reported(old) or asks_for_minimum)):
            raise invalid_argument(str(ownership.retention_refusal(actor)))
    elif is_satisfied and hours != _reported(old):
        other = "Decrease" if increases else "Increase"
        raise invalid_argument(
            f"stream {name} retains {_reported(old)} hours: use {other}StreamRetentionPeriod for "
            f"{hours}"
        )
    # An increase to the reported maximum must not shorten a longer retention.
    elif not is_satisfied or hours == old:
        policy = StreamPolicy(inherits=False, time_s=hours * HOUR_S)
        if right is RetentionRight.ENFORCED:
            await registry.set_policy(ownership, actor, policy, call.deadline)
        else:
            await registry.set_idle_policy(name, policy, call.deadline)
        await service.update(stream, lambda row: replace(row, retention_hours=hours), call.deadline)
    return {}


async def _exact_hours(
    service: KinesisService, row: StreamRow, state: StreamState | None, deadline: float
) -> float:
    """Return the time limit in force. Without the archive, an owned stream reports its minimum."""
    if state is None and row.is_managed:
        return row.retention_hours
    return (await service.registry.limits(state, deadline)).time_s / HOUR_S or math.inf


def _reported(hours: float) -> int:
    return math.ceil(min(hours, RETENTION_HOURS_MAX))
