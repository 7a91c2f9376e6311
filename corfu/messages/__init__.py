"""All messages between processes. Each is an immutable struct with a fixed number.

Requests are named as imperatives, and replies as participles or nouns. Every message starts with a
request id, and a reply has the id of its request. This package re-exports its modules:

- `data`: reads and writes between clients and storage units.
- `units`: control of the storage units by the sequencer and tools.
- `sequencer`: requests to the sequencer.
- `changes`: the revision of admin changes.
- `names`: lookup of servers' host names.
- `clocks`: the replicas' wall clocks.
- `findings`: what a replica has found out about the servers.
- `network`: measurement of the links between servers.
- `maintenance`: maintenance and clean stops of storage units.
- `retained`: the entries that a returning unit still has, and the ends of lost ranges.
- `key_lookups`: the last entries of many record keys.
- `totals`: the number and size of each stream's records on a unit.
- `paxos`: messages between sequencer replicas.
- `directory`, `groups`, `gateways`, `keys`: streams and retention, consumer groups, gateway
  metadata and access keys.
- `archive`, `archive_members`: the archive, its archivers and the policies of streams.
- `deletions`, `erasures`: the deletion of a stream's records, and the erasure of record keys.
- `transactions`: guarded streams and conditional appends.
- `queues`: calls from a queue's workers to its dispatcher.
- `open_tokens`: the streams of tokens.
- `slow_clients`: the clients that hold offsets longest.
- `recovery`: disaster recovery.
- `holds`: what holds back trims and retention.
- `mirrors`: the protection of a mirror's copies, and its promotion.
- `tenants`: rights, quotas and gateway marks.
- `services`: the heartbeats of gateways, mirrors and backups, and the services that are expected.
- `kinesis`: signing keys and counters of Kinesis gateways.
- `pulsar`: counters of Pulsar gateways. `gateway_reports` has what both kinds share.

`overloads`, which is not re-exported, has the requests that release 0.6 sends as special values.
"""

from corfu.messages import overloads as overloads
from corfu.messages.archive import *
from corfu.messages.archive_members import *
from corfu.messages.changes import *
from corfu.messages.clocks import *
from corfu.messages.data import *
from corfu.messages.deletions import *
from corfu.messages.directory import *
from corfu.messages.erasures import *
from corfu.messages.findings import *
from corfu.messages.gateway_reports import *
from corfu.messages.gateways import *
from corfu.messages.groups import *
from corfu.messages.holds import *
from corfu.messages.key_lookups import *
from corfu.messages.keys import *
from corfu.messages.kinds import EXTENDED_KINDS, EXTENDED_MESSAGE_MIN, NUMBERED, ROLES
from corfu.messages.kinds import REPLIES as REPLIES
from corfu.messages.kinds import Message as Message
from corfu.messages.kinesis import *
from corfu.messages.maintenance import *
from corfu.messages.mirrors import *
from corfu.messages.names import *
from corfu.messages.network import *
from corfu.messages.open_tokens import *
from corfu.messages.paxos import *
from corfu.messages.pulsar import *
from corfu.messages.queues import *
from corfu.messages.recovery import *
from corfu.messages.retained import *
from corfu.messages.sequencer import *
from corfu.messages.services import *
from corfu.messages.slow_clients import *
from corfu.messages.tenants import *
from corfu.messages.totals import *
from corfu.messages.transactions import *
from corfu.messages.units import *

KINDS: dict[int, type[Message]] = dict(sorted(NUMBERED.items()))
"""All message classes by number, in ascending order."""

NUMBER_OF: dict[type[Message], int] = {message: number for number, message in KINDS.items()}

KIND_OF: dict[type[Message], int] = {
    message: number
    if number < EXTENDED_MESSAGE_MIN
    else EXTENDED_KINDS[0 if message in REPLIES else ROLES[message]]
    for number, message in KINDS.items()
}
"""The kind in the frames of each message. Messages with extended numbers share kinds."""

ROLE_OF_KIND = {kind: ROLES[message] for message, kind in KIND_OF.items()}
"""The minimum role needed to send each frame kind that carries messages."""

REPLY_KINDS = frozenset(KIND_OF[message] for message in REPLIES)


def members_of(family: type[Message]) -> tuple[type[Message], ...]:
    """Return the message classes that derive from `family`, such as `PaxosMessage`."""
    return tuple(message for message in KINDS.values() if issubclass(message, family))
