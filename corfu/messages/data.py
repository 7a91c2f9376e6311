"""Messages that read and write entries. Each carries an epoch and its (first) offset.

A range always lies within one segment, and means only those offsets in it that belong to the
receiving unit's chain.
"""

from __future__ import annotations

import enum
from typing import Annotated, NamedTuple

from msgspec import Struct

from corfu.keys import Role
from corfu.messages.kinds import U16, U32, Message, numbered
from corfu.types import Address, Digest, EntryId, Epoch, Offset, Range, State, StreamId, UnitId


class DataMessage(Message, frozen=True):
    """Base class of the data messages, numbered 1 to 31, and 248."""

    epoch: Epoch
    offset: Offset


@numbered(1, Role.WRITER)
class Write(DataMessage, frozen=True):
    """Client to head: store `entry` at `offset` and forward it down the chain.

    `window_end` is the end of the window that the token came from. The tail unit replies `Written`,
    or the head replies `AlreadyWritten`, `WrongEpoch` or `Refused`.
    """

    entry_id: EntryId
    window_end: Offset
    entry: bytes


@numbered(2, Role.SERVER)
class Forward(DataMessage, frozen=True):
    """Unit to its successor in the chain: the entry that the head accepted at `offset`.

    `durable_above` means that every unit above the receiver holds the entry durably. Otherwise the
    entry is tentative until a `Durable`, or the same Forward with the flag set, confirms it. The
    tail unit replies `Written` to `client`. This is a separate message from `Write` so that a
    client's write is never accepted in the middle of a chain.
    """

    entry_id: EntryId
    client: Address
    entry: bytes
    durable_above: bool = True


@numbered(14, Role.SERVER)
class Durable(DataMessage, frozen=True):
    """Unit to its successor: the sender and all units above it hold these entries durably.

    `entries` has at most `NOTICE_ENTRIES_MAX` pairs of (offset, entry id), and `offset` is the
    first of them. It is never retransmitted: if it is lost, the Forward of a retransmitted Write
    carries the same information.
    """

    entries: tuple[tuple[Offset, EntryId], ...]


@numbered(15, Role.WRITER)
class FanOutWrite(DataMessage, frozen=True):
    """Client to head: like `Write`, but the client itself sends the entry to the other units.

    The head therefore sends only a `Durable` down the chain. It replies `Stored`, `AlreadyWritten`,
    `WrongEpoch` or `Refused`.
    """

    entry_id: EntryId
    window_end: Offset
    entry: bytes


@numbered(16, Role.WRITER)
class Offer(DataMessage, frozen=True):
    """Client to a non-head unit: the entry of a `FanOutWrite`, before the head confirms it.

    The unit replies `Stored`, `WrongEpoch` or `Refused`. If it holds a different value it does not
    reply, because only the head reports what an offset holds.
    """

    entry_id: EntryId
    window_end: Offset
    entry: bytes


@numbered(17, reply=True)
class Stored(DataMessage, frozen=True):
    """Unit to client: the entry is durable at this unit. This says nothing about other units."""

    entry_id: EntryId
    unit: UnitId


RELAY_OFFSETS_MAX = 1024
"""A leader relays an entry only to an offset within this distance of the request's `offset`.

If the leader fails and its reply is lost, the client has to search only that range.
"""


@numbered(18, Role.WRITER)
class RelayAppend(DataMessage, frozen=True):
    """Client to leader: grant a token for this entry, and relay the entry to its chain.

    `offset` is the lowest offset that the entry may get: a tail that the client has seen. The other
    fields are as in `GetToken`. The leader replies `Relayed`, or `Grant` if the client must send
    the entry itself.
    """

    oldest: int
    write_p99_us: int
    tokens_lost: int
    tokens_used: int
    entry_id: EntryId
    entry: bytes


RELAY_IF_OFFSETS_MAX = 1 << 20
"""Replaces `RELAY_OFFSETS_MAX` for a `RelayAppendIf`: the log grows while its sender stalls."""

