"""What tools and servers say about keys. Their numbers are 160 to 189."""

from __future__ import annotations

import enum

from msgspec import Struct

from corfu.keys import ClusterKeyId, KeyName, Role
from corfu.messages.kinds import numbered
from corfu.messages.sequencer import SequencerMessage
from corfu.types import Address, Incarnation

KEYS_MAX = 1000
"""Revoked keys count until their cluster key is revoked and gone from the servers' files."""


class KeyRules(Struct, frozen=True):
    """Whom servers let in. Each change that the replicas agree on has a higher `revision`.

    `current` is the cluster key in use; `revoked` holds key names, and ids of cluster keys.
    """

    revision: int
    required: bool
    current: ClusterKeyId | None
    revoked: tuple[bytes, ...]


@numbered(160, Role.SERVER)
class SetKeyRules(SequencerMessage, frozen=True):
    """Leader to server. Signed under each cluster key, because an open cluster sends it plainly."""

    rules: KeyRules
    signatures: tuple[bytes, ...]


@numbered(161, reply=True)
class KeyRulesStored(SequencerMessage, frozen=True):
    """Server to leader: the rules that it now follows and has on disk, and its cluster keys."""

    incarnation: Incarnation
    cluster_keys: tuple[ClusterKeyId, ...]
    rules: KeyRules
    signatures: tuple[bytes, ...]


class KeyUse(Struct, frozen=True):
    """When and where a key was last heard; `name` is None for a program without one."""

    name: KeyName | None
    address: Address
    ago_s: int


@numbered(162, Role.SERVER)
class GetKeyUses(SequencerMessage, frozen=True):
    """Replica to server: which cluster keys do you have, and whom have you heard?"""


@numbered(163, reply=True)
class KeyUsesAre(SequencerMessage, frozen=True):
    """Server to replica: whom it has heard since it started, `watched_s` ago."""

    incarnation: Incarnation
    cluster_keys: tuple[ClusterKeyId, ...]
    required: bool
    watched_s: int
    uses: tuple[KeyUse, ...]


class Presence(enum.IntEnum):
    """How a server answers questions about keys."""

    ANSWERS = 0
    AWAY = 1
    OLD_VERSION = 2


class ServerKeys(Struct, frozen=True):
    """Which cluster keys a server has, oldest first. `server` reads "unit 4" or "replica 2"."""

    server: str
    address: Address
    presence: Presence
    cluster_keys: tuple[ClusterKeyId, ...]
    required: bool


class ListedKey(Struct, frozen=True):
    """A key that was made. `label` is its name for people, `maker` that of the key that made it."""

    label: str
    name: KeyName
    maker: str
    revoked: bool
    last_use: KeyUse | None


@numbered(164, Role.READER)
class GetKeyStatus(SequencerMessage, frozen=True):
    """Tool to any replica, which asks all servers. The answer lists no keys."""


@numbered(165, Role.ADMIN)
class ListKeys(SequencerMessage, frozen=True):
    """Tool to leader: the same, with the keys."""


@numbered(166, reply=True)
class KeysAre(SequencerMessage, frozen=True):
    """Replica to tool: the state of the cluster's keys.

    Attributes:
        required: Whether programs without a key are refused.
        current: The cluster key that new keys are derived from; None before the first order.
        retired: Revoked cluster keys.
        servers: Replicas, then units.
        keyless: Programs without a key, one for each host, the most recent first.
        watched_s: How far back that goes: servers forget it when they restart.
        keys: Oldest first.
    """

    required: bool
    current: ClusterKeyId | None
    retired: tuple[ClusterKeyId, ...]
    servers: tuple[ServerKeys, ...]
    keyless: tuple[KeyUse, ...]
    watched_s: int
    keys: tuple[ListedKey, ...]


@numbered(167, Role.ADMIN)
class CreateKey(SequencerMessage, frozen=True):
    """Tool to leader: make a key. The same request again gets the same key."""

    role: Role
    label: str
    dry_run: bool


@numbered(168, Role.ADMIN)
class RequireKeys(SequencerMessage, frozen=True):
    """Tool to leader: refuse programs without a key; with `undo`, let them in again."""

    undo: bool
    dry_run: bool


@numbered(169, Role.ADMIN)
class RevokeKey(SequencerMessage, frozen=True):
    """Tool to leader: refuse a key, or accept it again. `label` may be a cluster key's id."""

    label: str
    undo: bool
    dry_run: bool


@numbered(170, reply=True)
class KeysChanged(SequencerMessage, frozen=True):
    """Leader to tool: what an order did, or in a dry run would do.

    Attributes:
        refusal: Why nothing was done; "" if the order was accepted.
        steps: What changes, in words; none if all was as ordered already.
        warnings: Whom it locks out, and what else the operator should know.
        pending: Servers that have not confirmed it yet. The leader keeps telling them.
        key: The text of the key that was made; else "".
    """

    refusal: str
    steps: tuple[str, ...]
    warnings: tuple[str, ...]
    pending: tuple[str, ...]
    key: str

    def __repr__(self) -> str:
        return f"KeysChanged{(self.refusal, self.steps, self.warnings, self.pending)}"
