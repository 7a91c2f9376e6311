"""Messages between Kinesis gateways and the sequencer's leader, numbered 205 to 209."""

from __future__ import annotations

from msgspec import Struct

from corfu.keys import KeyName, Role
from corfu.messages.gateway_reports import GatewayKeyCounters
from corfu.messages.kinds import numbered
from corfu.messages.sequencer import SequencerMessage


@numbered(205, Role.WRITER)
class GetSigningKeys(SequencerMessage, frozen=True):
    """Marked key to leader: return the SigV4 signing keys of the access keys named `label`.

    They can sign Kinesis requests of one `date` (YYYYMMDD) and one region, so the leader demands
    the mark even while keys are optional.
    """

    label: str
    date: str
    region: str


class SigningKey(Struct, frozen=True):
    """An unrevoked access key, and the `signing_key` of its text."""

    name: KeyName
    key: bytes


@numbered(206, reply=True)
class SigningKeysAre(SequencerMessage, frozen=True):
    """Reply to `GetSigningKeys`: at most one signing key per cluster key."""

    keys: tuple[SigningKey, ...]


class KinesisCounters(Struct, frozen=True):
    """The totals of a Kinesis gateway since its start.

    Attributes:
        requests: All requests.
        refused: The requests that were answered with status 400, including the next two.
        denied: The requests without a valid signature or the necessary right.
        throttled: The requests beyond a quota or a memory limit.
        failed: The requests that were answered with status 500, or that had failed records.
        records_put: The appended records, counting those inside aggregates.
        bytes_put: The size of the records that clients have sent.
        records_read: The records that were sent to clients.
        bytes_read: Their size.
        lost_entries: How often a read has skipped an offset without an intact copy.
    """

    requests: int = 0
    refused: int = 0
    denied: int = 0
    throttled: int = 0
    failed: int = 0
    records_put: int = 0
    bytes_put: int = 0
    records_read: int = 0
    bytes_read: int = 0
    lost_entries: int = 0


class KinesisGatewayStatus(Struct, frozen=True):
    """What a Kinesis gateway reports about itself. Its `url` identifies it."""

    url: str
    version: str
    subscriptions: int
    counters: KinesisCounters
    keys: tuple[GatewayKeyCounters, ...] = ()


@numbered(207, Role.WRITER)
class ReportKinesisGateway(SequencerMessage, frozen=True):
    """Heartbeat of a Kinesis gateway of release 0.6."""

    status: KinesisGatewayStatus
    is_stopping: bool


@numbered(209, reply=True)
class KinesisGatewaysAre(SequencerMessage, frozen=True):
    """Reply to `ReportKinesisGateway`, without gateways."""

    gateways: tuple[KinesisGatewayStatus, ...]
