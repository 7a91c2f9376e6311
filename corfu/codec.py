"""Bytes to messages and back: the frame every datagram is made of, and the bodies inside.

A frame is a fixed header and a payload, which is a message's body or one fragment of it. A datagram
holds one or more frames, each telling its own length. `decode_untrusted` checks each frame's
digest; `decode_body` is total: a message or WireError, nothing else. xxh3 finds accidents, it
authenticates nobody: the header has room for a tag that would.

A body is what is left of a message beside the fields of the frame header. What writes and reads it
is made from the fields of its class. It is packed if that can be, else CBOR (`corfu.schema`).

Packed fields stand one after the other, big-endian, without names or gaps; those of a value inside
stand in its place. Each has one width, but for an address, which tells its own, and for lists and
bytes. Such a one goes on to the end of the body if it is the last field. Else it is marked, with
`U16` or `U32`: its count stands in its place, and what it counts follows behind.

The functions are made as source, as `NamedTuple` makes its own: to go through a list of fields for
each message takes twice as long. So one description does for all, also for what each append needs.
For a Fill it is about this, `_1` being a `struct.Struct`, and `wrong` raising WireError:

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

from corfu import schema
from corfu.config import ENTRY_BYTES_MAX, HELD_MAX, NOTICE_ENTRIES_MAX
from corfu.errors import WireError
from corfu.messages import (
    FILTER_STREAMS_MAX,
    KIND_OF,
    KINDS,
    AlreadyWritten,
    Copy,
    Durable,
    Entries,
    Filled,
    FillList,
    Forward,
    GetLayout,
    GetState,
    GetStatus,
    Inspect,
    Inspected,
    Message,
    ReadFiltered,
    Sealed,
)
from corfu.schema import BYTE_LENGTHS, field_names, is_composite, without_alias
from corfu.types import OFFSET_MAX, Address, ClusterId, Epoch, Offset, RequestId, State

# Bodies.


class Encoded(NamedTuple):
    """A message as bytes, before it is cut into frames.

    Its body has `size` bytes. It is in `parts`, so that an entry is copied once: into the frame
    that it leaves in.
    """

    kind: int
    request: RequestId
    epoch: Epoch
    offset: Offset
    parts: tuple[bytes, ...]
    size: int

    @property
    def body(self) -> bytes:
        """The body in one piece: a copy, if it has several."""
        return self.parts[0] if len(self.parts) == 1 else b"".join(self.parts)


IN_HEADER = ("request", "epoch", "offset")
"""Fields that stand in a frame's header."""

_ORDERS = {
    Forward: ("entry_id", "durable_above", "client", "entry"),
    FillList: ("client", "end", "junk", "held"),
}
"""Whose fields stand in another order in the body than in the class."""


def fields_of(kind: Any) -> dict[str, Any]:
    """Return the types of a struct's or named tuple's fields, in order, with their marks."""
    hints = get_type_hints(kind, include_extras=True)
    return {name: hints[name] for name in field_names(kind)}


def body_fields(message: type[Message]) -> dict[str, Any]:
    """Return the fields of a message's body, in the order in which they stand there."""
    fields = fields_of(message)
    inner = [name for name in fields if name not in IN_HEADER]
    return {name: fields[name] for name in _ORDERS.get(message, inner)}


Check = Callable[[Any], None]
"""Raises WireError for a message that breaks a rule of its kind."""


class BodyShape(NamedTuple):
    """How messages of one kind are written and read.

    Attributes:
        packed: Their bodies are; else they are CBOR.
        encode: Returns one as bytes.
        decode: Returns the message of what a frame's header carried, and a body. Raises WireError,
            `struct.error` or LookupError for all but the one encoding of such a message.
        check: What was decoded must pass it.
        check_own: And what is to be encoded this: a message of ours that would be refused is a bug.
    """

    packed: bool
    encode: Callable[[Any], Encoded]
    decode: Callable[[RequestId, Epoch, Offset, memoryview], Message]
    check: Check | None
    check_own: Check | None


