"""Messages about the services that a cluster expects: gateways, archivers, mirrors and backups."""

from __future__ import annotations

import enum
from collections.abc import Sequence

from msgspec import Struct

from corfu.keys import Role
from corfu.messages.groups import MemberId
from corfu.messages.kinds import numbered
from corfu.messages.kinesis import KinesisGatewayStatus
from corfu.messages.pulsar import PulsarGatewayStatus
from corfu.messages.sequencer import SequencerMessage
from corfu.types import Address

SERVICES_MAX = 512
"""A cluster expects at most this many services."""

SERVICES_COUNTER = "services"
"""The leader's counter that is positive if `GetServices` may list any."""

SERVICE_REPORT_BYTES_MAX = 56_000
"""The limit on an encoded `ServiceHeartbeat`, and on a `ServicesAre` with several services."""


class ServiceKind(enum.IntEnum):
    """A kind of service. The numbers are stored on disk and must never change."""

    KAFKA = 1
    PULSAR = 2
    KINESIS = 3
    ARCHIVER = 4
    MIRROR = 5
    BACKUP = 6

    @property
    def label(self) -> str:
        """The kind in commands, JSON and metrics."""
        return self.name.lower()

    @property
    def is_gateway(self) -> bool:
        """Whether services of this kind are gateways."""
        return self <= ServiceKind.KINESIS

    @property
    def noun(self) -> str:
        """The kind in a sentence."""
        return f"{self.name.capitalize()} gateway" if self.is_gateway else self.label


class UnfinishedTask(Struct, frozen=True):
    """Work that a service has begun.

    Attributes:
        name: A verb phrase, such as "copy records".
        age_s: The time since it last made progress.
        obstacle: Its last error, or "".
    """

    name: str
    age_s: int
    obstacle: str = ""


class PeerListener(Struct, frozen=True):
    """An advertised address of the gateway with a member id, and its index in `addresses`."""

    member: MemberId
    index: int
    address: Address


class Reachability(Struct, frozen=True):
    """What a gateway reaches.

    Attributes:
        member: Its id in its group; `NO_MEMBER` for a Kinesis gateway, which has no slots.
        silent_peers: The listeners of other gateways that take no connection from it.
        reached_indexes: The indexes of the listeners at which some other gateway takes one;
            None until its first probes of listeners have all had a result.
        is_excluded: The last `GatewayAdvice.is_excluded`, which a new leader continues from.
    """

    member: MemberId
    reaches_units: bool = True
    reaches_archivers: bool = True
    silent_peers: tuple[PeerListener, ...] = ()
    reached_indexes: tuple[int, ...] | None = None
    is_excluded: bool = False

    def blocked_listeners(self, others: Sequence[Reachability]) -> set[PeerListener]:
        """Return this gateway's listeners that no other reaches, although it reaches theirs.

        If it does not reach theirs either, the addresses are meant for another network.
        """
        silent = [each.silent_peers for each in others if each.reached_indexes is not None]
        own = (each for peers in silent[:1] for each in peers if each.member == self.member)
        reached = self.reached_indexes or ()
        return {e for e in own if e.index in reached and all(e in peers for peers in silent)}


class GatewayAdvice(Struct, frozen=True):
    """Whether the leader prefers more capable gateways to this one, and what it should probe."""

    is_excluded: bool
    archivers: tuple[Address, ...]
    peers: tuple[PeerListener, ...]


class ServiceReport(Struct, frozen=True):
    """What a service reports about itself.

    Attributes:
        name: The first advertised address, a mirror's name, or a backup's URL. A Kinesis gateway
            that listens at another address is named ADVERTISED@LISTEN.
        addresses: The TCP addresses at which it accepts clients now.
        task: Its oldest unfinished task.
        is_expected: Whether the cluster should expect it from now on. This is false until its start
            has succeeded, so that a mistyped command leaves nothing behind.
        pulsar, kinesis: The counters of such a gateway.
        listeners: The titles of a Kafka gateway's listeners.
        is_standby: Whether it waits outside its group, because it lacks a listener of the others.
        reachability: Set for a gateway, unless it is starting or on standby.
        interval_s: The time between the runs of a backup that a timer starts, or 0.
    """

    kind: ServiceKind
    name: str
    version: str = ""
    addresses: tuple[Address, ...] = ()
    task: UnfinishedTask | None = None
    is_expected: bool = True
    pulsar: PulsarGatewayStatus | None = None
    kinesis: KinesisGatewayStatus | None = None
    listeners: tuple[str, ...] = ()
    is_standby: bool = False
    reachability: Reachability | None = None
    interval_s: int = 0


@numbered(540, Role.WRITER)
class ServiceHeartbeat(SequencerMessage, frozen=True):
    """Heartbeat of a service. Its last one has `is_stopping`, and the `error` if it has failed."""

    report: ServiceReport
    is_stopping: bool = False
    error: str = ""


@numbered(541, Role.ADMIN)
class RemoveService(SequencerMessage, frozen=True):
    """Stop expecting a service, if it is expected. This is refused while it runs."""

    kind: ServiceKind
    name: str


@numbered(545, Role.ADMIN)
class AddService(SequencerMessage, frozen=True):
    """Expect a service before its first start, unless it is expected or is a promoted mirror."""

    kind: ServiceKind
    name: str


@numbered(542, reply=True)
class ServiceUpdated(SequencerMessage, frozen=True):
    """Reply to `ServiceHeartbeat`, `AddService` and `RemoveService`.

    `advice` is set for a report with a `reachability`, unless the leader is too new to know.
    """

    advice: GatewayAdvice | None = None


class ServiceState(enum.IntEnum):
    """What the leader knows about a service's process."""

    RUNNING = 1
    UNKNOWN = 2
    """The leader is new, and has had no heartbeat yet."""
    SILENT = 3
    STOPPED = 4
    FAILED = 5
    NOT_STARTED = 6
    SCHEDULED = 7
    """A backup that a timer starts is between two runs."""


class ServiceStatus(Struct, frozen=True):
    """A service as the leader sees it.

    Attributes:
        report: Its last report. It has only the kind and the name if this leader has had none.
        silent_s: The time since that report, or since the leader's election.
        error: The error with which it has failed.
    """

    report: ServiceReport
    state: ServiceState
    silent_s: int = 0
    error: str = ""


@numbered(543, Role.READER)
class GetServices(SequencerMessage, frozen=True):
    """List the expected and the running services by kind and name, after the first `skip`."""

    skip: int = 0


@numbered(544, reply=True)
class ServicesAre(SequencerMessage, frozen=True):
    """Reply to `GetServices`."""

    services: tuple[ServiceStatus, ...]
    has_more: bool
