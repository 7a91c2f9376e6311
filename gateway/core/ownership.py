"""The rules for who owns a stream, sets its retention and deletes its records. No I/O.

All gateways decide by these rules, and docs/clients/sharing-streams.md has the resulting table. The
owner is the interface that has created the stream. It is derived from the stream's policy, its
shape and the catalogs of Kinesis and Pulsar, so the streams of earlier releases have one too.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import NamedTuple

from msgspec import Struct

from corfu.errors import UsageError
from corfu.messages import KeyHash, PolicyOwner, Retention, Shape, StreamPolicy, StreamState
from corfu.types import StreamId

from .catalog_entries import CatalogEntry, Interface

_RETENTION_REQUESTS = {
    Interface.NATIVE: "",
    Interface.KAFKA: "the topic's configs or ",
    Interface.KINESIS: "Kinesis's retention period or ",
    Interface.PULSAR: "Pulsar's admin API or ",
}


class RetentionRefusedError(UsageError):
    """An interface may not change the retention of a stream."""


class Limits(NamedTuple):
    """The age and the size beyond which a stream's records are deleted; 0 for no limit."""

    time_s: int = 0
    size_bytes: int = 0


class Actor(NamedTuple):
    """The source of a request.

    Attributes:
        interface: The protocol of the request.
        has_admin_key: Whether the gateway has an admin's key, or the cluster has no keys.
        is_admin: Whether the client is an admin.
    """

    interface: Interface
    has_admin_key: bool
    is_admin: bool


class RetentionRight(enum.Enum):
    """The effect that an actor's retention has on a stream."""

    ENFORCED = enum.auto()
    MINIMUM = enum.auto()
    """It deletes nothing: the archive is off, or the stream's policy needs an admin."""
    NONE = enum.auto()


def limits_in_force(state: StreamState | None, retention: Retention) -> Limits:
    """Return the limits that apply to a stream, given the log's retention."""
    of_log = Limits(retention.time_s, retention.size_bytes)
    if state is None or state.policy.inherits:
        return of_log
    own = Limits(state.policy.time_s, state.policy.size_bytes)
    if state.owner is not PolicyOwner.UNADOPTED:
        return own
    # A record is deleted only when both the configs and the log's retention allow that.
    return Limits(*(min(pair) and max(pair) for pair in zip(own, of_log, strict=True)))


class StreamOwnership(Struct, frozen=True):
    """What the cluster stores about a stream's name, and the rights that follow from it.

    Attributes:
        name: The stream's name.
        id: Its id; None if the directory has no such stream.
        state: Its policy; None if it is missing or the archive is off.
        shape: Its partitions, if a Kafka gateway has set them.
        entries: Its rows in the catalogs of Kinesis and Pulsar.
    """

    name: str
    id: StreamId | None
    state: StreamState | None
    shape: Shape | None
    entries: Mapping[Interface, CatalogEntry]

    @property
    def owner(self) -> Interface:
        """The interface that has created the stream, or Kafka if an admin has adopted its topic."""
        if self.state is not None and self.state.owner is PolicyOwner.TOPIC:
            return Interface.KAFKA
        if creators := self._creators():
            # If two gateways have created it at the same time, neither may delete its records.
            return creators[0] if len(creators) == 1 else Interface.NATIVE
        is_topic = self.shape is not None and self.shape.hash is not KeyHash.NATIVE
        return Interface.KAFKA if is_topic else Interface.NATIVE

    @property
    def is_free(self) -> bool:
        """Whether the stream is missing or deleted, and no protocol still owns its name."""
        is_absent = self.id is None or (self.state is not None and self.state.is_hidden)
        return is_absent and self.owner is Interface.NATIVE and not self._creators()

    def is_owned_after_creation(self, interface: Interface) -> bool:
        """Return True if Kinesis or Pulsar becomes the owner by creating this name."""
        if self.is_free:
            return True
        entry, state = self.entries.get(interface), self.state
        # A stream that is visible after a deletion has the records of another interface.
        is_reused = state is not None and state.version > 0 and state.start > 0
        was_owner = entry is not None and entry.is_managed
        return was_owner and not is_reused and self.owner is Interface.NATIVE

    def retention_right(self, actor: Actor) -> RetentionRight:
        """Return the effect that a retention from this actor would have."""
        if actor.interface is Interface.KAFKA:
            return self._right_of_configs()
        if actor.interface is not self.owner:
            return RetentionRight.NONE
        match None if self.state is None else self.state.owner:
            case PolicyOwner.GATEWAY:
                return RetentionRight.ENFORCED
            case PolicyOwner.NOBODY if actor.has_admin_key:
                return RetentionRight.ENFORCED
            case PolicyOwner.NOBODY | None:
                return RetentionRight.MINIMUM
            case PolicyOwner.ADMIN if actor.has_admin_key and actor.is_admin:
                # A Kinesis client sees only a period, and would replace the rest unknowingly.
                is_visible = actor.interface is Interface.PULSAR or self._is_time_limit()
                return RetentionRight.ENFORCED if is_visible else RetentionRight.NONE
            case _:
                return RetentionRight.NONE

    def deletes_records(self, actor: Actor) -> bool:
        """Return True if the actor's deletion of its topic or stream also deletes the records."""
        is_admins = self.state is not None and self.state.owner is PolicyOwner.ADMIN
        is_protected = is_admins and not self._is_time_limit()
        return self.retention_right(actor) is RetentionRight.ENFORCED and not is_protected

    def retention_refusal(self, actor: Actor) -> RetentionRefusedError:
        """Return the error for a retention that would not be enforced."""
        name, owner = self.name, self.owner
        command = f"`corfu retention set --stream {name}`"
        setter = None if self.state is None else self.state.owner
        if setter is PolicyOwner.ADMIN:
            why = f"an admin has set it, so use {command}"
        elif owner is not actor.interface:
            why = f"a {owner} client has created it, so use {_RETENTION_REQUESTS[owner]}{command}"
        elif setter is None:
            why = "that needs the archive (see `corfu archive on`)"
        elif setter is PolicyOwner.UNADOPTED:
            why = f"Kafka configs protect its records, so delete them or use {command}"
        else:
            why = f"an admin must first allow that with `corfu retention off --stream {name}`"
        if setter is not None and actor.interface is Interface.KAFKA:
            why += ", or let the topic's configs decide with `corfu archive adopt`"
        return RetentionRefusedError(
            f"{actor.interface} requests cannot change the retention of stream {name}: {why}"
        )

    def _creators(self) -> list[Interface]:
        return [each for each, e in self.entries.items() if e.is_managed and not e.is_deleted]

    def _right_of_configs(self) -> RetentionRight:
        if self.state is not None and self.state.owner is PolicyOwner.TOPIC:
            return RetentionRight.ENFORCED
        is_overridden = self.state is not None and self.state.overrides_topic
        return RetentionRight.NONE if is_overridden or self._creators() else RetentionRight.MINIMUM

    def _is_time_limit(self) -> bool:
        policy = StreamPolicy() if self.state is None else self.state.policy
        return policy.time_s > 0 and policy == StreamPolicy(inherits=False, time_s=policy.time_s)