@cache
def shape_of(message: type[Message]) -> BodyShape:
    """Return how a message is written and read; made when it is first needed, for a quick start."""
    fields = body_fields(message)
    source = _Source()
    try:
        source.pack(fields)
        packed = True
    except _NeedsCborError:
        source = _Source()
        source.use_cbor(fields)
        packed = False
    names: dict[str, Any] = source.names | {"Made": message}
    exec(source.text(KIND_OF[message], field_names(message)), names)  # noqa: S102 - of our types
    check = _CHECKS.get(message)
    return BodyShape(
        packed=packed,
        encode=names["encode"],
        decode=names["decode"],
        check=check,
        # Of Entries that would cost a fifth of the encoding.
        check_own=None if message is Entries else check,
    )


class _NeedsCborError(Exception):
    """A field cannot stand in a packed body."""


class _Source:
    """The source of two functions, and the `names` that they refer to."""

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
        """Where the body goes on."""
        self._values: dict[str, str] = {}
        """What each field is, once the body is taken apart."""

    def name(self, value: object = None) -> str:
        """Return a new name: of a value that the functions know, or of one that they find."""
        name = f"_{len(self.names)}"
        self.names[name] = value
        return name

    def text(self, kind: int, fields: tuple[str, ...]) -> str:
        """Return the source for messages of these fields."""
        head = [f"message.{name}" if name in fields else "0" for name in IN_HEADER]
        # One message, one encoding: fields that it has not got are zero.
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

    def use_cbor(self, fields: dict[str, Any]) -> None:
        """Write and read the array of these fields."""
        kind: Any = tuple[tuple(fields.values())]  # type: ignore[misc]
        self._head = [f"{self.name(schema.packer(kind, list(fields)))}(message)"]
        found = self.name()
        self._reads = [f"{found} = {self.name(schema.unpacker(kind))}(bytes(body))"]
        self._values = {name: f"{found}[{place}]" for place, name in enumerate(fields)}

    def pack(self, fields: dict[str, Any]) -> None:
        """Write and read these fields one after the other.

        Raises:
            _NeedsCborError: That cannot be.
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
    """Fields of one width each, as `struct` has them."""

    def __init__(self, source: _Source) -> None:
        self._source = source
        self._codes = ">"
        self._packed: list[str] = []
        self._found: list[str] = []
        self.checks: list[str] = []
        """Statements about what is packed."""
        self.trailing: list[str] = []
        """Bytes that follow the rows, of which the count stands here."""

    @property
    def size(self) -> int:
        """How many bytes a row has."""
        return struct.calcsize(self._codes)

    @property
    def layout(self) -> str:
        """The name of its `struct.Struct`."""
        return self._source.name(struct.Struct(self._codes))

    @property
    def packed(self) -> str:
        """What makes its bytes."""
        return f"{self.layout}.pack({', '.join(self._packed)})"

    @property
    def found(self) -> str:
        """The names of what unpacking gives."""
        return "".join(f"{name}, " for name in self._found)

    def add(self, path: str, kind: Any) -> str:
        """Add what stands at `path`; return what makes it of what is found.

        That is a LookupError for what stands for nothing.

        Raises:
            _NeedsCborError: It has not one width.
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
        """Return the code of a field, what is packed, and what makes the field of what is found."""
        if get_origin(kind) is Annotated:
            base, mark = get_args(kind)
            if base is bytes:
                self.trailing.append(path)
                return mark, f"len({path})", "bytes(body[at : (at := at + {})])"
            return mark, path if without_alias(base) is int else f"len({path})", "{}"
        if kind in BYTE_LENGTHS:
            # Else `pack` would cut it, or fill it up.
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
            # None is 0, and every number the next one.
            return "Q", f"(0 if {path} is None else {path} + 1)", "({0} - 1 if {0} else None)"
        raise _NeedsCborError


