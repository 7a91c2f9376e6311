"""Admin requests about schemas."""

from __future__ import annotations

import json
from http import HTTPStatus

from msgspec import Struct, field

from corfu.gateway.core.http_exchange import HttpError
from corfu.gateway.pulsar.protocol.errors import PulsarError
from corfu.gateway.pulsar.topics.schemas import (
    Schema,
    SchemaType,
    SchemaVersion,
    find_equal,
    find_or_check,
    key_and_value,
)

from .calls import AdminCall, not_found

_TYPES = {**SchemaType.__members__, "BYTES": SchemaType.NONE}


class _SchemaBody(Struct):
    type: str
    schema: str | None = None
    properties: dict[str, str] | None = field(default_factory=dict)


async def get_schema(call: AdminCall) -> dict[str, object]:
    """Return a version of a topic's schema, by default the latest."""
    number = call.number("version") if "version" in call.path else None
    if (found := await call.service.schemas.find(await _stream(call), number)) is None:
        what = "a schema" if number is None else f"schema version {number}"
        raise not_found(f"{what} of {call.topic.base}")
    return _described(found)


async def list_schemas(call: AdminCall) -> dict[str, object]:
    """Return all versions of a topic's schema."""
    versions = await call.service.schemas.versions(await _stream(call))
    return {"getSchemaResponses": [_described(each) for each in versions]}


async def upload_schema(call: AdminCall) -> dict[str, object]:
    """Register a schema. Only an admin may do so before the topic exists."""
    if not call.caller.is_admin:
        await call.find_topic()
    number = await call.service.schemas.register(await _stream(call), _schema(call))
    return {"version": {"version": number}}


async def delete_schema(call: AdminCall) -> dict[str, int]:
    """Delete all versions of a topic's schema."""
    number = await call.service.schemas.delete(await _stream(call), restart_numbers=False)
    if number is None:
        raise not_found(f"a schema of {call.topic.base}")
    return {"version": number}


async def find_version(call: AdminCall) -> dict[str, int]:
    """Return the version number of the schema in the body; -1 if it is not registered."""
    found = find_equal(await call.service.schemas.versions(await _stream(call)), _schema(call))
    return {"version": -1 if found is None else found.number}


async def check_compatibility(call: AdminCall) -> dict[str, object]:
    """Return whether the schema in the body could be registered."""
    registry, stream, schema = call.service.schemas, await _stream(call), _schema(call)
    versions, strategy = await registry.versions(stream), registry.strategy_of(stream)
    reply: dict[str, object] = {"compatibility": True, "schemaCompatibilityStrategy": strategy}
    try:
        find_or_check(versions, schema, strategy)
    except PulsarError:
        reply["compatibility"] = False
    return reply


async def _stream(call: AdminCall) -> str:
    """Return the topic's stream. Raises PulsarError if that belongs to another topic."""
    await call.service.catalog.find(call.topic)
    return call.topic.stream


def _schema(call: AdminCall) -> Schema:
    body = call.json(_SchemaBody)
    if (type_ := _TYPES.get(body.type.upper())) is None:
        raise HttpError(HTTPStatus.BAD_REQUEST, f"unknown schema type {body.type[:40]!r}")
    data = (body.schema or "").encode()
    if type_ is SchemaType.KEY_VALUE:
        data = _key_value_data(data)
    return Schema(type_, data, body.properties or {})


def _key_value_data(text: bytes) -> bytes:
    """Convert a KEY_VALUE definition from the admin API's JSON to the binary protocol's form."""
    try:
        both = json.loads(text)
        parts = [both[name] for name in ("key", "value")]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        why = 'a KEY_VALUE schema is a JSON object with "key" and "value"'
        raise HttpError(HTTPStatus.BAD_REQUEST, why) from error
    encoded = [json.dumps(each, separators=(",", ":")).encode() if each else b"" for each in parts]
    return b"".join(len(each).to_bytes(4) + each for each in encoded)


def _described(version: SchemaVersion) -> dict[str, object]:
    schema, data = version.schema, version.schema.data
    if schema.type is SchemaType.KEY_VALUE:
        key, value = (each.data or b'""' for each in key_and_value(schema))
        data = b'{"key":%b,"value":%b}' % (key, value)
    return {
        "version": version.number,
        "type": schema.type.name,
        "timestamp": version.created_ms,
        "data": data.decode(errors="replace"),
        "properties": schema.properties,
    }
