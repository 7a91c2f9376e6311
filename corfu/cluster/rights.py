"""The rights of tenants and the quotas of keys, as pure values.

The model is that of Kafka's StandardAuthorizer, without DENY rules and hosts: whatever no rule
allows is denied. The sequencer's directory stores these values, and gateways enforce them.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable

from msgspec import Struct

from corfu.keys import Role

RULES_MAX = 10_000
"""The maximum number of rules of all tenants together."""

RULE_NAME_BYTES_MAX = 255

WILDCARD = "*"
"""The literal name that matches every resource of a type."""

CLUSTER_NAME = "kafka-cluster"
"""The name of the only resource of type CLUSTER."""

DEFAULT_LABEL = ""
"""Not a valid key name. Its quotas apply to each key that has none of its own."""

PARTITIONS_DEFAULT = 1000
QUOTA_MAX = 2**62


class Operation(enum.IntEnum):
    """An action on a resource. The numbers are Kafka's, and are stored."""

    ALL = 2
    READ = 3
    WRITE = 4
    CREATE = 5
    DELETE = 6
    ALTER = 7
    DESCRIBE = 8
    CLUSTER_ACTION = 9
    DESCRIBE_CONFIGS = 10
    ALTER_CONFIGS = 11
    IDEMPOTENT_WRITE = 12

    def __str__(self) -> str:
        return self.name.lower().replace("_", "-")


class ResourceType(enum.IntEnum):
    """The namespace of a resource's name. The numbers are Kafka's, and are stored."""

    TOPIC = 2
    GROUP = 3
    CLUSTER = 4
    TRANSACTIONAL_ID = 5

    def __str__(self) -> str:
        return self.name.lower().replace("_", "-")


class Rule(Struct, frozen=True, order=True):
    """Permission for one operation on the resource `name`, or on all with that prefix."""

    resource_type: ResourceType
    name: str
    prefixed: bool
    operation: Operation

    @classmethod
    def of_pattern(cls, resource_type: ResourceType, pattern: str, operation: Operation) -> Rule:
        """Return the rule for a name, a prefix followed by `*`, or `*` alone."""
        prefixed = pattern.endswith(WILDCARD) and pattern != WILDCARD
        return cls(resource_type, pattern[:-1] if prefixed else pattern, prefixed, operation)

    @property
    def pattern(self) -> str:
        """The name, followed by `*` if it is a prefix."""
        return self.name + WILDCARD * self.prefixed

    def matches(self, name: str) -> bool:
        """Return True if the rule applies to the resource of its type that has this name."""
        return name.startswith(self.name) if self.prefixed else self.name in (name, WILDCARD)

    def problem(self) -> str | None:
        """Return why the rule cannot be stored; None if it can."""
        if not self.name.isprintable() or not 0 < len(self.name.encode()) <= RULE_NAME_BYTES_MAX:
            return (
                f"a rule cannot name {self.name[:40]!r}: use 1 to {RULE_NAME_BYTES_MAX} bytes of "
                "printable text"
            )
        if self.resource_type is ResourceType.CLUSTER and self != _IDEMPOTENT_WRITE:
            return (
                f"tenants have no rights on the cluster: only IdempotentWrite on {CLUSTER_NAME} is "
                "accepted, and it has no effect"
            )
        return None

    def __str__(self) -> str:
        return f"{self.operation} on {self.resource_type} {self.pattern!r}"


_IDEMPOTENT_WRITE = Rule(ResourceType.CLUSTER, CLUSTER_NAME, False, Operation.IDEMPOTENT_WRITE)

_IMPLIED: dict[Operation, Iterable[Operation]] = {
    Operation.ALL: Operation,
    Operation.READ: (Operation.DESCRIBE,),
    Operation.WRITE: (Operation.DESCRIBE,),
    Operation.DELETE: (Operation.DESCRIBE,),
    Operation.ALTER: (Operation.DESCRIBE,),
    Operation.ALTER_CONFIGS: (Operation.DESCRIBE_CONFIGS,),
}
_BITS = {each: sum(1 << op for op in {each, *_IMPLIED.get(each, ())}) for each in Operation}
"""For each operation, a bit field of the operations that a rule for it allows."""


class _Index:
    """The rules of one resource type, as bit fields of operations by name and by prefix."""

    def __init__(self, rules: Iterable[Rule]) -> None:
        self.literal: dict[str, int] = {}
        self.prefixed: dict[str, int] = {}
        self.anywhere = 0
        for rule in rules:
            table, bits = self.prefixed if rule.prefixed else self.literal, _BITS[rule.operation]
            table[rule.name] = table.get(rule.name, 0) | bits
            self.anywhere |= bits
        self.everywhere = self.literal.get(WILDCARD, 0)
        self.prefix_lengths = sorted({len(prefix) for prefix in self.prefixed})


