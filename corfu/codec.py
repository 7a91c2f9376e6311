"""The wire codec: converts messages to bodies and frames, and back.

A datagram holds one or more frames, each of which states its own length. A frame is a fixed header
and a payload, which is a message body or one fragment of it. `decode_untrusted` verifies each
frame's digest. `decode_body` either returns a message or raises WireError, for any input. The xxh3
digest detects accidental corruption, but does not authenticate the sender.

A body holds the fields of a message that are not in the frame header. It is packed if its fields
allow that, and is CBOR otherwise (`corfu.formats.schema`). Packed fields are consecutive and
big-endian, without names or padding, and nested values are inlined. Fields have a fixed width,
except for addresses, which encode their own, and for lists and bytes. A list or bytes in the last
field extends to the end of the body. Elsewhere it must be annotated with `U16` or `U32`: its length
takes its place, and its contents follow the fixed fields.

Encoders and decoders are generated as source code from the fields of each class, as `NamedTuple`
does, because looping over the fields for each message takes twice as long. One definition thus
serves all messages, including those on the append path. For a Fill the result is roughly this,
where `_1` is a `struct.Struct` and `wrong` raises WireError:

    def encode(message):
        parts = (_1.pack(message.end, message.only_if_written),)
        return Encoded(5, message.request, message.epoch, message.offset, parts, 9)

    def decode(request, epoch, offset, body):
        if offset > OFFSET_MAX: wrong(offset)
        _2, _3 = _1.unpack_from(body, 0)
        if len(body) != 9: wrong(len(body))
        end = _2 if _2 <= OFFSET_MAX else wrong(_2)
        return Fill(request, epoch, offset, end, (False, True)[_3])
"""

from __future__ import annotations

import enum
import ipaddress
import struct
import types
from collections.abc import Callable
from functools import cache, lru_cache
from typing import Annotated, Any, NamedTuple, NoReturn, get_args, get_origin, get_type_hints

from xxhash import xxh3_64, xxh3_64_digest, xxh3_64_intdigest

from corfu.config import ENTRY_BYTES_MAX, HELD_MAX, NOTICE_ENTRIES_MAX
from corfu.errors import WireError
from corfu.formats import schema
from corfu.formats.schema import BYTE_LENGTHS, field_names, is_composite, without_alias
from corfu.messages import (
    FILTER_KEYS_MAX,
    FILTER_STREAMS_MAX,
    KIND_OF,
    KINDS,
    NUMBER_OF,
    AlreadyWritten,
    Copy,
    Durable,
    Entries,
    Filled,
    FillList,
    Forward,
    GetDirectory,
    GetLayout,
    GetState,
    GetStatus,
    GetStreamTokenIf,
    GetTokenIf,
    GetWallClock,
    Inspect,
    Inspected,
    InspectHeaders,
    Message,
    ReadFiltered,
    ReadKeyed,
    ReadLast,
    ReadPartial,
    Sealed,
)
from corfu.messages.kinds import EXTENDED_KINDS
from corfu.types import OFFSET_MAX, Address, ClusterId, Epoch, Offset, RequestId, State

# Bodies.


class Encoded(NamedTuple):
    """An encoded message, before it is split into frames.

    The body has `size` bytes. It is kept in `parts`, so that an entry is copied only once, into the
    outgoing frame.
    """

    kind: int
    request: RequestId
    epoch: Epoch
    offset: Offset
    parts: tuple[bytes, ...]
    size: int

    @property
    def body(self) -> bytes:
        """The body as one byte string. This copies it if it has several parts."""
        return self.parts[0] if len(self.parts) == 1 else b"".join(self.parts)


EXTENDED_NUMBER_BYTES = 2

IN_HEADER = ("request", "epoch", "offset")
"""The message fields that are stored in the frame header."""

_ORDERS = {
    Forward: ("entry_id", "durable_above", "client", "entry"),
    FillList: ("client", "end", "junk", "held"),
    GetStreamTokenIf: (*field_names(GetTokenIf)[2:-1], "streams", "hashes"),
}
"""Messages whose field order on the wire differs from the order in the class."""


def fields_of(kind: Any) -> dict[str, Any]:
    """Return the annotated types of a struct's or named tuple's fields, in order."""
    hints = get_type_hints(kind, include_extras=True)
    return {name: hints[name] for name in field_names(kind)}


