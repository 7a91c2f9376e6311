"""Making, changing and deleting topics.

The ledger decides. The directory has a copy, the stream's shape, for native writers and for
`corfu retention set`: it is set before the note, and mended after it. Every call may raise
UnavailableError.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Protocol, TypeVar

from msgspec.structs import replace

from corfu.client.directory import RetentionSetError
from corfu.client.log_client import LogClient
from corfu.errors import LimitError
from corfu.gateway.state.commands import (
    Note,
    TopicConfigured,
    TopicDeleted,
    TopicMade,
    TopicWidened,
)
from corfu.gateway.state.errors import Code, RefusedError
from corfu.gateway.state.model import Ledger
from corfu.gateway.state.topics import NATIVE_PARTITIONS, PARTITIONS_MAX, Topic
from corfu.labels import SLOTS
from corfu.messages import KeyHash, Shape

from .checkpoints import deadline_of
from .replay import LOG

V = TypeVar("V")

_NATIVE = Shape(NATIVE_PARTITIONS, KeyHash.NATIVE, False, 0)


class StateWriter(Protocol):
    """The parts of the broker that topic operations need."""

    log: LogClient
    shaping: asyncio.Semaphore

    @property
    def ledger(self) -> Ledger:
        """The current gateway state."""

    async def catch_up(self) -> None:
        """Wait until the state includes every append that completed before this call."""

    async def write(self, note: Note[V], slot: int | None = None) -> V:
        """Append a command, and return the result of applying it."""


async def find_topics(books: StateWriter) -> None:
    """Catch up, and make a topic of each native stream that is none yet."""
    directory = books.log.directory
    streams, _ = await asyncio.gather(directory.streams(deadline_of(books.log)), books.catch_up())
    ledger = books.ledger
    notes = [
        TopicMade(name, stream, NATIVE_PARTITIONS)
        for name, stream in streams.items()
        # An empty stream with a shape waits for the note of the gateway that made it.
        if stream not in ledger.generations
        and (name not in directory.shapes or stream in ledger.unnamed)
    ]
    await asyncio.gather(*map(books.write, notes))


async def make_topic(
    books: StateWriter,
    name: str,
    partitions: int,
    configs: Mapping[str, str],
    hash: KeyHash = KeyHash.MURMUR2,  # noqa: A002
) -> Topic:
    """Make a topic whose name and configs were checked; raises RefusedError."""
    if not 0 < partitions <= SLOTS:
        raise RefusedError(Code.INVALID_PARTITIONS, f"A topic has 1 to {SLOTS} partitions.")
    exists = RefusedError(Code.TOPIC_ALREADY_EXISTS, f"Topic '{name}' already exists.")
    async with books.shaping:
        await find_topics(books)
    if name in books.ledger.names:
        raise exists
    _check_room(books, partitions)
    await _set_shape(books, name, Shape(partitions, hash, _is_compacted(configs), books.ledger.at))
    generation = books.ledger.next_generation(books.log.directory.known[name])
    note = TopicMade(name, generation, partitions, hash, dict(configs))
    is_made = name not in books.ledger.names and await books.write(note)
    topic = books.ledger.topics.get(generation)
    await mend_shapes(books, [name])
    if not is_made:
        _check_room(books, partitions)
        raise exists
    if topic is None:
        raise _unknown(name)
    return topic


async def delete_topic(books: StateWriter, topic: Topic) -> None:
    """Delete a topic for Kafka's clients; raises RefusedError if it is gone already."""
    if not await books.write(TopicDeleted(topic.generation)):
        raise _unknown(topic.name)
    await mend_shapes(books, [topic.name])


async def widen_topic(books: StateWriter, topic: Topic, partitions: int) -> None:
    """Give a topic more partitions; raises RefusedError."""
    if not await books.write(TopicWidened(topic.generation, partitions)):
        if topic.generation not in books.ledger.topics:
            raise _unknown(topic.name)
        _check_room(books, partitions - len(topic.partitions))
        raise RefusedError(Code.INVALID_PARTITIONS, f"Topic already has {partitions} partitions.")
    await mend_shapes(books, [topic.name])


async def configure_topic(
    books: StateWriter, topic: Topic, changes: Mapping[str, str | None], *, replace: bool = False
) -> None:
    """Do what `TopicConfigured` says; raises RefusedError."""
    note = TopicConfigured(topic.generation, dict(changes), replace)
    if _is_compacted(note.changed(topic.configs)):
        shape = Shape(len(topic.partitions), topic.hash, True, books.ledger.at)
        await _set_shape(books, topic.name, shape)
    is_there = await books.write(note)
    await mend_shapes(books, [topic.name])
    if not is_there:
        raise _unknown(topic.name)


def wrong_shapes(books: StateWriter) -> frozenset[str]:
    """Return the streams whose shapes differ from the ledger: a gateway died between the two."""
    return frozenset(name for name in books.log.directory.shapes if _mended(books, name))


async def mend_shapes(books: StateWriter, names: Sequence[str]) -> None:
    """Give streams the shapes of their topics. With no names, only learn all shapes anew."""
    async with books.shaping:
        await books.log.directory.refresh_shapes(deadline_of(books.log), names)
    for name in names:
        if (shape := _mended(books, name)) is not None:
            try:
                await _set_shape(books, name, shape)
            except RefusedError as error:
                LOG.warning("topic %s: %s", name, error)


def _mended(books: StateWriter, name: str) -> Shape | None:
    """Return the shape that a stream should have; None if it has it."""
    topic, found = books.ledger.topic(name), books.log.directory.shapes.get(name, _NATIVE)
    # Native writers go on using a deleted topic's stream, and their keys stay in their slots.
    shape = replace(found, compacted=False)
    if topic is not None:
        is_compacted = _is_compacted(topic.configs)
        shape = Shape(len(topic.partitions), topic.hash, is_compacted, found.revision)
    return None if shape == found else replace(shape, revision=books.ledger.at)


async def _set_shape(books: StateWriter, name: str, shape: Shape) -> None:
    try:
        async with books.shaping:
            await books.log.directory.shape_streams({name: shape}, deadline_of(books.log))
    except (LimitError, RetentionSetError) as error:
        raise RefusedError(Code.POLICY_VIOLATION, str(error)) from error


def _check_room(books: StateWriter, more: int) -> None:
    if not books.ledger.has_room(more):
        raise RefusedError(
            Code.POLICY_VIOLATION,
            f"All topics together have at most {PARTITIONS_MAX:,} partitions.",
        )


def _is_compacted(configs: Mapping[str, str]) -> bool:
    """Tell whether a topic has to keep everything: "compact,delete" lets old records go."""
    return {each.strip() for each in configs.get("cleanup.policy", "").split(",")} == {"compact"}


def _unknown(name: str) -> RefusedError:
    return RefusedError(Code.UNKNOWN_TOPIC_OR_PARTITION, f"Topic '{name}' was deleted.")
