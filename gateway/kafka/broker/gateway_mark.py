"""The check that a gateway's key has the gateway mark, before work that it could not finish."""

from __future__ import annotations

from corfu.client.log_client import LogClient
from corfu.gateway.kafka.state.errors import Code, RefusedError

from .checkpoints import request_deadline


async def require_mark(log: LogClient, action: str) -> None:
    """Raise RefusedError unless the leader accepts deletions from this gateway's key.

    `action` completes the sentence "this gateway cannot ...". May raise UnavailableError.
    """
    if not (await log.tenants.status(request_deadline(log))).is_marked:
        raise RefusedError(
            Code.POLICY_VIOLATION,
            f"this gateway cannot {action}, because its key lacks the gateway mark: an admin can "
            "run `corfu key gateway add NAME`",
        )
