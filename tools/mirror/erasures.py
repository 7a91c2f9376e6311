"""Repeats the source's erasures in a mirror's copies (rule `erasure-follows-copies`).

The mirror's table has the source's unfinished erasures, which only a promotion applies. It also has
the finished ones, in the target's positions, until the target's leader has accepted them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import aclosing

from msgspec import msgpack
from msgspec.structs import replace

from corfu.admin.erasures import ErasureClient
from corfu.admin.waiting import Waiter
from corfu.client.archive.erasure_list import ErasureCursor, read_erasures
from corfu.client.log_client import LogClient
from corfu.errors import UsageError
from corfu.formats.labels import BATCH_COPY, BatchLabel
from corfu.formats.letter_origins import origin_streams
from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.gateway.kafka.broker.state_reader import KafkaState
from corfu.messages import ERASURES_MAX, ErasedKey, Erasure, GuardedKind
from corfu.stream_records import StreamRecord
from corfu.text.display import counted
from corfu.transactional.table_reader import Rows
from corfu.types import Offset, Position, StreamId

from .positions import PositionMap, scan_kept
from .promoted import PromotedMirror
from .records import EntryDetails
from .state import (
    BEGINNING,
    ERASED_PREFIX,
    ERASING_PREFIX,
    ERASURE_CURSOR_KEY,
    ORIGIN_PREFIX,
    MirrorState,
    in_commits,
    internal_table,
    row_key,
    rows_under,
    write_rows,
)
from .store import MirrorStore

NamedErasure = tuple[str, Erasure]
"""An erasure, with the name of its stream in the source."""

_UNFINISHED_MAX = ERASURES_MAX // 2
"""A mirror leaves the rest of the target's limit to admins."""


