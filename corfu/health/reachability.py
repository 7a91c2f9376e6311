"""The problems of gateways that are cut off from servers, or that others cannot reach. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from corfu.messages import ServiceKind, ServiceReport
from corfu.text.escaping import escape_name

from .problems import Problem, ProblemCode
from .status import Contacts


def reachability_problems(
    report: ServiceReport, peers: Sequence[ServiceReport], contacts: Contacts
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
    others = {e.name: e.reachability for e in peers if e.reachability and e is not report}
    blocked = own.blocked_listeners([*others.values()]) if own.is_excluded else ()
    for listener in sorted(blocked, key=lambda each: each.index):
        at = escape_name(str(listener.address))
        names = ", ".join(name for name, each in others.items() if listener in each.silent_peers)
        text = f"{title} takes no connection at {at} from the other gateways ({escape_name(names)})"
        if contacts.get(listener.address) == "":
            text += ", although it does from this machine"
        remedy = (
            "open that port to them and to the clients, or correct the advertised address. Behind "
            "NAT, forward their connections too"
        )
        yield Problem(ProblemCode.SERVICE_UNREACHABLE, subject, text + effect, remedy)
