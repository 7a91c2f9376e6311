"""The expiry of the gateways' TLS certificates, for `corfu status` and the console. No I/O."""

from __future__ import annotations

from dataclasses import replace

from corfu.admin.admin_client import Counts
from corfu.health.summary import Health
from corfu.messages import CERTIFICATE_COUNTER_PREFIX
from corfu.text.display import duration_text

EXPIRY_WARNING_S = 14 * 86400
"""The same as in the alert CorfuCertificateExpiring."""


def certificate_expiries(health: Health, counts: Counts) -> dict[str, int]:
    """Return the Unix time at which each TLS listener's certificate expires, by its address."""
    leader = health.leader_counts(counts)
    return {
        name.removeprefix(CERTIFICATE_COUNTER_PREFIX): value
        for name, value in sorted(leader.items())
        if name.startswith(CERTIFICATE_COUNTER_PREFIX)
    }


def with_certificates(health: Health, counts: Counts, now: float) -> Health:
    """Return `health` with a remark for each certificate that expires soon or has expired."""
    found = [
        f"the certificate of the gateway at {listener} "
        + (f"expires in {duration_text(at - now)}" if at > now else "has expired")
        + ": renew its files. If you have, the gateway's log says why it cannot load them"
        for listener, at in certificate_expiries(health, counts).items()
        if at - now < EXPIRY_WARNING_S
    ]
    return replace(health, remarks=(*health.remarks, *found))
