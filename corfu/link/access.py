"""Access control: key policy, required roles and denial messages. Needs no cipher library."""

from __future__ import annotations

import enum
from typing import NamedTuple

from msgspec import Struct

from corfu import messages
from corfu.keys import (
    OWN_NUMBER,
    ClusterKey,
    ClusterKeyId,
    KeyName,
    Role,
    cluster_key_of,
    key_name,
    role_of,
    show_key_name,
)
from corfu.messages import overloads
from corfu.messages.kinds import ROLES
from corfu.types import Address, RequestId


class KeyPolicy(Struct, frozen=True):
    """The keys that a server accepts and uses.

    Attributes:
        cluster_keys: All its cluster keys, oldest first, including revoked ones. At least one.
        preferred: The cluster key to try first with other servers; by default the newest.
        required: Whether plaintext is refused. If not, servers talk to each other in plaintext.
        revoked: Revoked key names and cluster key ids.
    """

    cluster_keys: tuple[ClusterKey, ...]
    preferred: ClusterKeyId | None = None
    required: bool = False
    revoked: frozenset[bytes] = frozenset()

    @property
    def outgoing_keys(self) -> list[KeyName]:
        """The unrevoked server keys, in the order in which to try them with other servers."""
        ids = [key.id for key in reversed(self.cluster_keys) if key.id not in self.revoked]
        ids.sort(key=lambda id_: id_ != self.preferred)
        return [key_name(id_, Role.SERVER, OWN_NUMBER) for id_ in ids]


class DenialReason(enum.IntEnum):
    """Why a server refuses all traffic from a peer."""

    NO_KEY = 1
    REVOKED = 2
    OLD_CLUSTER_KEY = 3
    UNKNOWN_CLUSTER_KEY = 4
    SERVER_WITHOUT_KEY = 5


class Denial(NamedTuple):
    """A server's refusal of one `request`, or of all if None. `certain`: see `DeniedError`."""

    server: Address
    text: str
    certain: bool
    request: RequestId | None = None


def denial(server: Address, why: DenialReason, name: KeyName | None = None) -> Denial:
    """Return a `Denial` whose text says why the named key is refused and what to do."""
    if name is None or why is DenialReason.NO_KEY:
        text = "requires a key: name its file in CORFU_KEY (`corfu key create` makes one)"
        return Denial(server, f"{server} {text}", True)
    key, source = f"the key {show_key_name(name)}", f"cluster key {cluster_key_of(name).hex()}"
    advice = "get a new one (`corfu key create`)"
    if role_of(name) is Role.SERVER:
        key, advice = "this server's key", "give all servers the same cluster.key"
    texts = {
        DenialReason.REVOKED: f"{key} was revoked: {advice}",
        DenialReason.OLD_CLUSTER_KEY: f"{key} is from {source}, which was revoked: {advice}",
        DenialReason.UNKNOWN_CLUSTER_KEY: (
            f"{server} does not know {key}, which is from an old cluster key or another "
            f"cluster: {advice}"
        ),
        DenialReason.SERVER_WITHOUT_KEY: (
            f"{server} runs without keys and cannot take {key}: start it with --key cluster.key"
            + ("" if role_of(name) is Role.SERVER else ", or use no key (unset CORFU_KEY)")
        ),
    }
    return Denial(server, texts[why], True)


ROLE_BY_FIELDS = frozenset(
    {messages.Fill, messages.FindStreams, messages.Scrub, messages.GroupHeartbeat}
)
"""Message types whose required role depends on their fields, not only on their kind."""


def role_needed(message: messages.Message) -> Role:
    """Return the lowest role that may send this message, given its fields."""
    if type(message) is messages.FindStreams and message.create:
        return Role.WRITER
    if type(message) is messages.GroupHeartbeat and message.name in messages.GATEWAY_GROUPS:
        return Role.WRITER
    if type(message) is messages.Scrub and (message.start or message.purge_until):
        return Role.ADMIN
    return ROLES[type(message)]


