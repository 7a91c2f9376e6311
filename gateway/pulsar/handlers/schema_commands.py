"""The handlers of GetSchema and GetOrCreateSchema. Any gateway serves them."""

from __future__ import annotations

from corfu.gateway.pulsar.protocol.errors import PulsarError, ServerError
from corfu.gateway.pulsar.protocol.names import parse_topic
from corfu.gateway.pulsar.protocol.wire import Command, Proto
from corfu.gateway.pulsar.service import PulsarService
from corfu.gateway.pulsar.session import Session
from corfu.gateway.pulsar.topics.schemas import Schema, decode_version, encode_version


async def handle_get_schema(service: PulsarService, session: Session, request: Proto) -> None:
    """Send a version of a topic's schema, by default the latest."""
    name, number = parse_topic(request.topic), decode_version(request.schema_version)
    await service.find(name)
    if (found := await service.schemas.find(name.stream, number)) is None:
        # Clients take this code to mean that the messages are plain bytes.
        what = "schema" if number is None else f"schema version {number}"
        raise PulsarError(ServerError.TOPIC_NOT_FOUND, f"topic {name.base} has no {what}")
    session.send(
        Command.GET_SCHEMA_RESPONSE,
        request_id=request.request_id,
        schema=found.schema.to_wire(f"{name.namespace}/{name.local}"),
        schema_version=encode_version(found.number),
    )


async def handle_get_or_create_schema(
    service: PulsarService, session: Session, request: Proto
) -> None:
    """Register a further schema of a producer, and send its version."""
    name = parse_topic(request.topic)
    await service.find(name)
    number = await service.schemas.register(name.stream, Schema.from_wire(request.schema))
    session.send(
        Command.GET_OR_CREATE_SCHEMA_RESPONSE,
        request_id=request.request_id,
        schema_version=encode_version(number),
    )
