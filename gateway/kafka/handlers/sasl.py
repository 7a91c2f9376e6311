"""Logins of Kafka clients: SASL with a password or an OAuth token, and client certificates.

With a password, the user name is a key's name and the password is the key's text. The client gets
the key's role, rights and quotas. A gateway holds only its own key, so for each login it asks the
sequencer leader for that user's password verifiers. Tokens and certificates also map to keys.

SCRAM is implemented here because libraries support only one password per user (there are two while
the cluster key is being replaced), and reject the nonce that older librdkafka sends.
"""

from __future__ import annotations

import binascii
import hmac
import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable
from weakref import WeakKeyDictionary

from msgspec import Struct

from corfu.client.directory.tenants import KeyLogins
from corfu.client.log_client import LogClient
from corfu.errors import UsageError
from corfu.gateway.core.access import AccessControl
from corfu.gateway.core.external_logins import (
    ExternalAuthenticator,
    ExternalLogin,
    ExternalLoginSettings,
)
from corfu.gateway.core.identities import LoginError
from corfu.gateway.kafka.broker.scheduler import WorkBudget
from corfu.gateway.kafka.messages import (
    ClientSession,
    RequestContext,
    SaslAuthenticateRequest,
    SaslAuthenticateResponse,
    SaslHandshakeRequest,
    SaslHandshakeResponse,
)
from corfu.gateway.kafka.state.errors import Code
from corfu.keys import SCRAM_ITERATIONS, TEXT_PREFIX, KeyName, ScramHash, parse_key, role_of
from corfu.messages import Login, name_problem

_HASH_US = 2000
"""Estimated cost of hashing a PLAIN password."""
_TOKEN_US = 500
"""Estimated cost of verifying a token."""

_FAILURE_DELAY_S = 0.1
"""Delay of a failed login's response, as in Kafka, because some clients retry without a pause."""

_HASHES = {"SCRAM-SHA-256": ScramHash.SHA256, "SCRAM-SHA-512": ScramHash.SHA512}
_OAUTHBEARER = "OAUTHBEARER"
_MESSAGE_BYTES_MAX = 2048
_BEARER_BYTES_MAX = 64 << 10

# RFC 4616 section 2, and RFC 5802 section 7 without channel binding.
_PLAIN = re.compile(rb"(?P<acts_as>[^\0]*)\0(?P<user>[^\0]+)\0(?P<password>[^\0]+)")
_FIRST = re.compile(
    rb"(?P<header>[ny],(a=(?P<acts_as>[^,]+))?,)(?P<bare>n=(?P<user>[^,]+),r=(?P<nonce>[^,]+)(,.*)?)"
)
_FINAL = re.compile(rb"(?P<bare>c=(?P<header>[^,]+),r=(?P<nonce>[^,]+)(,.*)?),p=(?P<proof>[^,]+)")
# RFC 7628 section 3.1. Pairs other than `auth` are extensions, which are ignored.
_BEARER = re.compile(rb"[ny],(a=(?P<acts_as>[^,]+))?,(?P<pairs>\x01.*\x01)\x01", re.DOTALL)
_BEARER_TOKEN = re.compile(rb"\x01auth=(?i:bearer) +([^\x01 ]+)(?=\x01)")
_INVALID_TOKEN = b'{"status":"invalid_token"}'

_BAD_CREDENTIALS = (
    "wrong user or password. The user is a key's name (corfu key ls), the password its text"
)
_MALFORMED = "the message does not fit the SASL mechanism"


class SaslSettings(Struct, frozen=True):
    """The settings of logins. Each listener has its own mechanisms."""

    entropy: Callable[[int], bytes]
    """A source of cryptographically secure random bytes."""
    has_key: bool = True
    """Whether the gateway has a key."""
    external: ExternalLoginSettings | None = None
    """None if no listener accepts tokens or certificates."""


class _Challenge(Struct, frozen=True):
    """The SCRAM state after the first two messages, which are kept in `auth_message`."""

    header: bytes
    nonce: bytes
    auth_message: bytes


class _Exchange(Struct):
    """The login progress of one connection. The login has succeeded once `key` is set."""

    mechanism: str
    user: str = ""
    found: KeyLogins | None = None
    """The result of the last lookup of the user."""
    challenge: _Challenge | None = None
    key: KeyName | None = None


