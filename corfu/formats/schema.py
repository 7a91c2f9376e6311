"""Strict, canonical CBOR encoding of immutable values. Decoding validates the exact type.

A value is encoded as the array of its fields, in order. Only integers, booleans, floats, text, byte
strings, null and arrays are allowed. Tags, maps, indefinite lengths, trailing bytes and
non-shortest forms raise WireError, which is enforced by encoding the decoded value again and
comparing. Equal values therefore have equal bytes, and a digest of the bytes is a digest of the
value.

A struct with the class variable `omits_empty_last_field` ends with a tuple that is left out while
it is empty. A field can thus be added without changing the bytes of existing values.
"""

from __future__ import annotations

import enum
import types
import typing
from collections.abc import Callable, Sequence
from functools import cache
from operator import attrgetter
from typing import Any, TypeVar, cast, get_args, get_origin, get_type_hints

import cbor2
from msgspec import Struct

from corfu.errors import WireError
from corfu.keys import ClusterKeyId, KeyName
from corfu.types import OFFSET_MAX, ClusterId, EntryId, GoalId, Incarnation, Offset

T = TypeVar("T")

DEPTH_MAX = 16
"""The maximum nesting depth. The deepest real value, a layout inside a command, has 8."""

INTEGER_MAX = 2**64 - 1

_Convert = Callable[[Any], Any]

BYTE_LENGTHS: dict[object, int] = {
    ClusterId: 8,
    Incarnation: 16,
    EntryId: 16,
    GoalId: 16,
    ClusterKeyId: 4,
    KeyName: 9,
}
"""The byte string types that have a fixed length."""


def _refuse_tag(*_: object) -> object:
    raise WireError("a CBOR tag")


# By default, cbor2 builds dates, regular expressions, big numbers and more from tags. Every tag
# that it knows is overridden here, and all others go to the tag hook.
_TAGS_KNOWN_TO_CBOR2 = (
    *(0, 1, 2, 3, 4, 5, 25, 28, 29, 30, 35, 36, 37, 52, 54),
    *(100, 256, 258, 260, 261, 1004, 43000, 55799),
)
_REFUSED_TAGS = dict.fromkeys(_TAGS_KNOWN_TO_CBOR2, _refuse_tag)


def pack(value: object) -> bytes:
    """Encode a frozen struct (or a tuple type's value) as canonical CBOR."""
    return cbor2.dumps(_encoder(cast("Any", type(value)))(value))


def packer(
    kind: Any, names: Sequence[str], *, omits_empty_last: bool = False
) -> Callable[[object], bytes]:
    """Return an encoder for the attributes `names` of a value, as the tuple type `kind`."""
    encode = _fields_encoder(picker(names), [_encoder(k) for k in get_args(kind)])
    if omits_empty_last:
        return lambda value: cbor2.dumps(raw if (raw := encode(value))[-1] else raw[:-1])
    return lambda value: cbor2.dumps(encode(value))


def unpack(kind: type[T], data: bytes) -> T:
    """Decode exactly one `kind` from `data`.

    Raises:
        WireError: The data is not the canonical encoding of a `kind`.
    """
    value: T = unpacker(cast("Any", kind))(data)
    return value


@cache
def unpacker(kind: Any, *, omits_empty_last: bool = False) -> Callable[[bytes], Any]:
    """Return `unpack` for one type. Keeping the result avoids a lookup for each message."""
    decode, count = _decoder(kind), len(get_args(kind))

    def unpack_one(data: bytes) -> Any:
        try:
            raw = cbor2.loads(
                data,
                max_depth=DEPTH_MAX,
                allow_indefinite=False,
                allow_duplicate_keys=False,
                tag_hook=_refuse_tag,
                semantic_decoders=_REFUSED_TAGS,
            )
            # Also catches trailing bytes, which the decoder ignores.
            if cbor2.dumps(raw) != data:
                raise WireError("not in canonical form")
            return decode(_with_last_field(raw, count) if omits_empty_last else raw)
        except (cbor2.CBORError, ValueError, TypeError, OverflowError, RecursionError) as error:
            raise WireError(f"not a {kind.__name__}: {error}") from error

    return unpack_one


def without_alias(kind: Any) -> Any:
    """Return the underlying type of a NewType."""
    while isinstance(kind, typing.NewType):
        kind = kind.__supertype__
    return kind


def _is_named_tuple(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, tuple) and hasattr(kind, "_fields")


def is_struct(kind: Any) -> bool:
    """Return True if the type is a msgspec Struct."""
    return isinstance(kind, type) and issubclass(kind, Struct)


def is_composite(kind: Any) -> bool:
    """Return True if the type is a struct or a named tuple."""
    return is_struct(kind) or _is_named_tuple(kind)


def field_names(kind: Any) -> tuple[str, ...]:
    """Return the names of a struct's or named tuple's fields, in order."""
    names: tuple[str, ...] = kind.__struct_fields__ if is_struct(kind) else kind._fields
    return names


def members(kind: Any) -> list[Any]:
    """Return the types of a struct's or named tuple's fields, in order."""
    hints = get_type_hints(kind)
    return [hints[name] for name in field_names(kind)]


def _identity(value: Any) -> Any:
    """The encoder of values that need no conversion."""
    return value


