"""The commands that change topics, and the streams on whose records each depends.

These commands are never deferred, so handlers always see current topics. An entry of them is
applied before earlier entries if they commute, and otherwise replay waits. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from corfu.errors import WireError
from corfu.formats.generations import stream_of
from corfu.types import StreamId

from .commands import (
    BeginStreamRemoval,
    CreatePartitions,
    CreateReadOnlyTopic,
    CreateTopic,
    CreateTopicIfCurrent,
    DeleteTopic,
    EndStreamRemoval,
    command_type_of,
    decode_command,
)
from .model import GatewayState
from .topics import NATIVE_PARTITIONS

TOPIC_CHANGES = (
    *(CreateTopic, CreateReadOnlyTopic, CreateTopicIfCurrent, CreatePartitions, DeleteTopic),
    *(BeginStreamRemoval, EndStreamRemoval),
)


class AffectedStreams(NamedTuple):
    """The streams that some changes of topics depend on.

    Attributes:
        changed: Streams whose earlier operations must all have been applied.
        named: Native streams that only get their name, which commutes with native records.
    """

    changed: set[StreamId]
    named: set[StreamId]


def is_topic_change(record: bytes) -> bool:
    """Return True if an encoded command is one of `TOPIC_CHANGES`."""
    return command_type_of(record) in TOPIC_CHANGES


def affected_streams(
    state: GatewayState, records: Sequence[bytes], native: Collection[int] = ()
) -> AffectedStreams | None:
    """Return the streams of an entry's commands, or None unless all are valid topic changes.

    The streams in `native` are treated as if they already had an unnamed topic.
    """
    if not all(map(is_topic_change, records)):
        return None
    try:
        commands = [decode_command(record).command for record in records]
    except WireError:
        return None
    affected, creations = AffectedStreams(set(), set()), []
    for command in commands:
        match command:
            case CreateTopicIfCurrent(creation) | (CreateTopic() as creation):
                creations.append(creation)
            case CreateReadOnlyTopic(name, stream):
                creations.append(CreateTopic(name, stream, NATIVE_PARTITIONS))
            case DeleteTopic(generation) | CreatePartitions(generation):
                affected.changed.add(stream_of(generation))
            case BeginStreamRemoval(streams):
                affected.changed.update(streams)
            case _:
                assert isinstance(command, EndStreamRemoval)
                affected.changed.update(command.removed, command.kept)
    _add_creations(state, creations, native, affected)
    return affected


def _add_creations(
    state: GatewayState,
    creations: list[CreateTopic],
    native: Collection[int],
    affected: AffectedStreams,
) -> None:
    first_of_name: dict[str, int] = {}
    for each in creations:
        stream = stream_of(each.generation)
        holder = first_of_name.setdefault(each.name, state.names.get(each.name, each.generation))
        is_native = stream in state.unnamed or stream in state.topics or stream in native
        if is_native and each.generation == stream == holder:
            affected.named.add(stream)
        else:
            # A new topic replaces the one that has its name.
            affected.changed.update((stream, stream_of(holder)))