def body_fields(message: type[Message]) -> dict[str, Any]:
    """Return the fields of a message's body, in wire order."""
    fields = fields_of(message)
    inner = [name for name in fields if name not in IN_HEADER]
    return {name: fields[name] for name in _ORDERS.get(message, inner)}


Check = Callable[[Any], None]
"""A validator that raises WireError if a message violates a constraint of its type."""


class BodyShape(NamedTuple):
    """The encoder, decoder and validators of one message type.

    Attributes:
        packed: True if the body is packed, and False if it is CBOR.
        encode: Encodes a message.
        decode: Builds a message from the frame header's fields and a body. Raises WireError,
            `struct.error` or LookupError unless the input is the canonical encoding.
        check: The validator for decoded messages.
        check_own: The validator for outgoing messages. A failure here is a bug in the sender.
    """

    packed: bool
    encode: Callable[[Any], Encoded]
    decode: Callable[[RequestId, Epoch, Offset, memoryview], Message]
    check: Check | None
    check_own: Check | None


@cache
def shape_of(message: type[Message]) -> BodyShape:
    """Return the codec of a message type. It is generated on first use, to keep startup fast."""
    fields = body_fields(message)
    source = _Source()
    try:
        source.pack(fields)
        packed = True
    except _NeedsCborError:
        source = _Source()
        source.use_cbor(fields, omits_empty_last=getattr(message, "omits_empty_last_field", False))
        packed = False
    if KIND_OF[message] in EXTENDED_KINDS:
        source.prepend(NUMBER_OF[message].to_bytes(EXTENDED_NUMBER_BYTES))
    names: dict[str, Any] = source.names | {"Made": message}
    exec(source.text(KIND_OF[message], field_names(message)), names)  # noqa: S102 - of our types
    check = _CHECKS.get(message)
    return BodyShape(
        packed=packed,
        encode=names["encode"],
        decode=names["decode"],
        check=check,
        # Validating an outgoing Entries would add a fifth to the cost of encoding it.
        check_own=None if message is Entries else check,
    )


class _NeedsCborError(Exception):
    """A field has no packed encoding."""


