"""The leader's checks of the keys that use consumer groups. See `corfu.cluster.group_keys`."""

from __future__ import annotations

from collections.abc import Callable

from corfu.cluster.features import ClusterFeature
from corfu.cluster.group_keys import PROMOTION_MEMBER, needs_group_rule, other_key_text
from corfu.cluster.rights import Operation, ResourceType, RuleSet
from corfu.errors import AccessError
from corfu.keys import KeyName, Role, role_of
from corfu.messages import (
    GATEWAY_GROUPS,
    MIRROR_GROUP_SUFFIX,
    QUEUE_GROUP_SUFFIX,
    ChangeGroupInputs,
    GroupHeartbeat,
    GroupId,
    GroupRefusal,
    OpenGroup,
)
from corfu.refusals import with_code
from corfu.sequencer.state.credentials import label_of, valid_roles
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.groups import GroupProblem, SetGroupKey, find_group, group_key_of
from corfu.sequencer.state.guarded_rows import done_table_of
from corfu.sequencer.state.tenants import rights_revision, rules_for
from corfu.types import RequestId

from .context import HandlerContext

GroupChange = OpenGroup | GroupHeartbeat | ChangeGroupInputs
"""The requests with which a reader key can set or advance a group's cursors."""

Refusal = tuple[GroupRefusal, str]


class GroupKeys:
    """Decides whether a key may use a group, and whether the group then belongs to it."""

    def __init__(self, core: HandlerContext) -> None:
        self.key_of_request: Callable[[RequestId], KeyName | None] = lambda _: None
        """Returns the key that authenticated a request. The process sets it."""
        self._core = core
        self._revision = -1
        self._rules: dict[str, RuleSet | None] = {}
        """The results of `_rules_of` at `_revision`. Finding them scans all keys and rules."""

    def check(self, message: GroupChange) -> Refusal | SetGroupKey | None:
        """Return a request's refusal, or the command that must precede it, or None."""
        directory, key = self._core.directory, self.key_of_request(message.request)
        if key is None or message.name in GATEWAY_GROUPS:
            return None
        if (label := label_of(directory, key)) is None:
            return None
        role, (group, _) = role_of(key), find_group(directory, message.name) or (None, ())
        if role is Role.READER and message.name.endswith(QUEUE_GROUP_SUFFIX):
            # The queue need not exist yet: its first worker would start at the group's cursors.
            return _denial(
                f"group {message.name!r} has the name of a queue's group, which takes a writer's "
                "key: use another group"
            )
        if role is Role.READER and group is not None and done_table_of(directory, group):
            return _denial(
                f"group {message.name!r} writes its progress, which takes a writer's key"
            )
        if not isinstance(message, OpenGroup) and message.group != group:
            # The handlers use the id, so it must be that of the group which is checked here.
            is_reader = role is Role.READER
            return (GroupRefusal.NO_GROUP, GroupProblem.NO_GROUP) if is_reader else None
        if _is_foreign_to_mirror(message):
            text = f"group {message.name!r} holds records for a mirror: use another group"
            return _denial(text) if role is Role.READER else None
        if group is None or not directory.is_enabled(ClusterFeature.RELEASE_0_7):
            return None
        current = stored = group_key_of(directory, group)
        if stored not in (None, label) and self._rules_of(stored) is None:
            current = None
        if current and needs_group_rule(current, label, role):
            rules = self._rules_of(label) or RuleSet()
            if not rules.allows(Operation.READ, ResourceType.GROUP, message.name):
                return _denial(other_key_text(message.name, current, label))
        if current or not isinstance(message, GroupHeartbeat):
            return None
        is_promotion = role is Role.ADMIN and message.label == PROMOTION_MEMBER
        return None if is_promotion else SetGroupKey(group, stored or "", label)

    def _rules_of(self, label: str) -> RuleSet | None:
        """Return the rules of a label; None if it has no valid key."""
        directory = self._core.directory
        if (revision := rights_revision(directory)) != self._revision:
            self._revision, self._rules = revision, {}
        if label not in self._rules:
            is_valid = valid_roles(directory, label)
            self._rules[label] = rules_for(directory, label) if is_valid else None
        return self._rules[label]


def done_table_problem(directory: Directory, group: GroupId) -> str | None:
    """Return why a group cannot begin to process exactly once: a reader has set its cursors."""
    label = group_key_of(directory, group)
    if label is None or valid_roles(directory, label) != {Role.READER}:
        return None
    return (
        f"the group belongs to the reader key {label}, and `process` would skip what that key has "
        "read: use another group, or have an admin drop this group or revoke that key"
    )


def _is_foreign_to_mirror(message: GroupChange) -> bool:
    """A stopped mirror needs its hold most, and may not have taken its group yet."""
    name = message.name.removesuffix(MIRROR_GROUP_SUFFIX)
    if name == message.name or not name.rpartition(".")[2].isdigit():
        return False
    is_mirror = isinstance(message, GroupHeartbeat) and message.label == "mirror"
    return not (is_mirror or isinstance(message, OpenGroup))


def _denial(text: str) -> Refusal:
    return GroupRefusal.MALFORMED, with_code(AccessError, text)
