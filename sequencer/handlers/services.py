"""The leader's view of the services: the replicated table, and the heartbeats of its term.

No I/O and no timer: silence is measured when a heartbeat or a query arrives.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from corfu.cluster.addresses import is_loopback, is_unspecified, parse_address
from corfu.cluster.features import ClusterFeature
from corfu.errors import LimitError, UsageError
from corfu.formats import schema
from corfu.keys import KeyName, Role, role_of
from corfu.messages import (
    REPORT_INTERVAL_S,
    REPORT_TEXT_BYTES_MAX,
    REPORT_VALID_S,
    SERVICE_REPORT_BYTES_MAX,
    SERVICES_MAX,
    AddService,
    ArchiverInfo,
    GatewayAdvice,
    GetServices,
    KinesisGatewaysAre,
    MemberId,
    Message,
    PeerListener,
    PulsarGatewaysAre,
    RemoveService,
    ReportKinesisGateway,
    ReportPulsarGateway,
    ServiceHeartbeat,
    ServiceKind,
    ServiceReport,
    ServicesAre,
    ServiceState,
    ServiceStatus,
    ServiceUpdated,
)
from corfu.sequencer.state.credentials import label_of, rules_of
from corfu.sequencer.state.directory import Kind
from corfu.sequencer.state.model import ApplyResult
from corfu.sequencer.state.services import (
    NOT_STARTED,
    ExpectService,
    ForgetService,
    ServiceId,
    ServiceRow,
    expected_services,
    row_of,
)
from corfu.sequencer.state.tenants import is_marked
from corfu.types import Address, RequestId

from .context import HandlerContext
from .gateway_ranking import GatewayRanking
from .gateway_reports import is_valid_text
from .requests import LeaderRequests, RejectedError, RequestHandler

ALL_REPORTED_S = 2 * REPORT_INTERVAL_S
"""The time after which a new leader has had a heartbeat of each running service."""

_PEERS_MAX = 128
"""A gateway probes at most this many listeners, so that its report fits in a heartbeat."""

_ADDRESSES_MAX = 16
"""A gateway has at most this many listeners."""

_WRITER_SERVICES_MAX = 32
"""A writer's key without the gateway mark reports at most this many services."""

_REPLACEABLE_S = 3 * REPORT_INTERVAL_S
"""The silence after which a new service takes the place of another, before that is reported."""


class _Heard(Struct):
    """A service's last heartbeat, with the times of that and of the first one in this term."""

    report: ServiceReport
    first_at: float
    at: float
    is_stopping: bool
    error: str
    task_at: float
    """When the task in the report was heard."""
    writer: tuple[str, ...]
    """See `ServiceRow`."""


