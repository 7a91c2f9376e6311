"""The problems of the gateways, archivers, mirrors and backups that a cluster expects."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence

from msgspec.structs import asdict, replace

from corfu.messages import ServiceKind, ServiceReport, ServiceState, ServiceStatus
from corfu.text.display import duration_text
from corfu.text.escaping import escape_name

from .problems import Problem, ProblemCode
from .reachability import reachability_problems
from .status import ClusterStatus, Contacts

STALLED_S = 30
"""A task is reported after this long without progress."""

FIRST_REPORT_S = 5
"""A running service finds a new leader within this time."""

_LATE_INTERVALS = 3.5
"""A backup that a timer starts is reported after this many intervals. It may omit weekends."""


def expected_service_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Like `service_problems`, without the silent archivers that the archive's check reports."""
    down = {str(each.address) for each in status.archive.down} if status.archive else set()
    # The leader measures silence only since its election, but the replicas store the last backup.
    backup_s = 0 if status.backup is None else status.backup.age_s
    services = [
        replace(each, silent_s=max(each.silent_s, backup_s)) if each.report.interval_s else each
        for each in status.services or ()
        if each.error
        or each.report.kind is not ServiceKind.ARCHIVER
        or each.report.name not in down
    ]
    has_folders = status.archive is not None and not status.archive.status.config.store
    return service_problems(services, status.contacts, has_folders=has_folders)


def service_problems(
    services: Sequence[ServiceStatus], contacts: Contacts, *, has_folders: bool = False
) -> Iterator[Problem]:
    """Yield the services that are not running, make no progress, or cannot be reached.

    `has_folders` is whether the archive is in the archivers' folders.
    """
    running = [each.report for each in services if each.state is ServiceState.RUNNING]
    for service in services:
        report = service.report
        if service.state is ServiceState.RUNNING:
            if report.task is not None and report.task.age_s >= STALLED_S:
                text = f"{_title(report)} {state_text(service)}"
                remedy = "read its log, and restart it if this lasts"
                yield Problem(ProblemCode.SERVICE_STALLED, subject_of(report), text, remedy)
            peers = [each.report for each in services if each.report.kind is report.kind]
            same_kind = [each for each in running if each.kind is report.kind]
            yield from reachability_problems(report, same_kind, contacts)
            yield from _address_problems(report, peers, contacts)
        elif service.state is ServiceState.UNKNOWN:
            text = f"{_title(report)} has not yet reported to the new leader"
            yield Problem(ProblemCode.STATUS_INCOMPLETE, subject_of(report), text)
        elif _is_down(service):
            text = f"{_title(report)} {state_text(service)}"
            remedy = _remedy(service, has_folders)
            yield Problem(ProblemCode.SERVICE_DOWN, subject_of(report), text, remedy)


def _is_down(service: ServiceStatus) -> bool:
    is_late = service.silent_s > _LATE_INTERVALS * service.report.interval_s
    return is_late or service.state is not ServiceState.SCHEDULED


def awaited_kinds(services: Sequence[ServiceStatus] | None) -> set[ServiceKind]:
    """Return the kinds of the services that may run, but have not reported to a new leader."""
    unknown = (each for each in services or () if each.state is ServiceState.UNKNOWN)
    return {each.report.kind for each in unknown if each.silent_s < FIRST_REPORT_S}


def subject_of(report: ServiceReport) -> str:
    """Return the subject of a service's problems."""
    return f"{'gateway' if report.kind.is_gateway else report.kind.label} {report.name}"


def state_text(service: ServiceStatus) -> str:
    """Return what a service is doing, as the predicate of a sentence."""
    silence, task = duration_text(service.silent_s), service.report.task
    if service.state is ServiceState.FAILED:
        return f"has exited with an error: {escape_name(service.error)}"
    if service.state is ServiceState.NOT_STARTED:
        return "has never started"
    if service.state is ServiceState.SCHEDULED:
        interval = duration_text(service.report.interval_s)
        return f"runs every {interval}, and last ran {silence} ago"
    if service.state is ServiceState.STOPPED:
        return f"was stopped {silence} ago"
    if service.state is not ServiceState.RUNNING:
        return f"has sent the leader no heartbeat for {silence}"
    if task is None or task.age_s < STALLED_S:
        return "is running"
    text = f"has been trying to {escape_name(task.name)} for {duration_text(task.age_s)}"
    return f"{text}: {escape_name(task.obstacle)}" if task.obstacle else text


def _title(report: ServiceReport) -> str:
    return f"{report.kind.noun} {escape_name(report.name)}"


def _remedy(service: ServiceStatus, has_folders: bool) -> str:
    kind, name = service.report.kind, shlex.quote(escape_name(service.report.name))
    command = f"corfu service remove {kind.label} {name}"
    if service.state is not ServiceState.NOT_STARTED:
        if kind is ServiceKind.MIRROR:
            # One that has only waited for its streams has nothing to promote.
            return (
                f"start it again. To end it permanently, run {command} if corfu mirror show does "
                f"not list it, or else corfu mirror promote {name}"
            )
        if kind is ServiceKind.ARCHIVER and has_folders:
            command = f"corfu archive retire {name}"
    return f"start it, or if it is gone permanently, run {command}"


def _address_problems(
    report: ServiceReport, peers: Sequence[ServiceReport], contacts: Contacts
) -> Iterator[Problem]:
    """Yield the addresses of a gateway that this machine cannot reach.

    A listener may be meant for another network. So it is only a note if its host is unknown here,
    or if this machine reaches the same listener of no gateway, but reaches this gateway otherwise
    or the gateways reach each other there.
    """
    working = {i for e in peers if e.reachability for i in e.reachability.reached_indexes or ()}
    is_reached = any(contacts.get(each) == "" for each in report.addresses)
    for index, address in enumerate(report.addresses):
        if (error := contacts.get(address, "")) == "":
            continue
        same = (each.addresses[index] for each in peers if index < len(each.addresses))
        seems_to_work = index in working or (is_reached and index > 0)
        is_elsewhere = seems_to_work and all(contacts.get(e) != "" for e in same)
        text = (
            f"{_title(report)} takes no connection from this machine at {escape_name(str(address))}"
        )
        if error is None or is_elsewhere:
            why = error or "the host is unknown here"
            yield Problem(ProblemCode.ADDRESS_ELSEWHERE, subject_of(report), f"{text} ({why})")
        else:
            remedy = (
                "run corfu status on a client's machine. If only this one is blocked, allow its "
                "connections; otherwise check the firewall and the advertised address"
            )
            code = ProblemCode.SERVICE_UNREACHABLE
            yield Problem(code, subject_of(report), f"{text} ({error})", remedy)


def service_json(service: ServiceStatus) -> dict[str, object]:
    """Return a service as JSON values, without its counters."""
    report = service.report
    return {
        "kind": report.kind.label,
        "name": report.name,
        "state": service.state.name.lower(),
        "version": report.version or None,
        "addresses": list(map(str, report.addresses)),
        "silent_s": service.silent_s,
        "task": report.task and asdict(report.task),
        "error": service.error or None,
    }
