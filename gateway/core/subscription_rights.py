"""Who may use a Pulsar subscription or a Kinesis consumer. Both are called subscriptions here.

Group rules apply to a subscription's name as they do to a Kafka group. Without such a rule, a
tenant may use the subscriptions that it owns, and all those of a stream that it may delete. An
owner is the label of a key. docs/operate/tenants.md has the rules.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import cached_property
from typing import Self

from corfu.client.log_client import LogClient
from corfu.cluster.rights import WILDCARD, Operation, ResourceType, RuleSet

from .callers import GatewayCaller


class SubscriptionRights:
    """A client's rights on the subscriptions of one stream, for one request.

    The right on the stream itself must be checked separately. `owner` is None if a subscription
    does not exist or has no stored owner.
    """

    def __init__(
        self, caller: GatewayCaller, stream: str, other_tenants: Collection[RuleSet] = ()
    ) -> None:
        self._caller, self._stream, self._other_tenants = caller, stream, other_tenants

    @classmethod
    async def load(cls, log: LogClient, caller: GatewayCaller, stream: str) -> Self:
        """Fetch the other tenants' rules, if they matter. Raises UnavailableError."""
        principal = caller.principal
        if principal is None or not caller.is_tenant or caller.allows(Operation.DELETE, stream):
            return cls(caller, stream)
        rules = await log.tenants.all_rules(principal.revision, log.internals.deadline(None))
        return cls(caller, stream, [e for label, e in rules.items() if label != principal.label])

    def allows(self, operation: Operation, name: str, owner: str | None) -> bool:
        """Return True if the client may describe, read or delete a subscription."""
        self._caller.check_confirmed()
        owner = owner or self._first_owner(name)
        return self._caller.allows_subscription(operation, self._stream, name, owner)

    def require(self, operation: Operation, name: str, owner: str | None) -> None:
        """Raise the protocol's error unless `allows`."""
        if not self.allows(operation, name, owner):
            raise self._caller.denial(
                f"{operation} on group {name[:128]!r}",
                f": on stream {self._stream}, that name belongs to another key. Use another name, "
                "or ask for the right (see `corfu key allow`)",
            )

    def claim(self, name: str, owner: str | None) -> str | None:
        """Require the right to create or consume a subscription, and return its owner from now on.

        A tenant whose rules let it delete the subscription takes it over. Otherwise another tenant
        could use the name first, and keep draining the subscription.
        """
        self.require(Operation.READ, name, owner)
        caller = self._caller
        if caller.is_tenant and caller.allows_subscription(Operation.DELETE, self._stream, name):
            return caller.label
        return owner or self._first_owner(name)

    def _first_owner(self, name: str) -> str | None:
        """Return the client's label, unless another tenant's group rule reserves the name."""
        is_reserved = self._reserved.allows(Operation.READ, ResourceType.GROUP, name)
        return None if is_reserved else self._caller.label

    @cached_property
    def _reserved(self) -> RuleSet:
        """The group rules of the stream's other readers. A rule for all groups reserves no name."""
        return RuleSet(
            rule
            for tenant in self._other_tenants
            if tenant.allows(Operation.READ, ResourceType.TOPIC, self._stream)
            for rule in tenant.rules
            if rule.resource_type is ResourceType.GROUP and rule.pattern != WILDCARD
        )
