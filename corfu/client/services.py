"""The heartbeats with which a gateway, a mirror or a backup reports to the leader."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from msgspec.structs import replace

from corfu.errors import CorfuError, UnavailableError
from corfu.messages import (
    REPORT_INTERVAL_S,
    REPORT_TEXT_BYTES_MAX,
    GetTail,
    Rejected,
    ServiceHeartbeat,
    ServiceReport,
    ServiceUpdated,
)
from corfu.ports import ask_or_none
from corfu.refusals import error_of
from corfu.runtime.loggers import LOG

from .log_client import LogClient

_REPLY_S = 1.0
_START_CHECKS = 10
_TASK = "reach the leader"


@asynccontextmanager
async def reporting(
    log: LogClient,
    describe: Callable[[], ServiceReport],
    on_reply: Callable[[ServiceUpdated], None] = lambda _: None,
) -> AsyncIterator[None]:
    """Send heartbeats, with the oldest of `log.tasks`, while the block runs.

    The last one reports the block's end or its error. After a cancellation, nothing waits for its
    reply. A gateway then sends none, because its stop is not clean.
    """
    heartbeats, last_error = asyncio.create_task(_repeat(log, describe, on_reply)), None
    try:
        yield
        last_error = ""
    except asyncio.CancelledError:
        if not (report := describe()).kind.is_gateway:
            send_once(log, report, is_stopping=True)
        raise
    except Exception as error:
        last_error = _error_text(error)
        raise
    finally:
        if not heartbeats.cancel() and not heartbeats.cancelled():
            heartbeats.result()
        if last_error is not None:
            # Without it, the leader reports the silence.
            with suppress(CorfuError):
                await _send(log, describe(), last_error)


async def _repeat(
    log: LogClient,
    describe: Callable[[], ServiceReport],
    on_reply: Callable[[ServiceUpdated], None],
) -> None:
    has_warned = False
    while True:
        report = describe()
        try:
            if (reply := await _send(log, report)) is not None:
                on_reply(reply)
            log.tasks.succeeded(_TASK)
        except CorfuError as error:
            # The leader may still receive the heartbeats, if only its replies are lost.
            log.tasks.failed(_TASK, error)
            if not (has_warned or isinstance(error, UnavailableError)):
                LOG.warning("corfu status cannot show this service: %s", error)
                has_warned = True
        # A service that dies right after its start must already be expected.
        checks = 1 if report.is_expected else _START_CHECKS
        for _ in range(checks):
            await log.endpoint.sleep(REPORT_INTERVAL_S / checks)
            if report.is_expected or describe().is_expected:
                break


async def report_run(log: LogClient, report: ServiceReport) -> None:
    """Report a finished run of a service that a timer starts. Raises CorfuError."""
    await _send(log, report, "")


def send_once(
    log: LogClient,
    report: ServiceReport,
    error: Exception | None = None,
    *,
    is_stopping: bool = False,
) -> None:
    """Send a heartbeat without waiting for the reply. One with an error is the last."""
    if (leader := log.internals.backend.cluster.leader) is not None:
        request, text = log.endpoint.new_request(), "" if error is None else _error_text(error)
        log.endpoint.send(
            leader, ServiceHeartbeat(request, report, is_stopping or bool(text), text)
        )


def _error_text(error: Exception) -> str:
    return report_text(str(error) or type(error).__name__)


def report_text(text: str) -> str:
    """Return a text as a name or an error in a heartbeat: printable, and not too long."""
    printable = "".join(each if each.isprintable() else " " for each in text)
    return printable.encode()[:REPORT_TEXT_BYTES_MAX].decode(errors="ignore")


async def _send(
    log: LogClient, report: ServiceReport, last_error: str | None = None
) -> ServiceUpdated | None:
    """Send the leader a heartbeat, which is the last if `last_error` is given. Raises CorfuError.

    A leader of release 0.6 ignores it, so the search for the leader uses another request. The
    client would otherwise take that leader for dead.
    """
    endpoint, cluster = log.endpoint, log.internals.backend.cluster
    report, is_last = replace(report, task=log.tasks.oldest), last_error is not None
    heartbeat = ServiceHeartbeat(endpoint.new_request(), report, is_last, last_error or "")
    reply, asked = None, cluster.leader
    if asked is not None:
        reply = await ask_or_none(endpoint, asked, heartbeat, _REPLY_S)
    if not isinstance(reply, ServiceUpdated | Rejected):
        search = GetTail(endpoint.new_request(), False)
        await cluster.ask_leader(search, endpoint.now() + REPORT_INTERVAL_S, "find the leader")
        if cluster.leader is not None and cluster.leader != asked:
            reply = await ask_or_none(endpoint, cluster.leader, heartbeat, _REPLY_S)
    if isinstance(reply, Rejected):
        raise error_of(reply)
    return reply if isinstance(reply, ServiceUpdated) else None