class RuleSet:
    """The immutable rules of one tenant.

    A check costs one dictionary lookup for each distinct prefix length, whatever the number of
    rules. Nothing is allowed on the cluster.
    """

    def __init__(self, rules: Iterable[Rule] = ()) -> None:
        self.rules = tuple(rules)
        effective = [rule for rule in self.rules if rule.resource_type is not ResourceType.CLUSTER]
        self._indexes = {
            kind: _Index(rule for rule in effective if rule.resource_type is kind)
            for kind in ResourceType
        }

    def operation_bits(self, resource_type: ResourceType, name: str) -> int:
        """Return a bit field with `1 << operation` for each operation allowed on a resource."""
        index = self._indexes[resource_type]
        bits = index.everywhere | index.literal.get(name, 0)
        for length in index.prefix_lengths:
            if length > len(name):
                break
            bits |= index.prefixed.get(name[:length], 0)
        return bits

    def allows(self, operation: Operation, resource_type: ResourceType, name: str) -> bool:
        """Return True if a rule allows the operation, or one that implies it."""
        return bool(self.operation_bits(resource_type, name) >> operation & 1)

    def allows_any(self, operation: Operation, resource_type: ResourceType) -> bool:
        """Return True if the operation is allowed on at least one resource of this type."""
        return bool(self._indexes[resource_type].anywhere >> operation & 1)


def native_rules_problem(label: str, role: Role, rules: Iterable[Rule]) -> str | None:
    """Return why a key other than a tenant's cannot have these rules; None if it can."""
    kinds = {(rule.resource_type, rule.operation) for rule in rules}
    if role is Role.READER and kinds <= {(ResourceType.GROUP, Operation.READ)}:
        return None
    return (
        f"{label} has the role {role}, which is trusted with the whole log: only tenants have "
        "rules (`corfu key create tenant NAME`), except that a reader can be allowed a group"
    )


class QuotaKind(enum.IntEnum):
    """What a quota limits. The numbers are stored, and are the positions in `Quotas`."""

    PRODUCE = 0
    FETCH = 1
    PARTITIONS = 2

    def __str__(self) -> str:
        return self.name.lower()


class Quotas(Struct, frozen=True):
    """The limits of a key. Rates count per gateway. None means that the limit is not set."""

    produce_bytes_per_s: int | None = None
    fetch_bytes_per_s: int | None = None
    partitions: int | None = None

    def of(self, kind: QuotaKind) -> int | None:
        """Return one of the limits."""
        return (self.produce_bytes_per_s, self.fetch_bytes_per_s, self.partitions)[kind]

    def with_limit(self, kind: QuotaKind, limit: int | None) -> Quotas:
        """Return these quotas with one limit replaced."""
        return Quotas(*(limit if each is kind else self.of(each) for each in QuotaKind))

    def or_else(self, defaults: Quotas) -> Quotas:
        """Return these quotas, with each unset limit taken from `defaults`."""
        return Quotas(*((defaults if self.of(k) is None else self).of(k) for k in QuotaKind))


def quotas_in_force(own: Quotas, defaults: Quotas, *, is_tenant: bool) -> Quotas:
    """Return a key's own quotas, completed by the defaults. Only tenants have a partition limit."""
    quotas = own.or_else(defaults).or_else(Quotas(partitions=PARTITIONS_DEFAULT))
    return quotas if is_tenant else quotas.with_limit(QuotaKind.PARTITIONS, None)


class QuotaChange(Struct, frozen=True):
    """A new value for one limit. None unsets it."""

    kind: QuotaKind
    limit: int | None

    def problem(self) -> str | None:
        """Return why the limit cannot be stored; None if it can."""
        least = 0 if self.kind is QuotaKind.PARTITIONS else 1
        if self.limit is None or least <= self.limit <= QUOTA_MAX:
            return None
        return f"the {self.kind} quota cannot be {self.limit}: use {least} to 2**62"

    def __str__(self) -> str:
        if self.limit is None:
            return f"unset the {self.kind} quota"
        unit = "" if self.kind is QuotaKind.PARTITIONS else " bytes/s"
        return f"set the {self.kind} quota to {self.limit:,}{unit}"


class KeyRights(Struct, frozen=True):
    """What the directory stores for the keys named `label`, under every cluster key."""

    label: str
    rules: tuple[Rule, ...] = ()
    quotas: Quotas = Quotas()
    is_gateway: bool = False


class RightsChange(Struct, frozen=True):
    """Changes for the keys named `label`. Adding a present rule or removing an absent one is valid.

    Only tenants can get rules. Any key can get quotas, and so can `DEFAULT_LABEL`.
    """

    label: str
    add: tuple[Rule, ...] = ()
    remove: tuple[Rule, ...] = ()
    quotas: tuple[QuotaChange, ...] = ()

    @property
    def size(self) -> int:
        """The number of rules and limits in the change, and at least 1."""
        return max(1, len(self.add) + len(self.remove) + len(self.quotas))

    def problem(self) -> str | None:
        """Return why a rule or limit is invalid; None if all are valid."""
        parts: tuple[Rule | QuotaChange, ...] = (*self.add, *self.remove, *self.quotas)
        return next(filter(None, (each.problem() for each in parts)), None)

    def steps(self) -> list[str]:
        """Return a description of each part, in the order in which they are applied."""
        return [
            *(f"remove {rule}" for rule in self.remove),
            *(f"allow {rule}" for rule in self.add),
            *map(str, self.quotas),
        ]
