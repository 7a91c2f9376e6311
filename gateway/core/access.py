"""Access control for clients that have logged in: rights, quotas and counters, for any protocol.

A gateway verifies a client's password against `AccessControl.find_logins`, and then gets the key's
`Principal` from `admit`. All clients of a key share that object. `AccessControl.run` polls the
sequencer's leader, and updates every principal when keys, rules or quotas change.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from corfu.client.directory.tenants import KeyLogins
from corfu.client.log_client import LogClient
from corfu.cluster.rights import Operation, Quotas, ResourceType, RuleSet
from corfu.errors import NotMarkedError, UnavailableError
from corfu.gateway.core.usage import KeyUsage
from corfu.keys import KeyName, Role, ScramHash, role_of

from .quotas import REQUEST_BYTES_MIN, TokenBucket
from .tasks import LOG, run_until_first

POLL_EVERY_S = 1.0
"""Interval at which the leader is asked whether keys, rules or quotas have changed."""

CONFIRMED_FOR_S = 10.0
"""A tenant loses all rights when the leader has not confirmed them for this long."""

DENIAL_LINES_MAX = 10
"""Limit on the denials that are logged per second. Each key gets at most one of these lines."""

_REQUEST_TIMEOUT_S = 5.0
_LOOKUPS_MAX = 4
"""Limit on concurrent lookups for logins, since untrusted clients can start them."""

_NO_RULES = RuleSet()


class _DenialLog:
    """Logs denials at a bounded rate, and counts those that it omits."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._second_ends = 0.0
        self._logged: set[str] = set()
        self._omitted: dict[str, int] = {}

    def write(self, label: str, what: str) -> None:
        if (now := self._now()) >= self._second_ends:
            self._second_ends = now + 1.0
            self._logged.clear()
        if label in self._logged or len(self._logged) >= DENIAL_LINES_MAX:
            self._omitted[label] = self._omitted.get(label, 0) + 1
            return
        self._logged.add(label)
        omitted = self._omitted.pop(label, 0)
        more = f" ({omitted:,} earlier denials were not logged)" if omitted else ""
        LOG.warning("key %s was denied %s%s", label, what, more)


class Principal:
    """The rights, quotas and counters of the keys with one label, on this gateway.

    Attributes:
        label: The name of the keys. There are two while the cluster key is being replaced.
        rules: What a tenant may do. It is replaced when the rules change. None for other keys,
            which are limited only by their role.
        keys: The ids of the valid keys. A client whose key is not among them must be disconnected.
        is_expired: Whether `keys` is empty because the leader has not answered.
        quotas: The limits in force.
        is_metered: Whether this is a tenant or has a quota. Other keys' traffic is not counted.
        produce: The token bucket for writes.
        fetch: The token bucket for reads.
        creation_lock: Held by the request that is creating partitions; see `partition_quota.py`.
        revision: The revision of keys and rights that the attributes reflect.
        confirmed_at: The last time at which that revision was known to be current.
    """

    def __init__(
        self, label: str, now: Callable[[], float], log_denial: Callable[[str, str], None]
    ) -> None:
        self.label = label
        self.rules: RuleSet | None = _NO_RULES
        self.keys: frozenset[KeyName] = frozenset()
        self.is_expired = False
        self.quotas = Quotas()
        self.is_metered = False
        self.produce, self.fetch = TokenBucket(now), TokenBucket(now)
        self.creation_lock = asyncio.Lock()
        self.revision = -1
        self.confirmed_at = now()
        self._log_denial = log_denial
        self._usage = KeyUsage()

    def allows(self, operation: Operation, resource_type: ResourceType, name: str) -> bool:
        """Return True unless this is a tenant without that right. Use it to filter listings."""
        return self.rules is None or self.rules.allows(operation, resource_type, name)

    def check(self, operation: Operation, resource_type: ResourceType, name: str) -> bool:
        """Like `allows`, for a resource that the client has named: count and log a denial."""
        if self.rules is None or self.rules.allows(operation, resource_type, name):
            return True
        self.record_denial(f"{operation} on {resource_type} {name[:100]!r}")
        return False

    def record_denial(self, what: str) -> None:
        """Count and log a denial. `what` completes the sentence "key NAME was denied ..."."""
        self._usage.denials += 1
        self._log_denial(self.label, what)

    def charge_produce(self, size: int) -> None:
        """Count the bytes of a write request, and take its cost from the produce quota."""
        self._usage.produced_bytes += size
        self.produce.charge(max(size, REQUEST_BYTES_MIN))

    def charge_fetch(self, size: int, paid: int = 0) -> None:
        """Count bytes sent to a reader, and take those beyond `paid` from the fetch quota."""
        self._usage.fetched_bytes += size
        self.fetch.charge(max(size - paid, 0))

    def take_usage(self) -> KeyUsage:
        """Return the counters, and reset them."""
        usage, self._usage = self._usage, KeyUsage()
        usage.produce_throttled_ms = self.produce.take_throttled_ms()
        usage.fetch_throttled_ms = self.fetch.take_throttled_ms()
        return usage

    def update(self, found: KeyLogins, *, is_tenant: bool) -> None:
        """Adopt the result of a lookup by label, unless a newer one was adopted before."""
        if found.revision < self.revision:
            return
        self.revision, self.is_expired = found.revision, False
        names = (login.name for login in found.logins)
        self.keys = frozenset(n for n in names if (role_of(n) is Role.TENANT) == is_tenant)
        self.rules = (found.rules if self.keys else _NO_RULES) if is_tenant else None
        self.quotas = found.quotas
        self.is_metered = is_tenant or found.quotas != Quotas()
        self.produce.set_rate(found.quotas.produce_bytes_per_s)
        self.fetch.set_rate(found.quotas.fetch_bytes_per_s)

    def expire(self) -> None:
        """Withdraw a tenant's keys and rights until its next login."""
        self.keys, self.rules, self.is_expired = frozenset(), _NO_RULES, True


