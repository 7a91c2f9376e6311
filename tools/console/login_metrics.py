"""The metrics of logins by token and certificate, from the leader's counters. No I/O."""

from __future__ import annotations

from collections.abc import Mapping

from corfu.messages import login_counter_prefix

from .metric_types import Metric


def login_counter(leader_counts: Mapping[str, int]) -> Metric:
    """Return the number of logins by gateway, method and result."""
    return (
        "corfu_gateway_logins_total",
        "Logins by OAuth token or client certificate at a gateway.",
        [
            ({"gateway": gateway, "method": method, "result": result}, count)
            for method in ("token", "certificate")
            for result in ("accepted", "refused")
            for gateway, count in _by_gateway(leader_counts, f"{method}_{result}")
        ],
    )


def jwks_gauge(leader_counts: Mapping[str, int]) -> Metric:
    """Return for each gateway whether it fails to load the issuer's keys."""
    return (
        "corfu_gateway_jwks_failing",
        "Whether a gateway's latest attempt to load the OAuth issuer's keys failed.",
        [({"gateway": name}, value) for name, value in _by_gateway(leader_counts, "jwks_failing")],
    )


def _by_gateway(counts: Mapping[str, int], field: str) -> list[tuple[str, int]]:
    prefix = login_counter_prefix(field)
    return sorted((n.removeprefix(prefix), v) for n, v in counts.items() if n.startswith(prefix))
