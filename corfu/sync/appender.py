"""`BlockingAppender`: lets a thread that appends send its requests and receive the replies itself.

The event loop owns the client. During a series of small appends it gives the idle client to the
callers, and any use in the loop takes it back (rule `caller-owns-idle-client`). A caller changes
the client only in Rust, because Ctrl-C could interrupt Python code at any instruction.
"""

from __future__ import annotations

import asyncio
from functools import partial
from queue import SimpleQueue
from typing import TYPE_CHECKING

from corfu.client.log_client import LogClient
from corfu.log import Log
from corfu.runtime.direct_udp import DirectDatagrams
from corfu.runtime.driver import Driver
from corfu.runtime.event_loop import call_soon_if_open, retrieve_error
from corfu.runtime.threads import uses_gevent
from corfu.sync.submitter import Submitter
from corfu.sync.thread import LogThread
from corfu.types import Position

if TYPE_CHECKING:
    from corfu.client.appends.fast_path import FastPathAppender

_Mailbox = SimpleQueue[asyncio.Future[Position]]

_STREAK_MIN = 4
"""Callers get the client after this many small appends in a row. Among other or concurrent calls,
passing it back and forth would cost more than it saves."""

_UNUSED_MAX = 4
"""The event loop keeps the client once it has taken it back this often without an append."""

_IDS = 1024
"""Number of entry ids that callers get at a time. The append after the last needs the loop."""


class BlockingAppender:
    """Passes a cluster's client between its event loop and the threads that append."""

    def __init__(
        self,
        log: LogClient,
        fast_path: FastPathAppender,
        datagrams: DirectDatagrams,
        thread: LogThread,
        submitter: Submitter,
    ) -> None:
        """Install the hooks of `thread`. Call this in the event loop."""
        self._log = log
        self._fast_path = fast_path
        self._datagrams = datagrams
        self._thread = thread
        self._submitter = submitter
        self._path = datagrams.new_caller_path(fast_path.client)
        self._wall_us = log.clock.unix_us
        self._is_given = self._is_closed = False
        self._streak = self._unused = 0
        self._unfinished: dict[_Mailbox, asyncio.Future[Position]] = {}
        """The appends that the event loop continues for their callers."""
        for descriptor in self._path.descriptors():
            thread.loop.add_reader(descriptor, self._on_events)
        datagrams.on_close = self._close
        thread.before_call, thread.after_call = self._before_call, self._after_call

    # The method for any thread.

    def try_append(
        self,
        stream: str | None,
        data: object,
        key: object,
        headers: object,
        time: object,
        timeout: float | None,
    ) -> Position | None:
        """Append a record like `Stream.append`, or return None if that needs `LogThread.call`."""
        thread = self._thread
        # This comes first, because no thread of a child process would release the submitter's lock.
        if thread.is_forked or thread.closed or uses_gevent():
            return None
        # Only the event loop can order an append after submitted records and interrupted calls.
        if thread.interrupted or self._submitter.has_records():
            return None
        mailbox: _Mailbox = SimpleQueue()
        try:
            result = self._path.append(
                mailbox, self._wall_us(), stream, data, key, headers, time, timeout
            )
            return mailbox.get().result() if result is True else result or None
        except BaseException:
            # Usually Ctrl-C, which Python raises before it stores the result of the native call.
            if not thread.is_forked:
                call_soon_if_open(thread.loop, partial(self._withdraw, mailbox))
                thread.block_if_exiting()
            raise

    # Methods for the event loop's thread.

    def _before_call(self) -> None:
        if self._is_given:
            self._take()
        is_alone = self._path.take_wanted() and not self._log.appending
        self._streak = self._streak + 1 if is_alone else 0
        self._submitter.flush()

    def _after_call(self) -> None:
        self._unused = 0
        self._give()

    def _on_events(self) -> None:
        self._take()
        self._give()

    def _give(self) -> None:
        is_wanted = self._streak >= _STREAK_MIN and self._unused < _UNUSED_MAX
        if self._is_given or self._is_closed or self._unfinished or not is_wanted:
            return
        if self._log.appending or not self._path.is_suitable():
            return
        if not self._fast_path.suspend(_IDS if self._path.spare_entries() < _IDS // 16 else 0):
            return
        if self._path.give():
            self._is_given = True
            self._datagrams.stop_reading()

    def _take(self) -> None:
        """Take the client back, and do what the callers have left to Python."""
        sent_at = self._take_unfinished()
        if (failure := self._path.take_failure()) is not None:
            self._log.fail(failure)
        if self._log.internals.fatal_error is None:
            self._fast_path.resume(sent_at)
        self._datagrams.resume_reading()

    def _take_unfinished(self) -> float | None:
        """Take the client back. Return `sent_at` for `FastPathAppender.resume`."""
        self._is_given = False
        is_used, unfinished = self._path.take()
        self._unused = 0 if is_used else self._unused + 1
        if unfinished is not None:
            mailbox, future, since = unfinished
            self._unfinished[mailbox] = future
            future.add_done_callback(partial(self._finish, mailbox))
            if not future.done():
                return since
        return self._thread.loop.time() if is_used else None

    def _finish(self, mailbox: _Mailbox, future: asyncio.Future[Position]) -> None:
        del self._unfinished[mailbox]
        retrieve_error(future)
        try:
            self._after_call()
        finally:
            mailbox.put(future)

    def _withdraw(self, mailbox: _Mailbox) -> None:
        if self._is_given:
            self._take()
        if (future := self._unfinished.get(mailbox)) is not None:
            self._log.internals.backend.withdraw(future)

    def _close(self) -> None:
        self._is_closed = True
        if self._is_given:
            self._take_unfinished()
        for descriptor in self._path.descriptors():
            self._thread.loop.remove_reader(descriptor)
        self._path.close()


async def new_appender(
    log: Log, thread: LogThread, submitter: Submitter
) -> BlockingAppender | None:
    """Return the appender of a log, or None unless it appends to a cluster on the fast path."""
    if not (isinstance(log, LogClient) and isinstance(log.endpoint, Driver)):
        return None
    backend, datagrams = log.internals.backend, log.endpoint.datagrams
    fast_path = backend.appender.fast_path
    if fast_path is None or backend.is_read_only or not isinstance(datagrams, DirectDatagrams):
        return None
    return BlockingAppender(log, fast_path, datagrams, thread, submitter)
