"""Stream names of an embedded log, kept in one small file that is replaced on each change.

A name is durable before any entry uses its id. The id is a hash of the name, not a counter, so if
the file is lost, a recreated stream finds its own records and not those of another stream.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

import xxhash

from corfu.api.backend import KnownEdges
from corfu.client.directory.client import nearest
from corfu.errors import (
    CorruptionError,
    LimitError,
    UnavailableError,
    UnknownStreamError,
    UsageError,
)
from corfu.journal.planner import replace_file
from corfu.messages import (
    HIDDEN_STREAMS_MAX,
    STREAMS_MAX,
    GuardedInfo,
    GuardedKind,
    is_removable,
    not_guarded_refusal,
)
from corfu.ports import Disk, DiskWorker
from corfu.refusals import NameTakenError, table_append_error
from corfu.runtime.event_loop import shielded
from corfu.types import Offset, StreamId

STREAMS_NAME = "streams"

_HEAD = b"CORFUSTR\0\1"
_GUARDED_HEAD = b"CORFUSTR\0\2"
"""Version 2 has starts. It also locks out versions that would not check guarded streams."""
_STREAM = struct.Struct(">IB")
_GUARD = struct.Struct(">BQ")
"""In version 2, after each name: its `GuardedKind` or 0, and its start."""
_DIGEST_BYTES = 8
_ID_MAX = 2**32 - 1

_DROPPED_PREFIX = "dropped:"
"""With its id, the name of a dropped table. This reserves the id while it has records."""


class StoredNames(NamedTuple):
    """The ids of all streams, those that are guarded, and the tails at the others' creation."""

    ids: dict[str, StreamId]
    guarded: dict[str, GuardedInfo]
    created: Mapping[StreamId, Offset] = {}

    def is_appendable(self, name: str) -> bool:
        """Return False for a table or an internal stream, which accept no plain appends."""
        return name not in self.guarded or is_removable(self.guarded[name])


def encode_names(names: StoredNames) -> bytes:
    """Return the contents of the names file for these streams."""
    ids, guarded, created = names
    parts = [_GUARDED_HEAD if guarded or created else _HEAD]
    for name, id_ in ids.items():
        parts += _STREAM.pack(id_, len(name)), name.encode()
        if (own := guarded.get(name)) is not None:
            parts.append(_GUARD.pack(own.kind, own.start))
        elif guarded or created:
            parts.append(_GUARD.pack(0, created.get(id_, 0)))
    data = b"".join(parts)
    return data + xxhash.xxh3_64_digest(data)


def read_names(disk: Disk, path: str) -> StoredNames:
    """Return the streams of the folder at `path`, after making sure that they are durable.

    Raises:
        CorruptionError: The names file is damaged or was written by a later version.
    """
    if STREAMS_NAME not in disk.names():
        return StoredNames({}, {})
    # A process may have been killed between renaming the file and syncing the folder.
    disk.sync_folder()
    whole = disk.read(STREAMS_NAME, 0, disk.size(STREAMS_NAME))
    data, name = whole[:-_DIGEST_BYTES], f"{path}/{STREAMS_NAME}"
    if whole[-_DIGEST_BYTES:] != xxhash.xxh3_64_digest(data):
        advice = "move it away and create each stream again, which brings back its records"
        raise CorruptionError(name, f"its digest is wrong: {advice}")
    if not data.startswith((_HEAD, _GUARDED_HEAD)):
        raise CorruptionError(name, "written by a later version: upgrade corfu-log")
    created: dict[StreamId, Offset] = {}
    names, at = StoredNames({}, {}, created), len(_HEAD)
    while at < len(data):
        id_, length = _STREAM.unpack_from(data, at)
        at += _STREAM.size + length
        stream = data[at - length : at].decode()
        names.ids[stream] = StreamId(id_)
        if data.startswith(_GUARDED_HEAD):
            kind, start = _GUARD.unpack_from(data, at)
            at += _GUARD.size
            if kind:
                names.guarded[stream] = GuardedInfo(stream, id_, GuardedKind(kind), start)
            elif start:
                created[id_] = start
    return names


