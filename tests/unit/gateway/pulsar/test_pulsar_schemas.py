import asyncio
import json

import pytest

import corfu
from corfu.gateway.core.pulsar_rows import Strategy
from corfu.gateway.pulsar.protocol.errors import PulsarError, ServerError
from corfu.gateway.pulsar.protocol.fields import CLASSES
from corfu.gateway.pulsar.topics import schemas
from corfu.gateway.pulsar.topics.schemas import (
    Schema,
    SchemaRegistry,
    SchemaType,
    SchemaVersion,
    check_new_version,
    decode_version,
    encode_version,
)


def record(*required, optional=(), type_=SchemaType.AVRO, indent=None, name="User"):
    fields = [{"name": name, "type": "int"} for name in required]
    fields += [{"name": name, "type": "int", "default": 0} for name in optional]
    definition = {"type": "record", "name": name, "fields": fields}
    return Schema(type_, json.dumps(definition, indent=indent).encode())


def key_value(value):
    data = bytes(4) + len(value.data).to_bytes(4) + value.data
    types = {"key.schema.type": "STRING", "value.schema.type": value.type.name}
    return Schema(SchemaType.KEY_VALUE, data, types)


def subscribe(schema):
    return CLASSES["Subscribe"](schema=schema.to_wire("t"))


def is_accepted(history, schema, strategy):
    versions = tuple(SchemaVersion(number, each, 0) for number, each in enumerate(history))
    try:
        check_new_version(versions, schema, strategy)
    except PulsarError as error:
        if error.code is not ServerError.INCOMPATIBLE_SCHEMA:
            raise
        return False
    return True


@pytest.fixture
async def registry(tmp_path):
    async with corfu.local(tmp_path / "log", file_bytes=8 << 20) as log:
        yield SchemaRegistry(log, lambda: 0, "raise", lambda _stream: Strategy.UNDEFINED)


@pytest.mark.parametrize(
    ("history", "new", "accepted_by"),
    [
        ([record("a")], record("a", optional="b"), "BACKWARD FORWARD FULL UNDEFINED"),
        ([record("a")], record("a", name="Renamed"), "BACKWARD FORWARD FULL UNDEFINED"),
        ([record("a")], record("a", "b"), "FORWARD"),
        ([record("a", "b")], record("a"), "BACKWARD"),
        ([record("a")], record("a", type_=SchemaType.JSON), ""),
        ([Schema(SchemaType.STRING)], Schema(SchemaType.INT32), ""),
        ([key_value(record("a"))], key_value(record("a", "b")), "FORWARD"),
    ],
)
def test_strategy_decides_which_new_versions_are_accepted(history, new, accepted_by):
    names = {"ALWAYS_COMPATIBLE", *accepted_by.split()}
    expected = {each for each in Strategy if each.removesuffix("_TRANSITIVE") in names}
    assert {each for each in Strategy if is_accepted(history, new, each)} == expected


def test_record_inside_another_of_its_name_is_compared_by_its_own_fields():
    def nested(inner):
        fields = [{"name": "inner", "type": json.loads(inner.data)}]
        outer = {"type": "record", "name": "User", "fields": fields}
        return Schema(SchemaType.AVRO, json.dumps(outer).encode())

    history = [nested(record("a"))]
    assert is_accepted(history, nested(record("a", name="Inner")), Strategy.FULL)
    assert not is_accepted(history, nested(record("b")), Strategy.FULL)


def test_transitive_strategy_also_checks_earlier_versions():
    history, new = [record("a"), record("a", optional="b")], record("a", "b")
    assert is_accepted(history, new, Strategy.FULL)
    assert not is_accepted(history, new, Strategy.FULL_TRANSITIVE)


@pytest.mark.parametrize(
    "data",
    [
        *(b"", b"\xff", b"7", b'{"type": {}}', b'{"type": "record", "name": 1, "fields": [2]}'),
        b'{"type": "enum", "name": "e", "symbols": [[]]}',
        pytest.param(b"[" * 100_000, id="nested"),
        pytest.param(b'"int"' + b" " * schemas.SCHEMA_BYTES_MAX, id="large"),
    ],
)
def test_invalid_definition_is_refused(data):
    invalid = Schema(SchemaType.AVRO, data)
    for schema in (invalid, key_value(invalid)):
        assert not is_accepted([], schema, Strategy.ALWAYS_COMPATIBLE)


def test_comparison_of_large_unions_is_refused_at_the_step_limit(monkeypatch):
    def union(count):
        branches = [{"type": "fixed", "name": f"f{n}", "size": 1} for n in range(count)]
        return Schema(SchemaType.AVRO, json.dumps(branches).encode())

    monkeypatch.setattr(schemas, "_CHECK_STEPS_MAX", 500)
    assert is_accepted([union(10)], union(11), Strategy.BACKWARD)
    assert not is_accepted([union(100)], union(101), Strategy.BACKWARD)


def test_version_encoding_round_trips_and_empty_means_latest():
    assert [decode_version(e) for e in (encode_version(3), encode_version(-1), b"")] == [
        3,
        None,
        None,
    ]
    with pytest.raises(PulsarError, match="8 bytes, not 1"):
        decode_version(b"\0")


async def test_concurrent_registrations_get_distinct_numbers_and_equal_schemas_share_one(registry):
    wanted = [record("a", optional=name) for name in "bcd"]
    numbers = await asyncio.gather(*(registry.register("t", each) for each in wanted))
    assert sorted(numbers) == [0, 1, 2]
    assert [(await registry.find("t", number)).schema for number in numbers] == wanted
    assert await registry.register("t", record("a", optional="c", indent=2)) == numbers[1]
    assert await registry.register("other", wanted[2]) == 0


async def test_deleted_numbers_are_reused_only_with_restart_numbers(registry):
    await registry.register("t", record("a"))
    assert await registry.delete("t", restart_numbers=False) == 0
    assert await registry.find("t") is None
    assert await registry.register("t", record("b")) == 1
    assert await registry.delete("t", restart_numbers=True) == 1
    assert await registry.register("t", record("c")) == 0


async def test_consumer_registers_only_a_first_schema_and_must_read_the_latest(registry):
    await registry.for_consumer("t", subscribe(record("x")), may_register=False)
    await registry.for_consumer("t", subscribe(record("a", "b")), may_register=True)
    await registry.for_consumer("t", subscribe(record("a")), may_register=True)
    assert [each.schema for each in await registry.versions("t")] == [record("a", "b")]
    with pytest.raises(PulsarError, match="consumer's schema cannot read"):
        await registry.for_consumer("t", subscribe(record("c")), may_register=True)


async def test_versions_beyond_the_row_limit_are_refused(registry, monkeypatch):
    monkeypatch.setattr(schemas, "ROW_BYTES_MAX", 400)
    await registry.register("t", record("a"))
    with pytest.raises(PulsarError, match="would exceed 400 bytes"):
        await registry.register("t", record("a", optional="b"))
    assert len(await registry.versions("t")) == 1
