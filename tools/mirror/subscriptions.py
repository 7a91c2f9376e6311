"""Copies the state rows of Pulsar topics, and creates their subscriptions at a promotion."""

from __future__ import annotations

from collections.abc import Container, Mapping
from itertools import groupby
from typing import NamedTuple, assert_never

from msgspec.json import encode

from corfu.client.log_client import LogClient
from corfu.gateway.core.pulsar_holds import hold_stored_subscriptions
from corfu.gateway.core.pulsar_rows import (
    StateRange,
    StateRowKind,
    fence_key,
    increment_fence,
    namespace_key,
    parse_queue_name,
    state_key,
    state_row_kind,
    state_table,
    tenant_key,
    topic_key,
)
from corfu.gateway.core.pulsar_tables import StateTableReader, decode_range
from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.messages import GROUP_SLOTS, PULSAR_CATALOG
from corfu.queues.rows import Row, encode_write, load_queues
from corfu.queues.state import QueueCursor, QueueWrite, Unfinished
from corfu.transactional.table_reader import Rows
from corfu.transactional.tables import read_rows
from corfu.transactional.transactions import Transaction
from corfu.types import Offset, Position, StreamId

from .promoted import FencedWrite, PromotedGroup, PromotedMirror
from .queues import MirroredQueue, QueueName
from .state import BEGINNING, PULSAR_PREFIX, internal_table, row_key

_FIRST_GENERATION = 1 << 32
"""With the promotion's offset, a generation that no earlier parked row of the target has."""


class PulsarState(NamedTuple):
    """The state rows of the source's Pulsar topics.

    Attributes:
        subscriptions: The queue of each partition of a subscription.
        rows: The other rows, with their keys in the mirror's table.
        unknown_keys: By stream, the keys of rows that this version cannot interpret. They are not
            copied, because they may contain offsets of the source.
    """

    subscriptions: dict[QueueName, MirroredQueue]
    rows: Rows
    unknown_keys: dict[str, list[bytes]]

    def add_topic(self, stream: str, rows: Rows) -> None:
        """Add the rows of a topic's state table."""
        queue_rows = []
        for key, value in rows.items():
            match kind := state_row_kind(key):
                case StateRowKind.PARKED | StateRowKind.CURSOR:
                    queue_rows.append((key, value))
                case (
                    StateRowKind.OWNER
                    | StateRowKind.GROUP_KEY
                    | StateRowKind.SEQUENCE
                    | StateRowKind.EPOCH
                    | StateRowKind.HORIZON
                ):
                    self.rows[row_key(PULSAR_PREFIX, stream, key)] = value
                case None:
                    self.unknown_keys.setdefault(stream, []).append(key)
                case _:
                    assert_never(kind)
        for queue, state in load_queues(queue_rows).items():
            if not state.is_removed:
                self.subscriptions[stream, queue] = MirroredQueue(
                    [(0, GROUP_SLOTS, state.read_position)], dict(state.unfinished())
                )


def _unknown_catalog_keys(catalog: Rows, streams: Container[str]) -> dict[str, list[bytes]]:
    """Return, by stream, the keys `KIND/STREAM` of the kinds that mirrors do not handle."""
    handled = tuple(key("") for key in (topic_key, namespace_key, tenant_key, fence_key, state_key))
    found: dict[str, list[bytes]] = {}
    for key in catalog:
        if not key.startswith(handled):
            for part in key.decode(errors="replace").split("/")[1:]:
                if part in streams:
                    found.setdefault(part, []).append(key)
    return found


class SubscriptionReader:
    """Follows the state of the source's Pulsar topics."""

    def __init__(self, log: LogClient) -> None:
        self._log = log.internals
        self._tables = StateTableReader(log)

    async def read(self, streams: Mapping[str, StreamId]) -> PulsarState:
        """Return the state of the topics of these streams."""
        topics = await self._tables.read(streams)
        catalog = await read_rows(self._log, PULSAR_CATALOG, "skip", self._log.deadline(None))
        found = PulsarState({}, {}, _unknown_catalog_keys(catalog, streams))
        for name, rows in topics.items():
            found.add_topic(name, rows)
        return found


