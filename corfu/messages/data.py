"""What clients and units exchange about entries. Each carries its epoch and (first) offset.

"Offsets of a range" always means: the offsets of the asked unit's chain in that range, which
lies within one segment.
"""

from __future__ import annotations

import enum
from typing import Annotated, NamedTuple

from msgspec import Struct

from corfu.keys import Role
from corfu.messages.kinds import U16, U32, Message, numbered
from corfu.types import Address, Digest, EntryId, Epoch, Offset, Range, State, StreamId, UnitId


class DataMessage(Message, frozen=True):
    """What every message of this file begins with. Their numbers are 1 to 31."""

    epoch: Epoch
    offset: Offset


@numbered(1, Role.WRITER)
class Write(DataMessage, frozen=True):
    """Client to head: store `entry` at `offset` and pass it down the chain.

    `window_end` is the end of the window the token came from. Answered by `Written` from the
    tail unit, or by the head: `AlreadyWritten`, `WrongEpoch`, `Refused`.
    """

    entry_id: EntryId
    window_end: Offset
    entry: bytes


@numbered(2, Role.SERVER)
class Forward(DataMessage, frozen=True):
    """Unit to the next unit of the chain: the entry that the head chose for `offset`.

    `durable_above`: every unit above the receiver holds it durably. Without, it is tentative
    there until a `Durable`, or the same Forward with the flag, says so. The tail unit answers
    `client` with `Written`. A separate message, so that a client's Write is never accepted in
    mid-chain.
    """

    entry_id: EntryId
    client: Address
    entry: bytes
    durable_above: bool = True


@numbered(14, Role.SERVER)
class Durable(DataMessage, frozen=True):
    """Unit to the next unit: it and every unit above it hold these entries durably.

    `entries` are (offset, entry id), at most `NOTICE_ENTRIES_MAX`; `offset` is the first one's.
    Nobody repeats it: the Forward of a retransmitted Write carries what a lost one said.
    """

    entries: tuple[tuple[Offset, EntryId], ...]


@numbered(15, Role.WRITER)
class FanOutWrite(DataMessage, frozen=True):
    """Client to head: as `Write`, but the client sends the entry to the later units itself.

    So it is not forwarded: a `Durable` goes down the chain instead. Answered by `Stored`, or as a
    Write by `AlreadyWritten`, `WrongEpoch`, `Refused`.
    """

    entry_id: EntryId
    window_end: Offset
    entry: bytes


@numbered(16, Role.WRITER)
class Offer(DataMessage, frozen=True):
    """Client to a later unit, beside a `FanOutWrite`: the entry, ahead of the word of the unit above.

    Answered by `Stored`, `WrongEpoch` or `Refused`; by nothing where the unit has something else,
    for what stands there the head tells.
    """

    entry_id: EntryId
    window_end: Offset
    entry: bytes


@numbered(17, reply=True)
class Stored(DataMessage, frozen=True):
    """Unit to client: the entry is durable at this unit, whoever else has it."""

    entry_id: EntryId
    unit: UnitId


RELAY_OFFSETS_MAX = 1024
"""A leader sends a carried entry on only to one of so many offsets from the first that it may get:
if the leader is lost with its answer, the entry can be nowhere else."""


@numbered(18, Role.WRITER)
class RelayAppend(DataMessage, frozen=True):
    """Client to leader: a token for this entry, please, and send it on in my name.

    `offset` is the first that it may get: a tail that its client knew. The rest is as in
    `GetToken`. Answered by `Relayed`; by `Grant`, if the client has to send the entry itself.
    """

    oldest: int
    write_p99_us: int
    tokens_lost: int
    tokens_used: int
    entry_id: EntryId
    entry: bytes


@numbered(19, reply=True)
class Relayed(DataMessage, frozen=True):
    """Leader to client: the entry has this offset, and is on its way to all units of its chain."""

    window_end: Offset
    write_p99_us: int
    lost_permille: int


