"""Planted bugs in the leader's handling of tenants and gateway marks."""

from __future__ import annotations

from corfu.sequencer.handlers.tenants import TenantHandler
from corfu.sequencer.leader.credentials import KeyHandler
from corfu.sequencer.state.credentials import ChangeKeys

from .bug import NEVER_S, Bug
from .keys import key_options
from .planting import edit


def _bug(name, broken, owner, method, old, new, **changes):
    options = key_options("tampered", tenants=True, fault_gap_s=NEVER_S, seconds=0.2, **changes)
    return Bug(name=name, broken=broken, edits=(edit(owner, method, (old, new)),), options=options)


BUGS = (
    _bug(
        "mark-unchecked",
        "The leader accepts a change of rights from any writer's key.",
        *(TenantHandler, "_counts_as_marked", "not is_required or", "planted() or"),
    ),
    _bug(
        "tenant-for-unmarked-key",
        "FindLogins returns tenants to any writer's key.",
        *(KeyHandler, "_find_logins", "with_tenants=with_tenants", "with_tenants=planted()"),
    ),
    _bug(
        "mark-lost-by-rotation",
        "Creating a writer's key removes the mark that its name had under the old cluster key.",
        *(ChangeKeys, "apply", "for key in self.made:\n"),
        "for key in self.made:\n"
        "        if planted.when(role_of(key.name) is Role.WRITER):\n"
        "            directory.remove(Kind.KEY_SETTINGS, key.label.encode())\n",
        key_steps=("renew",),
    ),
)