async def promote_subscriptions(
    mirror: PromotedMirror, stream: str, queues: Mapping[bytes, MirroredQueue], others: Rows
) -> list[PromotedGroup]:
    """Write the state rows of one topic in the target."""
    log, own = mirror.log, mirror.spec.target_name(stream)
    horizons = {
        k: Position(Offset(int.from_bytes(v)), 0)
        for k, v in others.items()
        if k.startswith(StateRowKind.HORIZON)
    }
    found = await mirror.positions.translate(horizons.values())
    rows: list[Row] = [
        *(others | {k: found.cursors[at].offset.to_bytes(8) for k, at in horizons.items()}).items()
    ]
    results = []
    for name, same in groupby(sorted(queues, key=_subscription_of), _subscription_of):
        written, problem = await _translate(mirror, own, {each: queues[each] for each in same})
        rows += written
        title = f"{name} (Pulsar, {own})"
        results.append(PromotedGroup(title, True, problem))
    catalog = internal_table(log, PULSAR_CATALOG)

    async def take_fence(tx: Transaction) -> None:
        await increment_fence(tx, catalog, own)
        old = await tx.get(catalog, state_key(own))
        start = log.internals.tables.offset if old is None else decode_range(old, own).start
        tx.put(catalog, state_key(own), encode(StateRange(start, None)))

    (id_,) = await log.directory.stream_ids([own], request_deadline(log), create=False)
    table = internal_table(log, state_table(id_))
    write = FencedWrite((catalog, fence_key(own)), take_fence, table, lambda _: rows)
    # This version is above those of the topic's earlier owners, and below those of later ones.
    version = Offset(await log.tail() + 1), 0
    promoted = await mirror.complete("pulsar", stream, results, write)
    await hold_stored_subscriptions(log, {own: id_}, version)
    return promoted


def _subscription_of(queue: bytes) -> str:
    return parse_queue_name(queue)[1]


def _last_message(batch: Position, unfinished: Unfinished) -> Position:
    return Position(batch.offset, batch.index + unfinished.mask.bit_length() - 1)


async def _translate(
    mirror: PromotedMirror, stream: str, partitions: Mapping[bytes, MirroredQueue]
) -> tuple[list[Row], str]:
    """Return the target's rows of one subscription, and a problem."""
    wanted = [each.cursors[0][2] for each in partitions.values()]
    for queue in partitions.values():
        wanted += [*queue.parked, *(_last_message(*each) for each in queue.parked.items())]
    found, lowest = await mirror.positions.translate(wanted), min(wanted)
    problem = await mirror.problem_of([stream], found)
    if lowest < mirror.options.exact_from or (
        len(partitions) > 1 and await mirror.has_other_slots([stream], lowest, max(wanted))
    ):
        problem = (
            problem or "it may repeat messages, because they have other batches or partitions here"
        )
        partitions = dict.fromkeys(partitions, MirroredQueue([(0, GROUP_SLOTS, lowest)], {}))
    rows: list[Row] = []
    for name, queue in partitions.items():
        is_known = found.unknown.isdisjoint(queue.parked)
        cursor = found.cursors[queue.cursors[0][2]] if is_known else BEGINNING
        parked: dict[Position, Unfinished | None] = {}
        for at, each in sorted(queue.parked.items()):
            copy = found.copies.get(at, found.cursors[at])
            # If compaction had removed messages of the batch, the others have lower indexes here.
            is_whole = found.copies.get(_last_message(at, each)) == _last_message(copy, each)
            mask = each.mask if is_whole else (1 << each.mask.bit_length()) - 1
            if copy < cursor:
                parked[copy] = each._replace(mask=mask)
        write = QueueWrite(QueueCursor(cursor, _FIRST_GENERATION + mirror.positions.end), parked, 0)
        # The cursor comes last, so that an interrupted promotion skips no parked message.
        rows += reversed(encode_write(name, write))
    return rows, problem
