"""Topic schemas: their versions, which the table `pulsar:schemas` stores, and their compatibility.

A row holds all versions of one topic, under the name of the topic's stream. Partitions share it.
Payloads are not validated against schemas, as in Pulsar.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum
from typing import Literal

import msgspec
from msgspec import Struct, field

from corfu.gateway.core.pulsar_rows import SCHEMAS_TABLE, Strategy
from corfu.gateway.pulsar.protocol.errors import PulsarError, ServerError
from corfu.gateway.pulsar.protocol.wire import Proto
from corfu.log import Log
from corfu.places import OnLost
from corfu.transactional.tables import Table
from corfu.transactional.transactions import Transaction

from .avro_resolution import SchemaResolution
from .avro_types import AvroSchema

SCHEMA_BYTES_MAX = 700 << 10
"""The limit on one definition, which fits in a row as base64."""
ROW_BYTES_MAX = 1_000_000
"""The limit on all versions of a topic's schema, as stored."""

_VERSION_BYTES = 8
_CHECK_STEPS_MAX = 1_000_000
"""The limit on the work of one compatibility check, which blocks the gateway: about a second."""


class SchemaType(IntEnum):
    """Schema types, with their numbers in the binary protocol and their names in the admin API."""

    NONE = 0
    STRING = 1
    JSON = 2
    PROTOBUF = 3
    AVRO = 4
    BOOLEAN = 5
    INT8 = 6
    INT16 = 7
    INT32 = 8
    INT64 = 9
    FLOAT = 10
    DOUBLE = 11
    DATE = 12
    TIME = 13
    TIMESTAMP = 14
    KEY_VALUE = 15
    INSTANT = 16
    LOCAL_DATE = 17
    LOCAL_TIME = 18
    LOCAL_DATE_TIME = 19
    PROTOBUF_NATIVE = 20
    AUTO_CONSUME = 21
    EXTERNAL = 22


_AVRO_TYPES = (SchemaType.AVRO, SchemaType.JSON, SchemaType.PROTOBUF)
"""The types whose definition is an Avro schema."""


class Schema(Struct, frozen=True):
    """A schema as a client declares it. `data` is its definition; primitive types have none."""

    type: SchemaType
    data: bytes = b""
    properties: dict[str, str] = field(default_factory=dict)

    @classmethod
    def from_wire(cls, schema: Proto) -> Schema:
        """Convert the `Schema` of a command. Raises PulsarError if its type is unknown."""
        try:
            type_ = SchemaType(schema.type)
        except ValueError:
            raise _incompatible(f"unknown schema type {schema.type}") from None
        return cls(type_, schema.schema_data, {each.key: each.value for each in schema.properties})

    def to_wire(self, name: str) -> dict[str, object]:
        """Return the fields of a command's `Schema`."""
        properties = [{"key": key, "value": value} for key, value in self.properties.items()]
        return {"name": name, "type": self.type, "schema_data": self.data, "properties": properties}


class SchemaVersion(Struct, frozen=True):
    """A stored schema. Version numbers start at 0."""

    number: int
    schema: Schema
    created_ms: int


class _Row(Struct, frozen=True, kw_only=True):
    """The stored versions of a topic's schema. Numbers are not reused while the topic exists."""

    format: Literal[1] = 1
    next_number: int = 0
    versions: tuple[SchemaVersion, ...] = ()


class _Checker:
    """One compatibility check."""

    def __init__(self) -> None:
        self._parsed: dict[bytes, AvroSchema] = {}
        self._steps = 0

    def check_can_read(
        self, reader: Schema, writer: Schema, reader_name: str, writer_name: str
    ) -> None:
        """Raise PulsarError unless one schema can read the messages of another."""
        if reader.type != writer.type:
            raise _incompatible(
                f"Incompatible schema: {reader_name} has the type {reader.type.name}, but "
                f"{writer_name} has {writer.type.name}"
            )
        if reader.type == SchemaType.KEY_VALUE:
            for parts in zip(key_and_value(reader), key_and_value(writer), strict=True):
                self.check_can_read(*parts, reader_name, writer_name)
        elif reader.type in _AVRO_TYPES:
            resolution = SchemaResolution(self._parse(reader), self._parse(writer), self._charge)
            try:
                problem = resolution.find_problem()
            except RecursionError as error:
                raise _incompatible("the schemas are nested too deeply to compare") from error
            if problem is not None:
                raise _incompatible(
                    f"Incompatible schema: {reader_name} cannot read the messages of "
                    f"{writer_name}: {problem}"
                )

    def _charge(self, steps: int) -> None:
        self._steps += steps
        if self._steps > _CHECK_STEPS_MAX:
            raise _incompatible(
                "the schemas are too large to compare: simplify them, or use a strategy that is "
                "not transitive, or ALWAYS_COMPATIBLE"
            )

    def _parse(self, schema: Schema) -> AvroSchema:
        if schema.data not in self._parsed:
            self._parsed[schema.data] = _parse_avro(schema)
        return self._parsed[schema.data]


