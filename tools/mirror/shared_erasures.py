"""Exchanges the erasures of two clusters that share records, before a new mirror joins them.

Either cluster may have erased keys since the earlier mirror ended, and a restore of the primary may
have brought back what the standby has erased (rule `erasure-follows-copies`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec import msgpack
from msgspec.structs import replace

from corfu.admin.waiting import Waiter
from corfu.client.archive.erasure_list import ErasureCursor, read_erasures
from corfu.client.log_client import LogClient
from corfu.errors import UsageError
from corfu.formats.labels import NO_STREAM
from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.messages import ErasedKey, Erasure, GuardedKind
from corfu.queues.rows import Row
from corfu.text.display import counted
from corfu.transactional.transactions import Transaction
from corfu.types import Position

from .erasures import (
    NamedErasure,
    by_stream,
    create_missing,
    erase_all,
    named,
    records_of,
    stream_ids,
)
from .history import EarlierMirror
from .state import BEGINNING, ERASURE_CURSOR_KEY, ORIGIN_PREFIX, row_key

_Translate = Callable[[Iterable[Position]], Awaitable[Mapping[Position, Position]]]


class _Missing(NamedTuple):
    """An erasure that a cluster needs, with its stream's name there and the record key."""

    name: str
    erasure: Erasure
    key: bytes


async def exchange_erasures(
    source: LogClient, target: LogClient, earlier: EarlierMirror, waiter: Waiter
) -> list[Row]:
    """Erase in each cluster what the other has erased. Return the rows for the new mirror.

    Raises:
        UnavailableError: The archivers have not finished in time.
        UsageError: A cluster cannot erase, or its key is not an admin's.
    """
    spec = earlier.next_spec
    to_target = {name: spec.target_name(name) for name in spec.streams}
    to_source = {own: name for name, own in to_target.items()}
    origins = await earlier.unmirrored_origins()
    source_origins = {name: own for log, name, own in origins if log is target}
    target_origins = {name: own for log, name, own in origins if log is source}
    theirs, cursor = await _read_all(
        source, [*to_target, *source_origins, *target_origins.values()]
    )
    ours, _ = await _read_all(target, [*to_source, *target_origins, *source_origins.values()])
    missing = await _find_missing(source, ours, theirs, to_source, earlier.to_source)
    letters = _for_letters(ours, theirs, target_origins)
    if (count := len(missing) + len(letters)) and not source.has_admin_key:
        raise UsageError(
            f"the source still has {counted(count, 'key')} that this cluster has erased: "
            "start the mirror once with an admin key of the source as --from-key"
        )
    for each in missing:
        await _delete_row(source, each)
    own = await _find_missing(target, theirs, ours, to_target, earlier.to_target)
    own_letters = _for_letters(theirs, ours, source_origins)
    for log, found, of_letters in ((source, missing, letters), (target, own, own_letters)):
        await create_missing(log, {name for name, _ in of_letters})
        if erasures := [*((each.name, each.erasure) for each in found), *of_letters]:
            await erase_all(log, erasures, (), waiter)
    followed = [(row_key(ORIGIN_PREFIX, name), b"") for name in source_origins]
    return [*followed, (ERASURE_CURSOR_KEY, msgpack.encode(cursor))]


def _identify(name: str, erasure: Erasure) -> tuple[str, ErasedKey]:
    return name, replace(erasure.key, stream=NO_STREAM)


def _for_letters(
    others: Sequence[NamedErasure], own: Sequence[NamedErasure], origins: Mapping[str, str]
) -> list[NamedErasure]:
    """Return the erasures that a cluster lacks for its copied letters of unmirrored streams."""
    done = {(*_identify(name, each), each.source) for name, each in own}
    wanted = ((origins[n], each.for_copy(n, BEGINNING)) for n, each in others if n in origins)
    return [(n, each) for n, each in wanted if (*_identify(n, each), each.source) not in done]


async def _read_all(
    log: LogClient, names: Iterable[str]
) -> tuple[list[NamedErasure], ErasureCursor]:
    streams, erasures, cursor = await stream_ids(log, names), [], ErasureCursor()
    while True:
        found = await read_erasures(log.archive, cursor, request_deadline(log))
        erasures += named([*found.finished, *found.pending], streams)
        cursor = found.cursor
        if found.is_complete:
            return erasures, cursor


async def _find_missing(
    log: LogClient,
    others: Sequence[NamedErasure],
    own: Sequence[NamedErasure],
    names: Mapping[str, str],
    translate: _Translate,
) -> list[_Missing]:
    """Return those of the other cluster's erasures for which `log` still has records."""
    others = [(name, each) for name, each in others if name in names]
    ends = await translate(each.end for _, each in others)
    done = {_identify(*each): each[1].end for each in sorted(own, key=lambda each: each[1].end)}
    wanted = [
        (names[name], each.for_copy(name, ends[each.end]))
        for name, each in others
        if ends[each.end] > done.get(_identify(names[name], each), BEGINNING)
    ]
    missing = []
    for name, erasures in by_stream(wanted).items():
        found = await records_of(log, name, erasures, BEGINNING, max(e.end for e in erasures))
        missing += [
            _Missing(name, each, first.key or b"")
            for each in erasures
            for first in found[each.key][:1]
            if first.position < each.end
        ]
    return missing


async def _delete_row(log: LogClient, missing: _Missing) -> None:
    """Delete a table's row if its value is to be erased, so that running readers forget it."""
    name, erasure, key = missing

    async def delete(tx: Transaction) -> None:
        # The read fails the commit if the row gets a new value meanwhile.
        if await tx.get(log.table(name), key) is not None:
            last = await log.stream(name).last(key=key, on_lost="skip")
            if last is not None and last.position < erasure.end:
                tx.delete(log.table(name), key)

    guarded = log.directory.guarded.get(name)
    if guarded is not None and guarded.kind is GuardedKind.TABLE:
        await log.transact(delete)