class _Source:
    """Builds the source code of an encoder and a decoder, and the globals (`names`) they use."""

    def __init__(self) -> None:
        self.names: dict[str, Any] = {
            "Encoded": Encoded,
            "OFFSET_MAX": OFFSET_MAX,
            "pack_address": pack_address,
            "unpack_address": unpack_address,
            "wrong": _wrong,
        }
        self._checks = ["assert len(message.request.client) == 16"]
        self._head: list[str] = []
        self._trailing: list[str] = []
        self._reads: list[str] = []
        self._at = "0"
        """An expression for the current position in the body."""
        self._values: dict[str, str] = {}
        """An expression for the decoded value of each field."""

    def name(self, value: object = None) -> str:
        """Return a fresh identifier, for a global with this value or for a local variable."""
        name = f"_{len(self.names)}"
        self.names[name] = value
        return name

    def text(self, kind: int, fields: tuple[str, ...]) -> str:
        """Return the source code of both functions for a message with these fields."""
        head = [f"message.{name}" if name in fields else "0" for name in IN_HEADER]
        # Each message has exactly one encoding, so header fields that it lacks must be zero.
        bounds = [f"if offset > {'OFFSET_MAX' if 'offset' in fields else 0}: wrong(offset)"]
        if "epoch" not in fields:
            bounds.append("if epoch: wrong(epoch)")
        constructor = ", ".join(self._values.get(name, name) for name in fields)
        lines = [
            "def encode(message):",
            *(f"    {line}" for line in self._checks),
            f"    parts = ({', '.join([' + '.join(self._head) or repr(b''), *self._trailing])},)",
            f"    return Encoded({kind}, {', '.join(head)}, parts, sum(map(len, parts)))",
            "def decode(request, epoch, offset, body):",
            *(f"    {line}" for line in (*bounds, *self._reads)),
            f"    return Made({constructor})",
        ]
        return "\n".join(lines)

    def prepend(self, prefix: bytes) -> None:
        """Generate code that writes a prefix before the fields, and skips it when decoding."""
        self._head.insert(0, repr(prefix))
        self._reads.insert(0, f"body = body[{len(prefix)}:]")

    def use_cbor(self, fields: dict[str, Any], *, omits_empty_last: bool) -> None:
        """Generate code that encodes these fields as a CBOR array."""
        kind: Any = tuple[tuple(fields.values())]  # type: ignore[misc]
        pack = schema.packer(kind, list(fields), omits_empty_last=omits_empty_last)
        unpack = schema.unpacker(kind, omits_empty_last=omits_empty_last)
        self._head = [f"{self.name(pack)}(message)"]
        found = self.name()
        self._reads = [f"{found} = {self.name(unpack)}(bytes(body))"]
        self._values = {name: f"{found}[{place}]" for place, name in enumerate(fields)}

    def pack(self, fields: dict[str, Any]) -> None:
        """Generate code that encodes these fields consecutively.

        Raises:
            _NeedsCborError: A field has no packed encoding.
        """
        row = _Row(self)
        trailing: list[tuple[str, Any, str | None]] = []
        for place, (name, kind) in enumerate(fields.items(), 1):
            if kind is Address:
                self._end_row(row)
                row = _Row(self)
                self._add_address(name)
            elif kind is bytes or (_element(kind) and get_origin(kind) is not Annotated):
                if place < len(fields):
                    raise _NeedsCborError
                trailing.append((name, kind, None))
            else:
                self._values[name] = row.add(f"message.{name}", kind)
                if _element(kind):
                    trailing.append((name, kind, self._values[name]))
        self._end_row(row)
        for name, kind, count in trailing:
            if kind is bytes:
                if len(trailing) > 1:
                    # The list before the remainder may claim more elements than the body has.
                    self._reads.append("if len(body) < at: wrong(len(body))")
                self._trailing.append(f"message.{name}")
                self._values[name] = f"bytes(body[{self._at}:])"
                return
            self._add_list(name, _element(kind), count)
        self._reads.append(f"if len(body) != {self._at}: wrong(len(body))")

    def _end_row(self, row: _Row) -> None:
        if row.found:
            self._checks += row.checks
            self._head.append(row.packed)
            self._reads.append(f"{row.found} = {row.layout}.unpack_from(body, {self._at})")
            self._at += f" + {row.size}"

    def _add_address(self, name: str) -> None:
        self._head.append(f"pack_address(message.{name})")
        self._values[name] = self.name()
        self._reads.append(f"{self._values[name]}, at = unpack_address(body, {self._at})")
        self._at = "at"

    def _add_list(self, name: str, kind: Any, count: str | None) -> None:
        row, path = _Row(self), f"message.{name}"
        constructor = row.add("each", kind)
        if count is None:
            count = f"(len(body) - ({self._at})) // {row.size}"
        self._head.append(f"b''.join([{row.packed} for each in {path}])")
        self._trailing += [f"*[{data} for each in {path} if {data}]" for data in row.trailing]
        self._values[name] = self.name()
        self._reads += [
            f"end = {self._at} + {count} * {row.size}",
            f"rows, at = body[{self._at}:end], end",
            f"{self._values[name]} = tuple("
            f"[{constructor} for {row.found} in {row.layout}.iter_unpack(rows)])",
        ]
        self._at = "at"


