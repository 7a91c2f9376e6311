"""The table of the commands that clients may send: the handler of each, and the right it needs.

A handler is called as `handler(service, session, request)`; that of Send also gets the frame's
body. It sends its own response. If it raises PulsarError or CorfuError, the router sends the error.
A handler that is a coroutine runs as a task, concurrently with the connection's later commands.
"""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable, Coroutine
from typing import NamedTuple

from corfu.cluster.rights import Operation

from .handlers import consumer_commands, lookup, producer_commands, schema_commands
from .protocol.wire import Command, Proto
from .retries import retry_request
from .service import PulsarService
from .session import Session

Handler = Callable[..., Coroutine[object, object, None] | None]


class Resource(enum.Enum):
    """What a command names, from which the router finds the stream whose right it checks."""

    TOPIC = enum.auto()
    PRODUCER = enum.auto()
    CONSUMER = enum.auto()
    LISTING = enum.auto()
    """The handler lists only the streams on which `session.caller.allows` the operation."""


class CommandRoute(NamedTuple):
    """A command's handler, and the operation that the client needs on the resource."""

    handler: Handler
    operation: Operation
    resource: Resource


def _retrying(handler: Callable[[PulsarService, Session, Proto], Awaitable[None]]) -> Handler:
    """Wrap the handler of an idempotent command that Java or Go does not repeat after an error."""

    async def handle(service: PulsarService, session: Session, request: Proto) -> None:
        await retry_request(
            service.log, lambda: handler(service, session, request), lambda: not session.is_closed
        )

    return handle


ROUTES: dict[Command, CommandRoute] = {
    Command.LOOKUP_TOPIC: CommandRoute(lookup.handle_lookup, Operation.DESCRIBE, Resource.TOPIC),
    Command.PARTITIONED_TOPIC_METADATA: CommandRoute(
        lookup.handle_partitions, Operation.DESCRIBE, Resource.TOPIC
    ),
    Command.GET_TOPICS_OF_NAMESPACE: CommandRoute(
        _retrying(lookup.handle_list_topics), Operation.DESCRIBE, Resource.LISTING
    ),
    Command.GET_SCHEMA: CommandRoute(
        _retrying(schema_commands.handle_get_schema), Operation.DESCRIBE, Resource.TOPIC
    ),
    Command.GET_OR_CREATE_SCHEMA: CommandRoute(
        _retrying(schema_commands.handle_get_or_create_schema), Operation.WRITE, Resource.TOPIC
    ),
    Command.PRODUCER: CommandRoute(
        producer_commands.handle_producer, Operation.WRITE, Resource.TOPIC
    ),
    Command.SEND: CommandRoute(producer_commands.handle_send, Operation.WRITE, Resource.PRODUCER),
    Command.CLOSE_PRODUCER: CommandRoute(
        producer_commands.handle_close_producer, Operation.WRITE, Resource.PRODUCER
    ),
    Command.SUBSCRIBE: CommandRoute(
        consumer_commands.handle_subscribe, Operation.READ, Resource.TOPIC
    ),
    **{
        command: CommandRoute(handler, Operation.READ, Resource.CONSUMER)
        for command, handler in consumer_commands.HANDLERS.items()
    },
}
