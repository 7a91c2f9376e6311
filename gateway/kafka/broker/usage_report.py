"""Adds a gateway's counters of bytes, throttling and denials to the gateway state."""

from __future__ import annotations

from corfu.errors import UnavailableError
from corfu.gateway.core.access import AccessControl
from corfu.gateway.core.usage import KeyUsage, add_usage
from corfu.gateway.kafka.state.commands import RecordUsage

from .broker import Broker

REPORT_EVERY_S = 5.0


async def report_usage(access: AccessControl, broker: Broker) -> None:
    """Write the counters that have grown, until cancelled. An idle gateway writes nothing."""
    unreported: dict[str, KeyUsage] = {}
    while True:
        await broker.log.endpoint.sleep(REPORT_EVERY_S)
        add_usage(unreported, access.take_usage())
        if unreported:
            try:
                await broker.write(RecordUsage(unreported))
            except UnavailableError as error:
                if error.outcome == "not_applied":
                    continue
            unreported = {}
