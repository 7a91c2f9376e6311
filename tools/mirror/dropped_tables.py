"""Follows the source's tables through drops (rule `copy-outlives-drop`)."""

from __future__ import annotations

from msgspec.structs import replace

from corfu.client.log_client import LogClient
from corfu.messages import is_droppable
from corfu.types import StreamId

from .history import read_tables
from .state import decode_stream, in_commits, internal_table, write_rows
from .store import MirrorStore


async def source_table_ids(source: LogClient, store: MirrorStore) -> dict[str, StreamId | None]:
    """Return the present id of each mirrored table in the source; None if it is dropped."""
    spec, copies = store.state.spec, store.log.directory.guarded
    names = [n for n in spec.streams if is_droppable(copies.get(spec.target_name(n)))]
    if names:
        await source.guarded.refresh(names, source.internals.deadline(None))
    found = {name: source.directory.guarded.get(name) for name in names}
    return {name: each.id if each and is_droppable(each) else None for name, each in found.items()}


async def begin_copy(store: MirrorStore, name: str, id_: StreamId) -> None:
    """Store a table's id in the source. First delete the rows of an earlier table of its name."""
    row, own = decode_stream(store.rows, name), store.state.spec.target_name(name)
    if row.id and row.id != id_:
        _, tables = await read_tables(store.log, [own])
        for part in in_commits([(key, None) for key in tables[own]]):
            async with store.commit() as tx:
                write_rows(tx, internal_table(store.log, own), part)
    await store.put_streams({name: replace(row, id=id_)})