class SchemaRegistry:
    """The schemas of all topics. Any gateway may change them, because changes are transactions.

    `stream` is the name of a topic's stream. All methods raise the errors of `Log.transact`.
    """

    def __init__(
        self,
        log: Log,
        now_ms: Callable[[], int],
        on_lost: OnLost,
        strategy_of: Callable[[str], Strategy],
    ) -> None:
        self.strategy_of = strategy_of
        self._log = log
        self._now_ms = now_ms
        self._table = Table(log.internals, SCHEMAS_TABLE, on_lost)

    async def load(self) -> None:
        """Create and read the table. Doing that later would delay the reads of all other tables."""
        await self._table.create()
        await self._table.get(b"")

    async def versions(self, stream: str) -> tuple[SchemaVersion, ...]:
        """Return all versions of a topic's schema, oldest first."""
        return _decode_row(stream, await self._table.get(stream)).versions

    async def find(self, stream: str, number: int | None = None) -> SchemaVersion | None:
        """Return a version of a topic's schema, by default the latest, or None if it is missing."""
        versions = reversed(await self.versions(stream))
        return next((each for each in versions if number in (None, each.number)), None)

    async def register(self, stream: str, schema: Schema) -> int:
        """Return the version number of a schema, and store the schema if it is new.

        Raises PulsarError if a new schema is invalid, or the topic's strategy refuses it.
        """
        _check_definition(schema)
        strategy = self.strategy_of(stream)

        async def add(tx: Transaction) -> int:
            row = _decode_row(stream, await tx.get(self._table, stream))
            if (stored := find_or_check(row.versions, schema, strategy)) is not None:
                return stored.number
            versions = *row.versions, SchemaVersion(row.next_number, schema, self._now_ms())
            data = msgspec.json.encode(_Row(next_number=row.next_number + 1, versions=versions))
            if len(data) > ROW_BYTES_MAX:
                raise _incompatible(
                    f"the {len(versions)} versions of the topic's schema would exceed "
                    f"{ROW_BYTES_MAX:,} bytes: delete the schema, or use a new topic"
                )
            tx.put(self._table, stream, data)
            return row.next_number

        return await self._log.transact(add)

    async def for_producer(self, stream: str, command: Proto) -> bytes:
        """Register the schema of a Producer command, and return its encoded version.

        The result is empty if the producer has no schema. Raises the errors of `register`.
        """
        if not command.HasField("schema"):
            return b""
        return encode_version(await self.register(stream, Schema.from_wire(command.schema)))

    async def for_consumer(self, stream: str, command: Proto, *, may_register: bool) -> None:
        """Raise PulsarError unless a Subscribe command's schema, if any, can read the latest one.

        With `may_register`, the consumer's schema becomes the first one of a topic that has none.
        """
        if not command.HasField("schema") or command.schema.type == SchemaType.AUTO_CONSUME:
            return
        schema = Schema.from_wire(command.schema)
        _check_definition(schema)
        is_checked = self.strategy_of(stream) is not Strategy.ALWAYS_COMPATIBLE
        if not (versions := await self.versions(stream)):
            if may_register:
                await self.register(stream, schema)
        elif is_checked and find_equal(versions, schema) is None:
            _Checker().check_can_read(
                schema, versions[-1].schema, "the consumer's schema", "the topic's"
            )

    async def delete(self, stream: str, *, restart_numbers: bool) -> int | None:
        """Delete all versions, and return the latest one's number; None if there was none.

        Pass `restart_numbers` only if no message refers to the versions any more.
        """

        async def remove(tx: Transaction) -> int | None:
            if (data := await tx.get(self._table, stream)) is None:
                return None
            row = _decode_row(stream, data)
            if restart_numbers:
                tx.delete(self._table, stream)
            else:
                tx.put(self._table, stream, msgspec.json.encode(_Row(next_number=row.next_number)))
            return row.versions[-1].number if row.versions else None

        return await self._log.transact(remove)


def encode_version(number: int) -> bytes:
    """Return a version number as the binary protocol carries it."""
    return number.to_bytes(_VERSION_BYTES, "big", signed=True)


def decode_version(data: bytes) -> int | None:
    """Return the version number that a client asks for; None for the latest. Raises PulsarError."""
    if len(data) not in (0, _VERSION_BYTES):
        raise _incompatible(f"a schema version has {_VERSION_BYTES} bytes, not {len(data)}")
    number = int.from_bytes(data, "big", signed=True)
    return number if data and number >= 0 else None


