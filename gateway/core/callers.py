"""A client's rights on streams and its quotas, for protocols without Kafka's ACL resources."""

from __future__ import annotations

import abc

from corfu.cluster.rights import Operation, ResourceType
from corfu.keys import KeyName, Role, role_of

from .access import Principal

_ROLES = {
    **dict.fromkeys((Operation.READ, Operation.DESCRIBE, Operation.DESCRIBE_CONFIGS), Role.READER),
    **dict.fromkeys((Operation.WRITE, Operation.CREATE), Role.WRITER),
}
"""The role that a key other than a tenant's needs. Unlisted operations need an admin."""


class GatewayCaller(abc.ABC):
    """A client of a Kinesis or Pulsar gateway.

    Attributes:
        principal: That of the key which the client has proved that it holds. None in a cluster
            without keys, where there are no limits.
    """

    def __init__(self, login: tuple[Principal, KeyName] | None = None) -> None:
        self.principal = None if login is None else login[0]
        self._key = None if login is None else login[1]
        self._role = Role.ADMIN if self._key is None else role_of(self._key)

    @property
    def is_valid(self) -> bool:
        """False once the key is revoked, or a tenant's rights have not been confirmed in time."""
        return self.principal is None or self._key in self.principal.keys

    @property
    def label(self) -> str | None:
        """The name of the client's key; None in a cluster without keys."""
        return None if self.principal is None else self.principal.label

    @property
    def role(self) -> Role:
        """The role of the client's key; that of an admin in a cluster without keys."""
        return self._role

    @property
    def is_tenant(self) -> bool:
        """True if the client is limited by rules, and not by a role."""
        return self._role is Role.TENANT

    @property
    def is_admin(self) -> bool:
        """True if the client may change what belongs to no stream."""
        return self.is_valid and self._role >= Role.ADMIN

    @property
    def partitions_max(self) -> int | None:
        """The limit on the partitions or open shards of all streams that the client may create."""
        return None if self.principal is None else self.principal.quotas.partitions

    def check_confirmed(self) -> None:
        """Raise the protocol's temporary error while a tenant's rights are unknown."""
        if self.principal is not None and self.principal.is_expired:
            text = (
                "the gateway cannot confirm this key's rights, because the cluster is unavailable"
            )
            raise self._refusal(text, is_temporary=True)

    def allows(self, operation: Operation, stream: str) -> bool:
        """Return True if the client may perform an operation on a stream.

        Raises the protocol's temporary error if that is unknown, so that no listing is incomplete.
        """
        if (principal := self.principal) is None:
            return True
        self.check_confirmed()
        if self._key not in principal.keys:
            return False
        if self._role is Role.TENANT:
            return principal.allows(operation, ResourceType.TOPIC, stream)
        return self._role >= _ROLES.get(operation, Role.ADMIN)

    def require(self, operation: Operation, stream: str) -> None:
        """Raise the protocol's error unless `allows`. It does not reveal if the stream exists."""
        if not self.allows(operation, stream):
            raise self.denial(f"{operation} on stream {stream[:128]!r}")

    def allows_subscription(
        self, operation: Operation, stream: str, name: str, owner: str | None = None
    ) -> bool:
        """Return True if the client owns a subscription, or its role or rules allow an operation.

        Handlers use `SubscriptionRights`, which also covers subscriptions without an owner.
        """
        return self.principal is None or (
            self.is_valid
            and (
                owner == self.principal.label
                or self.principal.allows(operation, ResourceType.GROUP, name)
                or self.principal.allows(Operation.DELETE, ResourceType.TOPIC, stream)
            )
        )

    def denial(self, what: str, remedy: str = "") -> Exception:
        """Count and log that the client's key is denied `what`, and return the protocol's error."""
        principal = self.principal
        assert principal is not None
        principal.record_denial(what)
        return self._refusal(f"key {principal.label} is denied {what}{remedy}", is_temporary=False)

    @abc.abstractmethod
    def _refusal(self, text: str, *, is_temporary: bool) -> Exception:
        """Return the protocol's error for a missing right. Clients retry a temporary one."""