def _element(kind: Any) -> Any:
    """Return what a list holds, marked or not; None if this is no list."""
    base = get_args(kind)[0] if get_origin(kind) is Annotated else kind
    return get_args(base)[0] if get_args(base)[1:] == (Ellipsis,) else None


def _wrong(value: int) -> NoReturn:
    raise WireError(f"{value} stands for nothing there")


# What the types of the fields cannot refuse: the bounds that messages state in words.

BLOCK_BITMAP_BYTES = 128

RUNS_MAX = 2 * HELD_MAX
"""Most junk runs of one list: between two runs stands a held offset, or the trim mark."""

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


def _check_entries(message: Entries) -> None:
    data = State.DATA
    for _, state, _, _, entry in message.entries:
        if entry and state is not data:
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
    Entries: _check_entries,
    Durable: _check_durable,
    Inspect: _check_inspect,
    Inspected: _check_inspected,
    Sealed: _check_sealed,
}


# Addresses.

_PORT = struct.Struct(">BH")


@lru_cache(maxsize=4096)
def pack_address(address: Address) -> bytes:
    """Encode an address: family (4 or 6), port, then 4 or 16 bytes.

    Raises:
        ValueError: The host is no numeric address without a scope, or the port no UDP port.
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
    """Decode an address at `position`; returns it and where it ends.

    Raises:
        WireError: No address stands there.
        struct.error: The body ends there.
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
"""Largest body of any message: an entry, and what stands beside it."""

FRAGMENTS_MAX = 0xFFFF

NO_CLUSTER = ClusterId(bytes(8))
"""Cluster id of a sender that has yet to learn it."""

OPEN_KINDS = frozenset({KIND_OF[GetLayout], KIND_OF[GetStatus], KIND_OF[GetState]})
"""What may be asked without knowing the cluster id: the answers tell it."""


class Frame(NamedTuple):
    """One frame. A tuple, not a dataclass: it is made for every datagram, and costs half.

    `total` is the length of the whole body, of which `payload` is number `fragment` of `fragments`.
    All fragments but the last have the same length.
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
    """The sound frames of a datagram; `fault` says why the rest of it was dropped, "" if none."""

    frames: list[Frame]
    fault: str


def encode_frame(frame: Frame) -> bytes:
    """Return header and payload. The digest is xxh3_64(payload, seed=xxh3_64(header before it))."""
    kind, flags, index, count, total, cluster, request, epoch, offset, payload = frame
    head = _HEAD.pack(
        *(MAGIC, VERSION, kind, flags, index, count, 0, len(payload), total),
        *(cluster, *request, epoch, offset),
    )
    # Seeding with the header's digest binds both without copying the payload once more.
    return b"".join((head, xxh3_64_digest(payload, xxh3_64_intdigest(head)), payload))


def encode_whole(wire: Encoded, cluster: ClusterId) -> bytes:
    """Return the one frame that holds a whole body: like `encode_frame`, with one copy less."""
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
    """Take a datagram apart. The first bad frame drops all that follows: its length is not known.

    Payloads are views into `datagram`. The cluster id is not judged here.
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


def encode(message: Message) -> Encoded:
    """Encode a message.

    Raises:
        ValueError: Its body would be larger than any message may be.
    """
    shape = shape_of(type(message))
    if shape.check_own is not None:
        shape.check_own(message)
    wire = shape.encode(message)
    if wire.size > BODY_BYTES_MAX:
        raise ValueError(f"{type(message).__name__}: a body of {wire.size} bytes")
    return wire


def decode_body(
    kind: int, request: RequestId, epoch: Epoch, offset: Offset, body: bytes | memoryview
) -> Message:
    """Decode a whole body, with the fields that its frames' headers carried.

    Raises:
        WireError: Anything else than the one encoding of a message of this kind.
    """
    message = KINDS.get(kind)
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
]
