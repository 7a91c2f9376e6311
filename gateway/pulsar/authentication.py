"""Token authentication. A token is the text of one of the cluster's access keys."""

from __future__ import annotations

import asyncio
import hashlib
import hmac

from corfu.client.log_client import LogClient
from corfu.errors import UsageError
from corfu.gateway.core.access import AccessControl
from corfu.gateway.core.callers import GatewayCaller
from corfu.keys import ScramHash, parse_key

from .protocol.errors import PulsarError, ServerError

_TOKEN_CHARACTERS_MAX = 1024
_HASH_PAUSE_S = 0.002
"""The pause after hashing a token, which takes about as long. Logins use at most half the CPU."""


class PulsarCaller(GatewayCaller):
    """The rights of a Pulsar client, on the binary protocol and in the admin API."""

    def _refusal(self, text: str, *, is_temporary: bool) -> PulsarError:
        code = ServerError.SERVICE_NOT_READY if is_temporary else ServerError.AUTHORIZATION_ERROR
        return PulsarError(code, text)


class TokenAuthenticator:
    """Verifies tokens. A gateway without a key accepts every client, and ignores its token.

    Attributes:
        access: The principals, which `access.run` keeps current.
    """

    def __init__(self, log: LogClient, *, has_key: bool) -> None:
        self.access = AccessControl(log, has_key=has_key)
        self.access.on_changed.append(self._forget_revoked)
        self._log = log
        self._verified: dict[bytes, PulsarCaller] = {}
        """By the token's digest, so that the memory of a gateway holds no client's secret."""
        self._hashing = asyncio.Lock()

    async def authenticate(self, token: str | None) -> PulsarCaller:
        """Return the rights of a token's holder.

        Raises:
            PulsarError: The token is missing or invalid. The error never quotes it.
            UnavailableError: The leader did not reply in time.
        """
        if not self.access.has_key:
            return PulsarCaller()
        if not token:
            raise _failure("this cluster requires a token: the text of a key (see `corfu key`)")
        if len(token) > _TOKEN_CHARACTERS_MAX or not token.isascii():
            raise _failure(_NOT_A_KEY)
        secret = token.strip().encode()
        digest = hashlib.sha256(secret).digest()
        if (caller := self._verified.get(digest)) is None or not caller.is_valid:
            caller = self._verified[digest] = await self._verify(secret)
        return caller

    async def _verify(self, secret: bytes) -> PulsarCaller:
        try:
            name = parse_key(secret.decode()).name
        except UsageError:
            raise _failure(_NOT_A_KEY) from None
        found = await self.access.find_logins(name)
        if found.logins:
            async with self._hashing:
                stored, _ = ScramHash.SHA256.verifiers(secret, found.salt)
                await self._log.endpoint.sleep(_HASH_PAUSE_S)
            for login in found.logins:
                if hmac.compare_digest(stored, login.stored_key) and (
                    principal := self.access.admit(found, login.name)
                ):
                    return PulsarCaller((principal, login.name))
        raise _failure("the token is not a valid key of this cluster: see `corfu key ls`")

    def _forget_revoked(self) -> None:
        self._verified = {digest: each for digest, each in self._verified.items() if each.is_valid}


_NOT_A_KEY = "the token must be the text of a key (see `corfu key`); JWT is not supported"


def _failure(text: str) -> PulsarError:
    return PulsarError(ServerError.AUTHENTICATION_ERROR, text)