class SaslHandler:
    """Authenticates clients, and disconnects those that are no longer admitted."""

    def __init__(
        self,
        log: LogClient,
        access: AccessControl,
        settings: SaslSettings,
        sessions: Callable[[], Iterable[ClientSession]],
        log_close: Callable[[str, str], None],
    ) -> None:
        """`sessions` lists the open connections; `log_close` logs a host and a reason."""
        self._log = log
        self._access = access
        self._settings = settings
        self._sessions = sessions
        self._log_close = log_close
        self._exchanges: WeakKeyDictionary[ClientSession, _Exchange] = WeakKeyDictionary()
        external = settings.external
        self.external = None if external is None else ExternalAuthenticator(log, access, external)
        access.on_changed.append(self._check_sessions)

    async def handshake(
        self, request: SaslHandshakeRequest, context: RequestContext
    ) -> SaslHandshakeResponse:
        """Handle SaslHandshake: select a mechanism. Only OAUTHBEARER may be repeated (KIP-368)."""
        session, offered = context.session, context.session.mechanisms
        session.certificate = None
        if (previous := self._exchanges.get(session)) is None:
            is_allowed = session.external_login is None
        else:
            is_repeated = previous.mechanism == request.mechanism == _OAUTHBEARER
            is_allowed = is_repeated and previous.key is not None and context.version > 0
        if not is_allowed:
            return SaslHandshakeResponse(Code.ILLEGAL_SASL_STATE)
        if request.mechanism not in offered:
            none = "only certificates" if self._settings.has_key else "none: it has no key"
            supported = ", ".join(offered) or none
            self._disconnect(session, f"wrong SASL mechanism; this gateway takes {supported}")
            return SaslHandshakeResponse(Code.UNSUPPORTED_SASL_MECHANISM, offered)
        self._exchanges[session] = _Exchange(request.mechanism)
        session.sends_bare_sasl = context.version == 0
        return SaslHandshakeResponse(Code.NONE, offered)

    async def authenticate(
        self, request: SaslAuthenticateRequest, context: RequestContext
    ) -> SaslAuthenticateResponse:
        """Handle SaslAuthenticate: process the client's next SASL message.

        Raises:
            UnavailableError: The sequencer or the issuer did not respond. The connection is then
                closed, so that the client retries; it would treat an authentication error as final.
        """
        session, message = context.session, bytes(request.auth_bytes)
        exchange = self._exchanges.get(session)
        if exchange is None or exchange.key is not None:
            return SaslAuthenticateResponse(Code.ILLEGAL_SASL_STATE, "no login is in progress")
        try:
            if exchange.mechanism == _OAUTHBEARER:
                await context.budget.spend(_TOKEN_US)
                return await self._check_bearer(session, exchange, message)
            if exchange.mechanism not in _HASHES:
                response = await self._check_plain(exchange, message, context.budget)
            elif exchange.challenge is None:
                response = await self._challenge(exchange, message)
            else:
                # Look the user up again: the key may have been revoked since the first message.
                reply = await self._look_up(exchange)
                response = _check_proof(exchange, exchange.challenge, reply.logins, message)
            self._admit(session, exchange)
        except LoginError as error:
            await self._log.endpoint.sleep(_FAILURE_DELAY_S)
            self._disconnect(session, f"its login failed: {error}")
            return SaslAuthenticateResponse(
                Code.SASL_AUTHENTICATION_FAILED, f"Authentication failed: {error}"
            )
        return SaslAuthenticateResponse(auth_bytes=response)

    async def log_in_by_certificate(self, session: ClientSession) -> None:
        """Give a session the key of its certificate, or set its `login_error`.

        Raises:
            UnavailableError: The sequencer did not respond.
        """
        assert self.external is not None
        assert session.certificate is not None
        try:
            _admit_external(session, await self.external.log_in_by_certificate(session.certificate))
        except LoginError as error:
            await self._log.endpoint.sleep(_FAILURE_DELAY_S)
            session.login_error = str(error)

    async def _check_bearer(
        self, session: ClientSession, exchange: _Exchange, message: bytes
    ) -> SaslAuthenticateResponse:
        assert self.external is not None
        if session.login_error:
            raise LoginError(session.login_error)
        token, acts_as = _parse_bearer(message)
        try:
            if session.external_login is None:
                login = await self.external.log_in_by_token(token)
            else:
                login = await self.external.reauthenticate(session.external_login, token)
        except LoginError as error:
            # RFC 7628 section 3.2.2. Some clients take this response for a success, so the session
            # loses any role that it had.
            session.login_error, session.role = str(error), None
            return SaslAuthenticateResponse(auth_bytes=_INVALID_TOKEN)
        if acts_as not in ("", login.name):
            raise LoginError("the authorization id differs from the name in the token")
        exchange.key = login.key
        _admit_external(session, login)
        # A lifetime of 0 would mean that the login never expires.
        lifetime_ms = max(int((login.expires_at - self._log.endpoint.now()) * 1000), 1)
        return SaslAuthenticateResponse(session_lifetime_ms=lifetime_ms)

    def _admit(self, session: ClientSession, exchange: _Exchange) -> None:
        """Give a session its role and principal, if its login is complete."""
        if exchange.key is None or exchange.found is None:
            return
        if (principal := self._access.admit(exchange.found, exchange.key)) is None:
            raise LoginError(_BAD_CREDENTIALS)
        session.role, session.user = role_of(exchange.key), exchange.user
        session.principal, session.sends_bare_sasl = principal, False

    def _check_sessions(self) -> None:
        for session in self._sessions():
            principal = session.principal
            if session.role is None:
                continue
            if principal is None:
                if self._access.has_tenants:
                    self._disconnect(session, "it has not logged in, and tenants exist")
            elif (session.external_login or self._exchanges[session]).key not in principal.keys:
                why = (
                    "cannot be confirmed without a leader"
                    if principal.is_expired
                    else "was revoked"
                )
                self._disconnect(session, f"its key {session.user} {why}")

    def _disconnect(self, session: ClientSession, reason: str) -> None:
        session.role, session.user = None, ""
        session.close()
        self._log_close(session.host, reason)

    async def _check_plain(self, exchange: _Exchange, message: bytes, budget: WorkBudget) -> bytes:
        found = _parse(_PLAIN, message)
        try:
            # Reject a password that is not a key before it costs a lookup and a hash.
            parse_key(found["password"].decode("latin-1"))
        except UsageError:
            raise LoginError(_BAD_CREDENTIALS) from None
        exchange.user = _user(found)
        reply = await self._look_up(exchange)
        await budget.spend(_HASH_US)
        stored, _ = ScramHash.SHA256.verifiers(found["password"].strip(), reply.salt)
        for login in reply.logins:
            if hmac.compare_digest(stored, login.stored_key):
                exchange.key = login.name
                return b""
        raise LoginError(_BAD_CREDENTIALS)

    async def _challenge(self, exchange: _Exchange, message: bytes) -> bytes:
        """Respond to SCRAM's first message, without revealing whether the user exists."""
        found = _parse(_FIRST, message)
        exchange.user = _user(found)
        reply = await self._look_up(exchange)
        nonce = found["nonce"] + self._settings.entropy(18).hex().encode()
        response = b"r=%b,s=%b,i=%d" % (nonce, b64encode(reply.salt), SCRAM_ITERATIONS)
        auth_message = found["bare"] + b"," + response
        exchange.challenge = _Challenge(b64encode(found["header"]), nonce, auth_message)
        return response

    async def _look_up(self, exchange: _Exchange) -> KeyLogins:
        hash_ = _HASHES.get(exchange.mechanism, ScramHash.SHA256)
        exchange.found = await self._access.find_logins(exchange.user, hash_)
        return exchange.found


