"""`corfu key allow`, `quota`, `show` and `gateway`: rules, quotas and gateway marks."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import click
from msgspec.structs import asdict

from corfu.client.directory.keys import KeyAdmin, checked_label
from corfu.cluster.rights import (
    DEFAULT_LABEL,
    QUOTA_MAX,
    KeyRights,
    Operation,
    QuotaChange,
    QuotaKind,
    Quotas,
    ResourceType,
    RightsChange,
    Rule,
    RuleSet,
    native_rules_problem,
    quotas_in_force,
)
from corfu.errors import UsageError
from corfu.keys import Role, role_of
from corfu.messages import KeysAre
from corfu.text.display import size_text
from corfu.tools.cli.common.arguments import SIZE
from corfu.tools.cli.common.common_options import CommonOptions, common_options, dry_run_option
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import Command, require_role, warn
from corfu.tools.cli.common.tables import counted, name_cell, plain_table, table_console
from corfu.tools.cli.reports.key_status import key_state

from .key_requests import REPEAT_ADVICE, apply_as_admin, ask_as_admin, plan_text

_UNSET = "none"

_RULE_OPTIONS: dict[str, tuple[Operation, tuple[ResourceType, ...], str]] = {
    "own": (
        Operation.ALL,
        (ResourceType.TOPIC, ResourceType.GROUP, ResourceType.TRANSACTIONAL_ID),
        "Allow everything on these topics, groups and transactional ids.",
    ),
    "read": (Operation.READ, (ResourceType.TOPIC,), "Allow reading these topics."),
    "write": (Operation.WRITE, (ResourceType.TOPIC,), "Allow writing to these topics."),
    "group": (Operation.READ, (ResourceType.GROUP,), "Allow joining these groups, and commits."),
    "transactional_id": (
        Operation.WRITE,
        (ResourceType.TRANSACTIONAL_ID,),
        "Allow transactions with these ids.",
    ),
}
"""The operation, resource types and help text of each option that takes patterns."""


def rule_option(name: str) -> Callable[[Command], Command]:
    """Return one of the options that take patterns."""
    flag, text = f"--{name.replace('_', '-')}", _RULE_OPTIONS[name][2]
    return click.option(flag, multiple=True, metavar="PATTERN", help=f"{text} Repeatable.")


def rules_of_options(patterns: Mapping[str, Sequence[str]]) -> tuple[Rule, ...]:
    """Return the rules for the patterns of each option. Raises UsageError for an invalid one."""
    rules = []
    for name, given in patterns.items():
        operation, resource_types, _ = _RULE_OPTIONS[name]
        rules += [Rule.of_pattern(kind, p, operation) for p in given for kind in resource_types]
    for rule in rules:
        if "*" in rule.pattern[:-1]:
            raise UsageError(f"the pattern {rule.pattern!r} has a * before its end: use PREFIX*")
        if problem := rule.problem():
            raise UsageError(problem)
    return tuple(dict.fromkeys(rules))


@dataclass(frozen=True, slots=True)
class KeyDirectory:
    """The cluster's keys, and what is stored for their names."""

    keys: KeysAre
    rights: Mapping[str, KeyRights]

    @classmethod
    async def read(cls, admin: KeyAdmin, deadline: float) -> KeyDirectory:
        """Ask the leader for both."""
        return cls(await admin.list(deadline), await admin.tenants.rights(deadline))

    def of(self, label: str) -> KeyRights:
        """Return what is stored for a name, which may be followed by `@` and a cluster key's id."""
        name = label.partition("@")[0]
        return self.rights.get(name, KeyRights(name))

    def role_and_state(self, label: str) -> tuple[Role | None, str]:
        """Return the role and state of the newest key with a name, preferring unrevoked keys."""
        named = [each for each in self.keys.keys if each.label == label]
        if not named:
            return None, "revoked"
        newest = [each for each in named if not each.revoked][-1:] or named[-1:]
        return role_of(newest[0].name), key_state(newest[0], self.keys)

    def require(self, label: str) -> Role | None:
        """Return a name's role. Raises CommandError if it has neither a key nor stored rights."""
        role, _ = self.role_and_state(label)
        if role is None and label not in self.rights:
            raise CommandError(f"there is no key {label!r}: see `corfu key ls`", Status.NO)
        return role

    def require_valid(self, label: str) -> Role:
        """Return the role of a name's unrevoked key. Raises CommandError if there is none."""
        role = self.require(label)
        if role is None or self.role_and_state(label)[1] == "revoked":
            raise CommandError(f"the key {label} is revoked: create it again first", Status.NO)
        return role

    def quotas(self, label: str) -> Quotas:
        """Return the limits in force for a name."""
        is_tenant = self.role_and_state(label)[0] is Role.TENANT
        own, defaults = self.of(label).quotas, self.of(DEFAULT_LABEL).quotas
        return quotas_in_force(own, defaults, is_tenant=is_tenant)


