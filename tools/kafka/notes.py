"""Notes: the records of the stream `kafka:notes`, in which gateways keep all but the batches.

Pure. Each kind of note stands beside the part of the ledger that it changes. The bytes are in
docs/formats.md.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING, Generic, NamedTuple, TypeVar

from msgspec import DecodeError, Struct, msgpack

from corfu.errors import UsageError, WireError
from corfu.labels import SLOTS
from corfu.types import Position

if TYPE_CHECKING:
    from .ledger import Ledger

V_co = TypeVar("V_co", covariant=True)
N = TypeVar("N", bound="Note[object]")

_HEAD = struct.Struct(">2sHHQ")
_MAGIC = b"\xc0\xfa"
_NO_SLOT = 0xFFFF


class NewerFormatError(UsageError):
    """A later version has written what this one cannot read. To skip it would be to miscount."""

    def __init__(self, what: str) -> None:
        super().__init__(f"a newer Kafka gateway has written {what}: upgrade corfu-log here")


class At(NamedTuple):
    """Where a note stands, and the time that its writer gave the entry."""

    position: Position
    time_ms: int


class Note(Struct, Generic[V_co], frozen=True, array_like=True):
    """A change of the ledger. Its writer is told the verdict, a `V_co`."""

    def apply(self, ledger: Ledger, at: At) -> V_co:
        """Make the change. Never raises, whatever the fields say: any writer can append a note."""
        raise NotImplementedError


class Part(Struct):
    """A part of the ledger that has to hear of what happens to topics."""

    def forget_topic(self, generation: int, /) -> None:
        """Drop what is kept about a topic that was deleted."""

    def jumped(self, ledger: Ledger, at: At, /) -> None:
        """Go on after entries that could not be read, and may have held any note."""


class Guarded(NamedTuple):
    """A note that counts unless `slot` was claimed with a fence above `fence`; None: always."""

    note: Note[object]
    slot: int | None
    fence: int


KINDS: dict[int, type[Note[object]]] = {}
_NUMBERS: dict[type[Note[object]], int] = {}


def noted(number: int) -> Callable[[type[N]], type[N]]:
    """Give a kind of note its number. Its fields never change: a new field needs a new kind."""

    def register(kind: type[N]) -> type[N]:
        assert number not in KINDS
        KINDS[number], _NUMBERS[kind] = kind, number
        return kind

    return register


def encode_note(note: Note[object], slot: int | None = None, fence: int = 0) -> bytes:
    """Return the record of a note."""
    head = _HEAD.pack(_MAGIC, _NUMBERS[type(note)], _NO_SLOT if slot is None else slot, fence)
    return head + msgpack.encode(note)


def decode_note(record: bytes) -> Guarded:
    """Return what a record of the notes says.

    Raises:
        WireError: It is no note.
        NewerFormatError: Its kind is unknown.
    """
    if len(record) <= _HEAD.size or not record.startswith(_MAGIC):
        raise WireError("a record that is no note")
    _, number, slot, fence = _HEAD.unpack_from(record)
    if SLOTS <= slot < _NO_SLOT:
        raise WireError(f"a note of slot {slot}")
    if number not in KINDS:
        raise NewerFormatError(f"a note of kind {number}")
    try:
        note = _decoder(number).decode(memoryview(record)[_HEAD.size :])
    except (DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise WireError(f"a malformed {KINDS[number].__name__}: {error}") from error
    return Guarded(note, None if slot == _NO_SLOT else slot, fence)


@cache
def _decoder(number: int) -> msgpack.Decoder[Note[object]]:
    return msgpack.Decoder(KINDS[number])