class ErasureCopier:
    """Follows the source's list of erasures."""

    def __init__(self, source: LogClient, store: MirrorStore, *, is_admin: bool) -> None:
        self._source, self._store, self._is_admin = source, store, is_admin
        self._pending: tuple[Offset, Mapping[ErasedKey, Erasure]] = Offset(0), {}
        """A tail of the source, and the unfinished erasures that were read after it."""

    @property
    def _cursor(self) -> ErasureCursor:
        row = self._store.rows.get(ERASURE_CURSOR_KEY)
        return ErasureCursor() if row is None else msgpack.decode(row, type=ErasureCursor)

    async def store_origins(self, records: Iterable[StreamRecord]) -> None:
        """Before dead letters are copied, store where they go, and their unmirrored origins."""
        store, directory = self._store, self._source.directory
        pairs = {(e.stream, n) for e in records if e.headers for n in origin_streams(e.headers)}
        await store.mark_letters(sorted({stream for stream, _ in pairs}))
        names = {name for _, name in pairs}
        keys = {row_key(ORIGIN_PREFIX, n): n for n in names.difference(store.state.spec.streams)}
        if new := sorted(key for key in keys if key not in store.rows):
            await directory.learn_new_streams(self._deadline())
            await store.put((key, b"") for key in new if keys[key] in directory.known)

    async def without_erased(
        self, records: list[StreamRecord], details: EntryDetails, kafka: KafkaState, tail: Offset
    ) -> list[StreamRecord]:
        """Omit what Kafka transactions wrote before unfinished erasures, but committed later.

        Such records may follow later ones of their key, so no end in the target could cover them.
        """
        if self._pending[0] < tail:
            status = await self._source.archive.erasures(self._deadline())
            self._pending = tail, {each.key: each for each in status.pending}
        if not (pending := self._pending[1]):
            return records

        async def is_erased(record: StreamRecord) -> bool:
            label = details.batch_of(record.position)
            if record.key is None or type(label) is not BatchLabel or not label.flags & BATCH_COPY:
                return False
            erasure = pending.get(ErasedKey.of(label.topic, record.key))
            if erasure is None or (topic := kafka.state.topics.get(label.generation)) is None:
                return False
            return label.origin < await kafka.offset_of(topic, label.partition, erasure.end)

        return [each for each in records if not await is_erased(each)]

    async def _with_origins(self, streams: Mapping[StreamId, str]) -> dict[StreamId, str]:
        directory = self._source.directory
        if origins := rows_under(self._store.rows, ORIGIN_PREFIX, tuple[str]):
            await directory.learn_new_streams(self._deadline())
        return {directory.known[n]: n for (n,) in origins if n in directory.known} | {**streams}

    async def has_changed(self, streams: Mapping[StreamId, str]) -> bool:
        """Return True if the source's list differs from what `copy` has stored."""
        found = await read_erasures(self._source.archive, self._cursor, self._deadline())
        streams = await self._with_origins(streams)
        stored = {k: v for k, v in self._store.rows.items() if k.startswith(ERASING_PREFIX)}
        pending = _rows(ERASING_PREFIX, named(found.pending, streams))
        return found.cursor != self._cursor or pending != stored

    async def copy(self, streams: Mapping[StreamId, str]) -> None:
        """Store what is new in the source's list.

        No record that was read earlier may be committed later. The source no longer serves the
        records of a finished erasure, so all their copies exist by now.
        """
        store, is_complete = self._store, False
        while not is_complete:
            found = await read_erasures(self._source.archive, self._cursor, self._deadline())
            streams = await self._with_origins(streams)
            # A blocked erasure has removed every record that can be decoded.
            blocked = (each for each in found.pending if each.blocked_at is not None)
            done = named([*found.finished, *blocked], streams)
            if done and store.state.listed_until != BEGINNING:
                positions = await store.positions()
                translated = await self._translate(done, positions)
                await _delete_rows(store, translated, positions.end)
                translated += _stored(store.rows, ERASED_PREFIX)
                await store.put(_rows(ERASED_PREFIX, translated).items())
            if found.cursor != self._cursor:
                await store.put([(ERASURE_CURSOR_KEY, msgpack.encode(found.cursor))])
            if is_complete := found.is_complete:
                pending = _rows(ERASING_PREFIX, named(found.pending, streams))
                await store.replace_rows((ERASING_PREFIX,), pending)

    async def submit(self) -> None:
        """Pass waiting erasures to the target's leader, or else store why it does not take them."""
        store, problem = self._store, ""
        if waiting := _stored(store.rows, ERASED_PREFIX):
            try:
                await self._submit(waiting)
            except UsageError as error:
                problem = f"its copies still have {counted(len(waiting), 'erased key')}: {error}"
        if problem != store.state.erasure_problem:
            await store.put_state(replace(store.state, erasure_problem=problem))

    async def _submit(self, waiting: Sequence[NamedErasure]) -> None:
        store, log = self._store, self._store.log
        if not self._is_admin:
            raise UsageError("restart the mirror with an admin key")
        await prepare_to_erase(log)
        pending = (await log.archive.erasures(request_deadline(log))).pending
        part = waiting[: max(0, _UNFINISHED_MAX - len(pending))]
        if part and (erasures := await in_streams(log, await _for_target(store, part))):
            await log.archive.add_erasures(erasures, request_deadline(log))
        await store.put((key, None) for key in _rows(ERASED_PREFIX, part))

    def _deadline(self) -> float:
        return request_deadline(self._source)

    async def _translate(
        self, erasures: Sequence[NamedErasure], positions: PositionMap
    ) -> list[NamedErasure]:
        """Translate finished erasures, with the help of the records that the source has kept."""
        source, log, state = self._source, self._store.log, self._store.state
        known_from, result = await positions.known_from(), []
        for name, own in by_stream(erasures).items():
            if name not in state.spec.streams:
                result += [(name, each.for_copy(name, BEGINNING)) for each in own]
                continue
            old = [each for each in own if each.end < known_from]
            recent = [each for each in own if each.end >= known_from]
            ends = [each.end for each in recent]
            if name in source.directory.shapes and recent:
                ends = await self._past_transactions(name, recent)
            copies = await _copies_of(positions, state, ends)
            if old:
                # The lists of that time are deleted. The last copies are those of the kept records.
                kept = await records_of(source, name, old, BEGINNING, state.listed_until)
                end = Position(positions.end, 0)
                all_ = await records_of(log, state.spec.target_name(name), old, BEGINNING, end)
                for each in old:
                    edges = [*(record.position for record in all_[each.key]), end]
                    copies.append(edges[max(0, len(edges) - 1 - len(kept[each.key]))])
            pairs = zip([*recent, *old], copies, strict=True)
            result += [(name, each.for_copy(name, end)) for each, end in pairs]
        return result

    async def _past_transactions(self, name: str, erasures: Sequence[Erasure]) -> list[Position]:
        """Return the erasures' ends, each moved up to the first record that its key has kept.

        Native readers get a Kafka transaction's records above the end if it was still open (rule
        `erasure-covers-copies`). An end stays if a deletion may have removed later records.
        """
        source, until = self._source, self._store.state.listed_until
        kept = await records_of(source, name, erasures, min(e.end for e in erasures), until)
        state = await source.archive.state_of(erasures[0].key.stream, self._deadline())
        start = max(state.start, source.internals.backend.known.trim_mark)
        ends = []
        for each in erasures:
            first = next((r.position for r in kept[each.key] if r.position >= each.end), until)
            is_whole = start <= each.until and not state.policy.compacts
            ends.append(max(each.end, first) if is_whole else each.end)
        return ends