@numbered(20, Role.SERVER)
class Deliver(DataMessage, frozen=True):
    """Leader to each unit of a chain: what `client` would send as a `FanOutWrite` or an `Offer`.

    Answered to the client, as that would be, with the id of its `RelayAppend`.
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
    """Head to client: the offset holds another entry, or junk, or is trimmed or lost.

    `state` is DATA, JUNK, TRIMMED or LOST; what it speaks of is durable at the head.
    """

    entry_id: EntryId
    state: State


@numbered(5, Role.READER)
class Fill(DataMessage, frozen=True):
    """Client or leader to head: settle every offset of `[offset, end)`.

    What the head holds is passed down; where it is EMPTY it stores junk. With
    `only_if_written` (single offsets) an EMPTY head answers `NotWritten` instead and stores
    nothing.
    """

    end: Offset
    only_if_written: bool


class HeldOffset(Struct, frozen=True):
    """What one offset holds: DATA with its id and digest, or JUNK, TRIMMED, LOST."""

    offset: Offset
    state: State
    entry_id: EntryId
    digest: Digest


@numbered(6, Role.SERVER)
class FillList(DataMessage, frozen=True):
    """Unit to the next unit: the head's decision for `[offset, end)`, offset by offset.

    In every range of `junk` each offset of the chain is junk; `held` names all the others that
    are not trimmed. At most 1,024 held offsets. A unit applies exactly this list: it copies
    from the unit before it what it lacks, and never junks "where it is EMPTY".
    """

    end: Offset
    client: Address
    junk: Annotated[tuple[Range, ...], U16]
    held: Annotated[tuple[HeldOffset, ...], U16]


@numbered(7, reply=True)
class Filled(DataMessage, frozen=True):
    """Tail unit to the asker of a `Fill`: what each offset of `[offset, end)` holds, for ever.

    `end` may be lower than asked (at most 1,024 values a list, or a damaged offset ahead): go
    on from there. Offsets of the chain neither in `junk` nor in `held` are trimmed.
    """

    end: Offset
    junk: Annotated[tuple[Range, ...], U16]
    held: Annotated[tuple[HeldOffset, ...], U16]


@numbered(8, reply=True)
class NotWritten(DataMessage, frozen=True):
    """Head to the asker of an only-if-written `Fill`: EMPTY here at this moment.

    It settles nothing.
    """


@numbered(9, Role.READER)
class Read(DataMessage, frozen=True):
    """Client to tail unit: what `[offset, end)` holds, up to `bytes_max` bytes of entries.

    With `wait_ms` the unit may hold the request up to that long for the first value in range.
    Answered by `Entries`; by several ones if `bytes_max` is above `PART_BYTES_MAX`. With both, the
    unit keeps sending each new value until `wait_ms` is over, even out of offset order.
    """

    end: Offset
    bytes_max: Annotated[int, U32]
    wait_ms: Annotated[int, U32]


FILTER_STREAMS_MAX = 64

READ_HEADS = 1
"""A flag of `ReadFiltered`: entries of any stream pass, and `streams` names those that are needed
whole. Of others the unit may send `corfu.entry.head_of`, with the digest of that."""

READ_BURST = 2
"""Another: the reader has room for a long entry in one burst, and copes if that is lost."""


@numbered(21, Role.READER)
class ReadFiltered(Read, frozen=True):
    """Client to tail unit: a `Read` that leaves out junk and what `corfu.filters` does not pass.

    Its `Entries` end before the first offset that is not decided at the unit, so none that they do
    not list is EMPTY. With `wait_ms` it is held while there is nothing to list and its `end` is not
    reached; it gets one answer. Where `end` is `OFFSET_MAX`, a wanted entry behind an undecided
    offset ends the wait, too: its offset is listed as EMPTY, beyond the answer's end.

    A unit refuses `flags` that it does not know.
    """

    flags: Annotated[int, U32]
    slots: int
    streams: Annotated[tuple[Annotated[StreamId, U32], ...], U16]


@numbered(10, Role.READER)
class Copy(DataMessage, frozen=True):
    """To any unit of the chain: its soundly held values at exactly these offsets (<= 1,024).

    Answered by `Entries`; used to repair and to complete, never to tell what was appended.
    """

    offsets: Annotated[tuple[Offset, ...], U16]


class Entry(NamedTuple):
    """One offset in `Entries`. `entry` is the value for DATA, b"" otherwise.

    A tuple, not a dataclass: a reply lists many. DAMAGED carries id and digest when they are
    known, else `JUNK_ID` and 0.
    """

    offset: Offset
    state: State
    entry_id: EntryId
    digest: Digest
    entry: Annotated[bytes, U32]


@numbered(11, reply=True)
class Entries(DataMessage, frozen=True):
    """What a unit holds durably at the chain's offsets in `[offset, end)`.

    Answer to `Read` (`end` is where the byte limit ended it) and to `Copy`. Offsets of the
    chain that are not listed are EMPTY, or TRIMMED if below `trim_mark`; EMPTY is only a hint.
    """

    end: Offset
    trim_mark: Offset
    entries: Annotated[tuple[Entry, ...], U32]


@numbered(12, reply=True)
class WrongEpoch(DataMessage, frozen=True):
    """The unit serves another epoch (`epoch`, its sealed one), or waits for that one's layout."""


class Reason(enum.IntEnum):
    """Why a unit or replica refuses. A refusal settles nothing."""

    BUSY = 1
    NO_SPACE = 2
    REBUILDING = 3
    DAMAGED = 4
    CONFLICT = 5
    WRONG_UNIT = 6
    """The layout gives this unit (id, incarnation) no such role for the offset."""
    BELOW_FIRST_OFFSET = 7
    """A Write below T: older offsets change only by fills."""
    ABOVE_WINDOW = 8
    WRONG_INCARNATION = 9
    OTHER_LAYOUT = 10
    """A second layout with another digest for one epoch: an alarm."""
    STALE_EPOCH = 11
    SYNC_MODE = 12
    MALFORMED = 13
    TOO_OLD = 14
    """A token request older than the answers that are kept."""
    LOST_STATE = 15
    """The unit knows only an older epoch than it was once sealed for: its folder is an old copy."""
    RESTARTED = 16
    """The order was for a process of this unit that has ended."""


@numbered(13, reply=True)
class Refused(DataMessage, frozen=True):
    """The request was not done, for `reason`. It settles nothing about any offset."""

    reason: Reason