class _Row:
    """A sequence of fixed-width fields that one `struct.Struct` encodes."""

    def __init__(self, source: _Source) -> None:
        self._source = source
        self._codes = ">"
        self._packed: list[str] = []
        self._found: list[str] = []
        self.checks: list[str] = []
        """Assertions to run before packing."""
        self.trailing: list[str] = []
        """Expressions for the byte strings that follow the rows, whose lengths are in the row."""

    @property
    def size(self) -> int:
        """The size of a row in bytes."""
        return struct.calcsize(self._codes)

    @property
    def layout(self) -> str:
        """The identifier of the row's `struct.Struct`."""
        return self._source.name(struct.Struct(self._codes))

    @property
    def packed(self) -> str:
        """An expression that packs the row."""
        return f"{self.layout}.pack({', '.join(self._packed)})"

    @property
    def found(self) -> str:
        """The variables that unpacking assigns to."""
        return "".join(f"{name}, " for name in self._found)

    def add(self, path: str, kind: Any) -> str:
        """Add the field at `path`, and return an expression for its decoded value.

        The expression raises LookupError for an invalid enum or boolean.

        Raises:
            _NeedsCborError: The field does not have a fixed width.
        """
        if is_composite(kind):
            inner = [self.add(f"{path}.{name}", of) for name, of in fields_of(kind).items()]
            return f"{self._source.name(kind)}({', '.join(inner)})"
        if get_origin(kind) is tuple:
            inner = [self.add(f"{path}[{place}]", of) for place, of in enumerate(get_args(kind))]
            return f"({', '.join(inner)},)"
        code, packed, constructor = self._form(path, kind)
        self._codes += code
        self._packed.append(packed)
        self._found.append(self._source.name())
        return constructor.format(self._found[-1])

    def _form(self, path: str, kind: Any) -> tuple[str, str, str]:
        """Return a field's struct code, its encoding expression and its decoding template."""
        if get_origin(kind) is Annotated:
            base, mark = get_args(kind)
            if base is bytes:
                self.trailing.append(path)
                return mark, f"len({path})", "bytes(body[at : (at := at + {})])"
            return mark, path if without_alias(base) is int else f"len({path})", "{}"
        if kind in BYTE_LENGTHS:
            # Otherwise `pack` would silently truncate or pad the value.
            self.checks.append(f"assert len({path}) == {BYTE_LENGTHS[kind]}")
            return f"{BYTE_LENGTHS[kind]}s", path, "{}"
        if kind is Offset:
            return "Q", path, "({0} if {0} <= OFFSET_MAX else wrong({0}))"
        kind = without_alias(kind)
        if kind is int:
            return "Q", path, "{}"
        if kind is bool:
            return "B", path, "(False, True)[{}]"
        if isinstance(kind, type) and issubclass(kind, enum.IntEnum):
            return "B", path, f"{self._source.name({each.value: each for each in kind})}[{{}}]"
        if isinstance(kind, type) and issubclass(kind, enum.Enum):
            each = self._source.name(tuple(kind))
            return "B", f"{each}.index({path})", f"{each}[{{}}]"
        if types.NoneType in get_args(kind) and int in map(without_alias, get_args(kind)):
            # None is encoded as 0, and n as n + 1.
            return "Q", f"(0 if {path} is None else {path} + 1)", "({0} - 1 if {0} else None)"
        raise _NeedsCborError


def _element(kind: Any) -> Any:
    """Return the element type of a list type, annotated or not, or None for other types."""
    base = get_args(kind)[0] if get_origin(kind) is Annotated else kind
    return get_args(base)[0] if get_args(base)[1:] == (Ellipsis,) else None


def _wrong(value: int) -> NoReturn:
    raise WireError(f"{value} stands for nothing there")


# Validators for the constraints that field types cannot express.

BLOCK_BITMAP_BYTES = 128

RUNS_MAX = 2 * HELD_MAX
"""The maximum junk ranges in a fill list. A held offset or the trim mark separates any two."""

_SETTLED = frozenset({State.DATA, State.JUNK, State.TRIMMED, State.LOST})


def _check_already_written(message: AlreadyWritten) -> None:
    if message.state not in _SETTLED:
        raise WireError(f"state {message.state} settles nothing")


def _check_list(message: FillList | Filled) -> None:
    runs, held = len(message.junk), len(message.held)
    if runs > RUNS_MAX or held > HELD_MAX:
        raise WireError(f"a list of {runs} runs and {held} held offsets")
    if not _SETTLED.issuperset([each.state for each in message.held]):
        raise WireError("a held offset whose state settles nothing")


def _check_copy(message: Copy) -> None:
    if len(message.offsets) > HELD_MAX:
        raise WireError(f"{len(message.offsets)} offsets")


def _check_filter(message: ReadFiltered) -> None:
    if len(message.streams) > FILTER_STREAMS_MAX:
        raise WireError(f"a filter of {len(message.streams)} streams")


def _check_keyed(message: ReadKeyed) -> None:
    _check_filter(message)
    if len(message.keys) > FILTER_KEYS_MAX:
        raise WireError(f"a filter of {len(message.keys)} keys")


def _check_entries(message: Entries) -> None:
    data = State.DATA
    for _, state, _, _, entry in message.entries:
        if entry and state is not data and state is not State.EMPTY:
            raise WireError(f"an entry of {len(entry)} bytes, state {state}")


def _check_durable(message: Durable) -> None:
    if not 0 < len(message.entries) <= NOTICE_ENTRIES_MAX:
        raise WireError(f"a notice of {len(message.entries)} entries")
    if message.entries[0][0] != message.offset:
        raise WireError(f"the first entry is at {message.entries[0][0]}, not at {message.offset}")


def _check_inspect(message: Inspect) -> None:
    if message.end - message.start > HELD_MAX:
        raise WireError("a range of more than 1,024 offsets")