class AccessControl:
    """The principals of one gateway. It needs a log client, but no gateway state.

    Attributes:
        has_key: Whether the gateway has a key. Without one it cannot run in a cluster with
            tenants, so it does not poll.
        has_tenants: Whether tenants exist. Clients that have not logged in must then be refused.
        on_changed: Callbacks that disconnect clients that are no longer admitted. They run after
            `has_tenants` or a principal's `keys` may have changed.
    """

    def __init__(self, log: LogClient, *, has_key: bool = True) -> None:
        self.has_key = has_key
        self.has_tenants = False
        self.on_changed: list[Callable[[], None]] = []
        self._log = log
        self._now = log.endpoint.now
        self._principals: dict[tuple[str, bool], Principal] = {}
        """By label, and by whether it is a tenant: a revoked key's label can be used again."""
        self._denials = _DenialLog(self._now)
        self._lookups = asyncio.Semaphore(_LOOKUPS_MAX)
        self._revision = -1
        self._has_warned = False

    async def refresh(self, timeout_s: float = _REQUEST_TIMEOUT_S) -> None:
        """Poll the leader now. Call this before serving, to learn whether tenants exist.

        Raises:
            UnavailableError: The leader did not reply in time.
        """
        if not self.has_key:
            return
        asked_at, tenants = self._now(), self._log.tenants
        status = await tenants.status(asked_at + timeout_s)
        if is_changed := status.revision > self._revision:
            self._revision, self.has_tenants = status.revision, status.has_tenants
            if status.has_tenants and not status.is_marked:
                self._warn_unmarked()
        try:
            for (label, is_tenant), principal in list(self._principals.items()):
                if principal.keys and principal.revision < status.revision:
                    found = await tenants.login(label, ScramHash.SHA256, self._now() + timeout_s)
                    principal.update(found, is_tenant=is_tenant)
                    is_changed = True
                principal.confirmed_at = max(principal.confirmed_at, asked_at)
        finally:
            if is_changed:
                self._notify()

    async def refresh_if_available(self) -> None:
        """Like `refresh`, but leave it to the next poll if the leader does not reply."""
        # The membership already logs that the sequencer is unavailable.
        with suppress(UnavailableError):
            await self.refresh()

    async def run(self) -> None:
        """Keep the principals current, until cancelled."""
        if not self.has_key:
            await asyncio.Future()
        await run_until_first(self._poll_loop(), self._expiry_loop())

    async def find_logins(
        self, user: str | KeyName, hash_: ScramHash = ScramHash.SHA256
    ) -> KeyLogins:
        """Ask the leader for the password verifiers of a label, or of one key id.

        Raises:
            UnavailableError: The leader did not reply in time.
        """
        deadline = self._now() + _REQUEST_TIMEOUT_S
        async with self._lookups:
            found = await self._log.tenants.login(user, hash_, deadline)
            if isinstance(user, str) or not found.label:
                return found
            # A principal needs all keys of its label.
            return await self._log.tenants.login(found.label, hash_, deadline)

    async def is_gateway_key(self, found: KeyLogins) -> bool:
        """Return whether a key is this gateway's own, or has the gateway mark.

        Raises:
            UnavailableError: The leader did not reply in time.
        """
        # A request id begins with the id of its sender's key: rule `own-name-only`.
        own = self._log.endpoint.new_request().client
        if any(own.startswith(each.name) for each in found.logins):
            return True
        deadline = self._now() + _REQUEST_TIMEOUT_S
        try:
            async with self._lookups:
                rights = await self._log.tenants.rights(deadline, found.label)
        except NotMarkedError:
            # Only a marked key may read the marks.
            return False
        return any(each.is_gateway for each in rights.values())

    def admit(self, found: KeyLogins, key: KeyName) -> Principal | None:
        """Return the principal for a client that has proved that it holds `key`.

        `found` must be a recent result of `find_logins`. Returns None if the key is revoked.
        """
        is_tenant = role_of(key) is Role.TENANT
        if (principal := self._principals.get((found.label, is_tenant))) is None:
            principal = Principal(found.label, self._now, self._denials.write)
            self._principals[found.label, is_tenant] = principal
        principal.update(found, is_tenant=is_tenant)
        if key not in principal.keys:
            return None
        principal.confirmed_at = self._now()
        return principal

    def take_usage(self) -> dict[str, KeyUsage]:
        """Return by label the counters that have grown since the last call."""
        taken = (
            (each.label, each.take_usage()) for each in self._principals.values() if each.is_metered
        )
        return {label: usage for label, usage in taken if usage != KeyUsage()}

    async def _poll_loop(self) -> None:
        while True:
            await self._log.endpoint.sleep(POLL_EVERY_S)
            await self.refresh_if_available()

    def _warn_unmarked(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            LOG.warning(
                "tenants cannot log in here: mark this gateway's key with `corfu key gateway add`"
            )

    async def _expiry_loop(self) -> None:
        while True:
            limit = self._now() - CONFIRMED_FOR_S
            tenants = [e for e in self._principals.values() if e.rules is not None and e.keys]
            if expired := [each for each in tenants if each.confirmed_at <= limit]:
                for principal in expired:
                    principal.expire()
                self._notify()
            else:
                oldest = min((each.confirmed_at for each in tenants), default=self._now())
                await self._log.endpoint.sleep(max(oldest - limit, 0.001))

    def _notify(self) -> None:
        for callback in self.on_changed:
            callback()
