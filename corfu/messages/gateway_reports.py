"""What the reports of gateways to the leader have in common, and the report of an exposure."""

from __future__ import annotations

from msgspec import Struct

from corfu.cluster.exposure import Exposure
from corfu.keys import Role
from corfu.messages.kinds import numbered
from corfu.messages.sequencer import SequencerMessage
from corfu.types import Address

REPORTS_MAX = 64
"""The leader lists this many certificates, login counters and exposures."""

REPORT_TEXT_BYTES_MAX = 300
"""The limit on a name, a version or an error in a report."""

REPORT_KEYS_MAX = 128
"""A gateway reports the counters of this many keys, which fit in one burst."""

REPORT_INTERVAL_S = 2.0
REPORT_VALID_S = 10.0
"""A service that has not reported for this long counts as silent."""


class GatewayKeyCounters(Struct, frozen=True):
    """The totals of a tenant, or of a key with a quota, at one gateway."""

    label: str
    produced_bytes: int
    fetched_bytes: int
    produce_throttled_ms: int
    fetch_throttled_ms: int
    denials: int


@numbered(124, Role.WRITER)
class ReportCertificate(SequencerMessage, frozen=True):
    """Gateway to leader: the Unix time at which the certificate of a TLS listener expires.

    It has no reply, so a silent leader does not delay the gateway.
    """

    listener: str
    expires_s: int


@numbered(476, Role.READER)
class ReportExposure(SequencerMessage, frozen=True):
    """Any process to every replica: an upgrade tolerates what its address lacks. No reply."""

    role: str
    address: Address
    exposure: Exposure


class LoginCounters(Struct, frozen=True):
    """A gateway's totals of logins by token and certificate. `jwks_failing` is 0 or 1."""

    token_accepted: int = 0
    token_refused: int = 0
    certificate_accepted: int = 0
    certificate_refused: int = 0
    jwks_failing: int = 0


@numbered(119, Role.WRITER)
class ReportLogins(SequencerMessage, frozen=True):
    """Gateway to leader: its login counters. Like `ReportCertificate`, it has no reply."""

    gateway: str
    counters: LoginCounters
