"""A replica's list of the endpoints that lack keys or TLS. It is not replicated."""

from __future__ import annotations

from collections.abc import Callable

from corfu.cluster.addresses import is_unspecified
from corfu.cluster.exposure import (
    ExposedListener,
    Exposure,
    ListenAddress,
    ListenPolicy,
    exposure_of,
)
from corfu.cluster.features import ClusterFeature
from corfu.messages import REPORT_VALID_S, REPORTS_MAX, ReportExposure
from corfu.types import Address

from .context import HandlerContext
from .gateway_reports import is_valid_text


class ExposureHandler:
    """Reports the cluster's `ListenPolicy`, and what makes the cluster degraded under it.

    Attributes:
        consent: The policy of the replica's folder and options. An upgrade ends `UPGRADING`.
        own_endpoint: Returns the replica's endpoint, which has a key once keys are required.
    """

    def __init__(self, core: HandlerContext) -> None:
        self._core = core
        self.consent = ListenPolicy.CLOSED
        self.own_endpoint: Callable[[], ListenAddress] | None = None
        self._reports: dict[tuple[Exposure, str], float] = {}

    @property
    def policy(self) -> ListenPolicy:
        """The consent that this replica gives."""
        if self._core.directory.is_enabled(ClusterFeature.RELEASE_0_7):
            return self.consent & ListenPolicy.OPEN
        return self.consent

    def on_report(self, message: ReportExposure, sender: Address, now: float) -> None:
        """Store a report, unless its text is invalid or the list is full."""
        at = message.address
        at = Address(sender.host, at.port) if is_unspecified(at) else at
        name = f"the {message.role} at {at}"
        reports = self._recent(now) | {(message.exposure, name): now}
        if is_valid_text(name) and len(reports) <= REPORTS_MAX:
            self._reports = reports

    def _recent(self, now: float) -> dict[tuple[Exposure, str], float]:
        """Return the recent reports. Keys or `--open` settle those about missing keys."""
        own = self.own_endpoint and self.own_endpoint()
        is_settled = ListenPolicy.OPEN in self.consent or (own is not None and own.has_key)
        return {
            key: at
            for key, at in self._reports.items()
            if at > now - REPORT_VALID_S and not (is_settled and key[0] is Exposure.NO_KEYS)
        }

    def exposed(self, now: float) -> tuple[ExposedListener, ...]:
        """Return the exposed endpoints."""
        found = list(self._recent(now))
        own = self.own_endpoint and self.own_endpoint()
        if own is not None and (exposure := exposure_of(own, self.policy)) is not None:
            found.append((exposure, own.role))
        return tuple(found)
