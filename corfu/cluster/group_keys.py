"""The access key to which a consumer group belongs (rule `group-belongs-to-key`). No I/O.

A group belongs to the first key that joins it. Other reader keys need a rule to use it. The
leader applies this to native groups, and the gateways to Kafka groups and Pulsar subscriptions.

A key is identified by its label, which survives a rotation of the cluster key. A label without a
valid key counts as none, so that the group passes to the key that replaces a revoked one.
"""

from __future__ import annotations

import shlex

from corfu.keys import Role
from corfu.text.commands import command_text

PROMOTION_MEMBER = "corfu mirror promote"
"""The label of the member with which a promotion prepares a group. It does not take the group."""


def needs_group_rule(current: str | None, label: str, role: Role) -> bool:
    """Return True if a key may use a group only with a rule. Tenants have their own checks."""
    return role is Role.READER and current not in (None, label)


def other_key_text(group: str, current: str, label: str) -> str:
    """Return why a reader key may not use a group. Kafka's clients may choose any group name."""
    shown = group if group.isprintable() and len(group) < 250 else "NAME"
    allow = command_text("corfu key allow", label, options=f"--group {shlex.quote(shown)}")
    return (
        f"group {group[:249]!r} belongs to the key {current}, and {label} is another reader key: "
        f"use another group, or have an admin run `{allow}`"
    )
