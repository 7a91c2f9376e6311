"""A client's requests about tenants, quotas and gateway marks. Gateways and tools use them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from corfu.cluster.rights import KeyRights, Quotas, RightsChange, Rule, RuleSet
from corfu.errors import NotMarkedError, UnavailableError, UsageError
from corfu.keys import KeyName, Role, ScramHash, role_of
from corfu.messages import (
    RIGHTS_PER_MESSAGE_MAX,
    ChangeRights,
    FindLogins,
    GetRightsStatus,
    ListRights,
    Login,
    LoginsFound,
    MarkGateway,
    Message,
    RightsAre,
    RightsStatusIs,
)
from corfu.refusals import RightsChangedError
from corfu.types import RequestId

from .client import DirectoryClient

if TYPE_CHECKING:
    from corfu.client.cluster import Cluster

_NO_RULES = RuleSet()


class KeyLogins(Struct, frozen=True):
    """What a gateway needs to log a client in, as of `revision` or later.

    Attributes:
        revision: The `RightsStatusIs.revision`.
        label: The name of the keys; "" if a lookup by key id found none.
        salt: The SCRAM salt, which does not reveal whether the label exists.
        logins: The valid keys, at most one per cluster key. `role_of(login.name)` is their role.
        rules: What the logins with `Role.TENANT` may do. Other roles have none here.
        quotas: The limits in force, including defaults. None means no limit.
    """

    revision: int
    label: str
    salt: bytes
    logins: tuple[Login, ...]
    rules: RuleSet
    quotas: Quotas


class TenantClient:
    """Reads and changes rights. Every call raises the errors of `DirectoryClient.ask`."""

    def __init__(self, cluster: Cluster, directory: DirectoryClient) -> None:
        self._cluster = cluster
        self._directory = directory
        self._new_request = cluster.endpoint.new_request
        self._rules: dict[str, tuple[int, RuleSet]] = {}
        """The rules of tenants by label, with their `LoginsFound.rules_revision`."""
        self._all_rules: dict[str, RuleSet] = {}
        self._all_rules_revision = -1
        self._all_rules_lock = asyncio.Lock()
        self._has_key: dict[str, tuple[int, bool]] = {}
        """The results of `has_valid_key` by label, with their revision."""

    async def status(self, deadline: float) -> RightsStatusIs:
        """Return the revision, whether tenants exist, and whether this client's key is marked."""
        message = GetRightsStatus(self._new_request())
        return await self._directory.expect(RightsStatusIs, message, deadline, "check the rights")

    async def login(self, user: str | KeyName, hash_: ScramHash, deadline: float) -> KeyLogins:
        """Look up the keys with a label, or the one key with an id. Only marked keys get tenants.

        The rules are cached, so this takes one request unless they have changed.
        """
        label, name = (user, None) if isinstance(user, str) else ("", user)
        message = FindLogins(self._new_request(), label, name, hash_)
        found = await self._directory.expect(LoginsFound, message, deadline, "check a login")
        logins, rules = found.logins, _NO_RULES
        if any(role_of(each.name) is Role.TENANT for each in logins):
            try:
                rules = await self._rules_of(found.label, found.rules_revision, deadline)
            except NotMarkedError:
                # The mark was removed between the two requests.
                logins = tuple(each for each in logins if role_of(each.name) is not Role.TENANT)
        return KeyLogins(found.revision, found.label, found.salt, logins, rules, found.quotas)

    async def has_valid_key(self, label: str, revision: int, deadline: float) -> bool:
        """Return True if a label has a valid key, as of a revision or later. It is cached."""
        if label not in self._has_key or self._has_key[label][0] < revision:
            found = await self.login(label, ScramHash.SHA256, deadline)
            is_valid = bool(found.logins)
            if not is_valid:
                # The label may be a tenant's, whose keys only a marked key can see.
                status = await self.status(deadline)
                is_valid = status.has_tenants and not status.is_marked
            self._has_key[label] = found.revision, is_valid
        return self._has_key[label][1]

    async def rights(self, deadline: float, label: str | None = None) -> dict[str, KeyRights]:
        """Return what is stored for one label or for all, as of one revision.

        The quotas are those set for the label, without defaults. A label without rules, quotas
        and mark is absent.

        Raises:
            NotMarkedError: This client's key is not marked.
        """
        pages: list[RightsAre] = []
        more = True
        while more:
            message = ListRights(self._new_request(), label, len(pages) * RIGHTS_PER_MESSAGE_MAX)
            page = await self._directory.expect(RightsAre, message, deadline, "list the rights")
            if pages and page.revision != pages[0].revision:
                pages.clear()
            else:
                pages.append(page)
                more = page.more
        parts = {part.label: part for page in pages for part in page.keys}
        rules: dict[str, list[Rule]] = {name: [] for name in parts}
        for part in (part for page in pages for part in page.keys):
            rules[part.label] += part.rules
        found = (replace(part, rules=tuple(rules[name])) for name, part in parts.items())
        return {each.label: each for each in found if each != KeyRights(each.label)}

    async def all_rules(self, revision: int, deadline: float) -> Mapping[str, RuleSet]:
        """Return all rules by label, as of a `RightsStatusIs.revision` or later. They are cached.

        Raises:
            NotMarkedError: This client's key is not marked.
        """
        async with self._all_rules_lock:
            if self._all_rules_revision < revision:
                found = await self.rights(deadline)
                self._all_rules = {label: RuleSet(each.rules) for label, each in found.items()}
                self._all_rules_revision = revision
        return self._all_rules

    async def change(
        self, changes: Sequence[RightsChange], deadline: float, *, admin: str = ""
    ) -> int:
        """Apply all changes or none, and return the new revision.

        Their sizes may add up to `RIGHTS_PER_MESSAGE_MAX`. A gateway gives the name of the `admin`
        who has logged in.

        Raises:
            NotMarkedError: This client's key is not marked.
            UsageError: A change is invalid. The message gives the reason.
            UnavailableError: No leader replied in time. The changes may have been applied.
        """
        if problem := next(filter(None, (each.problem() for each in changes)), None):
            raise UsageError(problem)
        return await self._compare_and_set(
            lambda request, revision: ChangeRights(request, revision, tuple(changes), admin),
            deadline,
            "change the rights",
        )

    async def change_in_parts(self, change: RightsChange, deadline: float) -> None:
        """Like `change`, for a change of any size. A failure may leave it partly applied."""
        parts = [
            *(RightsChange(change.label, remove=(rule,)) for rule in change.remove),
            *(RightsChange(change.label, add=(rule,)) for rule in change.add),
            *(RightsChange(change.label, quotas=(limit,)) for limit in change.quotas),
        ]
        for at in range(0, len(parts), RIGHTS_PER_MESSAGE_MAX):
            await self.change(parts[at : at + RIGHTS_PER_MESSAGE_MAX], deadline)

    async def mark_gateway(self, label: str, deadline: float, *, marked: bool = True) -> int:
        """Set or remove the gateway mark of a writer's key, as an admin. Raises like `change`."""
        return await self._compare_and_set(
            lambda request, revision: MarkGateway(request, revision, label, marked),
            deadline,
            "change the gateway mark",
        )

    async def _compare_and_set(
        self, build: Callable[[RequestId, int], Message], deadline: float, doing: str
    ) -> int:
        """Send an idempotent change until it is based on the current revision."""
        status = await self.status(deadline)
        backoff = self._cluster.backoff()
        while True:
            message = build(self._new_request(), status.revision)
            try:
                reply = await self._directory.expect(RightsStatusIs, message, deadline, doing)
            except UnavailableError as error:
                raise UnavailableError(str(error), "unknown") from error
            except RightsChangedError:
                await self._cluster.endpoint.sleep(backoff.next_s())
            else:
                return reply.revision
            try:
                status = await self.status(deadline)
            except UnavailableError as error:
                # The conflict may have been with an earlier transmission of this change.
                raise UnavailableError(str(error), "unknown") from error

    async def _rules_of(self, label: str, revision: int, deadline: float) -> RuleSet:
        if not revision:
            return _NO_RULES
        cached = self._rules.get(label)
        if cached is None or cached[0] != revision:
            stored = (await self.rights(deadline, label)).get(label)
            cached = self._rules[label] = revision, RuleSet(stored.rules if stored else ())
        return cached[1]
