"""Key administration requests to the sequencer, used by the command-line tools."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from corfu.client.directory.client import DirectoryClient, checked_name
from corfu.client.directory.tenants import TenantClient
from corfu.errors import UnavailableError, UsageError
from corfu.keys import TEXT_PREFIX, Role
from corfu.messages import (
    CreateKey,
    GetKeyStatus,
    KeyOrder,
    KeysAre,
    KeysChanged,
    ListAllKeys,
    Message,
    RequireKeys,
    RevokeKey,
)
from corfu.ports import Network, ask_or_none
from corfu.types import Address

if TYPE_CHECKING:
    from corfu.client.cluster import Cluster

_ANSWER_S = 2.5
"""Time allowed for the leader to contact all servers before another replica is tried."""


async def key_status(network: Network, replica: Address, budget_s: float) -> KeysAre | None:
    """Return a replica's key status, or None if it does not reply."""
    reply = await ask_or_none(network, replica, GetKeyStatus(network.new_request()), budget_s)
    return reply if isinstance(reply, KeysAre) else None


def checked_label(label: str) -> str:
    """Return `label` if it is a valid name for a key, or raise UsageError."""
    if TEXT_PREFIX in label:
        # Sending it would put the secret in the leader's log.
        raise UsageError("give a key's name, not its text: `corfu key ls` lists the names")
    return checked_name(label, "key")


class KeyAdmin:
    """Lists, creates, requires and revokes access keys. Needs the admin role.

    Each method raises UsageError if the leader refuses, and UnavailableError if no leader replies
    before `deadline`. In the second case the command may still have been executed.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._new_request = cluster.endpoint.new_request
        self.tenants = TenantClient(cluster, DirectoryClient(cluster))

    async def list(self, deadline: float) -> KeysAre:
        """Return all keys, and the key status of each server."""
        reply = await self._ask(ListAllKeys(self._new_request()), deadline, "list the keys")
        if not isinstance(reply, KeysAre):
            raise UnavailableError(f"list the keys: the leader answered {type(reply).__name__}")
        return reply

    async def create(
        self, role: Role, label: str, deadline: float, *, dry_run: bool = False
    ) -> KeysChanged:
        """Create a key. The reply's `key` field holds its text."""
        command = CreateKey(self._new_request(), role, checked_label(label), dry_run)
        return await self._execute(command, deadline, "create the key")

    async def require(
        self, deadline: float, *, undo: bool = False, dry_run: bool = False
    ) -> KeysChanged:
        """Make all servers refuse clients without a key. With `undo`, admit them again."""
        command = RequireKeys(self._new_request(), undo, dry_run)
        return await self._execute(
            command, deadline, "open the cluster" if undo else "require keys"
        )

    async def revoke(
        self, label: str, deadline: float, *, undo: bool = False, dry_run: bool = False
    ) -> KeysChanged:
        """Revoke an access key, or a cluster key given by its id. With `undo`, restore it."""
        command = RevokeKey(
            self._new_request(), "@".join(map(checked_label, label.split("@", 1))), undo, dry_run
        )
        return await self._execute(
            command, deadline, "restore the key" if undo else "revoke the key"
        )

    async def _execute(self, command: KeyOrder, deadline: float, doing: str) -> KeysChanged:
        """Send an order only if the leader is going to record it: rule `key-orders-count-once`.

        Before a cluster's first key rules, the leader records neither a refused order nor one that
        changes nothing. A delayed copy of such an order could take effect later.
        """
        if not command.dry_run:
            dry_run = replace(command, request=self._new_request(), dry_run=True)
            preview = await self._send(dry_run, deadline, doing)
            if not preview.steps and not await self._has_rules(deadline, doing):
                return preview
        return await self._send(command, deadline, doing)

    async def _has_rules(self, deadline: float, doing: str) -> bool:
        status = await self._ask(GetKeyStatus(self._new_request()), deadline, doing)
        return isinstance(status, KeysAre) and status.current is not None

    async def _send(self, command: KeyOrder, deadline: float, doing: str) -> KeysChanged:
        reply = await self._ask(command, deadline, doing, changes=not command.dry_run)
        if not isinstance(reply, KeysChanged):
            raise UnavailableError(f"{doing}: the leader answered {type(reply).__name__}")
        if reply.refusal:
            raise UsageError(reply.refusal)
        return reply

    async def _ask(
        self, message: Message, deadline: float, doing: str, *, changes: bool = False
    ) -> Message:
        try:
            return await self._cluster.ask_until_ready(message, deadline, doing, _ANSWER_S)
        except UnavailableError as error:
            if not changes:
                raise
            raise UnavailableError(str(error), "unknown") from error