class LocalNames:
    """The embedded log's implementation of `corfu.client.appends.stream_resolver.StreamNames`."""

    def __init__(
        self,
        stored: StoredNames,
        worker: DiskWorker,
        count_deleted: Callable[[], int],
        edges: Callable[[], KnownEdges],
    ) -> None:
        """`worker` writes the file. `count_deleted` counts streams that the limit ignores."""
        known = self.known = dict(stored.ids)
        self.guarded = dict(stored.guarded)
        self.permanent = {name: id_ for name, id_ in known.items() if stored.is_appendable(name)}
        """The streams that accept plain appends."""
        self._guarded = dict(stored.guarded)
        self._ids = dict(known)
        """All ids, including those that are not durable yet."""
        self._taken = set(known.values())
        self._dropped = {name for name in known if name.startswith(_DROPPED_PREFIX)}
        self.internal = {id_ for name, id_ in known.items() if ":" in name}
        """The ids of internal and dropped tables."""
        self._dropping: list[GuardedInfo] = []
        self._count_deleted = count_deleted
        self._edges = edges
        self._created = dict(stored.created)
        self.on_dropped: list[Callable[[GuardedInfo], None]] = []
        self._worker = worker
        self._writing: asyncio.Future[OSError | None] | None = None
        self.closed = False
        """Whether the worker has stopped accepting writes."""

    @property
    def tables(self) -> list[GuardedInfo]:
        """The tables that exist, including those whose drop is not durable yet."""
        tables = (each for each in self.guarded.values() if each.kind is GuardedKind.TABLE)
        return [*(each for each in tables if each.name not in self._dropped), *self._dropping]

    @property
    def dropped(self) -> list[GuardedInfo]:
        """The durably dropped tables. All records of each are below its `start`."""
        return [self.guarded[name] for name in sorted(self._dropped) if name in self.guarded]

    def forget_dropped(self, ids: Iterable[StreamId]) -> None:
        """Leave dropped tables, whose records are gone, out of the next file."""
        for name in self._dropped & {f"{_DROPPED_PREFIX}{each}" for each in ids}:
            self._forget(name)

    def _forget(self, name: str) -> None:
        self._created.pop(self._ids.pop(name), None)
        self._guarded.pop(name, None)
        self._dropped.discard(name)
        self.known.pop(name, None)
        self.guarded.pop(name, None)

    async def stream_ids(
        self, names: Sequence[str], deadline: float, *, create: bool
    ) -> tuple[StreamId, ...]:
        """See `Backend`."""
        for name in names:
            if name not in self.known and not create:
                raise UnknownStreamError(name, nearest(name, self.known))
            if create and not StoredNames(self._ids, self._guarded).is_appendable(name):
                raise table_append_error(name)
            if name not in self._ids:
                self._add(name)
                if tail := self._edges().tail:
                    self._created[self._ids[name]] = tail
        await self._wait_until_durable(names, deadline)
        if create:
            self.permanent.update((name, self.known[name]) for name in names)
        return tuple(self.known[name] for name in names)

    def creation_offset(self, stream: StreamId) -> Offset:
        """Return the tail at a plain stream's creation, or 0 if that is unknown."""
        return self._created.get(stream, Offset(0))

    async def create_guarded(
        self, name: str, kind: GuardedKind, start: Offset, deadline: float
    ) -> GuardedInfo:
        """See `Backend`. `start` is the tail."""
        if name not in self._ids:
            self._add(name)
            self._guarded[name] = GuardedInfo(name, self._ids[name], kind, start)
        elif name not in self._guarded:
            raise NameTakenError(not_guarded_refusal(name))
        await self._wait_until_durable((name,), deadline)
        return self.guarded[name]

    async def drop(self, table: GuardedInfo, edges: KnownEdges, deadline: float) -> None:
        """Free a table's name. All its records must be below the tail."""
        if self._guarded.get(table.name) == table:
            trimmed = [n for n in self._dropped if self._guarded[n].start <= edges.trim_mark]
            for old in (table.name, *trimmed):
                self._forget(old)
            self._dropping.append(table)
            self._reserve(table.id, edges.tail)
            for callback in self.on_dropped:
                callback(table)
        await self._wait_until_durable(sorted(self._dropped), deadline)

    async def release(self, name: str, tail: Offset, deadline: float) -> None:
        """Free the name of a deleted stream. All its records must be below the tail."""
        id_, guarded = self._ids[name], self.guarded.get(name)
        self._forget(name)
        self._reserve(id_, tail)
        if guarded is not None:
            for callback in self.on_dropped:
                callback(guarded)
        await self._wait_until_durable(sorted(self._dropped), deadline)

    def _reserve(self, id_: StreamId, tail: Offset) -> None:
        """Keep an id that has lost its name, until its records are gone."""
        name = f"{_DROPPED_PREFIX}{id_}"
        self._dropped.add(name)
        self.internal.add(id_)
        self._ids[name] = id_
        self._guarded[name] = GuardedInfo(name, id_, GuardedKind.TABLE, tail)

    async def _wait_until_durable(self, names: Sequence[str], deadline: float) -> None:
        while new := [name for name in names if name in self._ids and name not in self.known]:
            is_drop = new[0] in self._dropped
            doing = "dropping a table" if is_drop else f"creating the stream {new[0]!r}"
            try:
                async with asyncio.timeout_at(deadline):
                    error = await shielded(self._writing or self._write())
            except TimeoutError:
                why = "the disk did not answer in time"
                raise UnavailableError(f"{doing}: {why}", "unknown") from None
            if error is not None:
                raise UnavailableError(f"{doing}: {error.strerror or error}", "unknown")

    def _add(self, name: str) -> None:
        excess = len(self._ids) - len(self._dropped) - STREAMS_MAX
        if excess >= 0 and excess >= min(HIDDEN_STREAMS_MAX, self._count_deleted()):
            raise LimitError("streams", STREAMS_MAX)
        id_ = xxhash.xxh3_64_intdigest(name.encode()) % _ID_MAX + 1
        while id_ in self._taken:
            id_ = id_ % _ID_MAX + 1
        self._ids[name] = StreamId(id_)
        self._taken.add(StreamId(id_))
        if ":" in name:
            self.internal.add(StreamId(id_))

    def _write(self) -> asyncio.Future[OSError | None]:
        """Start writing all names. Names added meanwhile go into the next write."""
        if self.closed:
            raise UsageError("the log was closed")
        ids, guarded = dict(self._ids), dict(self._guarded)
        names = StoredNames(ids, guarded, self._created)
        self._writing = writing = asyncio.get_running_loop().create_future()

        def done(error: OSError | None) -> None:
            self._writing = None
            if error is None:
                # A table may have been dropped during the write.
                kept = {name: id_ for name, id_ in ids.items() if self._ids.get(name) == id_}
                self._dropping = [e for e in self._dropping if guarded.get(e.name) == e]
                self.known.update(kept)
                self.guarded.update(each for each in guarded.items() if each[0] in kept)
                self.permanent.update(each for each in kept.items() if names.is_appendable(each[0]))
            writing.set_result(error)

        self._worker.background(replace_file(STREAMS_NAME, encode_names(names)), done)
        return writing
