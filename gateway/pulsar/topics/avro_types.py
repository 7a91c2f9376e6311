"""Parses Avro definitions as leniently as Pulsar does. No I/O.

Pulsar uses Avro's Java library. Unlike the Python library, it accepts comments, references as
objects, references to later definitions, repeated definitions and invalid logical types.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import NamedTuple, TypeVar

from msgspec import Struct, field

_PRIMITIVES = frozenset(("null", "boolean", "int", "long", "float", "double", "bytes", "string"))
_ELEMENT_KEYS = {"array": "items", "map": "values"}
_NAMED_KINDS = {"record": "record", "error": "record", "enum": "enum", "fixed": "fixed"}
_STRUCTURE_KEYS = frozenset(
    ("type", "name", "namespace", "doc", "aliases", "fields", "items", "values")
)

_NAME_CHARS_MAX = 4096
"""Each name repeats its namespace, so this bounds the memory of a parsed definition."""

# An unterminated string or comment matches to the end, which keeps the search linear.
_STRING_OR_COMMENT = re.compile(r'("(?:[^"\\]|\\.)*+"?)|//[^\r\n]*|/\*.*?(?:\*/|\Z)', re.DOTALL)

_Json = Mapping[str, object]
T = TypeVar("T")


class AvroType(Struct, frozen=True):
    """A use of a type. For a record, enum or fixed type, `AvroSchema.named` has the definition.

    Attributes:
        kind: A primitive type, "array", "map", "union" or "named".
        name: The full name of a named type.
        parts: The branches of a union, or the element type of an array or a map.
        attributes: The other keys, such as `logicalType`, without `doc`.
    """

    kind: str
    name: str = ""
    parts: tuple[AvroType, ...] = ()
    attributes: _Json = field(default_factory=dict)


class AvroField(NamedTuple):
    """A field of a record. `attributes` has any default."""

    name: str
    type: AvroType
    attributes: _Json


class NamedType(NamedTuple):
    """A "record", "enum" or "fixed". `attributes` has the symbols or the size."""

    kind: str
    fields: tuple[AvroField, ...]
    attributes: _Json


class AvroSchema:
    """A parsed definition.

    Attributes:
        root: The type of a message.
        named: The named types, by full name.
        aliases: The aliases for the full name of a type, and a field's name or "" for the type.
    """

    def __init__(self, data: bytes) -> None:
        """Raise ValueError or RecursionError if the definition is invalid."""
        self.named: dict[str, NamedType] = {}
        self.aliases: dict[tuple[str, str], list[str]] = {}
        self._declared: set[str] = set()
        self._used: set[str] = set()
        text = _STRING_OR_COMMENT.sub(lambda found: found[1] or " ", data.decode(errors="replace"))
        self.root = self._parse(json.loads(text), "")
        if undefined := self._used - self._declared:
            raise ValueError(f"the type {min(undefined)!r} is not defined")

    def is_equivalent(self, other: AvroSchema) -> bool:
        """Return True if two definitions differ only in notation, documentation and aliases."""
        return self.root == other.root and self.named == other.named

    def _parse(self, node: object, namespace: str) -> AvroType:
        if isinstance(node, list):
            return _union(tuple([self._parse(each, namespace) for each in node]))
        keys = _object({"type": node} if isinstance(node, str) else node)
        if (kind := _required(keys, "type", str)) in _PRIMITIVES:
            return AvroType(kind, attributes=_attributes(keys))
        if keys is node and kind in _ELEMENT_KEYS:
            element = self._parse(keys.get(_ELEMENT_KEYS[kind]), namespace)
            return AvroType(kind, parts=(element,), attributes=_attributes(keys))
        if keys is node and kind in _NAMED_KINDS:
            return AvroType("named", self._define(_NAMED_KINDS[kind], keys, namespace))
        name = full_name(kind, namespace)
        if name not in self._declared and kind in self._declared:
            name = kind
        self._used.add(name)
        return AvroType("named", name)

    def _define(self, kind: str, keys: _Json, namespace: str) -> str:
        """Add a named type, and return its full name."""
        own = keys.get("namespace")
        name = full_name(_required(keys, "name", str), own if isinstance(own, str) else namespace)
        if name in _PRIMITIVES or len(name) > _NAME_CHARS_MAX:
            raise ValueError(f"the name {name!r:.60} is reserved or too long")
        if kind == "record" and name in self._declared and name not in self.named:
            # Pulsar accepts a record inside another of its name. References mean the outer one.
            name = f"{name}#{len(self._declared)}"
        self._declared.add(name)
        self._add_aliases(name, "", keys)
        fields: tuple[AvroField, ...] = ()
        if kind == "record":
            fields = tuple([self._field(name, _object(e)) for e in _required(keys, "fields", list)])
            _check_distinct([each.name for each in fields], f"the field names of {name}")
        elif kind == "enum":
            _check_distinct(_required(keys, "symbols", list), f"the symbols of {name}")
        elif _required(keys, "size", int) < 0:
            raise ValueError(f"the size of {name} is negative")
        attributes = _attributes(keys)
        # An enum's default affects neither equality nor compatibility.
        attributes.pop("default", None)
        definition = NamedType(kind, fields, attributes)
        if self.named.setdefault(name, definition) != definition:
            raise ValueError(f"the type {name} has two different definitions")
        return name

    def _field(self, record: str, keys: _Json) -> AvroField:
        name, attributes = _required(keys, "name", str), _attributes(keys)
        attributes["order"] = order = str(keys.get("order") or "ascending").lower()
        if order not in ("ascending", "descending", "ignore"):
            raise ValueError(f"the field {name} has the unknown order {order!r}")
        self._add_aliases(record, name, keys)
        return AvroField(name, self._parse(keys.get("type"), record.rpartition(".")[0]), attributes)

    def _add_aliases(self, type_name: str, field_name: str, keys: _Json) -> None:
        if isinstance(aliases := keys.get("aliases"), list):
            self.aliases[type_name, field_name] = [e for e in aliases if isinstance(e, str)]


def full_name(name: str, namespace: str) -> str:
    """Return a name with its namespace. A leading dot stands for no namespace."""
    return (name if "." in name else f"{namespace}.{name}").removeprefix(".")


def _union(branches: tuple[AvroType, ...]) -> AvroType:
    kinds = [each.kind for each in branches if not each.name]
    if "union" in kinds or len(set(kinds)) < len(kinds):
        raise ValueError("a union must not contain another union, or the same type twice")
    return AvroType("union", parts=branches)


def _object(node: object) -> _Json:
    if isinstance(node, dict):
        return node
    raise ValueError(f"expected a type or a field, but found {node!r:.60}")


def _required(keys: _Json, key: str, class_: type[T]) -> T:
    if not isinstance(value := keys.get(key), class_) or value == "":
        raise ValueError(f"{key!r} is missing or invalid in {keys!r:.100}")
    return value


def _attributes(keys: _Json) -> dict[str, object]:
    return {key: value for key, value in keys.items() if key not in _STRUCTURE_KEYS}


def _check_distinct(names: list[object], what: str) -> None:
    if len({each for each in names if isinstance(each, str)}) < len(names):
        raise ValueError(f"{what} must be distinct strings")
