"""The expiry of a login by token or certificate, and its extension by AuthChallenge."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from corfu.errors import UnavailableError
from corfu.gateway.core.external_logins import ExternalAuthenticator, ExternalLogin
from corfu.gateway.core.identities import ExpiredLoginError, LoginError

from .protocol.errors import ProtocolError
from .protocol.wire import PROTOCOL_VERSION, Command
from .session import Session

CHALLENGE_AHEAD_S = 30.0
"""The first challenge is sent at most this long before the login expires."""
GRACE_S = 5.0
"""Challenges continue for this long afterwards: the C++ client replaces only an expired token."""

_CHALLENGE_INTERVAL_S_MIN = 1.0
_CHALLENGE = {"auth_method_name": "token", "auth_data": b"PulsarAuthRefresh"}


async def enforce_expiry(
    session: Session,
    authenticator: ExternalAuthenticator,
    login: ExternalLogin,
    now: Callable[[], float],
    *,
    supports_refresh: bool,
) -> None:
    """Ask a client for new tokens, and close its connection once its login has expired."""
    reason: Exception = ProtocolError(f"its {login.method} has expired")
    try:
        while supports_refresh and login.method == "token":
            left_s = login.expires_at - now()
            async with asyncio.timeout(left_s + GRACE_S):
                pause_s = max(left_s - CHALLENGE_AHEAD_S, left_s / 2, _CHALLENGE_INTERVAL_S_MIN)
                await asyncio.sleep(pause_s)
                # In both cases, the next challenge may succeed.
                with suppress(ExpiredLoginError, UnavailableError):
                    login = await authenticator.reauthenticate(login, await _challenge(session))
        await asyncio.sleep(login.expires_at - now())
    except TimeoutError:
        reason = ProtocolError("its token has expired, and it sent no new one")
    except LoginError as error:
        reason = ProtocolError(f"its reauthentication failed: {error}")
    except Exception as error:  # noqa: BLE001 - logged; the login must not outlast its token
        reason = error
    session.close(reason)


def _challenge(session: Session) -> asyncio.Future[str]:
    session.auth_response = asyncio.get_running_loop().create_future()
    session.send(Command.AUTH_CHALLENGE, challenge=_CHALLENGE, protocol_version=PROTOCOL_VERSION)
    return session.auth_response
