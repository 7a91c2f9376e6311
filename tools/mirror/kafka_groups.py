"""Copies the offsets of Kafka groups as log positions, and commits them at a promotion."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec import msgpack

from corfu.formats.generations import GENERATION_STEP
from corfu.formats.labels import BATCH_COPY, batch_labels
from corfu.formats.value import Value
from corfu.gateway.kafka.broker.state_reader import KafkaState
from corfu.gateway.kafka.state.commands import UpdateGroup
from corfu.gateway.kafka.state.groups import CommittedOffset, OffsetsCommitted
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kafka.state.partitions import PartitionKey
from corfu.gateway.kafka.state.topics import Topic
from corfu.transactional.table_reader import Rows
from corfu.types import Position

from .positions import scan_kept
from .promoted import PromotedGroup, PromotedMirror
from .state import BEGINNING, KAFKA_PREFIX, MirrorState, decode_stream, row_key, rows_under

_COMMITS_PER_COMMAND_MAX = 50
"""This many fit in an entry, even with the longest metadata."""

Commits = dict[int, tuple[Position, str]]
"""A group's position and its client's metadata, by partition."""


class KafkaPositions(NamedTuple):
    """The commits by group and stream, and the starts of partitions that have deleted records."""

    commits: dict[tuple[str, str], Commits]
    starts: dict[str, dict[int, Position]]

    def rows(self, limit: Position) -> Rows:
        """Return the groups' rows for the mirror's table, with no position above `limit`."""
        return {
            row_key(KAFKA_PREFIX, *names): msgpack.encode(
                {n: (min(at, limit), text) for n, (at, text) in sorted(commits.items())}
            )
            for names, commits in self.commits.items()
        }


def groups_of(state: GatewayState, streams: Iterable[str]) -> list[str]:
    """Return the Kafka groups that have committed offsets in one of these streams."""
    topics = {state.names.get(name) for name in streams}
    return sorted(name for name, each in state.groups.named.items() if topics & each.commits.keys())


class KafkaGroupReader:
    """Converts the source's Kafka offsets to positions."""

    def __init__(self, kafka: KafkaState, streams: Sequence[str]) -> None:
        self._kafka = kafka
        self._streams = streams
        self._known: dict[tuple[int, int, int], Position] = {}
        self._waiting: tuple[KafkaPositions, set[tuple[PartitionKey, int]]] | None = None

    async def read(self, *, with_groups: bool) -> KafkaPositions | None:
        """Return the newest positions that may be stored, or None if there are none yet.

        A transaction commits its offsets before its records are copied for native readers.
        The offsets wait for those copies (rule `cursors-behind-outputs`).
        """
        if not await self._kafka.advance():
            return None
        state = self._kafka.state
        topics = {each.generation: each for each in map(state.topic, self._streams) if each}
        batches = state.transactions.uncopied
        uncopied = {(key, at) for key in batches if key[0] in topics for at in batches[key]}
        if self._waiting is not None and self._waiting[1] & uncopied:
            return None
        new = await self._convert(topics, groups_of(state, self._streams) if with_groups else [])
        waited, self._waiting = self._waiting, (new, uncopied)
        return (waited and waited[0]) if uncopied else new

    async def _convert(self, topics: Mapping[int, Topic], groups: list[str]) -> KafkaPositions:
        found, used = KafkaPositions({}, {}), {}

        async def position(topic: Topic, number: int, offset: int) -> Position:
            key = topic.generation, number, offset
            at = self._known.get(key) or await self._kafka.position_of(topic, number, offset)
            if at.offset < self._kafka.state.at:
                used[key] = self._known[key] = at
            return at

        for group in groups:
            for generation, commits in self._kafka.state.groups.named[group].commits.items():
                if (topic := topics.get(generation)) is not None:
                    found.commits[group, topic.name] = {
                        n: (await position(topic, n, each.offset), each.metadata)
                        for n, each in commits.items()
                        if 0 <= n < len(topic.partitions) and each.offset >= 0
                    }
        for topic in topics.values():
            is_recreated = topic.generation >= 2 * GENERATION_STEP
            found.starts[topic.name] = {
                n: await position(topic, n, each.start)
                for n, each in enumerate(topic.partitions)
                if each.start or is_recreated
            }
        self._known = used
        return found


