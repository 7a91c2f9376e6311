"""The order of a rolling restart, and the conditions between its steps. No I/O."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol, TypeVar

import msgspec

from corfu.errors import UnavailableError
from corfu.health.problems import ProblemCode
from corfu.health.summary import SILENT_MS
from corfu.messages import REPORT_VALID_S
from corfu.text.display import duration_text
from corfu.tools.cli.common.failure import CommandError, Status

from .apply_status import ClusterStatus, Finding

SERVERS = ("sequencer", "storage", "archiver")
_CLIENTS = ("mirror", "backup", "console")
_GATEWAYS = ("gateway", "kinesis", "pulsar")
ROLES = (*SERVERS, *_GATEWAYS, *_CLIENTS)
"""In the order of their restarts."""

_STABLE_S = SILENT_MS / 1000 + 1
"""How long the cluster must stay healthy. The status shows a failed unit only after a delay."""
_POLL_S = 1.5

_ABSENCES = (ProblemCode.SERVICE_DOWN.label, ProblemCode.SERVICE_UNREACHABLE.label)

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Service:
    """What a platform restarts in one step.

    Attributes:
        name: Its role and its id, such as `storage-3`.
        location: Its host, or its object in Kubernetes.
        is_running: Whether it was running when it was listed.
    """

    role: str
    name: str
    location: str
    is_running: bool

    @property
    def id(self) -> int | None:
        """The id in its name, if there is one."""
        found = re.fullmatch(rf"{self.role}-([0-9]+)", self.name)
        return None if found is None else int(found[1])

    def __str__(self) -> str:
        """Return its name and its location."""
        return f"{self.name} ({self.location})"


class Output(NamedTuple):
    """The result of a program: its exit status, its stdout, and the end of its stderr."""

    status: int
    text: str
    error: str


class Platform(Protocol):
    """The supervisor of a cluster's processes. A method raises CommandError if it fails."""

    cluster: str
    """The replicas that `corfu` connects to."""

    def services(self) -> list[Service]:
        """Return the services that are meant to run. Call this first."""

    def install(self, release: str) -> None:
        """Make later restarts use a wheel or an image. No process is stopped."""

    def restart(self, service: Service) -> None:
        """Restart a service. When this returns, `process` no longer reports the old one."""

    def process(self, service: Service) -> str | None:
        """Return a text that identifies a restarted service's process, once that has started."""

    def corfu(self, *arguments: str) -> Output:
        """Run a `corfu` command against the cluster, with admin rights."""


class _Replica(msgspec.Struct, frozen=True):
    id: int
    votes: bool = False
    applied: int | None = None


class _Replicas(msgspec.Struct, frozen=True):
    """The fields of `corfu sequencer status -o json` that are used here."""

    replicas: list[_Replica]


