"""The table rows in which queues are stored. No I/O.

One table may hold many queues, which are told apart by a name of any bytes. Keys that begin with
neither `CURSOR_PREFIX` nor `PARKED_PREFIX` are left to the table's owner.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable

from corfu.errors import WireError
from corfu.queues.state import QueueCursor, QueueState, QueueWrite, Unfinished
from corfu.types import Offset, Position

CURSOR_PREFIX, PARKED_PREFIX = b"C", b"P"

_POSITION = struct.Struct(">QI")
_CURSOR = struct.Struct(">QIQQ")
"""Position, generation and the number of dropped records."""
_PARKED = struct.Struct(">QdI")
"""Generation, due time and deliveries. The mask follows, in little-endian order."""
PARKED_BYTES_MIN = _PARKED.size + 1
_NAME_START = len(PARKED_PREFIX) + _POSITION.size

_KEY_BYTES_MAX = 40_000
"""The part of an entry's 64 KB of labels that the keys of one write may use."""
_LABEL_BYTES_PER_ROW = 8

Row = tuple[bytes, bytes | None]
"""A key and its new value. None deletes the row."""


def rows_per_write(name: bytes, key_bytes_max: int = _KEY_BYTES_MAX) -> int:
    """Return how many parked rows of a queue fit in `key_bytes_max` bytes of an entry's labels."""
    return max(1, key_bytes_max // (_NAME_START + len(name) + _LABEL_BYTES_PER_ROW))


def row_bytes_max(name: bytes, mask_bits: int) -> int:
    """Return the greatest size of a row's key and value, in a queue with masks of this width."""
    return _NAME_START + len(name) + max(_CURSOR.size, _PARKED.size + (mask_bits + 7) // 8)


def encode_write(name: bytes, write: QueueWrite) -> list[Row]:
    """Return the rows of a write of the queue `name`."""
    cursor = write.cursor
    value = None if cursor is None else _CURSOR.pack(*cursor.position, *cursor[1:])
    return [(CURSOR_PREFIX + name, value), *encode_parked(name, write)]


def encode_parked(name: bytes, write: QueueWrite) -> list[Row]:
    """Return only the parked rows of a write."""
    generation = 0 if write.cursor is None else write.cursor.generation
    return [
        (
            PARKED_PREFIX + _POSITION.pack(*position) + name,
            None if each is None else parked_value(generation, each),
        )
        for position, each in write.rows.items()
    ]


def parked_value(generation: int, record: Unfinished) -> bytes:
    """Return the value of a parked row."""
    mask = record.mask.to_bytes((record.mask.bit_length() + 7) // 8, "little")
    return _PARKED.pack(generation, record.due, record.deliveries) + mask


def decode_parked(key: bytes, value: bytes) -> tuple[bytes, Position, int, Unfinished]:
    """Return the queue's name, position, generation and state of a parked row. Raises WireError."""
    check_parked(key, value)
    generation, _, _ = _PARKED.unpack_from(value)
    position = Position(*_POSITION.unpack_from(key, len(PARKED_PREFIX)))
    return key[_NAME_START:], position, generation, decode_unfinished(value)


def check_parked(key: bytes, value: bytes) -> None:
    """Raise WireError unless a row is a valid parked row."""
    if len(key) < _NAME_START or len(value) < PARKED_BYTES_MIN:
        raise WireError(f"the row {key!r:.60} is not a parked record of a queue")


def parked_due(value: bytes) -> float:
    """Return the due time in a valid parked row."""
    due: float = _PARKED.unpack_from(value)[1]
    return due


def decode_unfinished(value: bytes) -> Unfinished:
    """Return the state in a valid parked row."""
    _, due, deliveries = _PARKED.unpack_from(value)
    return Unfinished(due, deliveries, int.from_bytes(value[_PARKED.size :], "little"))


def decode_cursor(key: bytes, value: bytes) -> tuple[bytes, QueueCursor]:
    """Return the queue's name and the contents of a cursor row. Raises WireError."""
    if len(value) < _CURSOR.size:
        raise WireError(f"the row {key!r:.60} is not the cursor of a queue")
    offset, index, generation, dropped = _CURSOR.unpack_from(value)
    return key[len(CURSOR_PREFIX) :], QueueCursor(Position(offset, index), generation, dropped)


def load_queues(rows: Iterable[tuple[bytes, bytes]]) -> dict[bytes, QueueState]:
    """Return the queues of a table by name. Raises WireError.

    A removed queue is included while it has rows left to delete, with `is_removed` set.
    """
    cursors: dict[bytes, QueueCursor] = {}
    parked: dict[bytes, list[tuple[Position, int, Unfinished]]] = {}
    for key, value in rows:
        if key.startswith(CURSOR_PREFIX):
            name, cursors[name] = decode_cursor(key, value)
        elif key.startswith(PARKED_PREFIX) and len(key) >= _NAME_START:
            name, position, generation, record = decode_parked(key, value)
            parked.setdefault(name, []).append((position, generation, record))
    return {name: _load(cursors.get(name), parked.get(name, [])) for name in cursors | parked}


def _load(cursor: QueueCursor | None, rows: list[tuple[Position, int, Unfinished]]) -> QueueState:
    # A queue that is created again must not adopt the rows that its predecessor has left.
    own = cursor or QueueCursor(Position(Offset(0), 0), max(row[1] for row in rows) + 1)
    state = QueueState(
        own,
        {position: record for position, generation, record in rows if generation == own.generation},
        [position for position, generation, _ in rows if generation != own.generation],
    )
    state.is_removed = cursor is None
    return state


def new_queue(start: Position) -> QueueState:
    """Return a queue that its first write creates, for a name that `load_queues` did not return."""
    state = QueueState(QueueCursor(start))
    state.reset(start)
    return state
