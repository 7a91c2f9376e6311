"""`MirrorStore`: a running mirror's table in its target, and the commits that change it."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager

from msgspec import msgpack
from msgspec.structs import replace

from corfu.client.log_client import LogClient
from corfu.errors import ChangedError
from corfu.formats.labels import NO_STREAM
from corfu.formats.letter_origins import letters_marker
from corfu.messages import (
    COPIES_PER_MESSAGE_MAX,
    GuardedKind,
    MirrorUpdated,
    ProtectCopies,
    ReleaseCopies,
    SkipOffsets,
)
from corfu.queues.rows import Row
from corfu.transactional.guarded import open_guarded
from corfu.transactional.table_reader import Rows
from corfu.transactional.transactions import Transaction
from corfu.types import Offset, StreamId

from .positions import PositionMap
from .records import CopyTransaction
from .state import (
    DIFFERENCES_KEY,
    MARKED_PREFIX,
    STATE_KEY,
    STREAM_PREFIX,
    MirroredStream,
    MirrorOptions,
    MirrorState,
    decode_options,
    decode_state,
    in_commits,
    row_key,
    state_table,
    write_rows,
)


class MirrorStore:
    """The rows of one mirror. Each commit raises ChangedError unless `state` is still stored."""

    state: MirrorState
    options: MirrorOptions
    rows: Rows
    """The rows as of `load`, with the changes of `put`."""

    def __init__(self, log: LogClient, name: str) -> None:
        self.log = log
        self.name = name
        self.table = state_table(log, name)
        self._protected: set[StreamId] = set()

    async def load(self) -> None:
        """Read the rows of a mirror that exists."""
        self.rows = dict(await self.table.items())
        self.state = decode_state(self.rows.get(STATE_KEY, b""))
        self.options = decode_options(self.rows, self.state)

    async def protect_copies(self) -> None:
        """Have the target refuse other writers of the copies, once its upgrade is complete."""
        log, directory, spec = self.log, self.log.directory, self.state.spec
        ids = filter(None, map(directory.known.get, map(spec.target_name, spec.streams)))
        new = [each for each in ids if each not in self._protected]
        if new and await directory.is_upgraded(log.internals.deadline(None)):
            for at in range(0, len(new), COPIES_PER_MESSAGE_MAX):
                part = tuple(new[at : at + COPIES_PER_MESSAGE_MAX])
                await self.ask(ProtectCopies(log.endpoint.new_request(), self.name, part))
            self._protected.update(new)

    async def mark_letters(self, streams: Iterable[str]) -> None:
        """Before letters are copied, record that the streams that they name lack the prefix.

        This needs protected copies, because an erasure would miss the letters of another writer.
        """
        spec, known = self.state.spec, self.log.directory.known
        for id_ in (known.get(spec.target_name(name)) for name in streams if spec.prefix):
            if id_ in self._protected and (key := row_key(MARKED_PREFIX, id_)) not in self.rows:
                await self._create_marker(id_, await self.log.tail())
                await self.put([(key, b"")])

    async def release_copies(self, end: Offset) -> None:
        """Let others write to the copies, whose letters from `end` on are this cluster's own."""
        await self._create_marker(NO_STREAM, end)
        await self.ask(ReleaseCopies(self.log.endpoint.new_request(), self.name))

    async def _create_marker(self, stream: StreamId, offset: Offset) -> None:
        internals, name = self.log.internals, letters_marker(self.name, stream, offset)
        await open_guarded(internals.backend, name, GuardedKind.STREAM, internals.deadline(None))

    async def ask(self, message: ProtectCopies | ReleaseCopies | SkipOffsets) -> None:
        """Send a request to the target's leader. Raises UnavailableError and UsageError."""
        deadline, doing = self.log.internals.deadline(None), f"update the mirror {self.name}"
        await self.log.directory.expect(MirrorUpdated, message, deadline, doing)

    async def positions(self) -> PositionMap:
        """Return the map of all copies so far."""
        return PositionMap(self.log, self.name, self.state, await self.log.tail())

    @asynccontextmanager
    async def commit(
        self, state: MirrorState | None = None, *, large: bool = False
    ) -> AsyncGenerator[CopyTransaction, None]:
        """Commit the block's writes together with a new state, by default the next revision."""
        state = state or replace(self.state, revision=self.state.revision + 1)
        with CopyTransaction(self.log) as tx:
            await self._check_state(tx)
            yield tx
            tx.put(self.table, STATE_KEY, msgpack.encode(state))
            await tx.commit(large=large)
        self.state = state

    async def put_state(self, state: MirrorState) -> None:
        """Commit only a new state."""
        async with self.commit(state):
            pass

    async def check_current(self) -> None:
        """Raise ChangedError after a promotion. This precedes changes that are no commits."""
        with CopyTransaction(self.log) as tx:
            await self._check_state(tx)

    async def _check_state(self, tx: Transaction) -> None:
        if decode_state(await tx.get(self.table, STATE_KEY, b"")) != self.state:
            raise ChangedError("the mirror's state has changed")

    async def put(self, rows: Iterable[Row]) -> None:
        """Commit those of the rows that have changed, in order, in as many entries as necessary."""
        for part in in_commits(row for row in rows if self.rows.get(row[0]) != row[1]):
            state = replace(self.state, revision=self.state.revision + 1)
            if DIFFERENCES_KEY in dict(part):
                state = replace(state, differences_from=await self.log.tail())
            async with self.commit(state, large=len(part) == 1) as tx:
                write_rows(tx, self.table, part)
            for key, value in part:
                if value is None:
                    del self.rows[key]
                else:
                    self.rows[key] = value

    async def replace_rows(self, prefixes: Sequence[bytes], new: Rows) -> None:
        """Replace all rows with some prefixes. Put in that order, and delete in reverse."""
        rows: list[Row] = [row for p in prefixes for row in new.items() if row[0].startswith(p)]
        removed = [key for key in self.rows if key not in new]
        rows += [(key, None) for p in reversed(prefixes) for key in removed if key.startswith(p)]
        await self.put(rows)

    async def put_streams(self, streams: Mapping[str, MirroredStream]) -> None:
        """Store the rows of some source streams."""
        await self.put((row_key(STREAM_PREFIX, n), msgpack.encode(e)) for n, e in streams.items())