def _check_inspected(message: Inspected) -> None:
    if len(message.offsets) > HELD_MAX:
        raise WireError(f"{len(message.offsets)} inspected offsets")


def _check_sealed(message: Sealed) -> None:
    if any(len(block.bitmap) != BLOCK_BITMAP_BYTES for block in message.blocks):
        raise WireError("a block whose bitmap is not 128 bytes")


_CHECKS: dict[type[Message], Check] = {
    AlreadyWritten: _check_already_written,
    FillList: _check_list,
    Filled: _check_list,
    Copy: _check_copy,
    ReadFiltered: _check_filter,
    ReadKeyed: _check_keyed,
    ReadPartial: _check_filter,
    ReadLast: _check_keyed,
    Entries: _check_entries,
    Durable: _check_durable,
    Inspect: _check_inspect,
    InspectHeaders: _check_inspect,
    Inspected: _check_inspected,
    Sealed: _check_sealed,
}


# Addresses.

_PORT = struct.Struct(">BH")


@lru_cache(maxsize=4096)
def pack_address(address: Address) -> bytes:
    """Encode an address as family (4 or 6), port, and 4 or 16 bytes of host.

    Raises:
        ValueError: The host is not an unscoped IP address, or the port is out of range.
    """
    host = ipaddress.ip_address(address.host)
    if isinstance(host, ipaddress.IPv6Address) and host.scope_id:
        raise ValueError(f"{address.host} means something on one machine only")
    if not 0 <= address.port <= 0xFFFF:
        raise ValueError(f"{address.port} is no UDP port")
    return _PORT.pack(host.version, address.port) + host.packed


@lru_cache(maxsize=4096)
def _host(packed: bytes) -> str:
    return str(ipaddress.ip_address(packed))


def unpack_address(body: memoryview, position: int) -> tuple[Address, int]:
    """Decode the address at `position`. Return it and the position after it.

    Raises:
        WireError: The address is malformed.
        struct.error: The body is too short.
    """
    family, port = _PORT.unpack_from(body, position)
    if family not in (4, 6):
        raise WireError(f"address family {family}")
    start = position + _PORT.size
    end = start + (4 if family == 4 else 16)
    if end > len(body):
        raise WireError("the body ends within an address")
    return Address(_host(bytes(body[start:end])), port), end


# Frames.

MAGIC = 0xC0F0
VERSION = 2

# magic, version, kind, flags, fragment index, fragment count, reserved, payload length,
# total length, cluster, request client, request sequence, epoch, offset; then the digest.
_HEAD = struct.Struct(">HBBHHHHII8s16sQQQ")
_DIGEST = struct.Struct(">Q")
HEADER_BYTES = _HEAD.size + _DIGEST.size

BODY_BYTES_MAX = ENTRY_BYTES_MAX + (64 << 10)
"""The maximum size of a message body: one entry plus the other fields."""

NO_CLUSTER = ClusterId(bytes(8))
"""The cluster id that a sender uses until it has learned the real one."""

OPEN_KINDS = frozenset(KIND_OF[each] for each in (GetLayout, GetStatus, GetState, GetDirectory))
"""Requests that are allowed without the cluster id. Their replies provide it."""


class Frame(NamedTuple):
    """One frame. This is a tuple because every datagram needs one, and a dataclass costs double.

    `payload` is fragment number `fragment` of `fragments`, and `total` is the length of the whole
    body. All fragments but the last have the same length.
    """

    kind: int
    flags: int
    fragment: int
    fragments: int
    total: int
    cluster: ClusterId
    request: RequestId
    epoch: Epoch
    offset: Offset
    payload: bytes | memoryview


class Decoded(NamedTuple):
    """The valid frames of a datagram. `fault` is why the rest was dropped, or "" if none was."""

    frames: list[Frame]
    fault: str


def encode_frame(frame: Frame) -> bytes:
    """Encode a frame. Its digest is xxh3_64(payload, seed=xxh3_64(preceding header bytes))."""
    kind, flags, index, count, total, cluster, request, epoch, offset, payload = frame
    head = _HEAD.pack(
        *(MAGIC, VERSION, kind, flags, index, count, 0, len(payload), total),
        *(cluster, *request, epoch, offset),
    )
    # Seeding with the header's digest covers both parts without copying the payload again.
    return b"".join((head, xxh3_64_digest(payload, xxh3_64_intdigest(head)), payload))


