"""The heartbeats with which Kinesis and Pulsar gateways report their counters to the leader."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import astuple

from corfu import messages
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.gateway.core.usage import KeyUsage, add_usage
from corfu.messages import REPORT_INTERVAL_S, REPORT_KEYS_MAX, GatewayKeyCounters

from .access import AccessControl
from .tasks import run_periodically

_Status = messages.KinesisGatewayStatus | messages.PulsarGatewayStatus


def key_counters(
    totals: dict[str, KeyUsage], access: AccessControl
) -> tuple[GatewayKeyCounters, ...]:
    """Update `totals`, and return those of the metered keys that were active most recently."""
    add_usage(totals, access.take_usage())
    recent = list(totals.items())[-REPORT_KEYS_MAX:]
    return tuple(GatewayKeyCounters(label, *astuple(usage)) for label, usage in recent)


async def run_reports(log: LogClient, status: Callable[[], _Status]) -> None:
    """Send the leader a heartbeat periodically, until cancelled. Failures are only logged."""
    warning = "corfu status cannot show this gateway"
    await run_periodically(log, REPORT_INTERVAL_S, lambda: _report(log, status()), warning)


async def report_stop(log: LogClient, status: _Status) -> None:
    """Send the last heartbeat. Without it, the leader forgets the gateway a few seconds later."""
    with suppress(UnavailableError):
        await _report(log, status, is_stopping=True)


async def _report(log: LogClient, status: _Status, *, is_stopping: bool = False) -> None:
    request, deadline = log.endpoint.new_request(), log.internals.deadline(REPORT_INTERVAL_S)
    expect, doing = log.directory.expect, "report to the leader"
    if isinstance(status, messages.KinesisGatewayStatus):
        kinesis = messages.ReportKinesisGateway(request, status, is_stopping)
        await expect(messages.KinesisGatewaysAre, kinesis, deadline, doing)
    else:
        pulsar = messages.ReportPulsarGateway(request, status, is_stopping)
        await expect(messages.PulsarGatewaysAre, pulsar, deadline, doing)
