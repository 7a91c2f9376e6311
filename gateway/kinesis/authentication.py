"""Authenticates signed requests with the cluster's keys.

The access key id is a key's name, and the secret access key is its text. The gateway never learns
that text: the sequencer's leader derives the signing key of one day and region.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from corfu.client.log_client import LogClient
from corfu.gateway.core.access import AccessControl
from corfu.keys import TEXT_PREFIX, KeyName
from corfu.messages import GetSigningKeys, SigningKey, SigningKeysAre, name_problem

from .calls import KinesisCaller
from .errors import ErrorType, KinesisError
from .signatures import RequestSignature

_SCOPES_MAX = 4096
_LOOKUPS_MAX = 4
_RETRY_S = 1.0
"""Signing keys are fetched again after a mismatch, but at most this often."""


class _FetchedKeys(NamedTuple):
    at: float
    keys: tuple[SigningKey, ...]


class Authenticator:
    """Verifies signatures. Each method raises UnavailableError if it needs an unavailable leader.

    Attributes:
        access: The principals, which `access.run` keeps current.
    """

    def __init__(self, log: LogClient) -> None:
        self.access = AccessControl(log)
        self._log = log
        self._fetched: dict[tuple[str, str, str], _FetchedKeys] = {}
        """By label, date and region. A key's signing key never changes, so none becomes stale."""
        self._callers: dict[KeyName, KinesisCaller] = {}
        self._lookups = asyncio.Semaphore(_LOOKUPS_MAX)

    async def check_mark(self) -> None:
        """Raise NotMarkedError unless the leader gives this gateway signing keys."""
        await self._fetch(("", "", ""))

    async def check_label(self, signature: RequestSignature) -> None:
        """Raise KinesisError if no key has the signature's name. This needs no body."""
        if TEXT_PREFIX in signature.label:
            # Asking the leader would spread the secret.
            raise _unrecognized("the access key id must be a key's name, not its text")
        if name_problem(signature.label) or not (
            await self._keys(signature) or await self._keys(signature, is_retry=True)
        ):
            raise _unrecognized(
                "no valid key has this access key id as its name: see `corfu key ls`"
            )

    async def verify(self, signature: RequestSignature, body: bytes) -> KinesisCaller:
        """Return the caller who has signed a request. Raises KinesisError."""
        signed = signature.string_to_sign(body)
        for is_retry in (False, True):
            for each in await self._keys(signature, is_retry=is_retry):
                if signature.matches(each.key, signed):
                    return await self._caller(signature, each.name)
        raise KinesisError(
            ErrorType.INVALID_SIGNATURE,
            f"the signature does not match: the secret access key must be the text of the key "
            f"{signature.label}, and no proxy may change a signed header",
        )

    async def _caller(self, signature: RequestSignature, name: KeyName) -> KinesisCaller:
        caller = self._callers.get(name)
        if caller is None or not caller.is_valid:
            principal = self.access.admit(await self.access.find_logins(signature.label), name)
            if principal is None:
                self._callers.pop(name, None)
                self._fetched.pop((signature.label, signature.date, signature.region), None)
                raise _unrecognized(f"the key {signature.label} is revoked")
            caller = self._callers[name] = KinesisCaller((principal, name))
        return caller

    async def _keys(
        self, signature: RequestSignature, *, is_retry: bool = False
    ) -> tuple[SigningKey, ...]:
        scope = signature.label, signature.date, signature.region
        seen = self._fetched.get(scope)
        if seen is not None and not (is_retry and self._log.internals.now() - seen.at >= _RETRY_S):
            return seen.keys
        async with self._lookups:
            if (fetched := self._fetched.get(scope)) is None or fetched is seen:
                fetched = _FetchedKeys(self._log.internals.now(), await self._fetch(scope))
                self._fetched[scope] = fetched
                if len(self._fetched) > _SCOPES_MAX:
                    del self._fetched[next(iter(self._fetched))]
        return fetched.keys

    async def _fetch(self, scope: tuple[str, str, str]) -> tuple[SigningKey, ...]:
        log = self._log
        message = GetSigningKeys(log.endpoint.new_request(), *scope)
        deadline, doing = log.internals.deadline(None), "get signing keys"
        return (await log.directory.expect(SigningKeysAre, message, deadline, doing)).keys


def _unrecognized(text: str) -> KinesisError:
    return KinesisError(ErrorType.UNRECOGNIZED_CLIENT, text)