RELAY_BYTES_MAX = 60 << 10
"""The largest entry that a leader relays. Its `Deliver` fits in one burst."""


@numbered(27, Role.WRITER)
class RelayAppendIf(DataMessage, frozen=True):
    """Client to leader: a `RelayAppend` with the condition of a `GetTokenIf`.

    Without `hashes`, it is unconditional. The leader may also reply `MayHaveChanged`. A stalling
    client sends only this form, and may have several of these requests in flight.
    """

    oldest: int
    write_p99_us: int
    tokens_lost: int
    tokens_used: int
    entry_id: EntryId
    snapshot: Offset
    reads: int
    hashes: Annotated[tuple[int, ...], U16]
    entry: bytes


AnyRelayAppend = RelayAppend | RelayAppendIf


def relay_end(message: AnyRelayAppend) -> int:
    """Return the offset below which the entry of a request may be relayed."""
    offsets = RELAY_IF_OFFSETS_MAX if isinstance(message, RelayAppendIf) else RELAY_OFFSETS_MAX
    return message.offset + offsets


@numbered(19, reply=True)
class Relayed(DataMessage, frozen=True):
    """Leader to client: the entry has this offset, and was sent to all units of its chain."""

    window_end: Offset
    write_p99_us: int
    lost_permille: int


@numbered(20, Role.SERVER)
class Deliver(DataMessage, frozen=True):
    """Leader to each unit of a chain: a relayed entry, on behalf of `client`.

    The unit treats it as that client's `FanOutWrite` or `Offer`, and replies to the client with the
    request id of its `RelayAppend`.
    """

    entry_id: EntryId
    window_end: Offset
    client: Address
    entry: bytes


@numbered(3, reply=True)
class Written(DataMessage, frozen=True):
    """Tail unit to client: the entry is durable on every unit of its chain."""

    entry_id: EntryId


@numbered(4, reply=True)
class AlreadyWritten(DataMessage, frozen=True):
    """Head to client: the offset holds another entry or junk, or is trimmed or lost.

    `state` is DATA, JUNK, TRIMMED or LOST, and is durable at the head.
    """

    entry_id: EntryId
    state: State


@numbered(5, Role.READER)
class Fill(DataMessage, frozen=True):
    """Client or leader to head: decide the final value of every offset in `[offset, end)`.

    The head passes the values that it holds down the chain, and stores junk at EMPTY offsets. With
    `only_if_written`, which is for a single offset, an EMPTY head stores nothing and replies
    `NotWritten`.
    """

    end: Offset
    only_if_written: bool


class HeldOffset(Struct, frozen=True):
    """The value at one offset: DATA with its id and digest, or JUNK, TRIMMED or LOST."""

    offset: Offset
    state: State
    entry_id: EntryId
    digest: Digest


@numbered(6, Role.SERVER)
class FillList(DataMessage, frozen=True):
    """Unit to its successor: the head's decision for each offset in `[offset, end)`.

    All of the chain's offsets in the `junk` ranges are junk. `held` lists all other untrimmed
    offsets, at most 1,024. A unit applies exactly this list: it copies missing entries from its
    predecessor, and never stores junk merely because an offset is EMPTY locally.
    """

    end: Offset
    client: Address
    junk: Annotated[tuple[Range, ...], U16]
    held: Annotated[tuple[HeldOffset, ...], U16]


@numbered(7, reply=True)
class Filled(DataMessage, frozen=True):
    """Tail unit's reply to `Fill`: the final value of each offset in `[offset, end)`.

    `end` may be lower than requested, because a list has at most 1,024 values and stops before a
    damaged offset. The requester continues from there. Offsets of the chain that are in neither
    `junk` nor `held` are trimmed.
    """

    end: Offset
    junk: Annotated[tuple[Range, ...], U16]
    held: Annotated[tuple[HeldOffset, ...], U16]