async def finish_erasures(mirror: PromotedMirror, store: MirrorStore, waiter: Waiter) -> None:
    """Return once the copies lack the records of every erasure that the mirror has seen.

    Raises:
        UnavailableError: The archivers have not finished in time.
        UsageError: This cluster cannot erase.
    """
    log, state = mirror.log, mirror.state
    if mirror.earlier_results("erasures", "") is not None:
        return
    unfinished = _stored(mirror.rows, ERASING_PREFIX)
    ends = await _copies_of(mirror.positions, state, [each.end for _, each in unfinished])
    erasures = [
        (name, each.for_copy(name, end if name in state.spec.streams else BEGINNING))
        for (name, each), end in zip(unfinished, ends, strict=True)
    ]
    await _delete_rows(store, erasures, mirror.positions.end)
    erasures += _stored(mirror.rows, ERASED_PREFIX)
    if erasures or (ERASURE_CURSOR_KEY in mirror.rows and await log.archive.is_on()):
        origins = (name for (name,) in rows_under(mirror.rows, ORIGIN_PREFIX, tuple[str]))
        names = map(state.spec.origin_name, (*state.spec.streams, *origins))
        await erase_all(log, await _for_target(store, erasures), names, waiter)
    await mirror.complete("erasures", "", [])


async def erase_all(
    log: LogClient, erasures: Sequence[NamedErasure], names: Iterable[str], waiter: Waiter
) -> None:
    """Carry out erasures, and wait for the other ones of these streams. Both use `log`'s names."""
    client = ErasureClient(log.archive, waiter)
    waiter.on_progress()
    if erasures:
        await prepare_to_erase(log)
    await client.wait_for_streams(await stream_ids(log, names))
    for at in range(0, len(erasures), _UNFINISHED_MAX):
        if part := await in_streams(log, erasures[at : at + _UNFINISHED_MAX]):
            await log.archive.add_erasures(part, waiter.request_deadline())
            await client.wait_for_streams({each.key.stream for each in part})


async def prepare_to_erase(log: LogClient) -> None:
    """Activate a cluster's archive. Raises UsageError if it cannot take another's erasures."""
    if not await log.directory.is_upgraded(request_deadline(log)):
        raise UsageError("erasing copies needs `corfu sequencer upgrade`")
    await log.archive.activate(request_deadline(log))


async def stream_ids(log: LogClient, names: Iterable[str]) -> dict[StreamId, str]:
    """Return those of some streams and tables that exist, by their ids."""
    await log.guarded.find(wanted := [*names], request_deadline(log))
    found = {await log.directory.find_stream(each, request_deadline(log)): each for each in wanted}
    return {id_: name for id_, name in found.items() if id_ is not None}


