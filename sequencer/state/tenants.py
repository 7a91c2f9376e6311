"""Rules, quotas and gateway marks in the directory, and the commands that change them. No I/O.

They are stored by a key's label, so they apply to its successor under a new cluster key (rule
`rights-in-directory`). Each command names the revision that it is based on, so a late duplicate
changes nothing.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from functools import cache, partial
from itertools import chain, groupby, islice

from msgspec import Struct
from msgspec.structs import replace

from corfu.cluster.features import ClusterFeature
from corfu.cluster.rights import (
    DEFAULT_LABEL,
    RULES_MAX,
    KeyRights,
    Operation,
    Quotas,
    ResourceType,
    RightsChange,
    Rule,
    RuleSet,
    native_rules_problem,
    quotas_in_force,
)
from corfu.formats import schema
from corfu.keys import KeyName, Role, role_of
from corfu.messages import RIGHTS_CHANGED, RIGHTS_PER_MESSAGE_MAX, name_problem

from .credentials import label_of, revision_of, valid_roles
from .directory import Directory, DirectoryCommand, Kind, OpenFeature

_REVISION = b"rights"

_RULE = struct.Struct("<B?B")
"""In the name of a rule's row, between label and resource name: type, prefixed, operation."""


class KeySettings(Struct, frozen=True):
    """The row of a label. `rules_revision` is the revision at which its rules last changed."""

    quotas: Quotas = Quotas()
    is_gateway: bool = False
    rules_revision: int = 0


def rights_revision(directory: Directory) -> int:
    """Return a number that increases with every change of keys, rules, quotas or marks."""
    return revision_of(directory) + directory.number(Kind.OWN, _REVISION)


def keep_rights_revision(directory: Directory) -> None:
    """Prepare the removal of the key rules, so that no `rules_revision` is used twice."""
    if directory.is_enabled(ClusterFeature.TENANTS):
        directory.put_number(Kind.OWN, _REVISION, rights_revision(directory))


def settings_of(directory: Directory, label: str) -> KeySettings:
    """Return the row of a label, or the defaults."""
    row = directory.get(Kind.KEY_SETTINGS, label.encode())
    return KeySettings() if row is None else schema.unpack(KeySettings, row)


def quotas_of(directory: Directory, label: str, *, is_tenant: bool) -> Quotas:
    """Return a label's own quotas, completed by the defaults."""
    defaults = settings_of(directory, DEFAULT_LABEL).quotas
    return quotas_in_force(settings_of(directory, label).quotas, defaults, is_tenant=is_tenant)


def is_marked(directory: Directory, name: KeyName | None) -> bool:
    """Return True for an admin's key, or a writer's that has the gateway mark."""
    if name is None or role_of(name) is not Role.WRITER:
        return name is not None and role_of(name) >= Role.ADMIN
    label = label_of(directory, name)
    return label is not None and settings_of(directory, label).is_gateway


def has_marks(directory: Directory) -> bool:
    """Return True if any label has the gateway mark."""
    rows = directory.entries(Kind.KEY_SETTINGS).values()
    return any(schema.unpack(KeySettings, row).is_gateway for row in rows)


def _rule_row(label: str, rule: Rule) -> bytes:
    fields = _RULE.pack(rule.resource_type, rule.prefixed, rule.operation)
    return label.encode() + b"\0" + fields + rule.name.encode()


def _rule_of(row: bytes) -> Rule:
    rest = row.partition(b"\0")[2]
    resource_type, prefixed, operation = _RULE.unpack_from(rest)
    name = rest[_RULE.size :].decode()
    return Rule(ResourceType(resource_type), name, prefixed, Operation(operation))


def rules_for(directory: Directory, label: str) -> RuleSet:
    """Return the rules of a label."""
    prefix = label.encode() + b"\0"
    return RuleSet(_rule_of(row) for row in directory.entries(Kind.RULE) if row.startswith(prefix))


def rights_page(
    directory: Directory, label: str | None, skip: int
) -> tuple[tuple[KeyRights, ...], bool]:
    """Return the rows after the first `skip`, for one label or all, and whether more follow."""
    labels: Iterator[bytes] = iter(directory.entries(Kind.KEY_SETTINGS))
    rules: Iterator[bytes] = iter(directory.entries(Kind.RULE))
    if label is not None:
        own = label.encode()
        prefix = own + b"\0"
        labels = (row for row in labels if row == own)
        rules = (row for row in rules if row.startswith(prefix))
    count = len(directory.entries(Kind.KEY_SETTINGS)) + len(directory.entries(Kind.RULE))
    rows = islice(chain(labels, rules), min(skip, count), None)
    page = []
    for name, group in groupby(islice(rows, RIGHTS_PER_MESSAGE_MAX), _label_in):
        settings = settings_of(directory, name)
        found = tuple(_rule_of(row) for row in group if b"\0" in row)
        page.append(KeyRights(name, found, settings.quotas, settings.is_gateway))
    return tuple(page), next(rows, None) is not None


