"""The leader's lists of live gateways, certificates and login counters. They are not replicated."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

from msgspec.structs import asdict, replace

from corfu.messages import (
    CERTIFICATE_COUNTER_PREFIX,
    REPORT_TEXT_BYTES_MAX,
    REPORT_VALID_S,
    REPORTS_MAX,
    GetKinesisGateways,
    GetPulsarGateways,
    KinesisGatewaysAre,
    KinesisGatewayStatus,
    LoginCounters,
    Message,
    PulsarGatewaysAre,
    PulsarGatewayStatus,
    ReportCertificate,
    ReportKinesisGateway,
    ReportLogins,
    ReportPulsarGateway,
    login_counter_prefix,
)
from corfu.types import Address, RequestId

from .context import Handler
from .requests import LeaderRequests, RejectedError, RequestHandler

T = TypeVar("T")
S = TypeVar("S", KinesisGatewayStatus, PulsarGatewayStatus)


class _GatewayList(Generic[S]):
    """The latest report of each gateway of one protocol."""

    def __init__(
        self, leader: LeaderRequests, reply: Callable[[RequestId, tuple[S, ...]], Message]
    ) -> None:
        self._leader = leader
        self._reply: Callable[[RequestId, tuple[S, ...]], Message] = reply
        self._reports: dict[str, tuple[float, S]] = {}

    def live(self, now: float) -> tuple[S, ...]:
        """Return the gateways that have reported recently, and forget the others."""
        oldest = now - REPORT_VALID_S
        self._reports = {url: each for url, each in self._reports.items() if each[0] > oldest}
        return tuple(self._reports[url][1] for url in sorted(self._reports))

    async def on_report(
        self, message: ReportKinesisGateway | ReportPulsarGateway, status: S
    ) -> Message:
        now = self._leader.now
        if not is_valid_text(status.url + status.version):
            why = f"a gateway's URL and version are at most {REPORT_TEXT_BYTES_MAX} bytes of text"
            raise RejectedError(why)
        self._reports.pop(status.url, None)
        if not message.is_stopping:
            if len(self.live(now)) >= REPORTS_MAX:
                raise RejectedError(
                    f"the leader lists at most {REPORTS_MAX} gateways of one protocol"
                )
            self._reports[status.url] = now, status
        return self._reply(message.request, ())

    async def on_get(self, message: GetKinesisGateways | GetPulsarGateways) -> Message:
        live = self.live(self._leader.now)
        if message.url:
            return self._reply(message.request, tuple(e for e in live if e.url == message.url))
        return self._reply(message.request, tuple(replace(each, keys=()) for each in live))


class CertificateList:
    """The expiry that each TLS listener has reported. If there are too many, the earliest ones."""

    def __init__(self) -> None:
        self._reports: dict[str, tuple[int, float]] = {}

    def on_report(self, message: ReportCertificate, _sender: Address, now: float) -> None:
        """Store a report, unless its listener's name is invalid."""
        name = message.listener
        if is_valid_text(name):
            self._reports = _recent(self._reports, now) | {name: (message.expires_s, now)}
            if len(self._reports) > REPORTS_MAX:
                del self._reports[max(self._reports, key=self._reports.__getitem__)]

    def counts(self, now: float) -> dict[str, int]:
        """Return a counter for each listener that has reported recently."""
        recent = _recent(self._reports, now).items()
        return {CERTIFICATE_COUNTER_PREFIX + name: expires_s for name, (expires_s, _) in recent}


class LoginCounterList:
    """The login counters that each gateway has reported."""

    def __init__(self) -> None:
        self._reports: dict[str, tuple[LoginCounters, float]] = {}

    def on_report(self, message: ReportLogins, _sender: Address, now: float) -> None:
        """Store a report, unless its gateway's name is invalid or the list is full."""
        name = message.gateway
        reports = _recent(self._reports, now) | {name: (message.counters, now)}
        if is_valid_text(name) and len(reports) <= REPORTS_MAX:
            self._reports = reports

    def counts(self, now: float) -> dict[str, int]:
        """Return the counters of each gateway that has reported recently."""
        return {
            login_counter_prefix(field) + name: value
            for name, (counters, _) in _recent(self._reports, now).items()
            for field, value in asdict(counters).items()
        }


def is_valid_text(text: str) -> bool:
    """Return True if a reported name may become part of a counter's name."""
    return text.isprintable() and len(text.encode()) <= REPORT_TEXT_BYTES_MAX


def _recent(reports: dict[str, tuple[T, float]], now: float) -> dict[str, tuple[T, float]]:
    return {name: each for name, each in reports.items() if each[1] > now - REPORT_VALID_S}


class GatewayReportHandler:
    """Handles the reports of gateways, and the requests that list them."""

    def __init__(self, leader: LeaderRequests) -> None:
        kinesis = self.kinesis = _GatewayList[KinesisGatewayStatus](leader, KinesisGatewaysAre)
        pulsar = self.pulsar = _GatewayList[PulsarGatewayStatus](leader, PulsarGatewaysAre)
        self.certificates = CertificateList()
        self.logins = LoginCounterList()
        self.handlers: dict[type[Message], Handler] = {
            ReportCertificate: self.certificates.on_report,
            ReportLogins: self.logins.on_report,
        }
        self.requests: dict[type[Message], RequestHandler] = {
            ReportKinesisGateway: lambda message: kinesis.on_report(message, message.status),
            ReportPulsarGateway: lambda message: pulsar.on_report(message, message.status),
            GetKinesisGateways: kinesis.on_get,
            GetPulsarGateways: pulsar.on_get,
        }
