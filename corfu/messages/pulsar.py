"""Messages between Pulsar gateways and the sequencer's leader, numbered 176 to 178.

They serve only monitoring.
"""

from __future__ import annotations

from msgspec import Struct

from corfu.keys import Role
from corfu.messages.gateway_reports import GatewayKeyCounters
from corfu.messages.kinds import numbered
from corfu.messages.sequencer import SequencerMessage


class PulsarCounters(Struct, frozen=True):
    """The totals of a Pulsar gateway since its start.

    Attributes:
        messages_in: The messages that were stored.
        bytes_in: Their size.
        messages_out: The messages that were delivered, including redeliveries.
        bytes_out: Their size.
        duplicates: The sends that deduplication has dropped.
        refused: The commands that were answered with an error, including the denied ones.
        denied: The commands without a valid token or the necessary right.
        failed: The commands that failed because of the cluster.
        disconnects: The connections that were closed because of an error.
        topics_loaded: How often a topic was loaded.
        lost_entries: How often a read has skipped an offset without an intact copy.
    """

    messages_in: int = 0
    bytes_in: int = 0
    messages_out: int = 0
    bytes_out: int = 0
    duplicates: int = 0
    refused: int = 0
    denied: int = 0
    failed: int = 0
    disconnects: int = 0
    topics_loaded: int = 0
    lost_entries: int = 0


class PulsarGatewayStatus(Struct, frozen=True):
    """What a Pulsar gateway reports about itself. Its service `url` identifies it."""

    url: str
    version: str
    topics: int
    connections: int
    producers: int
    consumers: int
    counters: PulsarCounters
    keys: tuple[GatewayKeyCounters, ...] = ()


@numbered(176, Role.WRITER)
class ReportPulsarGateway(SequencerMessage, frozen=True):
    """Heartbeat of a Pulsar gateway of release 0.6."""

    status: PulsarGatewayStatus
    is_stopping: bool


@numbered(178, reply=True)
class PulsarGatewaysAre(SequencerMessage, frozen=True):
    """Reply to `ReportPulsarGateway`, without gateways."""

    gateways: tuple[PulsarGatewayStatus, ...]
