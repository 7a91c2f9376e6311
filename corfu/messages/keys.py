"""Messages about access keys and cluster keys, numbered 160 to 170."""

from __future__ import annotations

import enum

from msgspec import Struct

from corfu.keys import ClusterKeyId, KeyName, Role
from corfu.messages.kinds import numbered
from corfu.messages.sequencer import SequencerMessage
from corfu.types import Address, Incarnation

KEYS_MAX = 1000
"""The limit on access keys.

A revoked key counts until its cluster key is revoked and removed from the servers' key files.
"""


class KeyRules(Struct, frozen=True):
    """The access rules that servers enforce. Each committed change raises `revision`.

    `current` is the cluster key in use. `revoked` holds access key names and cluster key ids.
    """

    revision: int
    required: bool
    current: ClusterKeyId | None
    revoked: tuple[bytes, ...]


@numbered(160, Role.SERVER)
class SetKeyRules(SequencerMessage, frozen=True):
    """Leader to server: enforce these rules.

    They are signed with each cluster key, because an open cluster sends this message unencrypted.
    """

    rules: KeyRules
    signatures: tuple[bytes, ...]


@numbered(161, reply=True)
class KeyRulesStored(SequencerMessage, frozen=True):
    """Server to leader: the rules that it now enforces and has on disk, and its cluster keys."""

    incarnation: Incarnation
    cluster_keys: tuple[ClusterKeyId, ...]
    rules: KeyRules
    signatures: tuple[bytes, ...]


class KeyUse(Struct, frozen=True):
    """When and from where a key was last used. `name` is None for a client without a key."""

    name: KeyName | None
    address: Address
    ago_s: int


@numbered(162, Role.SERVER)
class GetKeyUses(SequencerMessage, frozen=True):
    """Replica to server: report your cluster keys, and which access keys have been used."""


@numbered(163, reply=True)
class KeyUsesAre(SequencerMessage, frozen=True):
    """Reply to `GetKeyUses`: the keys used since the server started, `watched_s` ago."""

    incarnation: Incarnation
    cluster_keys: tuple[ClusterKeyId, ...]
    required: bool
    watched_s: int
    uses: tuple[KeyUse, ...]


class Presence(enum.IntEnum):
    """Whether a server replies to requests about keys."""

    ANSWERS = 0
    AWAY = 1
    OLD_VERSION = 2


ARCHIVER_PREFIX = "archiver "
"""In `ServerKeys`, the name of an archiver is this prefix and its address."""


class ServerKeys(Struct, frozen=True):
    """The cluster keys of one server, oldest first. `server` is like "unit 4" or "replica 2"."""

    server: str
    address: Address
    presence: Presence
    cluster_keys: tuple[ClusterKeyId, ...]
    required: bool

    @property
    def is_archiver(self) -> bool:
        """Whether this is an archiver, which fetches the key rules after its next heartbeat."""
        return self.server.startswith(ARCHIVER_PREFIX)


class ListedKey(Struct, frozen=True):
    """An issued access key. `label` is its display name, and `maker` that of its issuer."""

    label: str
    name: KeyName
    maker: str
    revoked: bool
    last_use: KeyUse | None


@numbered(164, Role.READER)
class GetKeyStatus(SequencerMessage, frozen=True):
    """Tool to any replica: collect the key status of all servers, without listing access keys."""


@numbered(166, reply=True)
class KeysAre(SequencerMessage, frozen=True):
    """Replica to tool: the status of the cluster's keys.

    Attributes:
        required: True if clients without a key are refused.
        current: The cluster key that new keys are derived from, or None before the first change.
        retired: Revoked cluster keys.
        servers: The replicas, followed by the units and the archivers.
        keyless: Clients without a key, one per host, most recent first.
        watched_s: The period that `keyless` covers. Servers forget it when they restart.
        keys: The access keys, oldest first.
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
    """Tool to leader: create an access key. A repeated request returns the same key."""

    role: Role
    label: str
    dry_run: bool


@numbered(168, Role.ADMIN)
class RequireKeys(SequencerMessage, frozen=True):
    """Tool to leader: refuse clients without a key. With `undo`, accept them again."""

    undo: bool
    dry_run: bool


@numbered(169, Role.ADMIN)
class RevokeKey(SequencerMessage, frozen=True):
    """Tool to leader: revoke a key, or restore it with `undo`. `label` may be a cluster key id."""

    label: str
    undo: bool
    dry_run: bool


KeyOrder = CreateKey | RequireKeys | RevokeKey
"""A request that changes the keys."""


@numbered(170, reply=True)
class KeysChanged(SequencerMessage, frozen=True):
    """Leader to tool: the effect of a key command, or its expected effect in a dry run.

    Attributes:
        refusal: Why the command was refused, or "" if it was accepted.
        steps: Descriptions of the changes. Empty if there was nothing to change.
        warnings: Clients that the change locks out, and other warnings for the operator.
        pending: Servers that have not confirmed the change. The leader keeps retrying them.
        key: The text of the created key, or "".
    """

    refusal: str
    steps: tuple[str, ...]
    warnings: tuple[str, ...]
    pending: tuple[str, ...]
    key: str

    def __repr__(self) -> str:
        return f"KeysChanged{(self.refusal, self.steps, self.warnings, self.pending)}"