@numbered(8, reply=True)
class NotWritten(DataMessage, frozen=True):
    """Head's reply to an only-if-written `Fill`: the offset is EMPTY at the moment.

    The offset may still be written later.
    """


@numbered(9, Role.READER)
class Read(DataMessage, frozen=True):
    """Client to tail unit: read `[offset, end)`, up to `bytes_max` bytes of entries.

    With `wait_ms`, the unit may hold the request that long until the range has a value. The reply
    is `Entries`, in several parts if `bytes_max` exceeds `PART_BYTES_MAX`. If both apply, the unit
    keeps sending each new value until `wait_ms` has passed, even out of offset order.
    """

    end: Offset
    bytes_max: Annotated[int, U32]
    wait_ms: Annotated[int, U32]


FILTER_STREAMS_MAX = 64

READ_HEADS = 1
"""A `ReadFiltered` flag: entries of all streams pass, but only `streams` are needed in full.

For other entries, the unit may send only `corfu.formats.entry.head_of`, with the digest of that.
"""

READ_OPEN = 4
"""A `ReadFiltered` flag: the reply may continue after an EMPTY offset whose token matches.

It lists that offset as EMPTY, with the token's streams in place of an entry.
"""

READ_PUSH = 8
"""A `ReadFiltered` flag: after a reply of one part, the Read may stay parked for the next entries.

Each push starts at the end of the previous one, and uses up some of `bytes_max`. An empty part ends
the Read. The flag has no effect unless `end` is `OFFSET_MAX`.
"""


@numbered(21, Role.READER)
class ReadFiltered(Read, frozen=True):
    """Client to tail unit: a `Read` that omits junk and entries that fail `corfu.formats.filters`.

    The reply ends before the first undecided offset whose token may hold a matching record. With
    `wait_ms`, the unit holds the request while there is nothing to return and `end` has not been
    reached, and then replies once. If `end` is `OFFSET_MAX`, a matching entry after an undecided
    offset also ends the wait: its offset is listed as EMPTY, beyond the end of the reply.

    A unit refuses unknown `flags`.
    """

    flags: Annotated[int, U32]
    slots: int
    streams: Annotated[tuple[Annotated[StreamId, U32], ...], U16]


FILTER_KEYS_MAX = 64


@numbered(23, Role.READER)
class ReadKeyed(ReadFiltered, frozen=True):
    """Client to tail unit: a `ReadFiltered` that may also omit entries without one of these keys.

    `keys` has the `key_hash` of each record key. It has no effect if it or `streams` is empty, or
    with `READ_HEADS`.
    """

    keys: Annotated[tuple[int, ...], U16]


@numbered(248, Role.READER)
class ReadPartial(ReadFiltered, frozen=True):
    """Client to tail unit: a `ReadFiltered` whose entries may be reduced to the chosen records.

    `choice` is a `RecordChoice` of `corfu.formats.partial`. A partial entry has its own digest, and
    an entry without a chosen record may be omitted. `READ_HEADS` is refused.

    With `ONLY_RANGES`, the unit does not wait, and an omitted offset may also be EMPTY.
    """

    choice: bytes


UNSETTLED_MAX = 32
"""The most EMPTY, DAMAGED and LOST offsets in the reply to a `ReadLast`."""

READ_SPARSE = 32
"""A flag of `ReadLast` and `ReadKeyed`: the unit may omit the records of other keys.

It sends a `corfu.formats.archived_entry.Row` in place of the entry, with the digest of that. For a
`ReadKeyed`, it replaces only some entries: those get `JUNK_ID` and begin with `sparse.ROW_MARKER`.
"""


@numbered(24, Role.READER)
class ReadLast(ReadKeyed, frozen=True):
    """Client to tail unit: search `[offset, end)` backwards for an entry that passes the filter.

    The reply is one `Entries` for a non-empty suffix of the range. Offsets that it does not list
    will never match. It lists the others as EMPTY, DAMAGED or LOST, except that its first offset
    may be the entry, or TRIMMED (which includes evicted). Without one of these two, the client
    continues below the reply. `bytes_max` and `wait_ms` are ignored. The only flag is
    `READ_SPARSE`.
    """