@dataclass(frozen=True, slots=True, kw_only=True)
class RollingRestart:
    """Restarts services one at a time, and only while the cluster has full redundancy.

    Attributes:
        wait_s: The time limit of each wait.
        ignored: Problems that contain one of these texts are not waited for.
    """

    platform: Platform
    wait_s: int
    ignored: Sequence[str]
    now: Callable[[], float]
    sleep: Callable[[float], None]
    report: Callable[[str], None]
    _absent_gateways: set[Finding] = field(default_factory=set, init=False)
    """The problems of the gateways that were down or unreachable before the first restart."""

    def plan(self, skipped: Sequence[str], release: str | None) -> list[Service]:
        """Return the services in the order of their restarts.

        Raises:
            CommandError: A server is too old, the cluster is not ready for a new `release`, a
                replica or unit has no service, or the cluster does not respond.
        """
        services = self.platform.services()
        status = self.query(ClusterStatus, "status")
        if old := status.old_servers:
            raise CommandError(
                f"these servers are older than release 0.6: {', '.join(old)}. Servers may be at "
                "most one release apart, so first upgrade to 0.6 with that release's corfu, or "
                "upgrade with all servers stopped (see docs/operate/upgrades.md). Nothing was "
                "restarted",
                Status.NO,
            )
        if release is not None and (obstacle := status.upgrade_obstacle):
            raise CommandError(f"{obstacle}. Nothing was restarted", Status.NO)
        names, servers = {each.name for each in services}, status.servers
        if unknown := sorted({*skipped} - names - {*servers}):
            text = f"cannot skip {unknown[0]}: the services are {', '.join(sorted(names))}"
            raise CommandError(text, Status.USAGE)
        if missing := sorted({*servers} - names - {*skipped}):
            raise CommandError(
                f"found no started service for {', '.join(missing)}: start it, add its machine to "
                "the cluster file, or leave it out with --skip. Nothing was restarted",
                Status.NO,
            )

        def was_removed(service: Service) -> bool:
            is_member = service.role not in ("sequencer", "storage") or service.name in servers
            return not is_member and not service.is_running

        wanted = (each for each in services if each.name not in skipped and not was_removed(each))
        return in_restart_order(wanted, status.leader)

    def run(self, services: Sequence[Service], release: str | None) -> None:
        """Install a release, if one is given, and restart the services of a `plan`.

        Failed services are restarted first, and while the cluster is degraded. That removes no
        redundancy, and lets the same command roll back a release that does not start. Mirrors and
        backups are not waited for, nor are gateways that were absent although their processes ran.

        Raises:
            CommandError: A step has failed, or a wait has timed out. No later step was begun.
        """
        if release is not None:
            self.report(f"installing {release}")
            self.platform.install(release)
        failed = [each for each in services if _has_failed(each)]
        self._absent_gateways.clear()
        if not any(each.role in _GATEWAYS for each in failed):
            found = self.wait(lambda: self.query(ClusterStatus, "status")).obstacles
            self._absent_gateways.update(
                e for e, _ in found if e.code in _ABSENCES and e.subject.startswith("gateway ")
            )
        for service in failed:
            self.report(f"starting {service}, which is not running")
            self.platform.restart(service)
        for service in failed:
            self.wait_until_started(service)
            if service.role == "storage":
                self._maintenance("end", service, "--wait")
        status = self._wait_until_healthy()
        for number, service in enumerate(services[len(failed) :], len(failed) + 1):
            self.report(f"[{number}/{len(services)}] restarting {service}")
            if service.role == "storage" and service.name in status.servers:
                self._restart_unit(service)
            else:
                self.platform.restart(service)
            if service.is_running:
                status = self._wait_until_healthy(service)
            else:
                self.report(f"warning: {service} was not running before either: read its log")
        for _, problem in status.obstacles:
            self.report(f"warning: the cluster is still degraded: {problem}")

    def exposures(self) -> Sequence[str]:
        """Return the problems of missing keys or TLS, once stopped processes no longer count."""
        expiry = self.now() + REPORT_VALID_S
        while True:
            has_expired = self.now() > expiry
            found = self.wait(lambda: self.query(ClusterStatus, "status")).exposures
            if has_expired or not found:
                return found
            self.sleep(_STABLE_S)

    def _restart_unit(self, unit: Service) -> None:
        may_be_in_maintenance = True
        try:
            if may_be_in_maintenance := self._maintenance("start", unit, "--for"):
                self.platform.restart(unit)
                self.wait_until_started(unit)
                self._maintenance("end", unit, "--wait")
            else:
                # The reason for the refusal may be that another unit has just failed.
                self._wait_until_healthy()
                self.platform.restart(unit)
        except BaseException:
            if may_be_in_maintenance:
                self.report(f"once {unit.name} runs, run: corfu maintenance end {unit.id}")
            raise

    def _maintenance(self, verb: str, unit: Service, time_option: str) -> bool:
        """Start or end maintenance. Return False if the cluster refuses it."""
        arguments = "maintenance", verb, str(unit.id), time_option, f"{self.wait_s}s"
        done = self.platform.corfu(*arguments)
        if done.status == Status.NO:
            self.report(f"warning: cannot {verb} the maintenance of {unit.name}: {done.error}")
        elif done.status:
            raise CommandError(f"corfu {' '.join(arguments)} failed: {done.error}", Status.UNKNOWN)
        return done.status == Status.OK

    def wait_until_started(self, service: Service) -> None:
        """Wait until a service's process has started."""
        self.wait(lambda: self._process(service))

    def _process(self, service: Service) -> str:
        if (process := self.platform.process(service)) is None:
            raise CommandError(f"{service} has not started", Status.NO)
        return process

    def _wait_until_healthy(self, restarted: Service | None = None) -> ClusterStatus:
        def check() -> ClusterStatus:
            process, first = restarted and self._process(restarted), self._healthy_status()
            self.sleep(_STABLE_S)
            if restarted and self._process(restarted) != process:
                raise CommandError(f"{restarted} has exited after its start", Status.NO)
            # A replica responds while it catches up, but cannot yet stand in for another.
            applied = max(each.applied or 0 for each in first.replicas)
            for each in self.query(_Replicas, "sequencer", "status").replicas:
                if each.applied is not None and (each.applied < applied or not each.votes):
                    raise CommandError(f"replica {each.id} is catching up", Status.NO)
            if (last := self._healthy_status()).epoch != first.epoch:
                raise CommandError("the layout is still changing", Status.NO)
            return last

        return self.wait(check)

    def _healthy_status(self) -> ClusterStatus:
        status = self.query(ClusterStatus, "status")
        for finding, problem in status.obstacles:
            is_client = finding.subject.partition(" ")[0] in _CLIENTS
            is_ignored = any(each in problem for each in self.ignored)
            if not (is_client or is_ignored or finding in self._absent_gateways):
                raise CommandError(problem, Status.NO)
        return status

    def query(self, kind: type[T], *command: str) -> T:
        """Return the decoded JSON output of a `corfu` command."""
        done = self.platform.corfu(*command, "-o", "json")
        try:
            return msgspec.json.decode(done.text, type=kind)
        except msgspec.DecodeError as error:
            status = Status.USAGE if done.status == Status.USAGE else Status.UNAVAILABLE
            text = f"corfu {' '.join(command)} failed: {done.error or error}"
            raise CommandError(text, status) from error

    def wait(self, check: Callable[[], T]) -> T:
        """Repeat a check until it passes, and report each new reason."""
        deadline, reason = self.now() + self.wait_s, ""
        while True:
            try:
                return check()
            except (CommandError, UnavailableError) as error:
                if self.now() >= deadline:
                    text = f"stopped after waiting for {duration_text(self.wait_s)}: {error}"
                    raise CommandError(text, Status.NO) from error
                if str(error) != reason:
                    reason = str(error)
                    self.report(f"  waiting: {reason}")
            self.sleep(_POLL_S)


def in_restart_order(services: Iterable[Service], leader: int | None) -> list[Service]:
    """Sort services by role, with failed ones first, and the leader after the other replicas."""

    def order(service: Service) -> tuple[int, ...]:
        leads = service.name == f"sequencer-{leader}"
        return not _has_failed(service), ROLES.index(service.role), leads, service.id or 0

    return sorted(services, key=order)


def _has_failed(service: Service) -> bool:
    """Return True if a service is down but needed. A promoted mirror, for example, is not."""
    return not service.is_running and service.role not in _CLIENTS
