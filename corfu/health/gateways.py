"""Checks of the gateways. No I/O."""

from __future__ import annotations

from collections.abc import Iterator

from corfu.client.directory.gateway_level import gateway_level
from corfu.cluster.kafka_gateways import (
    COPIES_CONFIG,
    stored_copies,
)
from corfu.messages import EXTENDED_LEVEL
from corfu.text.display import duration_text

from .problems import CLUSTER, Problem, ProblemCode
from .status import ClusterStatus

SAME_LISTENERS_REMEDY = "give all gateways the same listeners"

EXPIRY_WARNING_S = 14 * 86400
"""The same as in the alert CorfuCertificateExpiring."""


def gateway_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report the Kafka gateways that are absent, or lack a listener."""
    if status.gateways == ():
        text = "no Kafka gateway is running, so no Kafka partition has a leader"
        yield Problem(ProblemCode.GATEWAYS_INCOMPLETE, CLUSTER, text)
    offered = []
    for gateway in status.kafka_gateways:
        if gateway.is_standby:
            name = f"gateway {gateway.name}"
            text = f"{name} is on standby, because it lacks a listener that the others have"
            yield Problem(ProblemCode.LISTENER_MISSING, name, text, SAME_LISTENERS_REMEDY)
        elif gateway.listeners:
            offered.append(set(gateway.listeners))
    common = set.intersection(*offered) if offered else set()
    # While a listener is being added, the clients of the common ones are served.
    code = ProblemCode.GATEWAYS_INCOMPLETE if common else ProblemCode.LISTENER_MISSING
    for title in sorted(set[str]().union(*offered) - common):
        text = (
            f"only some gateways have the listener {title}, so its clients cannot reach "
            "every partition"
        )
        yield Problem(code, f"listener {title}", text, SAME_LISTENERS_REMEDY)


def topic_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report the topics that require more copies than the cluster guarantees."""
    cells, min_copies = status.cells or (), status.best.layout.min_replicas
    is_refused = (gateway_level(cells) or 0) >= EXTENDED_LEVEL
    effect = "are refused" if is_refused else "will be refused after `corfu sequencer upgrade`"
    for name, copies in stored_copies(cells).items():
        if copies > min_copies:
            text = (
                f"topic {name!r} has {COPIES_CONFIG}={copies}, but min_copies is {min_copies}, so "
                f"its writes with acks=all {effect}"
            )
            remedy = "lower that config, or raise --min-copies with `corfu chain copies`"
            yield Problem(ProblemCode.TOPIC_COPIES, f"topic {name}", text, remedy)


def certificate_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report each certificate that expires soon or has expired."""
    for listener, expires_s in status.leader_findings.certificates:
        if (left_s := expires_s - status.unix_time) < EXPIRY_WARNING_S:
            code, when = ProblemCode.CERTIFICATE_EXPIRED, "has expired"
            if left_s > 0:
                code, when = ProblemCode.CERTIFICATE_EXPIRING, f"expires in {duration_text(left_s)}"
            text = f"the certificate of the gateway at {listener} {when}"
            remedy = "renew its files. If you have, the gateway's log says why it cannot load them"
            yield Problem(code, f"listener {listener}", text, remedy)