class ServiceHandler:
    """Handles the heartbeats of services, and the requests that list and remove them."""

    def __init__(
        self,
        core: HandlerContext,
        leader: LeaderRequests,
        archivers: Callable[[float], Sequence[ArchiverInfo]],
    ) -> None:
        """`archivers` returns the live archivers at a time."""
        self._archivers = archivers
        self._rankings = defaultdict[ServiceKind, GatewayRanking](GatewayRanking)
        self._core = core
        self._leader = leader
        self._heard: dict[ServiceId, _Heard] = {}
        self._leads_since: float | None = None
        self.key_of_request: Callable[[RequestId], KeyName | None] = lambda _: None
        self.requests: dict[type[Message], RequestHandler] = {
            ServiceHeartbeat: self._on_heartbeat,
            GetServices: self._on_get,
            AddService: self._on_add,
            RemoveService: self._on_remove,
            ReportKinesisGateway: self._on_old_report,
            ReportPulsarGateway: self._on_old_report,
        }

    def mark_leading(self, now: float) -> float:
        """Record that this replica leads at `now`, and return when its term began."""
        if self._leads_since is None:
            self._leads_since = now
        return self._leads_since

    def on_deposed(self) -> None:
        """Discard the heartbeats of the term."""
        self._heard, self._leads_since = {}, None
        self._rankings.clear()

    @property
    def count(self) -> int:
        """See `SERVICES_COUNTER`."""
        return max(len(self._heard), self._core.directory.count(Kind.SERVICE))

    def live(self, kind: ServiceKind, now: float) -> list[ServiceReport]:
        """Return the reports of the running services of one kind."""
        running = (each for each in self._heard.values() if _is_running(each, now))
        return [each.report for each in running if each.report.kind is kind]

    def excluded_members(self, kind: ServiceKind) -> Collection[MemberId]:
        """Return the gateways that should have no slots, because others are more capable."""
        return self._rankings[kind].excluded.values()

    def statuses(self, now: float) -> list[ServiceStatus]:
        """Return the expected and the running services, by kind and name."""
        self._forget_unexpected(now)
        rows = expected_services(self._core.directory)
        ids = sorted({*rows, *self._heard})
        return [self._status(id_, rows.get(id_, ServiceRow()), now) for id_ in ids]

    def _status(self, id_: ServiceId, row: ServiceRow, now: float) -> ServiceStatus:
        if (heard := self._heard.get(id_)) is None:
            report, silent_s, error = ServiceReport(*id_), now - self.mark_leading(now), row.error
            state = ServiceState.UNKNOWN if row.has_started else ServiceState.NOT_STARTED
        else:
            report, silent_s, error = heard.report, now - heard.at, heard.error
            state = ServiceState.STOPPED if heard.is_stopping else ServiceState.RUNNING
        if error:
            state = ServiceState.FAILED
        elif row.interval_s and (heard is None or not _is_running(heard, now)):
            report, state = replace(report, interval_s=row.interval_s), ServiceState.SCHEDULED
        elif silent_s >= REPORT_VALID_S and state in (ServiceState.UNKNOWN, ServiceState.RUNNING):
            state = ServiceState.SILENT
        return ServiceStatus(report, state, int(silent_s), error)

    def _forget_unexpected(self, now: float) -> None:
        """Forget the services without a row that have ended, except gateways that have failed.

        Such a gateway has no row only because the cluster is not upgraded, or it has just started.
        """
        rows = self._core.directory.entries(Kind.SERVICE)

        def has_failed(heard: _Heard) -> bool:
            is_clean = heard.is_stopping and not heard.error
            return heard.report.kind.is_gateway and heard.report.is_expected and not is_clean

        self._heard = {
            id_: heard
            for id_, heard in self._heard.items()
            if id_.key in rows or _is_running(heard, now) or has_failed(heard)
        }

    # Heartbeats.

    def record(
        self,
        report: ServiceReport,
        now: float,
        writer: tuple[str, ...] = (),
        *,
        is_stopping: bool = False,
        error: str = "",
    ) -> None:
        """Record a heartbeat, and propose the service's row if that is missing or outdated."""
        id_, task_at = ServiceId(report.kind, report.name), now
        before = self._heard.get(id_)
        first_at = now if before is None else before.first_at
        if report.kind is ServiceKind.ARCHIVER and before is not None and report.task is None:
            # An archiver reports a stalled task between its usual heartbeats.
            task_at = before.task_at
            if now - task_at < ALL_REPORTED_S:
                report = replace(report, task=before.report.task)
        self._heard[id_] = _Heard(report, first_at, now, is_stopping, error, task_at, writer)
        if (row := row_of(self._core.directory, id_)) is not None:
            interval_s = report.interval_s if report.is_expected else row.interval_s
            if (new := ServiceRow(error, interval_s, writer=writer)) != row:
                self._propose(ExpectService(id_, new), now)
        elif self._is_upgraded and report.interval_s:
            row = ServiceRow(interval_s=report.interval_s, writer=writer)
            self._propose(ExpectService(id_, row), now)
        elif self._is_upgraded and not is_stopping:
            self._add(id_, self._heard[id_], now)

    @property
    def _is_upgraded(self) -> bool:
        return self._core.directory.is_enabled(ClusterFeature.RELEASE_0_7)

    def _add(self, id_: ServiceId, own: _Heard, now: float) -> None:
        """Add a row, in place of one whose name a deployment could not know.

        Otherwise, a gateway or an archiver at a new address replaces one that has ended. That is
        undecided while one of its kind has sent no heartbeat since the new one's first.
        """
        is_expected, new = own.report.is_expected, ServiceRow(writer=own.writer)
        # A first backup may take hours, and its deployment already expects it.
        if not (is_expected or id_.kind is ServiceKind.BACKUP):
            return
        rows = expected_services(self._core.directory)
        others = {
            k: row
            for k, row in rows.items()
            if k.kind is id_.kind is not ServiceKind.MIRROR and own.writer in ((), row.writer)
        }
        waiting = (k for k, row in others.items() if not row.has_started and k not in self._heard)
        if (other := next(waiting, None)) is not None:
            self._propose(ExpectService(id_, new, other.name), now)
            return
        if not is_expected:
            return
        is_undecided = False
        for other in () if id_.kind is ServiceKind.BACKUP else others:
            heard = self._heard.get(other)
            at = self.mark_leading(now) if heard is None else heard.at
            if now - at >= _REPLACEABLE_S or (heard is not None and heard.is_stopping):
                self._propose(ExpectService(id_, new, other.name), now)
                return
            is_undecided |= at <= own.first_at
        if not is_undecided:
            self._propose(ExpectService(id_, new), now)

    def _propose(self, command: ExpectService, now: float) -> None:
        """Propose a row. If that fails, the next heartbeat repeats it."""

        def done(result: ApplyResult | None) -> None:
            if result is not None and result.accepted:
                self._heard.pop(ServiceId(command.service.kind, command.replaces), None)

        if command.problem(self._core.directory) is None:
            self._leader.propose_then(command, done, now)

    async def _on_heartbeat(self, message: ServiceHeartbeat) -> Message:
        sender, now = self._leader.sender_of(message), self._leader.now
        report = _as_reached(message.report, sender)
        self._check(report, message.error)
        report, writer = self._authorized(report, message.request)
        self.record(report, now, writer, is_stopping=message.is_stopping, error=message.error)
        is_unnamed = report.name != message.report.name
        if is_unnamed and message.is_stopping and not message.error and self._has_peer(report, now):
            # Nothing identifies a pod behind a load balancer, whose successor may run already.
            await self.remove(ServiceId(report.kind, report.name))
        if report.reachability is None:
            return ServiceUpdated(message.request)
        return ServiceUpdated(message.request, self._advise(report, sender, now))

    def _has_peer(self, report: ServiceReport, now: float) -> bool:
        """Return True if a running gateway advertises the same address, or both advertise none."""
        names = (each.name for each in self.live(report.kind, now))
        return any(each.rpartition("@")[0] == report.name.rpartition("@")[0] for each in names)

    def _authorized(
        self, report: ServiceReport, request: RequestId
    ) -> tuple[ServiceReport, tuple[str, ...]]:
        """Return the report without addresses that nobody may contact, and its row's `writer`.

        While keys are required, only a server's request names no key (rule `own-name-only`).
        """
        key, kind, directory = self.key_of_request(request), report.kind, self._core.directory
        if key is not None and (
            kind is ServiceKind.ARCHIVER
            or (kind is ServiceKind.BACKUP and role_of(key) < Role.ADMIN)
        ):
            raise RejectedError(f"this key cannot report as the {kind.noun} {report.name!r}")
        writer = (
            () if key is None or is_marked(directory, key) else (label_of(directory, key) or "",)
        )
        count = _ADDRESSES_MAX if kind.is_gateway else 0
        if writer and (rules := rules_of(directory)) and rules.required:
            self._check_writer(ServiceId(kind, report.name), writer)
            count = 0
        return replace(report, addresses=report.addresses[:count]), writer

    def _check_writer(self, id_: ServiceId, writer: tuple[str, ...]) -> None:
        """Refuse another key's service, and too many of one key (rule `reports-need-rights`)."""
        # A deployment gives its gateways a marked key, but a writer may start its mirrors.
        writers = {
            k: row.writer
            for k, row in expected_services(self._core.directory).items()
            if row.has_started or k.kind is not ServiceKind.MIRROR
        }
        writers |= {k: heard.writer for k, heard in self._heard.items()}
        if writers.get(id_, writer) != writer:
            raise RejectedError(
                f"the {id_.kind.noun} {id_.name!r} belongs to another key: use that or a key with "
                "the gateway mark, or have an admin run corfu service remove"
            )
        if id_ not in writers and [*writers.values()].count(writer) >= _WRITER_SERVICES_MAX:
            raise RejectedError(
                f"a key without the gateway mark runs at most {_WRITER_SERVICES_MAX} services"
            )

    def _advise(self, report: ServiceReport, sender: Address, now: float) -> GatewayAdvice | None:
        """Rank the gateways of a report's kind again, and return the advice for its sender."""
        running, ranking = self.live(report.kind, now), self._rankings[report.kind]
        ranking.update({e.name: e.reachability for e in running if e.reachability is not None}, now)
        if now - self.mark_leading(now) < ALL_REPORTED_S:
            return None
        peers = tuple(
            PeerListener(each.reachability.member, index, address)
            for each in running
            if each.name != report.name and each.reachability and each.reachability.member
            for index, address in enumerate(each.addresses)
            if _is_meaningful(address, sender)
        )
        archivers = tuple(each.address for each in self._archivers(now))
        return GatewayAdvice(report.name in ranking.excluded, archivers, peers[:_PEERS_MAX])

    async def _on_old_report(self, message: ReportKinesisGateway | ReportPulsarGateway) -> Message:
        """List a gateway of release 0.6 while it runs."""
        name, version = message.status.url, message.status.version
        reply: Message
        if isinstance(message, ReportKinesisGateway):
            report = ServiceReport(ServiceKind.KINESIS, name, version, kinesis=message.status)
            reply = KinesisGatewaysAre(message.request, ())
        else:
            report = ServiceReport(ServiceKind.PULSAR, name, version, pulsar=message.status)
            reply = PulsarGatewaysAre(message.request, ())
        self._check(report, "")
        report, writer = self._authorized(replace(report, is_expected=False), message.request)
        self.record(report, self._leader.now, writer, is_stopping=message.is_stopping)
        return reply

    def _check(self, report: ServiceReport, error: str) -> None:
        """Refuse an invalid report, or one for which the list has no room."""
        if not (report.name and all(map(is_valid_text, (report.name, report.version, error)))):
            raise RejectedError(
                f"a service's name, version and error are at most {REPORT_TEXT_BYTES_MAX} bytes of "
                "text each"
            )
        if len(schema.pack(report)) > SERVICE_REPORT_BYTES_MAX:
            raise RejectedError(f"a service's report has at most {SERVICE_REPORT_BYTES_MAX} bytes")
        id_ = ServiceId(report.kind, report.name)
        is_new = id_ not in self._heard and self._core.directory.get(Kind.SERVICE, id_.key) is None
        if is_new and len(self.statuses(self._leader.now)) >= SERVICES_MAX:
            raise RejectedError(str(LimitError("services", SERVICES_MAX)))

    # Requests of tools.

    async def _on_get(self, message: GetServices) -> Message:
        rest = self.statuses(self._leader.now)[message.skip :]
        count = size = 0
        for status in rest:
            size += len(schema.pack(status))
            if count and size > SERVICE_REPORT_BYTES_MAX:
                break
            count += 1
        return ServicesAre(message.request, tuple(rest[:count]), count < len(rest))

    async def _on_add(self, message: AddService) -> Message:
        self._leader.require_upgrade()
        self._check(ServiceReport(message.kind, message.name), "")
        command = ExpectService(ServiceId(message.kind, message.name), NOT_STARTED)
        if command.problem(self._core.directory) is None:
            await self._leader.decide(command)
        return ServiceUpdated(message.request)

    async def _on_remove(self, message: RemoveService) -> Message:
        id_ = ServiceId(message.kind, message.name)
        if (heard := self._heard.get(id_)) is not None and _is_running(heard, self._leader.now):
            raise RejectedError(
                f"{id_.kind.noun} {id_.name} is running, or was until {REPORT_VALID_S:.0f} s ago: "
                "stop it first"
            )
        await self.remove(id_)
        return ServiceUpdated(message.request)

    async def remove(self, id_: ServiceId) -> None:
        """Stop expecting a service. Only a request's coroutine may call this."""
        if self._is_upgraded and is_valid_text(id_.name):
            await self._leader.decide(ForgetService(id_))
        self._heard.pop(id_, None)


def _is_running(heard: _Heard, now: float) -> bool:
    return not heard.is_stopping and now - heard.at < REPORT_VALID_S


def _as_reached(report: ServiceReport, sender: Address) -> ServiceReport:
    """Omit the addresses that mean nothing here. The sender's host names a wildcard address."""
    advertised, separator, own = report.name.rpartition("@")
    with suppress(UsageError):
        if report.kind.is_gateway and is_unspecified(listen := parse_address(own)):
            name = f"{advertised}{separator}{Address(sender.host, listen.port)}"
            report = replace(report, name=name)
    addresses = tuple(each for each in report.addresses if _is_meaningful(each, sender))
    return replace(report, addresses=addresses)


def _is_meaningful(address: Address, sender: Address) -> bool:
    """Return False for a wildcard, and for a loopback address if `sender` is another machine.

    A container with published ports often advertises `localhost`.
    """
    is_local = is_loopback(address) or address.host.lower().split(".")[-1] == "localhost"
    return not is_unspecified(address) and (is_loopback(sender) or not is_local)
