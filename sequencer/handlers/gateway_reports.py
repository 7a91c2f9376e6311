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
from .directory import DirectoryHandler

T = TypeVar("T")
S = TypeVar("S", KinesisGatewayStatus, PulsarGatewayStatus)


class _GatewayList(Generic[S]):
    """The latest report of each gateway of one protocol."""

    def __init__(
        self, directory: DirectoryHandler, reply: Callable[[RequestId, tuple[S, ...]], Message]
    ) -> None:
        self._directory = directory
        self._reply: Callable[[RequestId, tuple[S, ...]], Message] = reply
        self._reports: dict[str, tuple[float, S]] = {}

    def live(self, now: float) -> tuple[S, ...]:
        """Return the gateways that have reported recently, and forget the others."""
        oldest = now - REPORT_VALID_S
        self._reports = {url: each for url, each in self._reports.items() if each[0] > oldest}
        return tuple(self._reports[url][1] for url in sorted(self._reports))

    def on_report(
        self,
        message: ReportKinesisGateway | ReportPulsarGateway,
        status: S,
        sender: Address,
        now: float,
    ) -> None:
        if not self._directory.admits(message, sender):
            return
        if not _is_valid_text(status.url + status.version):
            why = f"a gateway's URL and version are at most {REPORT_TEXT_BYTES_MAX} bytes of text"
            self._directory.refuse(message, sender, why)
            return
        self._reports.pop(status.url, None)
        if not message.is_stopping and len(self.live(now)) >= REPORTS_MAX:
            why = f"the leader lists at most {REPORTS_MAX} gateways of one protocol"
            self._directory.refuse(message, sender, why)
            return
        if not message.is_stopping:
            self._reports[status.url] = now, status
        self._directory.send(sender, self._reply(message.request, ()))

    def on_get(
        self, message: GetKinesisGateways | GetPulsarGateways, sender: Address, now: float
    ) -> None:
        if self._directory.admits(message, sender):
            if message.url:
                found = tuple(each for each in self.live(now) if each.url == message.url)
            else:
                found = tuple(replace(each, keys=()) for each in self.live(now))
            self._directory.send(sender, self._reply(message.request, found))


class CertificateList:
    """The expiry that each TLS listener has reported. If there are too many, the earliest ones."""

    def __init__(self) -> None:
        self._reports: dict[str, tuple[int, float]] = {}

    def on_report(self, message: ReportCertificate, _sender: Address, now: float) -> None:
        """Store a report, unless its listener's name is invalid."""
        name = message.listener
        if _is_valid_text(name):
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
        if _is_valid_text(name) and len(reports) <= REPORTS_MAX:
            self._reports = reports

    def counts(self, now: float) -> dict[str, int]:
        """Return the counters of each gateway that has reported recently."""
        return {
            login_counter_prefix(field) + name: value
            for name, (counters, _) in _recent(self._reports, now).items()
            for field, value in asdict(counters).items()
        }


def _is_valid_text(text: str) -> bool:
    return text.isprintable() and len(text.encode()) <= REPORT_TEXT_BYTES_MAX


def _recent(reports: dict[str, tuple[T, float]], now: float) -> dict[str, tuple[T, float]]:
    return {name: each for name, each in reports.items() if each[1] > now - REPORT_VALID_S}


class GatewayReportHandler:
    """Handles the reports of gateways, and the requests that list them."""

    def __init__(self, directory: DirectoryHandler) -> None:
        kinesis = self.kinesis = _GatewayList[KinesisGatewayStatus](directory, KinesisGatewaysAre)
        pulsar = self.pulsar = _GatewayList[PulsarGatewayStatus](directory, PulsarGatewaysAre)
        self.certificates = CertificateList()
        self.logins = LoginCounterList()
        self.handlers: dict[type[Message], Handler] = {
            ReportCertificate: self.certificates.on_report,
            ReportLogins: self.logins.on_report,
            ReportKinesisGateway: lambda m, sender, now: kinesis.on_report(
                m, m.status, sender, now
            ),
            ReportPulsarGateway: lambda m, sender, now: pulsar.on_report(m, m.status, sender, now),
            GetKinesisGateways: kinesis.on_get,
            GetPulsarGateways: pulsar.on_get,
        }
