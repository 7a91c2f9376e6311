"""Logins of Pulsar clients: with the text of an access key, an OAuth token or a certificate."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
from collections.abc import Awaitable

from corfu.client.log_client import LogClient
from corfu.errors import UsageError
from corfu.gateway.core.access import AccessControl
from corfu.gateway.core.callers import GatewayCaller
from corfu.gateway.core.external_logins import (
    ExternalAuthenticator,
    ExternalLogin,
    ExternalLoginSettings,
)
from corfu.gateway.core.identities import LoginError, PeerCertificate
from corfu.gateway.core.tasks import run_until_first
from corfu.keys import TEXT_PREFIX, ScramHash, parse_key

from .protocol.errors import PulsarError, ServerError

_TOKEN_CHARACTERS_MAX = 1024
_HASH_PAUSE_S = 0.002
"""The pause after hashing a token, which takes about as long. Logins use at most half the CPU."""


class PulsarCaller(GatewayCaller):
    """The rights of a Pulsar client, on the binary protocol and in the admin API."""

    external_login: ExternalLogin | None = None
    """The login by OAuth token or certificate, as it was before any reauthentication."""

    def _refusal(self, text: str, *, is_temporary: bool) -> PulsarError:
        code = ServerError.SERVICE_NOT_READY if is_temporary else ServerError.AUTHORIZATION_ERROR
        return PulsarError(code, text)


class TokenAuthenticator:
    """Verifies tokens and certificates. A gateway without a key accepts every client.

    Attributes:
        access: The principals, which `run` keeps current.
        external: None if the gateway accepts neither OAuth tokens nor certificates.
    """

    def __init__(
        self,
        log: LogClient,
        *,
        has_key: bool,
        external: ExternalLoginSettings | None = None,
        accepts_passwords: bool = True,
    ) -> None:
        """`accepts_passwords` is whether the text of a key is a valid token."""
        self.access = AccessControl(log, has_key=has_key)
        self.external = (
            None if external is None else ExternalAuthenticator(log, self.access, external)
        )
        self._accepts_passwords = accepts_passwords
        self.access.on_changed.append(self._forget_revoked)
        self._log = log
        self._verified: dict[bytes, PulsarCaller] = {}
        """By the token's digest, so that the memory of a gateway holds no client's secret."""
        self._hashing = asyncio.Lock()

    async def run(self, gateway: str) -> None:
        """Keep the principals and the JWKS current, until cancelled. Report as `gateway`."""
        external = [] if self.external is None else [self.external.run(gateway)]
        await run_until_first(self.access.run(), *external)

    async def authenticate(
        self, token: str | None, certificate: PeerCertificate | None = None
    ) -> PulsarCaller:
        """Return the rights of a client. Its certificate is used only if it has no token.

        Raises:
            PulsarError: The login is refused. The error never quotes the token.
            UnavailableError: The leader or the issuer did not reply in time.
        """
        if not self.access.has_key:
            return PulsarCaller()
        if (external := self.external) is not None:
            if not token:
                if not certificate:
                    raise _failure("the client sent no token and no certificate")
                return await _caller_of(external.log_in_by_certificate(certificate))
            if external.accepts_tokens and TEXT_PREFIX not in token:
                return await _caller_of(external.log_in_by_token(token.strip()))
        return await self._check_password(token)

    async def _check_password(self, token: str | None) -> PulsarCaller:
        if not token:
            raise _failure("this cluster requires a token: the text of a key (see `corfu key`)")
        if not self._accepts_passwords:
            has_oauth = self.external is not None and self.external.accepts_tokens
            remedy = "an OAuth token" if has_oauth else "a client certificate"
            raise _failure(f"this gateway does not accept the text of a key: use {remedy}")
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


_NOT_A_KEY = "the token must be the text of a key (see `corfu key`); a JWT needs --oauth-jwks"


async def _caller_of(attempt: Awaitable[ExternalLogin]) -> PulsarCaller:
    try:
        login = await attempt
    except LoginError as error:
        raise _failure(str(error)) from None
    caller = PulsarCaller((login.principal, login.key))
    caller.external_login = login
    return caller


def _failure(text: str) -> PulsarError:
    return PulsarError(ServerError.AUTHENTICATION_ERROR, text)
