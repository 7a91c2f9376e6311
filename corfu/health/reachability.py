"""The problems of gateways that are cut off from servers, or whose ports are blocked. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from corfu.messages import ServiceKind, ServiceReport
from corfu.text.escaping import escape_name

from .problems import Problem, ProblemCode


def reachability_problems(
    report: ServiceReport, peers: Sequence[ServiceReport]
) -> Iterator[Problem]:
    """Yield what a running gateway cannot reach, and its addresses that `peers` cannot reach."""
    if (own := report.reachability) is None:
        return
    subject, effect = f"gateway {report.name}", ""
    title = f"{report.kind.noun} {escape_name(report.name)}"
    if own.is_excluded:
        is_kinesis = report.kind is ServiceKind.KINESIS
        effect = ", so it closes its connections" if is_kinesis else ", so it leads no partitions"
    remedy = "check the network between them. It resumes by itself"
    if not own.reaches_units:
        text = f"{title} cannot reach the storage units{effect or ', so its requests fail'}"
        yield Problem(ProblemCode.GATEWAY_CUT_OFF, subject, text, remedy)
    if not own.reaches_archivers:
        text = f"{title} reaches no archiver{effect or ', so it cannot read evicted records'}"
        yield Problem(ProblemCode.GATEWAY_CUT_OFF, subject, text, remedy)
    others = [e.reachability for e in peers if e.reachability is not None and e is not report]
    if own.is_excluded and (silent := own.blocked_listeners(others)):
        addresses = escape_name(", ".join(sorted(str(each.address) for each in silent)))
        text = f"{title} takes no connection from other gateways at {addresses}{effect}"
        remedy = "check the firewall, and the address that it advertises"
        yield Problem(ProblemCode.SERVICE_UNREACHABLE, subject, text, remedy)