def find_equal(versions: tuple[SchemaVersion, ...], schema: Schema) -> SchemaVersion | None:
    """Return the version that has this type and definition, ignoring the formatting of JSON."""
    wanted = _comparable(schema)
    return next((each for each in reversed(versions) if _comparable(each.schema) == wanted), None)


def find_or_check(
    versions: tuple[SchemaVersion, ...], schema: Schema, strategy: Strategy
) -> SchemaVersion | None:
    """Return the version that a producer's schema uses, or None if it may be added.

    Raises PulsarError if it may not be added, unless Pulsar takes it for an existing version.
    """
    if (found := find_equal(versions, schema)) is None:
        try:
            check_new_version(versions, schema, strategy)
        except PulsarError:
            if (found := _find_equivalent(versions, schema)) is None:
                raise
    return found


def _find_equivalent(versions: tuple[SchemaVersion, ...], schema: Schema) -> SchemaVersion | None:
    candidates = (each for each in reversed(versions) if each.schema.type is schema.type)
    if schema.type not in _AVRO_TYPES:
        return next((each for each in candidates if each.schema.data == schema.data), None)
    parsed = _parse_avro(schema)
    try:
        return next((e for e in candidates if parsed.is_equivalent(_parse_avro(e.schema))), None)
    except RecursionError as error:
        raise _incompatible("the schemas are nested too deeply to compare") from error


def check_new_version(
    versions: tuple[SchemaVersion, ...], schema: Schema, strategy: Strategy
) -> None:
    """Raise PulsarError unless a schema may follow these versions."""
    _check_definition(schema)
    if not versions or strategy is Strategy.ALWAYS_COMPATIBLE:
        return
    if strategy is Strategy.ALWAYS_INCOMPATIBLE:
        raise _incompatible(f"the schema cannot change, because the strategy is {strategy}")
    checker = _Checker()
    for old in versions if strategy.endswith("TRANSITIVE") else versions[-1:]:
        name = f"version {old.number}"
        if not strategy.startswith("FORWARD"):
            checker.check_can_read(schema, old.schema, "the new schema", name)
        if not strategy.startswith("BACKWARD"):
            checker.check_can_read(old.schema, schema, name, "the new schema")


def _check_definition(schema: Schema) -> None:
    if len(schema.data) > SCHEMA_BYTES_MAX:
        text = f"a schema has at most {SCHEMA_BYTES_MAX:,} bytes, not {len(schema.data):,}"
        raise _incompatible(text)
    if schema.type in _AVRO_TYPES:
        _parse_avro(schema)
    elif schema.type is SchemaType.KEY_VALUE:
        for part in key_and_value(schema):
            if part.type in _AVRO_TYPES:
                _parse_avro(part)


def key_and_value(schema: Schema) -> list[Schema]:
    """Return the two parts of a KEY_VALUE schema. Each definition follows its 4-byte length."""
    parts, rest = [], schema.data
    for part in ("key", "value"):
        end = 4 + max(0, int.from_bytes(rest[:4], "big", signed=True))
        name = schema.properties.get(f"{part}.schema.type", "")
        type_ = SchemaType.__members__.get(name, SchemaType.NONE)
        parts.append(Schema(type_, rest[4:end]))
        rest = rest[end:]
    return parts


def _parse_avro(schema: Schema) -> AvroSchema:
    try:
        return AvroSchema(schema.data)
    except (ValueError, RecursionError) as error:
        text = f"Invalid schema definition data for {schema.type.name} schema: {error!s:.200}"
        raise _incompatible(text) from error


def _comparable(schema: Schema) -> object:
    if schema.type in _AVRO_TYPES:
        # An invalid definition is compared by its bytes.
        with suppress(ValueError, RecursionError):
            return schema.type, json.loads(schema.data)
    if schema.type == SchemaType.KEY_VALUE:
        return schema.type, [_comparable(part) for part in key_and_value(schema)]
    return schema.type, schema.data


def _incompatible(text: str) -> PulsarError:
    # A name from JSON may have a lone surrogate, which a response cannot carry.
    return PulsarError(ServerError.INCOMPATIBLE_SCHEMA, text.encode(errors="replace").decode())


def _decode_row(stream: str, data: bytes | None) -> _Row:
    try:
        return _Row() if data is None else msgspec.json.decode(data, type=_Row)
    except msgspec.DecodeError as error:
        raise PulsarError(
            ServerError.METADATA_ERROR,
            f"this gateway cannot read the schemas of stream {stream}: a newer version may have "
            "written them, so upgrade it",
        ) from error
