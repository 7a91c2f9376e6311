"""The leader's lists of the gateways' certificates and login counters. They are not replicated."""

from __future__ import annotations

from typing import TypeVar

from corfu.messages import (
    REPORT_TEXT_BYTES_MAX,
    REPORT_VALID_S,
    REPORTS_MAX,
    LoginCounters,
    Message,
    ReportCertificate,
    ReportLogins,
)
from corfu.types import Address

from .context import Handler

K = TypeVar("K")
T = TypeVar("T")


class CertificateList:
    """The expiry that each TLS listener has reported. If there are too many, the earliest ones."""

    def __init__(self) -> None:
        self._reports: dict[tuple[str, Address], tuple[int, float]] = {}
        """By listener and sender, because gateways behind a load balancer share their address."""

    def on_report(self, message: ReportCertificate, sender: Address, now: float) -> None:
        """Store a report, unless its listener's name is invalid."""
        name = message.listener
        if is_valid_text(name):
            self._reports = _recent(self._reports, now) | {(name, sender): (message.expires_s, now)}
            if len(self._reports) > REPORTS_MAX:
                del self._reports[max(self._reports, key=self._reports.__getitem__)]

    def recent(self, now: float) -> tuple[tuple[str, int], ...]:
        """Return each listener that has reported recently, with its earliest expiry."""
        reports = ((name, each[0]) for (name, _), each in _recent(self._reports, now).items())
        return tuple(sorted(dict(sorted(reports, reverse=True)).items()))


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

    def recent(self, now: float) -> tuple[tuple[str, LoginCounters], ...]:
        """Return each gateway that has reported recently, with its counters."""
        return tuple((name, each[0]) for name, each in _recent(self._reports, now).items())


def is_valid_text(text: str) -> bool:
    """Return True if a reported name is short and printable."""
    return text.isprintable() and len(text.encode()) <= REPORT_TEXT_BYTES_MAX


def _recent(reports: dict[K, tuple[T, float]], now: float) -> dict[K, tuple[T, float]]:
    return {name: each for name, each in reports.items() if each[1] > now - REPORT_VALID_S}


class GatewayReportHandler:
    """Handles the gateways' reports of certificates and logins."""

    def __init__(self) -> None:
        self.certificates = CertificateList()
        self.logins = LoginCounterList()
        self.handlers: dict[type[Message], Handler] = {
            ReportCertificate: self.certificates.on_report,
            ReportLogins: self.logins.on_report,
        }
