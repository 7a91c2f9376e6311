"""The public keys of an OAuth issuer: a cached JSON Web Key Set (JWKS, RFC 7517)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import jwt
import msgspec

from corfu.errors import UnavailableError
from corfu.runtime.event_loop import wait_until_set

from .tasks import LOG

RELOAD_INTERVAL_S_MIN = 2.0
"""The pause between two loads. It protects the issuer, since any client can name an unknown key."""
RETRY_INTERVAL_S = 10.0
LOAD_TIMEOUT_S = 15.0
LOGIN_WAIT_S = 5.0
"""The longest time for which a login waits for a reload."""

_ALGORITHMS_BY_KEY_TYPE = {
    "RSA": ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"),
    "EC P-256": ("ES256",),
    "EC P-384": ("ES384",),
    "EC P-521": ("ES512",),
    "OKP Ed25519": ("EdDSA",),
}
ALGORITHMS = tuple(each for names in _ALGORITHMS_BY_KEY_TYPE.values() for each in names)
"""HMAC is excluded, because everyone who can read the JWKS could then sign tokens."""

NO_USABLE_KEY = "it has no public signing key of type RSA (2048 bits or more), EC or Ed25519"

_RSA_BITS_MIN = 2048


class IssuerKey(NamedTuple):
    """A public key, with its `kid` and one JWK for each algorithm that it may be used with."""

    id: str | None
    by_algorithm: dict[str, jwt.PyJWK]


class _KeySet(msgspec.Struct):
    keys: list[dict[str, Any]]


def parse_jwks(document: bytes) -> list[IssuerKey]:
    """Return the usable keys of a JWKS. Raise ValueError if the document is not a JWKS."""
    try:
        entries = msgspec.json.decode(document, type=_KeySet).keys
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"it is not a JWKS: {error}") from error
    # RFC 7517 section 5: keys that are unsupported or incomplete are ignored.
    return [key for entry in entries if (key := _parse_key(entry)) is not None]


def _parse_key(entry: dict[str, Any]) -> IssuerKey | None:
    kind = "RSA" if entry.get("kty") == "RSA" else f"{entry.get('kty')} {entry.get('crv')}"
    possible = _ALGORITHMS_BY_KEY_TYPE.get(kind, ())
    algorithms = tuple(each for each in possible if entry.get("alg") in (None, each))
    is_private = "d" in entry
    if not algorithms or is_private or entry.get("use") not in (None, "sig"):
        return None
    try:
        by_algorithm = {each: jwt.PyJWK(entry, each) for each in algorithms}
    except (jwt.PyJWTError, TypeError, ValueError):
        return None
    jwk = by_algorithm[algorithms[0]]
    if kind == "RSA" and jwk.key.key_size < _RSA_BITS_MIN:
        return None
    return IssuerKey(jwk.key_id, by_algorithm)


class JwksCache:
    """The issuer's keys as last loaded. They stay in use while the JWKS cannot be loaded.

    Attributes:
        keys: The usable keys. There are none before the first load.
        last_error: Why the latest load failed or found no key, or None if it succeeded.
    """

    def __init__(self, read: Callable[[], Awaitable[bytes]], refresh_s: float, issuer: str) -> None:
        """`read` returns the JWKS or raises OSError. It is called every `refresh_s` seconds."""
        self.keys: list[IssuerKey] = []
        self.last_error: str | None = None
        self.issuer = issuer
        self._read = read
        self._refresh_s = refresh_s
        self._is_requested = asyncio.Event()
        self._next_load = asyncio.Event()
        """Set at the end of the next load that starts. One in progress may miss a new key."""

    def has_key(self, key_id: object) -> bool:
        """Return whether a token names one of `keys`."""
        return key_id is not None and any(each.id == key_id for each in self.keys)

    async def run(self) -> None:
        """Load the keys now, periodically and on request, until cancelled."""
        while True:
            finished, self._next_load = self._next_load, asyncio.Event()
            self._is_requested.clear()
            await self._load()
            finished.set()
            await asyncio.sleep(RELOAD_INTERVAL_S_MIN)
            pause_s = min(RETRY_INTERVAL_S, self._refresh_s) if self.last_error else self._refresh_s
            await wait_until_set(self._is_requested, pause_s - RELOAD_INTERVAL_S_MIN)

    async def reload(self) -> None:
        """Wait until `keys` is current. Raise UnavailableError if the JWKS cannot be loaded."""
        finished = self._next_load
        self._is_requested.set()
        await wait_until_set(finished, LOGIN_WAIT_S)
        if self.last_error or not finished.is_set():
            raise UnavailableError("the token's key is unknown, and the JWKS cannot be loaded")

    async def _load(self) -> None:
        before = [each.id for each in self.keys]
        try:
            async with asyncio.timeout(LOAD_TIMEOUT_S):
                keys = parse_jwks(await self._read())
            self.keys = keys or self.keys
            problem = None if keys else NO_USABLE_KEY
        except TimeoutError:
            problem = "the request timed out"
        except (OSError, ValueError) as error:
            problem = str(error)
        ids = [each.id for each in self.keys]
        if problem is None and (self.last_error or ids != before):
            LOG.info("loaded the JWKS of %s, with the key ids %.500s", self.issuer, ids)
        elif problem not in (None, self.last_error):
            LOG.warning(
                "cannot load the JWKS of %s (keys still in use: %d): %s",
                self.issuer,
                len(ids),
                problem,
            )
        self.last_error = problem