_ACTIONS: dict[type[messages.Message], str] = {
    messages.GetToken: "appending",
    messages.GetTokenIf: "appending",
    messages.GetStreamToken: "appending",
    messages.GetStreamTokenIf: "appending",
    messages.LockRows: "locking rows",
    messages.EnableFeatures: "enabling features",
    messages.CheckNotCopy: "appending",
    messages.ProtectCopies: "running a mirror",
    messages.ReleaseCopies: "promoting a mirror",
    messages.SkipOffsets: "promoting a mirror",
    messages.HoldForSubscriptions: "running a gateway",
    messages.ReleaseHold: "releasing a hold",
    messages.DropTable: "dropping a table",
    messages.ReleaseTable: "dropping a table",
    messages.AllowMixedWriters: "appending",
    messages.KeepHistory: "keeping a history",
    messages.ReportHistoryGap: "marking a history as incomplete",
    messages.CreateGuarded: "creating a table",
    messages.RelayAppendIf: "appending",
    messages.Write: "appending",
    messages.Fill: "filling",
    messages.FindStreams: "creating a stream",
    messages.CreateWithNativeHash: "creating a stream",
    messages.ShapeStreams: "running a gateway",
    overloads.EnableGateways: "running a gateway",
    messages.RemoveStreams: "removing the streams of deleted topics",
    overloads.EnableRemoval: "removing the streams of deleted topics",
    messages.GroupHeartbeat: "running a gateway",
    messages.Trim: "trimming",
    messages.SetGoal: "changing the cluster",
    messages.Transfer: "changing the leader",
    messages.Scrub: "starting a scrub",
    messages.SetRetention: "setting the retention",
    messages.SetArchive: "configuring the archive",
    overloads.SetIdleArchive: "configuring the archive",
    overloads.SetArchivePlacement: "configuring the archive",
    messages.SetStreamPolicy: "changing what a stream or table keeps",
    messages.DeleteStream: "deleting records",
    messages.AwaitDeletion: "deleting records",
    messages.DeleteGatewayStream: "deleting a Kinesis stream or Pulsar topic",
    messages.CheckPartitionDeletion: "deleting a topic's records",
    messages.RunPartitionDeletion: "deleting a topic's records",
    messages.SetTopicPolicies: "setting what a topic keeps",
    overloads.ActivateArchiveAsGateway: "setting what a topic keeps",
    messages.CreateGatewayStream: "creating a stream for Kinesis or Pulsar",
    messages.RemoveDeletedStreams: "removing the names of deleted streams",
    messages.ReleaseName: "creating a table",
    messages.SetGatewayPolicy: "changing what a Kinesis stream or Pulsar topic keeps",
    messages.RunArchive: "running the archive's policies",
    overloads.ActivateArchiveAsAdmin: "turning the archive on",
    overloads.EvictOffsets: "evicting records",
    overloads.EraseKeys: "erasing a record key",
    overloads.PurgeJournal: "purging erased records",
    overloads.ConfirmFilesDeleted: "purging erased records",
    messages.ReportPurge: "purging erased records",
    messages.AbandonArchiveFile: "abandoning an archive file",
    messages.ChooseArchiveCopies: "configuring the archive",
    messages.MoveArchive: "configuring the archive",
    messages.ReserveServerIds: "reserving server ids",
    messages.DeclareWiped: "declaring a server wiped",
    messages.CheckArchiveStore: "configuring the archive",
    messages.FindStoreFile: "configuring the archive",
    messages.ListArchiveFiles: "rebuilding the archive",
    messages.WriteArchiveFile: "rebuilding the archive",
    messages.LeaseArchiveFiles: "copying archive files",
    messages.ReadArchiveFile: "copying archive files",
    messages.ResetGroup: "moving a group's cursor",
    messages.RemoveGroup: "removing a group",
    messages.ListAllKeys: "listing the keys",
    messages.FindLogins: "running a gateway",
    messages.GetSigningKeys: "running a gateway",
    messages.ReportKinesisGateway: "running a gateway",
    messages.ReportCertificate: "running a gateway",
    messages.ReportLogins: "running a gateway",
    messages.ServiceHeartbeat: "running a gateway, a mirror or a backup",
    messages.AddService: "adding a service",
    messages.RemoveService: "removing a service",
    messages.ReportPulsarGateway: "running a gateway",
    messages.ListRights: "listing rights and quotas",
    messages.ChangeRights: "changing rights and quotas",
    overloads.EnableTenants: "changing rights and quotas",
    messages.MarkGateway: "changing a gateway mark",
    messages.CreateKey: "creating a key",
    messages.RequireKeys: "changing whether keys are required",
    messages.RevokeKey: "revoking a key",
}

_POSSESSIVES = {role: f"{'an' if role is Role.ADMIN else 'a'} {role}'s" for role in Role}


def action_of(message: type[messages.Message]) -> str:
    """Return what a request does, as the subject of an error message."""
    return _ACTIONS.get(message, f"the request {message.__name__}")


def role_text(message: type[messages.Message] | None, needed: Role, actual: Role) -> str:
    """Return the error message for a request that needs a higher role than the key has."""
    action = "this operation" if message is None else action_of(message)
    advice = "" if needed is Role.SERVER else f" (`corfu key create {needed} NAME` makes one)"
    return f"{action} takes {_POSSESSIVES[needed]} key, not {_POSSESSIVES[actual]}{advice}"