async def target_offsets(
    kafka: KafkaState, topic: Topic, positions: Mapping[int, Position], state: MirrorState
) -> dict[int, int]:
    """Return the Kafka offsets from which partitions have all records from target positions on."""
    offsets = {n: await kafka.offset_of(topic, n, at) for n, at in positions.items()}

    def include_transactions(value: Value) -> None:
        for label in batch_labels(value.headers) if value.headers else ():
            is_own = label.generation == topic.generation and label.partition in positions
            if (
                is_own
                and label.flags & BATCH_COPY
                and value.offset >= positions[label.partition].offset
            ):
                offsets[label.partition] = min(offsets[label.partition], label.origin)

    if state.history is not None and positions:
        # The target's own transactions got their Kafka offsets below their native positions.
        start, end = min(positions.values()), state.history.target_tail
        async for _ in scan_kept(kafka.log, [topic.name], start, end, include_transactions):
            pass
    return offsets


async def promote_kafka_groups(mirror: PromotedMirror) -> list[PromotedGroup]:
    """Commit the offsets of all copied Kafka groups in the target."""
    groups: defaultdict[str, dict[str, Commits]] = defaultdict(dict)
    for (group, stream), row in rows_under(mirror.rows, KAFKA_PREFIX, tuple[str, str]).items():
        groups[group][stream] = msgpack.decode(row, type=Commits)
    kafka, results = KafkaState(mirror.log), []
    for name, streams in sorted(groups.items()):
        results += mirror.earlier_results("kafka", name) or await _promote(
            mirror, kafka, name, streams
        )
    return results


async def _promote(
    mirror: PromotedMirror, kafka: KafkaState, name: str, streams: Mapping[str, Commits]
) -> list[PromotedGroup]:
    own, committed = mirror.spec.target_name(name), []
    found = await mirror.positions.translate(
        at for each in streams.values() for at, _ in each.values()
    )
    title = f"{own} (Kafka)"
    problem = await mirror.problem_of([*map(mirror.spec.target_name, streams)], found)
    for stream, commits in streams.items():
        if (topic := await kafka.open_topic(mirror.spec.target_name(stream))) is None:
            why = kafka.problem or f"{stream} is no topic here: start a Kafka gateway"
            return [PromotedGroup(title, False, f"{why}, and repeat the promotion")]
        positions = {number: found.cursors[at] for number, (at, _) in commits.items()}
        exact_from = decode_stream(mirror.rows, stream).keeps_partitions_from
        if commits and (
            exact_from is None
            or min(commits.values())[0] < exact_from
            or max(commits) >= len(topic.partitions)
        ):
            # A partition without a commit may have unread records anywhere.
            is_whole = len(commits) >= decode_stream(mirror.rows, stream).partitions
            lowest = min(positions.values()) if is_whole else BEGINNING
            positions = dict.fromkeys(range(len(topic.partitions)), lowest)
            problem = "it may repeat records, because they have other partitions here"
        committed += [
            CommittedOffset(topic.generation, n, offset, -1, commits[n][1] if n in commits else "")
            for n, offset in (await target_offsets(kafka, topic, positions, mirror.state)).items()
        ]
    if kafka.state.groups.roster(own).members:
        why = "it has members here, which would overwrite its offsets"
        return [PromotedGroup(title, False, f"{why}: stop them, and repeat the promotion")]
    for at in range(0, len(committed), _COMMITS_PER_COMMAND_MAX):
        part = OffsetsCommitted(tuple(committed[at : at + _COMMITS_PER_COMMAND_MAX]))
        await kafka.write(UpdateGroup(own, (part,)))
    return await mirror.complete("kafka", name, [PromotedGroup(title, True, problem)])
