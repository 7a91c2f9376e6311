"""Logins by OAuth token or client certificate, for any protocol.

The name in a token or a certificate is mapped to an access key. The client gets that key's
`Principal` without knowing its text, so rights, quotas and revocation work as for a password.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Literal

from msgspec import Struct
from msgspec.structs import replace

from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.keys import KeyName, Role, role_of
from corfu.messages import REPORT_INTERVAL_S, LoginCounters, ReportLogins

from .access import AccessControl, Principal
from .identities import (
    CLOCK_SKEW_S,
    ExpiredLoginError,
    ExternalIdentity,
    LoginError,
    MappedName,
    MappingRule,
    PeerCertificate,
    certificate_identity,
    map_name,
)
from .tasks import LOG, run_until_first

if TYPE_CHECKING:
    # A gateway without OAuth does not load PyJWT.
    from .tokens import TokenVerifier

TOKEN_LOGIN_S_MAX = 3600.0
"""A client must present its token again after this time, in case the issuer has removed its key."""

_LOGGED_NAMES_MAX = 10_000
_JWKS_TASK = "load the JWKS of an OAuth issuer"

LoginMethod = Literal["token", "certificate"]


class ExternalLoginSettings(Struct, frozen=True):
    """How a gateway checks tokens and certificates.

    Attributes:
        wall_ms: Returns the Unix time in milliseconds.
        verifiers: One for each OAuth issuer.
        certificate_field: One of the `CERTIFICATE_FIELDS`.
    """

    wall_ms: Callable[[], int]
    verifiers: tuple[TokenVerifier, ...] = ()
    certificate_field: str = "cn"
    certificate_rules: tuple[MappingRule, ...] = ()


class ExternalLogin(Struct, frozen=True):
    """A successful login. `expires_at` is a time of the gateway's monotonic clock."""

    method: LoginMethod
    name: str
    principal: Principal
    key: KeyName
    expires_at: float
    verifier: TokenVerifier | None


class ExternalAuthenticator:
    """Admits the holders of tokens and certificates.

    Its methods raise LoginError for a refusal, and UnavailableError if the leader or the issuer
    does not respond. Clients must be able to retry the latter.
    """

    def __init__(
        self, log: LogClient, access: AccessControl, settings: ExternalLoginSettings
    ) -> None:
        self._log = log
        self._access = access
        self._settings = settings
        self._now = log.endpoint.now
        self._counts: Counter[str] = Counter()
        self._logged: set[tuple[LoginMethod, str]] = set()

    @property
    def accepts_tokens(self) -> bool:
        """Whether the gateway has an OAuth issuer."""
        return bool(self._settings.verifiers)

    async def run(self, gateway: str) -> None:
        """Keep the JWKS current, and report as `gateway` to the leader, until cancelled."""
        loaders = [each.jwks.run() for each in self._settings.verifiers]
        await run_until_first(self._report(gateway), *loaders)

    def counters(self) -> LoginCounters:
        """Return the totals since the start. Reauthentications are not counted."""
        is_failing = any(each.jwks.last_error for each in self._settings.verifiers)
        return LoginCounters(**self._counts, jwks_failing=int(is_failing))

    async def log_in_by_token(self, token: str) -> ExternalLogin:
        """Admit the holder of a token. This requires `accepts_tokens`."""
        with self._counted("token"):
            return await self._admit("token", *await self._verify(token))

    async def log_in_by_certificate(self, certificate: PeerCertificate) -> ExternalLogin:
        """Admit the holder of a certificate that TLS has verified."""
        with self._counted("certificate"):
            identity = certificate_identity(certificate, self._settings.certificate_field)
            expires_at = self._expiry("certificate", identity)
            mapped = map_name(self._settings.certificate_rules, identity.names)
            return await self._admit("certificate", mapped, expires_at)

    async def reauthenticate(self, login: ExternalLogin, token: str) -> ExternalLogin:
        """Extend a login with a token for the same name. This needs no leader."""
        mapped, expires_at, verifier = await self._verify(token)
        if verifier is not login.verifier:
            raise LoginError("the new token is from another issuer")
        if mapped.name != login.name:
            raise LoginError(f"the new token is for another name than {login.name[:200]!r}")
        if login.key not in login.principal.keys:
            # The connection is being closed. The next login shows if the key was revoked.
            raise UnavailableError(f"the key {mapped.label} is no longer confirmed")
        return replace(login, expires_at=expires_at)

    async def _report(self, gateway: str) -> None:
        endpoint, cluster = self._log.endpoint, self._log.internals.backend.cluster
        while True:
            # Without a key, all tokens of that issuer are refused.
            caches = (each.jwks for each in self._settings.verifiers)
            empty = next((each for each in caches if each.last_error and not each.keys), None)
            if empty is None:
                self._log.tasks.succeeded(_JWKS_TASK)
            else:
                self._log.tasks.failed(_JWKS_TASK, f"{empty.issuer}: {empty.last_error}")
            if cluster.leader is not None:
                report = ReportLogins(endpoint.new_request(), gateway, self.counters())
                endpoint.send(cluster.leader, report)
            await endpoint.sleep(REPORT_INTERVAL_S)

    async def _verify(self, token: str) -> tuple[MappedName, float, TokenVerifier]:
        from .tokens import verify_token

        settings = self._settings
        verifier, identity = await verify_token(
            settings.verifiers, token, settings.wall_ms() / 1000
        )
        expires_at = min(self._expiry("token", identity), self._now() + TOKEN_LOGIN_S_MAX)
        return map_name(verifier.rules, identity.names), expires_at, verifier

    def _expiry(self, method: LoginMethod, identity: ExternalIdentity) -> float:
        left_s = identity.expires_s - self._settings.wall_ms() / 1000
        if left_s > 0:
            return self._now() + left_s
        if method == "token" and left_s + CLOCK_SKEW_S > 0:
            return self._now() + left_s + CLOCK_SKEW_S
        raise ExpiredLoginError(
            f"the {method} expired {abs(left_s):,.0f} s ago by the gateway's clock"
        )

    async def _admit(
        self,
        method: LoginMethod,
        mapped: MappedName,
        expires_at: float,
        verifier: TokenVerifier | None = None,
    ) -> ExternalLogin:
        found = await self._access.find_logins(mapped.label)
        # A label has two keys while the cluster key is being replaced.
        key = min((each.name for each in found.logins), key=role_of, default=None)
        mapping = f"the {method} of {mapped.name[:200]!r} maps to the key {mapped.label}"
        if key is not None and not mapped.is_exact:
            if role_of(key) >= Role.ADMIN:
                raise LoginError(f"{mapping}, but an admin key needs a mapping rule without '*'")
            if role_of(key) is Role.WRITER and await self._access.is_gateway_key(found):
                raise LoginError(f"{mapping}, but a gateway's key needs a mapping rule without '*'")
        if key is None or (principal := self._access.admit(found, key)) is None:
            raise LoginError(f"{mapping}, which is unknown or revoked: see `corfu key ls`")
        if (method, mapped.name) not in self._logged:
            if len(self._logged) >= _LOGGED_NAMES_MAX:
                self._logged.clear()
            self._logged.add((method, mapped.name))
            LOG.info("first login: %s", mapping)
        return ExternalLogin(method, mapped.name, principal, key, expires_at, verifier)

    @contextmanager
    def _counted(self, method: LoginMethod) -> Iterator[None]:
        try:
            yield
        except LoginError:
            self._counts[f"{method}_refused"] += 1
            raise
        self._counts[f"{method}_accepted"] += 1