def encode_whole(wire: Encoded, cluster: ClusterId) -> bytes:
    """Encode a whole body as one frame. This makes one copy fewer than `encode_frame`."""
    kind, request, epoch, offset, parts, size = wire
    head = _HEAD.pack(
        *(MAGIC, VERSION, kind, 0, 0, 1, 0, size, size),
        *(cluster, *request, epoch, offset),
    )
    digest = xxh3_64(seed=xxh3_64_intdigest(head))
    for part in parts:
        digest.update(part)
    return b"".join((head, digest.digest(), *parts))


def decode_untrusted(datagram: bytes) -> Decoded:
    """Split a datagram into frames. An invalid frame drops the rest, as its length is unknown.

    Payloads are views into `datagram`. The cluster id is not checked here.
    """
    view = memoryview(datagram)
    frames: list[Frame] = []
    position, size = 0, len(datagram)
    while position < size:
        if size - position < HEADER_BYTES:
            return Decoded(frames, "short")
        head = _HEAD.unpack_from(view, position)
        magic, version, kind, flags, index, count, reserved, length, total = head[:9]
        cluster, client, sequence, epoch, offset = head[9:]
        if magic != MAGIC or version != VERSION or reserved:
            return Decoded(frames, "foreign")
        start = position + HEADER_BYTES
        end = start + length
        if end > size or index >= count or total > BODY_BYTES_MAX or length > total:
            return Decoded(frames, "malformed")
        if count == 1 and length != total:
            return Decoded(frames, "malformed")
        payload = view[start:end]
        seed = xxh3_64_intdigest(view[position : position + _HEAD.size])
        (digest,) = _DIGEST.unpack_from(view, start - _DIGEST.size)
        if xxh3_64_intdigest(payload, seed) != digest:
            return Decoded(frames, "digest")
        request = RequestId(client, sequence)
        frames.append(
            Frame(kind, flags, index, count, total, cluster, request, epoch, offset, payload)
        )
        position = end
    return Decoded(frames, "")


def is_clock_request(frame: Frame) -> bool:
    """Return True for a `GetWallClock`. It needs no cluster id, but shares its frame kind."""
    return frame.fragments == 1 and _extended_type(frame.kind, frame.payload) is GetWallClock


def peek_request(frame: bytes) -> tuple[int, RequestId]:
    """Return the kind and the request id of a frame that this process has encoded."""
    _, _, kind, *_, client, sequence, _, _ = _HEAD.unpack_from(frame)
    return kind, RequestId(client, sequence)


def encode(message: Message) -> Encoded:
    """Encode a message.

    Raises:
        ValueError: The body would exceed `BODY_BYTES_MAX`.
    """
    shape = shape_of(type(message))
    if shape.check_own is not None:
        shape.check_own(message)
    wire = shape.encode(message)
    if wire.size > BODY_BYTES_MAX:
        raise ValueError(f"{type(message).__name__}: a body of {wire.size} bytes")
    return wire


def _extended_type(kind: int, body: bytes | memoryview) -> type[Message] | None:
    """Return the message type that a body names, if that type is sent with this frame kind."""
    message = KINDS.get(int.from_bytes(body[:EXTENDED_NUMBER_BYTES]))
    # The sender's role was checked only against the kind.
    return message if message is not None and KIND_OF[message] == kind else None


def decode_body(
    kind: int, request: RequestId, epoch: Epoch, offset: Offset, body: bytes | memoryview
) -> Message:
    """Decode a message from its complete body and the fields of its frame header.

    Raises:
        WireError: The input is not the canonical encoding of a message of this kind.
    """
    message = KINDS.get(kind) or _extended_type(kind, body)
    if message is None:
        raise WireError(f"kind {kind}")
    if len(body) > BODY_BYTES_MAX:
        raise WireError(f"a body of {len(body)} bytes")
    shape = shape_of(message)
    try:
        decoded = shape.decode(request, epoch, offset, memoryview(body))
    except (struct.error, LookupError) as error:
        raise WireError(f"not a {message.__name__}: {error}") from error
    if shape.check is not None:
        shape.check(decoded)
    return decoded


__all__ = [
    "BODY_BYTES_MAX",
    "HEADER_BYTES",
    "NO_CLUSTER",
    "OPEN_KINDS",
    "Decoded",
    "Encoded",
    "Frame",
    "decode_body",
    "decode_untrusted",
    "encode",
    "encode_frame",
    "encode_whole",
    "is_clock_request",
]