def _admit_external(session: ClientSession, login: ExternalLogin) -> None:
    session.role, session.user = role_of(login.key), login.principal.label
    session.principal, session.sends_bare_sasl = login.principal, False
    session.external_login = login


def _parse_bearer(message: bytes) -> tuple[str, str]:
    """Return the token and the authorization id, or "", in OAUTHBEARER's first message."""
    found = _BEARER.fullmatch(message) if len(message) <= _BEARER_BYTES_MAX else None
    if found is None or len(tokens := _BEARER_TOKEN.findall(found["pairs"])) != 1:
        raise LoginError(_MALFORMED)
    acts_as = (found["acts_as"] or b"").replace(b"=2C", b",").replace(b"=3D", b"=")
    return tokens[0].decode("latin-1"), acts_as.decode(errors="replace")


def _parse(pattern: re.Pattern[bytes], message: bytes) -> re.Match[bytes]:
    found = pattern.fullmatch(message) if len(message) <= _MESSAGE_BYTES_MAX else None
    if found is None:
        raise LoginError(_MALFORMED)
    return found


def _user(found: re.Match[bytes]) -> str:
    user = found["user"].decode("latin-1")
    if found["acts_as"] and found["acts_as"] != found["user"]:
        raise LoginError("the authorization id differs from the user")
    if name_problem(user) or TEXT_PREFIX in user:
        raise LoginError(_BAD_CREDENTIALS)
    return user


def _check_proof(
    exchange: _Exchange, challenge: _Challenge, logins: Iterable[Login], message: bytes
) -> bytes:
    """Verify SCRAM's final message, and return the server signature (RFC 5802 section 3)."""
    found, hash_ = _parse(_FINAL, message), _HASHES[exchange.mechanism]
    # Older librdkafka repeats its own nonce before the combined one, and Kafka accepts that.
    if found["header"] != challenge.header or not found["nonce"].endswith(challenge.nonce):
        raise LoginError(_MALFORMED)
    try:
        proof = b64decode(found["proof"], validate=True)
    except binascii.Error:
        raise LoginError(_MALFORMED) from None
    auth_message = challenge.auth_message + b"," + found["bare"]
    for login in logins:
        signature = hash_.sign(login.stored_key, auth_message)
        if len(proof) == len(signature):
            client_key = bytes(a ^ b for a, b in zip(proof, signature, strict=True))
            if hmac.compare_digest(hash_.of(client_key), login.stored_key):
                exchange.key = login.name
                return b"v=" + b64encode(hash_.sign(login.server_key, auth_message))
    raise LoginError(_BAD_CREDENTIALS)
