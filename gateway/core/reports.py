"""The parts that the heartbeats of Kinesis and Pulsar gateways have in common."""

from __future__ import annotations

from urllib.parse import urlsplit

from msgspec.structs import astuple

from corfu.gateway.core.usage import KeyUsage, add_usage
from corfu.messages import REPORT_KEYS_MAX, GatewayKeyCounters
from corfu.types import Address

from .access import AccessControl


def key_counters(
    totals: dict[str, KeyUsage], access: AccessControl
) -> tuple[GatewayKeyCounters, ...]:
    """Update `totals`, and return those of the metered keys that were active most recently."""
    add_usage(totals, access.take_usage())
    recent = list(totals.items())[-REPORT_KEYS_MAX:]
    return tuple(GatewayKeyCounters(label, *astuple(usage)) for label, usage in recent)


def address_in(url: str) -> Address:
    """Return the host and port of a URL. The port is 0 if the URL has none."""
    parts = urlsplit(url)
    return Address(parts.hostname or "", parts.port or 0)
