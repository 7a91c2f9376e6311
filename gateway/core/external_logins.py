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

LoginMethod = Literal["token", "certificate"]


class ExternalLoginSettings(Struct, frozen=True):
    """How a gateway checks tokens and certificates.

    Attributes:
        wall_ms: Returns the Unix time in milliseconds.
        verifier: None if the gateway accepts no OAuth tokens.
        certificate_field: One of the `CERTIFICATE_FIELDS`.
    """

    wall_ms: Callable[[], int]
    verifier: TokenVerifier | None = None
    token_rules: tuple[MappingRule, ...] = ()
    certificate_field: str = "cn"
    certificate_rules: tuple[MappingRule, ...] = ()


class ExternalLogin(Struct, frozen=True):
    """A successful login. `expires_at` is a time of the gateway's monotonic clock."""

    method: LoginMethod
    name: str
    principal: Principal
    key: KeyName
    expires_at: float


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
        return self._settings.verifier is not None

    async def run(self, gateway: str) -> None:
        """Keep the JWKS current, and report as `gateway` to the leader, until cancelled."""
        verifier = self._settings.verifier
        await run_until_first(self._report(gateway), *([verifier.jwks.run()] if verifier else []))

    def counters(self) -> LoginCounters:
        """Return the totals since the start. Reauthentications are not counted."""
        verifier = self._settings.verifier
        is_failing = verifier is not None and verifier.jwks.last_error is not None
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
        mapped, expires_at = await self._verify(token)
        if mapped.name != login.name:
            raise LoginError(f"the new token is for another name than {login.name[:200]!r}")
        if login.key not in login.principal.keys:
            # The connection is being closed. The next login shows if the key was revoked.
            raise UnavailableError(f"the key {mapped.label} is no longer confirmed")
        return replace(login, expires_at=expires_at)

    async def _report(self, gateway: str) -> None:
        endpoint, cluster = self._log.endpoint, self._log.internals.backend.cluster
        while True:
            if cluster.leader is not None:
                report = ReportLogins(endpoint.new_request(), gateway, self.counters())
                endpoint.send(cluster.leader, report)
            await endpoint.sleep(REPORT_INTERVAL_S)

    async def _verify(self, token: str) -> tuple[MappedName, float]:
        settings = self._settings
        assert settings.verifier is not None
        identity = await settings.verifier.verify(token, settings.wall_ms() / 1000)
        expires_at = min(self._expiry("token", identity), self._now() + TOKEN_LOGIN_S_MAX)
        return map_name(settings.token_rules, identity.names), expires_at

    def _expiry(self, method: LoginMethod, identity: ExternalIdentity) -> float:
        left_s = identity.expires_s - self._settings.wall_ms() / 1000
        if left_s <= 0:
            raise ExpiredLoginError(f"the {method} expired {abs(left_s):,.0f} s ago")
        return self._now() + left_s

    async def _admit(
        self, method: LoginMethod, mapped: MappedName, expires_at: float
    ) -> ExternalLogin:
        found = await self._access.find_logins(mapped.label)
        # A label has two keys while the cluster key is being replaced.
        key = min((each.name for each in found.logins), key=role_of, default=None)
        mapping = f"the {method} of {mapped.name[:200]!r} maps to the key {mapped.label}"
        if key is not None and role_of(key) >= Role.ADMIN and not mapped.allows_admin:
            raise LoginError(f"{mapping}, but an admin key needs a mapping rule without '*'")
        if key is None or (principal := self._access.admit(found, key)) is None:
            raise LoginError(f"{mapping}, which is unknown or revoked: see `corfu key ls`")
        if (method, mapped.name) not in self._logged:
            if len(self._logged) >= _LOGGED_NAMES_MAX:
                self._logged.clear()
            self._logged.add((method, mapped.name))
            LOG.info("first login: %s", mapping)
        return ExternalLogin(method, mapped.name, principal, key, expires_at)

    @contextmanager
    def _counted(self, method: LoginMethod) -> Iterator[None]:
        try:
            yield
        except LoginError:
            self._counts[f"{method}_refused"] += 1
            raise
        self._counts[f"{method}_accepted"] += 1
