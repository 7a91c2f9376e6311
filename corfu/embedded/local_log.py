"""`LocalLog`: the `Log` of an embedded log."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractContextManager, nullcontext
from functools import cache, partial
from typing import TYPE_CHECKING

from corfu.api.internals import LogInternals
from corfu.embedded.context import LocalContext
from corfu.embedded.groups import LocalGroupConnection
from corfu.embedded.local_backend import TIMEOUT_S, LocalBackend
from corfu.embedded.store import LocalStore
from corfu.errors import UnavailableError
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.entry_ids import ClientId
from corfu.log import Log
from corfu.messages import MemberId
from corfu.ports import DiskWorker
from corfu.types import Position

if TYPE_CHECKING:
    from corfu.embedded.expiry import LocalExpirer


def _start_expiry(log: LogInternals, context: LocalContext) -> LocalExpirer:
    # Imported late, because a program without tables must not load their code.
    from corfu.embedded.expiry import LocalExpirer

    return LocalExpirer(log, context)


class LocalLog(Log):
    """A log in one folder, for one process. An append returns after its fsync."""

    def __init__(
        self,
        store: LocalStore,
        worker: DiskWorker,
        *,
        loop: asyncio.AbstractEventLoop,
        client_id: ClientId,
        pid: Callable[[], int],
        here: Callable[[], bool] = lambda: True,
        wall_us: Callable[[], int],
        on_close: Callable[[], None],
        codec: EntryCodec | None = None,
        new_lock: Callable[[], AbstractContextManager[object]] = nullcontext,
        lease_clock: Callable[[], float] | None = None,
        row_cache_bytes: int | None = None,
    ) -> None:
        """Create a log on an opened store. Programs use `corfu.local` instead.

        Args:
            store: The folder's contents, used only by this log.
            worker: Executes disk operations. Its failures must be passed to `on_disk_error`.
            loop: The event loop in which the log runs.
            client_id: Identifies this opened log.
            pid: Returns the current process id.
            here: Returns True if the caller runs in `loop`.
            wall_us: Returns Unix time in microseconds.
            on_close: Called at the end of `close` to release the folder.
            codec: Encodes and decodes entries. By default they are not compressed.
            new_lock: Returns a lock for a group member that other threads use.
            lease_clock: The clock of group members. The default is that of `loop`.
            row_cache_bytes: See `ClientSettings`.
        """
        context = LocalContext(store, worker, loop, wall_us, codec or EntryCodec(Compression()))
        self._backend = LocalBackend(context, on_close)
        self._backend.row_cache_bytes = row_cache_bytes
        internals = LogInternals(
            self._backend,
            now=loop.time,
            wall_us=wall_us,
            timeout_s=TIMEOUT_S,
            pid=pid,
            in_own_loop=here,
        )
        super().__init__(internals, client_id)
        self._opened = loop.time()
        self._new_lock = new_lock
        self._members_made = 0
        self._lease_clock = lease_clock or loop.time
        self.lifetime: AsyncGenerator[None, None] | None = None
        """Keeps alive the generator that calls `close_with_loop` when the loop ends."""
        self._backend.start_expiry = cache(partial(_start_expiry, internals, context))
        if self._backend.has_expiring_rows:
            self._backend.start_expiry()

    @property
    def appending(self) -> bool:
        """Whether any record is queued or being committed."""
        return self._backend.appending

    def on_disk_error(self, error: OSError) -> None:
        """Stop the log after a failed write or sync, which leaves the disk's contents unknown."""
        reason = f"the folder cannot be written: {error}; open the log again"
        self.internals.fatal_error = UnavailableError(reason)
        self._backend.on_disk_error(error)

    def _group_connection(self, _label: str | None) -> LocalGroupConnection:
        backend = self._backend
        self._members_made += 1
        return LocalGroupConnection(
            backend.coordinator,
            self._lease_clock,
            self._new_lock(),
            lambda: Position(backend.known.trim_mark, 0),
            MemberId((int.from_bytes(self._client_id[:8]) >> 1) + self._members_made),
        )
