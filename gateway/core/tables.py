"""Loading of the tables in which Kinesis and Pulsar gateways keep their state."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from corfu.client.log_client import LogClient
from corfu.errors import LostError, TrimmedError
from corfu.transactional.table_reader import explain_loss

from .tasks import retry_until_available

T = TypeVar("T")


async def load_at_start(
    log: LogClient, load: Callable[[], Awaitable[T]], table: str, loss: str
) -> T:
    """Retry `load` until the cluster answers. If rows may be missing, add the remedy to the error.

    `loss` completes the sentence "accept with --on-lost skip that ...".
    """
    try:
        return await retry_until_available(log, load)
    except (TrimmedError, LostError) as error:
        explain_loss(error, table, f"accept with --on-lost skip that {loss}")
        raise