def _read(opts: CommonOptions) -> KeyDirectory:
    require_role(Role.ADMIN, "managing rights, quotas and gateway marks")
    return ask_as_admin(opts, KeyDirectory.read)


def _carry_out(
    opts: CommonOptions,
    steps: Sequence[str],
    change: Callable[[KeyAdmin, float], Awaitable[object]],
    warnings: Sequence[str] = (),
) -> None:
    """Apply a change unless it is a dry run or has no steps, and print the result."""
    if steps and not opts.dry_run:
        apply_as_admin(opts, change, REPEAT_ADVICE)
    if opts.as_json:
        click.echo(json.dumps({"dry_run": opts.dry_run, "steps": steps, "warnings": warnings}))
    elif opts.dry_run:
        click.echo(plan_text(steps, warnings))
    else:
        click.echo("\n".join(f"done: {step}" for step in steps) or "nothing to change")
        for warning in warnings:
            warn(warning)


def _change_rights(opts: CommonOptions, change: RightsChange, warnings: Sequence[str] = ()) -> None:
    async def apply(admin: KeyAdmin, deadline: float) -> None:
        await admin.tenants.change_in_parts(change, deadline)

    steps = [f"{change.label or 'default'}: {step}" for step in change.steps()]
    _carry_out(opts, steps, apply, warnings)


@click.command(
    epilog="""\
\b
Examples:
  corfu key allow shop --own 'shop.*'                      everything with this prefix
  corfu key allow shop --read prices --group 'reports.*'   consume another team's topic
  corfu key allow reports --group billing                  share a group with a reader key
  corfu key allow shop --write audit
  corfu key allow shop --write audit --remove
  corfu key allow shop --remove --all

A PATTERN is a name, a prefix followed by *, or * for all names. Whatever no rule allows is denied.
Gateways apply a change within two seconds. Kafka's kafka-acls can set other operations.
"""
)
@click.argument("name")
@rule_option("own")
@rule_option("read")
@rule_option("write")
@rule_option("group")
@rule_option("transactional_id")
@click.option("--remove", is_flag=True, help="Remove these rules instead of adding them.")
@click.option("--all", "every", is_flag=True, help="With --remove: remove all the tenant's rules.")
@dry_run_option
@common_options
def allow(name: str, remove: bool, every: bool, opts: CommonOptions, **options: Any) -> None:
    """Allow a tenant to use topics and groups, or a reader to use another key's groups."""
    rules = rules_of_options({each: options.pop(each) for each in _RULE_OPTIONS})
    if every == bool(rules) or every > remove:
        flags = ", ".join(f"--{each.replace('_', '-')}" for each in _RULE_OPTIONS)
        raise click.UsageError(f"give at least one of {flags}; or give only --remove --all")
    name = checked_label(name)
    found = _read(opts)
    stored = dict.fromkeys(found.of(name).rules)
    if remove:
        found.require(name)
        removed = tuple(stored if every else (rule for rule in rules if rule in stored))
        left = RuleSet(stored.keys() - removed)
        _change_rights(opts, RightsChange(name, remove=removed), _removal_warnings(rules, left))
        return
    role = found.require_valid(name)
    if role is not Role.TENANT and (problem := native_rules_problem(name, role, rules)):
        raise CommandError(problem, Status.NO)
    _change_rights(opts, RightsChange(name, tuple(r for r in rules if r not in stored)))


def _removal_warnings(wanted_gone: Sequence[Rule], left: RuleSet) -> list[str]:
    return [
        f"another rule still allows {rule}: see corfu key show"
        for rule in wanted_gone
        if left.allows(rule.operation, rule.resource_type, rule.name)
    ]


class _Limit(click.ParamType[int | str]):
    """Parameter type for a quota: a value of another type, or `none`."""

    def __init__(self, amount: click.ParamType[int]) -> None:
        self.name = amount.name
        self._amount = amount

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> int | str:
        """Parse the argument."""
        if value == "0" and self._amount is SIZE:
            self.fail(f"a rate cannot be 0: use {_UNSET} to unset it", param, ctx)
        return _UNSET if value == _UNSET else self._amount.convert(value, param, ctx)