def _label_in(row: bytes) -> str:
    return row.partition(b"\0")[0].decode()


def _store(directory: Directory, label: str, settings: KeySettings) -> None:
    if settings == KeySettings():
        directory.remove(Kind.KEY_SETTINGS, label.encode())
    else:
        directory.put(Kind.KEY_SETTINGS, label.encode(), schema.pack(settings))


def _raise_revision(directory: Directory) -> int:
    directory.put_number(Kind.OWN, _REVISION, directory.number(Kind.OWN, _REVISION) + 1)
    return rights_revision(directory)


def _unknown_key(label: str) -> str:
    return f"there is no valid key {label[:40]!r}: see `corfu key ls`"


class OpenTenants(OpenFeature, frozen=True):
    """Command that enables tenants, quotas and marks, once every replica supports them."""

    feature = ClusterFeature.TENANTS


class ChangeKeyRights(DirectoryCommand, frozen=True):
    """Command for `ChangeRights`: applies all changes, or none."""

    based_on: int
    changes: tuple[RightsChange, ...]

    def problem(self, directory: Directory) -> str | None:
        """Return why the command would be rejected now; None if it is valid."""
        if sum(change.size for change in self.changes) > RIGHTS_PER_MESSAGE_MAX:
            return f"a change has at most {RIGHTS_PER_MESSAGE_MAX} rules and limits"
        if self.based_on != rights_revision(directory):
            return RIGHTS_CHANGED
        roles_of = cache(partial(valid_roles, directory))
        problems = (_change_problem(directory, change, roles_of) for change in self.changes)
        return next(filter(None, problems), None) or self._excess(directory)

    def _excess(self, directory: Directory) -> str | None:
        stored, wanted = directory.entries(Kind.RULE), dict[bytes, bool]()
        for change in self.changes:
            wanted |= {_rule_row(change.label, rule): False for rule in change.remove}
            wanted |= {_rule_row(change.label, rule): True for rule in change.add}
        more = sum(is_wanted - (row in stored) for row, is_wanted in wanted.items())
        if len(stored) + more <= RULES_MAX:
            return None
        return f"a cluster has at most {RULES_MAX:,} rules: remove some, or use prefixes"

    def apply(self, directory: Directory) -> str | None:
        """Remove and add the rules, set the quotas, and raise the revision."""
        if problem := self.problem(directory):
            return problem
        revision = _raise_revision(directory)
        for change in self.changes:
            settings, before = settings_of(directory, change.label), directory.digest
            for rule in change.remove:
                directory.remove(Kind.RULE, _rule_row(change.label, rule))
            for rule in change.add:
                directory.put(Kind.RULE, _rule_row(change.label, rule), b"")
            if directory.digest != before:
                settings = replace(settings, rules_revision=revision)
            for each in change.quotas:
                quotas = settings.quotas.with_limit(each.kind, each.limit)
                settings = replace(settings, quotas=quotas)
            _store(directory, change.label, settings)
        return None


def _change_problem(
    directory: Directory, change: RightsChange, roles_of: Callable[[str], set[Role]]
) -> str | None:
    """Return why a change is invalid. What a revoked key has left behind can still be removed."""
    label = change.label
    if label == DEFAULT_LABEL:
        return "a rule needs a tenant's name" if change.add or change.remove else change.problem()
    if problem := name_problem(label, "key") or change.problem():
        return problem
    if not change.add and all(each.limit is None for each in change.quotas):
        return None
    if not (roles := roles_of(label)):
        return _unknown_key(label)
    if not change.add or Role.TENANT in roles:
        return None
    if problem := native_rules_problem(label, max(roles), change.add):
        return problem
    is_upgraded = directory.is_enabled(ClusterFeature.RELEASE_0_7)
    return None if is_upgraded else "a reader key has no rules until `corfu sequencer upgrade`"


class ChangeMark(DirectoryCommand, frozen=True):
    """Command for `MarkGateway`."""

    based_on: int
    label: str
    marked: bool

    def problem(self, directory: Directory) -> str | None:
        """Return why the command would be rejected now; None if it is valid."""
        if self.based_on != rights_revision(directory):
            return RIGHTS_CHANGED
        if problem := name_problem(self.label, "key"):
            return problem
        if not self.marked and settings_of(directory, self.label).is_gateway:
            return None
        if not (roles := valid_roles(directory, self.label)):
            return _unknown_key(self.label)
        if Role.WRITER in roles:
            return None
        return (
            f"{self.label} has the role {max(roles)}, and only a writer's key can have the gateway "
            "mark (an admin's key always counts as marked)"
        )

    def apply(self, directory: Directory) -> str | None:
        """Set or remove the mark, and raise the revision."""
        if problem := self.problem(directory):
            return problem
        _raise_revision(directory)
        settings = settings_of(directory, self.label)
        _store(directory, self.label, replace(settings, is_gateway=self.marked))
        return None
