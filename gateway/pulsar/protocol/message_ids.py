"""Pulsar's message ids, and their relation to log positions. No I/O.

The ledger is a batch's offset, and the entry is the index of its first record. Clients add to and
subtract from the entry, so an id that they send is compared with positions, and may name no batch.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from corfu.formats.large import BASIC_RECORDS_MAX
from corfu.queues.state import WHOLE_BATCH
from corfu.types import Offset, Position

_INDEX_MAX = 2**32 - 2
_WORD = 2**64 - 1
_MASK_WORDS = BASIC_RECORDS_MAX // 64

WIDE_MASK = 1 << BASIC_RECORDS_MAX
"""The mask of an unopened batch with too many messages for a bit each. It needs a whole ack."""


class MessageId(NamedTuple):
    """A message id without its partition."""

    ledger: int
    entry: int
    batch_index: int = -1


EARLIEST = MessageId(-1, -1)
"""The id below all messages. It is also the last message id of an empty topic."""
LATEST = MessageId(2**63 - 1, 2**63 - 1)


def first_at_or_above(ledger: int, entry: int, tail: Offset) -> Position:
    """Return the lowest position that is at or above an id, but at most the tail."""
    if ledger < 0:
        return Position(Offset(0), 0)
    if ledger >= tail:
        return Position(tail, 0)
    return Position(Offset(ledger), min(max(entry, 0), _INDEX_MAX))


def mark_delete_id(first_unfinished: Position, last: MessageId) -> MessageId:
    """Return the id up to which all is acknowledged. Clients compare it with the last id."""
    before = first_unfinished.offset, first_unfinished.index - 1
    return MessageId(*min(before, (last.ledger, last.entry)))


def acknowledged_mask(ack_set: Sequence[int]) -> int:
    """Return the messages that an ack covers. Its `ack_set` has a bit for each of the others."""
    if not any(ack_set):
        return WHOLE_BATCH
    left = sum([(word & _WORD) << 64 * n for n, word in enumerate(ack_set[:_MASK_WORDS])])
    return ~left & WIDE_MASK - 1


def ack_set_of(mask: int) -> list[int]:
    """Return the signed words of an `ack_set` that has a bit for each message in `mask`."""
    data = mask.to_bytes((mask.bit_length() + 63) // 64 * 8, "little")
    return [int.from_bytes(data[n : n + 8], "little", signed=True) for n in range(0, len(data), 8)]