async def in_streams(log: LogClient, erasures: Sequence[NamedErasure]) -> tuple[Erasure, ...]:
    """Give erasures the tail of `log`, and the ids of its streams. A removed one needs none."""
    ids = {name: id_ for id_, name in (await stream_ids(log, by_stream(erasures))).items()}
    tail = Offset(await log.tail())
    return tuple(
        replace(each, key=replace(each.key, stream=ids[name]), tail=tail)
        for name, each in erasures
        if name in ids
    )


async def records_of(
    log: LogClient, name: str, erasures: Collection[Erasure], start: Position, end: Position
) -> dict[ErasedKey, list[StreamRecord]]:
    """Return the records, without their data, that the keys of one stream's erasures have."""
    found: dict[ErasedKey, list[StreamRecord]] = {each.key: [] for each in erasures}
    streams = {key.stream for key in found}
    async with aclosing(
        scan_kept(log, [name], start, Offset(end.offset + (end.index > 0)))
    ) as scan:
        async for records in scan:
            for record in records:
                if record.key is not None and record.position < end:
                    for key in found.keys() & {ErasedKey.of(each, record.key) for each in streams}:
                        found[key].append(replace(record, data=None))
    return found


def named(erasures: Iterable[Erasure], streams: Mapping[StreamId, str]) -> list[NamedErasure]:
    """Return the erasures of some streams."""
    return [(streams[each.key.stream], each) for each in erasures if each.key.stream in streams]


def by_stream(erasures: Iterable[NamedErasure]) -> dict[str, list[Erasure]]:
    """Group erasures by the names of their streams."""
    found = defaultdict(list)
    for name, each in erasures:
        found[name].append(each)
    return found


async def _copies_of(
    positions: PositionMap, state: MirrorState, ends: Sequence[Position]
) -> list[Position]:
    """Return, for each source position, the first copy of a record from there on.

    Records that only the target has count as older than all that the mirror has copied itself, and
    as newer than the shared ones.
    """
    found, history = (await positions.translate(ends)).cursors, state.history
    if history is None:
        return [found[end] for end in ends]
    return [min(found[e], history.diverged_from) if e < history.until else found[e] for e in ends]


async def _delete_rows(store: MirrorStore, erasures: Iterable[NamedErasure], end: Offset) -> None:
    """Delete the erased rows whose tombstones are not among the copies below `end`.

    The source's tombstone may never arrive, and running readers of a table would keep the value.
    """
    log = store.log
    for name, own in by_stream(e for e in erasures if e[1].until >= end).items():
        await log.guarded.find([table := store.state.spec.target_name(name)], request_deadline(log))
        if (info := log.directory.guarded.get(table)) and info.kind is GuardedKind.TABLE:
            found = await records_of(log, table, own, BEGINNING, Position(await log.tail(), 0))
            last = [records[-1] for records in found.values() if records]
            for part in in_commits((e.key or b"", None) for e in last if e.position.offset < end):
                async with store.commit(large=len(part) == 1) as tx:
                    write_rows(tx, internal_table(log, table), part)


async def _for_target(store: MirrorStore, erasures: Sequence[NamedErasure]) -> list[NamedErasure]:
    """Give erasures the target's names. One that covers only dead letters gets an empty stream."""
    spec = store.state.spec
    origins = {spec.origin_name(name) for name, _ in erasures if name not in spec.streams}
    await create_missing(store.log, origins)
    return [(spec.origin_name(name), each) for name, each in erasures]


async def create_missing(log: LogClient, names: set[str]) -> None:
    """Create a stream for each name that no stream or table has."""
    if missing := sorted(names.difference((await stream_ids(log, sorted(names))).values())):
        await log.directory.stream_ids(missing, request_deadline(log), create=True)


def _rows(prefix: bytes, erasures: Iterable[NamedErasure]) -> Rows:
    """Return a row for each key, with its erasure that ends last."""
    return {
        row_key(prefix, name, each.key.fast_hash, each.key.secure_hash): msgpack.encode(each)
        for name, each in sorted(erasures, key=lambda pair: pair[1].reach)
    }


def _stored(rows: Rows, prefix: bytes) -> list[NamedErasure]:
    found = rows_under(rows, prefix, tuple[str, int, int])
    return [(key[0], msgpack.decode(row, type=Erasure)) for key, row in found.items()]
