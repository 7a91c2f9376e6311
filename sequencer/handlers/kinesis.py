"""The leader's list of live Kinesis gateways. It serves only monitoring, and is not replicated."""

from __future__ import annotations

from msgspec.structs import replace

from corfu.messages import (
    KINESIS_GATEWAYS_MAX,
    KINESIS_REPORT_VALID_S,
    KINESIS_TEXT_BYTES_MAX,
    GetKinesisGateways,
    KinesisGatewaysAre,
    KinesisGatewayStatus,
    Message,
    ReportKinesisGateway,
)
from corfu.types import Address

from .context import Handler
from .directory import DirectoryHandler


class KinesisGatewayHandler:
    """Handles `ReportKinesisGateway` and `GetKinesisGateways`."""

    def __init__(self, directory: DirectoryHandler) -> None:
        self._directory = directory
        self._reports: dict[str, tuple[float, KinesisGatewayStatus]] = {}
        self.handlers: dict[type[Message], Handler] = {
            ReportKinesisGateway: self._on_report,
            GetKinesisGateways: self._on_get,
        }

    def live(self, now: float) -> tuple[KinesisGatewayStatus, ...]:
        """Return the gateways that have reported recently, and forget the others."""
        oldest = now - KINESIS_REPORT_VALID_S
        self._reports = {url: each for url, each in self._reports.items() if each[0] > oldest}
        return tuple(self._reports[url][1] for url in sorted(self._reports))

    def _on_report(self, message: ReportKinesisGateway, sender: Address, now: float) -> None:
        if not self._directory.admits(message, sender, changes=False):
            return
        status, text = message.status, message.status.url + message.status.version
        if not text.isprintable() or len(text.encode()) > KINESIS_TEXT_BYTES_MAX:
            why = f"a gateway's URL and version are at most {KINESIS_TEXT_BYTES_MAX} bytes of text"
            self._directory.refuse(message, sender, why)
            return
        self._reports.pop(status.url, None)
        if not message.is_stopping and len(self.live(now)) >= KINESIS_GATEWAYS_MAX:
            why = f"the leader lists at most {KINESIS_GATEWAYS_MAX} Kinesis gateways"
            self._directory.refuse(message, sender, why)
            return
        if not message.is_stopping:
            self._reports[status.url] = now, status
        self._directory.send(sender, KinesisGatewaysAre(message.request, ()))

    def _on_get(self, message: GetKinesisGateways, sender: Address, now: float) -> None:
        if self._directory.admits(message, sender, changes=False):
            if message.url:
                found = tuple(each for each in self.live(now) if each.url == message.url)
            else:
                found = tuple(replace(each, keys=()) for each in self.live(now))
            self._directory.send(sender, KinesisGatewaysAre(message.request, found))