@numbered(10, Role.READER)
class Copy(DataMessage, frozen=True):
    """To any unit of a chain: return the intact values at exactly these offsets (<= 1,024).

    The reply is `Entries`. It is used to repair and complete writes, never to determine what was
    appended.
    """

    offsets: Annotated[tuple[Offset, ...], U16]


class Entry(NamedTuple):
    """One offset in `Entries`. `entry` is the value for DATA, and b"" except for `READ_OPEN`.

    This is a tuple because a reply lists many. A DAMAGED offset has its id and digest if they are
    known, and otherwise `JUNK_ID` and 0.
    """

    offset: Offset
    state: State
    entry_id: EntryId
    digest: Digest
    entry: Annotated[bytes, U32]


@numbered(11, reply=True)
class Entries(DataMessage, frozen=True):
    """Reply to `Read` and `Copy`: the durable values of the chain's offsets in `[offset, end)`.

    For a Read, the byte limit may make `end` lower than requested. Unlisted offsets of the chain
    are TRIMMED below `trim_mark`, and otherwise EMPTY. EMPTY is only a hint.
    """

    end: Offset
    trim_mark: Offset
    entries: Annotated[tuple[Entry, ...], U32]


@numbered(22, reply=True)
class ReadDelayed(DataMessage, frozen=True):
    """Tail unit to client: the unit is overloaded, and the reply to this `Read` will be late.

    It does not complete the request. The client retransmits after `wait_ms`, and does not count
    the time until then towards its timeout.

    A unit also sends it for a `Write` or `Forward` that waits for its predecessor. That postpones
    only the retransmission.
    """

    wait_ms: Annotated[int, U32]


@numbered(28, Role.SERVER)
class FindEmpty(DataMessage, frozen=True):
    """Leader to head: list the chain's offsets in `[offset, end)` that no write has reached.

    This is used only for monitoring.
    """

    end: Offset


@numbered(29, reply=True)
class EmptyFound(DataMessage, frozen=True):
    """Reply to `FindEmpty`, for `[offset, end)`. `end` may be lower than requested."""

    end: Offset
    offsets: Annotated[tuple[Offset, ...], U16]


@numbered(12, reply=True)
class WrongEpoch(DataMessage, frozen=True):
    """Unit's reply: it is sealed at a different `epoch`, or still awaits that epoch's layout."""


class Reason(enum.IntEnum):
    """The reason for a `Refused`. A refusal does not decide the value of any offset."""

    BUSY = 1
    NO_SPACE = 2
    REBUILDING = 3
    DAMAGED = 4
    CONFLICT = 5
    WRONG_UNIT = 6
    """The layout does not give this unit (id, incarnation) that role for the offset."""
    BELOW_FIRST_OFFSET = 7
    """A Write below the epoch's first offset T. Older offsets can change only by fills."""
    ABOVE_WINDOW = 8
    WRONG_INCARNATION = 9
    OTHER_LAYOUT = 10
    """A second layout with a different digest for the same epoch. This must never happen."""
    STALE_EPOCH = 11
    SYNC_MODE = 12
    MALFORMED = 13
    TOO_OLD = 14
    """A token request that is older than the replies that the leader retains."""
    LOST_STATE = 15
    """The unit's epoch is older than one it was sealed at before: its folder is a stale copy."""
    RESTARTED = 16
    """The request was addressed to an earlier process of this unit."""
    NO_PREDECESSOR = 17
    """The offset of the entry's predecessor is junk, trimmed or lost at the head."""


@numbered(13, reply=True)
class Refused(DataMessage, frozen=True):
    """Reply: the request was not executed. This does not decide the value of any offset."""

    reason: Reason