def _fields_encoder(pick: _Convert, encoders: list[_Convert]) -> _Convert:
    """Return an encoder for the fields that `pick` returns. Primitive fields cost no call."""
    special = [(at, encode) for at, encode in enumerate(encoders) if encode is not _identity]

    def encode_fields(value: Any) -> list[Any]:
        raw = list(pick(value))
        for at, encode in special:
            raw[at] = encode(raw[at])
        return raw

    return encode_fields


def picker(names: Sequence[str]) -> _Convert:
    """Return a function that gets these attributes of a value, as a sequence."""
    if len(names) > 1:
        return attrgetter(*names)
    return lambda value: [getattr(value, name) for name in names]


@cache
def _encoder(kind: Any) -> _Convert:
    kind = without_alias(kind)
    if kind in (int, str, bytes, float, bool, types.NoneType):
        return _identity
    if isinstance(kind, type) and issubclass(kind, enum.Enum):
        return attrgetter("value")
    if is_struct(kind):
        fields = _fields_encoder(picker(field_names(kind)), [_encoder(k) for k in members(kind)])
        if getattr(kind, "omits_empty_last_field", False):
            return lambda value: raw if (raw := fields(value))[-1] else raw[:-1]
        return fields
    if _is_named_tuple(kind):
        return _fields_encoder(_identity, [_encoder(k) for k in members(kind)])
    origin, arguments = get_origin(kind), get_args(kind)
    if origin is tuple and len(arguments) == 2 and arguments[1] is Ellipsis:
        element = _encoder(arguments[0])
        return list if element is _identity else lambda value: [element(v) for v in value]
    if origin is tuple:
        return _fields_encoder(_identity, [_encoder(k) for k in arguments])
    if origin in (typing.Union, types.UnionType) and types.NoneType in arguments:
        (some,) = (a for a in arguments if a is not types.NoneType)
        inner = _encoder(some)
        return lambda value: None if value is None else inner(value)
    raise AssertionError(f"no schema for {kind}")


@cache
def _decoder(kind: Any) -> _Convert:
    if kind in BYTE_LENGTHS:
        return _bytes_of(BYTE_LENGTHS[kind])
    if kind is Offset:
        return _decode_offset
    kind = without_alias(kind)
    if kind is int:
        return _decode_int
    if kind in (str, bytes, float, bool):
        return _exactly(kind)
    if isinstance(kind, type) and issubclass(kind, enum.Enum):
        number = _exactly(str if issubclass(kind, str) else int)
        return lambda raw: kind(number(raw))
    if is_composite(kind):
        each = _fields_decoder([_decoder(k) for k in members(kind)])
        if getattr(kind, "omits_empty_last_field", False):
            count = len(field_names(kind))
            return lambda raw: kind(*each(_with_last_field(raw, count)))
        return lambda raw: kind(*each(raw))
    origin, arguments = get_origin(kind), get_args(kind)
    if origin is tuple and len(arguments) == 2 and arguments[1] is Ellipsis:
        element, array = _decoder(arguments[0]), _exactly(list)
        return lambda raw: tuple([element(v) for v in array(raw)])
    if origin is tuple:
        each = _fields_decoder([_decoder(k) for k in arguments])
        return lambda raw: tuple(each(raw))
    if origin in (typing.Union, types.UnionType) and types.NoneType in arguments:
        (some,) = (a for a in arguments if a is not types.NoneType)
        inner = _decoder(some)
        return lambda raw: None if raw is None else inner(raw)
    raise AssertionError(f"no schema for {kind}")


def _with_last_field(raw: Any, count: int) -> Any:
    """Return the `count` fields of a struct, adding the last one if it was omitted."""
    if type(raw) is not list:
        return raw
    if len(raw) == count and raw[-1] == []:
        raise WireError("not in canonical form")
    return [*raw, []] if len(raw) == count - 1 else raw


# Each check is a single call, because half of a control message's cost is spent here.


def _exactly(kind: type) -> _Convert:
    """Return a decoder that accepts only values of exactly this type."""

    def check(raw: Any) -> Any:
        # Compare types exactly, not with isinstance: True must not pass as an integer.
        if type(raw) is not kind:
            raise WireError(f"{type(raw).__name__} where {kind.__name__} is wanted")
        return raw

    return check


def _bytes_of(length: int) -> _Convert:
    """Return a decoder that accepts only byte strings of this length."""

    def check(raw: Any) -> Any:
        if type(raw) is not bytes or len(raw) != length:
            raise WireError(f"{type(raw).__name__} where {length} bytes are wanted")
        return raw

    return check


def _decode_offset(raw: Any) -> int:
    if type(raw) is not int or not 0 <= raw <= OFFSET_MAX:
        raise WireError(f"{type(raw).__name__} where an offset is wanted, or out of range")
    return raw


def _decode_int(raw: Any) -> int:
    if type(raw) is not int or not 0 <= raw <= INTEGER_MAX:
        raise WireError(f"{type(raw).__name__} where a u64 is wanted, or out of range")
    return raw


def _fields_decoder(decoders: list[_Convert]) -> Callable[[Any], list[Any]]:
    """Return a decoder for the fields of one value, in order."""
    count = len(decoders)

    def decode_fields(raw: Any) -> list[Any]:
        if type(raw) is not list or len(raw) != count:
            raise WireError(f"{type(raw).__name__} where {count} fields are wanted")
        return [decode(value) for decode, value in zip(decoders, raw, strict=True)]

    return decode_fields
