"""A gateway's check of the key that uses a group. See `corfu.cluster.group_keys`."""

from __future__ import annotations

from corfu.client.log_client import LogClient
from corfu.cluster.group_keys import needs_group_rule, other_key_text
from corfu.cluster.rights import Operation, ResourceType
from corfu.errors import AccessError, NotMarkedError
from corfu.keys import Role

from .access import Principal


async def check_group_key(
    log: LogClient, principal: Principal, role: Role, group: str, stored: str | None
) -> str:
    """Check a client's use of a group, and return the label to store if the client joins it.

    It waits only if the group belongs to another key, and keys or rules have changed.

    Raises:
        AccessError: The client may not use the group. The denial has been counted.
        UnavailableError: The leader did not reply in time.
    """
    label, deadline = principal.label, log.internals.deadline(None)
    if stored is None or stored == label:
        return label
    if not await log.tenants.has_valid_key(stored, principal.revision, deadline):
        return label
    if needs_group_rule(stored, label, role) and not await _has_rule(log, principal, group):
        principal.record_denial(f"the group {group[:100]!r} of key {stored}")
        raise AccessError(other_key_text(group, stored, label))
    return stored


async def _has_rule(log: LogClient, principal: Principal, group: str) -> bool:
    try:
        rules = await log.tenants.all_rules(principal.revision, log.internals.deadline(None))
    except NotMarkedError as error:
        raise AccessError(f"group {group[:249]!r} belongs to another key, and {error}") from error
    own = rules.get(principal.label)
    return own is not None and own.allows(Operation.READ, ResourceType.GROUP, group)