@click.command(
    epilog="""\
\b
Examples:
  corfu key quota shop --produce 10M --fetch 50M --partitions 500
  corfu key quota shop --fetch none          unset: the default applies again
  corfu key quota --default --produce 1M     for every key without a quota of its own

Rates are bytes per second on each gateway. A client that exceeds one is delayed, not refused. They
apply to any key that logs in at a gateway, and never to native clients. Only tenants have a limit
on partitions: 1,000 by default.
"""
)
@click.argument("name", required=False)
@click.option("--default", "is_default", is_flag=True, help="Set the defaults, not a key's quotas.")
@click.option("--produce", type=_Limit(SIZE), metavar="SIZE|none", help="Limit the produce rate.")
@click.option("--fetch", type=_Limit(SIZE), metavar="SIZE|none", help="Limit the fetch rate.")
@click.option(
    "--partitions",
    type=_Limit(click.IntRange(0, QUOTA_MAX)),
    metavar="N|none",
    help="Limit the partitions of the topics that a tenant may create.",
)
@dry_run_option
@common_options
def quota(name: str | None, is_default: bool, opts: CommonOptions, **options: Any) -> None:
    """Limit a key's produce and fetch rates at gateways, and a tenant's partitions."""
    given = {kind: value for kind in QuotaKind if (value := options.pop(str(kind))) is not None}
    if (name is None) != is_default:
        raise click.UsageError("give either a key's NAME or --default")
    if not given:
        raise click.UsageError("give --produce, --fetch or --partitions; corfu key show lists them")
    limits = [QuotaChange(kind, None if v == _UNSET else v) for kind, v in given.items()]
    if problem := next(filter(None, (each.problem() for each in limits)), None):
        raise UsageError(problem)
    label = DEFAULT_LABEL if name is None else checked_label(name)
    found = _read(opts)
    if name is not None:
        _check_quota_holder(found, name, limits)
    own = found.of(label).quotas
    changed = tuple(each for each in limits if each.limit != own.of(each.kind))
    _change_rights(opts, RightsChange(label, quotas=changed))


def _check_quota_holder(found: KeyDirectory, name: str, limits: Sequence[QuotaChange]) -> None:
    kinds = {each.kind for each in limits if each.limit is not None}
    role = found.require_valid(name) if kinds else found.require(name)
    if QuotaKind.PARTITIONS in kinds and role is not Role.TENANT:
        raise CommandError(
            f"{name} has the role {role}, and only tenants have a limit on partitions", Status.NO
        )


@click.command(
    epilog="""\
\b
Examples:
  corfu key show shop
  corfu key show              every name that has rules, quotas or the gateway mark
  corfu key show shop -o json
"""
)
@click.argument("name", required=False)
@common_options
def show(name: str | None, opts: CommonOptions) -> None:
    """Show a key's role, quotas and rules."""
    labels = [] if name is None else [checked_label(name)]
    found = _read(opts)
    if name is None:
        tenants = (e for e in found.keys.keys if role_of(e.name) is Role.TENANT and not e.revoked)
        names = {*found.rights, *(each.label.partition("@")[0] for each in tenants)}
        labels = sorted(names - {DEFAULT_LABEL})
    else:
        found.require(name)
    defaults = found.of(DEFAULT_LABEL).quotas
    if opts.as_json:
        keys = [_key_json(found, label) for label in labels]
        click.echo(json.dumps(keys[0] if name else {"defaults": asdict(defaults), "keys": keys}))
        return
    if name is None:
        click.echo(f"default quotas: {_quotas_text(defaults, defaults)}")
    for label in labels:
        _print_key(found, label, is_first=name is not None)


def _has_mark(found: KeyDirectory, label: str) -> bool:
    return found.of(label).is_gateway and found.role_and_state(label)[0] in (Role.WRITER, None)


def _key_json(found: KeyDirectory, label: str) -> dict[str, object]:
    role, state = found.role_and_state(label)
    return {
        "name": label,
        "role": None if role is None else str(role),
        "state": state,
        "gateway": _has_mark(found, label),
        "quotas": asdict(found.quotas(label)),
        "own_quotas": asdict(found.of(label).quotas),
        "rules": [
            {
                "resource_type": str(rule.resource_type),
                "name": rule.name,
                "prefixed": rule.prefixed,
                "operation": str(rule.operation),
            }
            for rule in sorted(found.of(label).rules)
        ],
    }


