"""Retries inside the gateway, for the requests that Pulsar's clients send only once."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from corfu.client.log_client import LogClient
from corfu.errors import CorfuError
from corfu.gateway.core.failures import is_temporary
from corfu.gateway.core.tasks import POLL_INTERVAL_S

from .protocol.errors import PulsarError, ServerError

T = TypeVar("T")

RETRY_FOR_S = 20.0
"""No attempt starts after this time. One may take 10 s, and clients wait for 30 s by default."""


async def retry_request(
    log: LogClient, attempt: Callable[[], Awaitable[T]], may_repeat: Callable[[], bool]
) -> T:
    """Repeat `attempt` after temporary failures while `may_repeat()`. Raises its last error."""
    deadline = log.internals.deadline(RETRY_FOR_S)
    while True:
        try:
            return await attempt()
        except (PulsarError, CorfuError) as error:
            if not (_is_retriable(error) and may_repeat() and log.internals.now() < deadline):
                raise
        await log.endpoint.sleep(POLL_INTERVAL_S)


def _is_retriable(error: PulsarError | CorfuError) -> bool:
    if isinstance(error, PulsarError):
        return error.code is ServerError.SERVICE_NOT_READY
    return is_temporary(error)
