"""The access key to which a consumer group belongs (rule `group-belongs-to-key`). No I/O.

A group belongs to the first key that consumes from it. Other reader keys need a rule to use it. The
leader applies this to native groups, and the gateways to Kafka groups and Pulsar subscriptions.

A key is identified by its label, which survives a rotation of the cluster key. A label without a
valid key counts as none, so that the group passes to the key that replaces a revoked one.
"""

from __future__ import annotations

import enum
import shlex
from typing import assert_never

from corfu.keys import Role
from corfu.text.commands import command_text


class GroupUse(enum.Enum):
    """What a request does with a group."""

    JOIN = enum.auto()
    """It makes its sender a member, which may never consume."""
    CONSUME = enum.auto()
    RESET = enum.auto()
    """It moves the group's position without consuming."""


def group_key_after(current: str | None, label: str, role: Role, use: GroupUse) -> str | None:
    """Return the label to which a group belongs after a permitted request of the key `label`.

    Admins prepare groups for programs that have other keys. An admin's key therefore takes a group
    only by consuming, and gives it up by a reset.
    """
    is_admin = role >= Role.ADMIN
    match use:
        case GroupUse.JOIN:
            return current if is_admin else current or label
        case GroupUse.CONSUME:
            return current or label
        case GroupUse.RESET:
            return None if is_admin and current == label else current
        case _:
            assert_never(use)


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