def _quotas_text(in_force: Quotas, own: Quotas) -> str:
    parts = [
        f"{kind} {f'{limit:,}' if kind is QuotaKind.PARTITIONS else f'{size_text(limit)}/s'}"
        + " (default)" * (own.of(kind) is None)
        for kind in QuotaKind
        if (limit := in_force.of(kind)) is not None
    ]
    return ", ".join(parts) or "none"


def _print_key(found: KeyDirectory, label: str, *, is_first: bool) -> None:
    (role, state), rights = found.role_and_state(label), found.of(label)
    facts = ["no key" if role is None else f"{role} key", state]
    facts += ["has the gateway mark"] * _has_mark(found, label)
    click.echo(("" if is_first else "\n") + f"{label}: {', '.join(facts)}")
    click.echo(f"quotas: {_quotas_text(found.quotas(label), rights.quotas)}")
    if role not in (Role.TENANT, None) and not (role is Role.READER and rights.rules):
        click.echo("rules: none apply, because a native key is trusted with the whole log")
    elif not rights.rules:
        click.echo("rules: none, so everything is denied (see corfu key allow)")
    else:
        click.echo(f"{counted(len(rights.rules), 'rule')}:")
        operations: dict[tuple[ResourceType, str], list[str]] = {}
        for rule in sorted(rights.rules):
            operations.setdefault((rule.resource_type, rule.pattern), []).append(
                str(rule.operation)
            )
        table = plain_table("resource", "pattern", "operations")
        for (resource_type, pattern), names in operations.items():
            table.add_row(str(resource_type), name_cell(pattern), ", ".join(names))
        table_console().print(table, emoji=False)


@click.group(
    epilog="""\
\b
Examples:
  corfu key create writer gateway --file gateway.key
  corfu key gateway add gateway
  corfu key gateway ls

A gateway needs the mark to admit tenants, to change rights for an admin, to set what topics keep in
the archive, and to free the names of deleted topics. An admin's key always counts as marked.
"""
)
def gateway() -> None:
    """Mark the writer keys that gateways use."""


def _set_mark(name: str, opts: CommonOptions, *, marked: bool) -> None:
    name = checked_label(name)
    found = _read(opts)
    role = found.require_valid(name) if marked else found.require(name)
    if marked and role is not Role.WRITER:
        why = "an admin's key always counts as marked" if role is Role.ADMIN else "use a writer's"
        raise CommandError(f"{name} has the role {role} and cannot be marked: {why}", Status.NO)
    step = f"{name}: {'set' if marked else 'remove'} the gateway mark"
    steps = [step] * (found.of(name).is_gateway != marked)
    warnings = ["gateways with this key disconnect their tenants"] * bool(
        steps and not marked and any(role_of(e.name) is Role.TENANT for e in found.keys.keys)
    )
    _carry_out(
        opts,
        steps,
        lambda admin, deadline: admin.tenants.mark_gateway(name, deadline, marked=marked),
        warnings,
    )


@gateway.command(
    epilog="""\
\b
Examples:
  corfu key gateway add gateway

Running gateways need no restart. The mark stays with the name when the key is created again.
"""
)
@click.argument("name")
@dry_run_option
@common_options
def add(name: str, opts: CommonOptions) -> None:
    """Give a writer's key the gateway mark."""
    _set_mark(name, opts, marked=True)


@gateway.command(
    epilog="""\
\b
Examples:
  corfu key gateway rm gateway
"""
)
@click.argument("name")
@dry_run_option
@common_options
def rm(name: str, opts: CommonOptions) -> None:
    """Remove the gateway mark. The key remains a writer's."""
    _set_mark(name, opts, marked=False)


@gateway.command(
    epilog="""\
\b
Examples:
  corfu key gateway ls
  corfu key gateway ls -o json
"""
)
@common_options
def ls(opts: CommonOptions) -> None:
    """List the names that have the gateway mark."""
    found = _read(opts)
    marked = sorted(label for label in found.rights if _has_mark(found, label))
    states = {label: found.role_and_state(label)[1] for label in marked}
    if opts.as_json:
        listed = [{"name": label, "state": state} for label, state in states.items()]
        click.echo(json.dumps({"gateways": listed}))
    elif not states:
        click.echo("no key has the gateway mark: see corfu key gateway add")
    else:
        table = plain_table("name", "state")
        for row in states.items():
            table.add_row(*row)
        table_console().print(table, emoji=False)
