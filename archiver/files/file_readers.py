"""Reads from the store that keep a slow or failing file from delaying the work on other files."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from msgspec import Struct

from corfu.archiver.stores.store import FileError, StoreError

from .catalog import FileReader

_SLOW_S = 1.0
_SLOW_PER_FILE_MAX, _SLOW_MAX = 2, 12
"""Limits on the slow requests that queries wait for. Both are below the limit on running reads."""

_TIMEOUT_S, _BYTES_PER_S_MIN = 2.0, 512 << 10
_BACKOFF_S_MIN, _BACKOFF_S_MAX = 0.25, 30.0
_BACKOFF_PER_TIMEOUT = 4
"""After a timeout, a file is skipped for this many times as long as was spent waiting for it."""

_TIMEOUT_FACTOR_MAX = 16


class QueryReader:
    """Reads for queries. Only a few wait for slow files; the others fail and are retried."""

    def __init__(self, store: FileReader) -> None:
        self._store = store
        self._slow: list[str] = []

    async def get(self, name: str, position: int, length: int) -> bytes:
        """See `ArchiveStore`."""
        slow, loop, is_counted = self._slow, asyncio.get_running_loop(), False
        if slow.count(name) >= _SLOW_PER_FILE_MAX:
            raise _slow_file(name)

        def on_slow() -> None:
            nonlocal is_counted
            if is_counted := len(slow) < _SLOW_MAX and slow.count(name) < _SLOW_PER_FILE_MAX:
                slow.append(name)
            else:
                timeout.reschedule(loop.time())

        timer = loop.call_later(_SLOW_S, on_slow)
        try:
            async with asyncio.timeout(None) as timeout:
                return await self._store.get(name, position, length)
        except TimeoutError:
            raise _slow_file(name) from None
        finally:
            timer.cancel()
            if is_counted:
                slow.remove(name)


class _Backoff(Struct):
    text: str = ""
    until: float = 0.0
    pause_s: float = _BACKOFF_S_MIN
    timeout_factor: int = 1


class BackgroundReader:
    """Reads for maintenance, with a timeout and a backoff for each file.

    A file's timeout doubles whenever it expires, so that a slow store still makes progress.
    """

    def __init__(self, store: FileReader) -> None:
        self._store = store
        self._backoffs: dict[str, _Backoff] = {}

    def keep_only(self, is_listed: Callable[[str], object]) -> None:
        """Forget the failures of all other files."""
        self._backoffs = {name: each for name, each in self._backoffs.items() if is_listed(name)}

    async def get(self, name: str, position: int, length: int) -> bytes:
        """See `ArchiveStore`. Every failure is a FileError."""
        now, backoff = asyncio.get_running_loop().time, self._backoffs.get(name) or _Backoff()
        if backoff.text and now() < backoff.until:
            raise FileError(name, backoff.text)
        timeout_s = backoff.timeout_factor * (_TIMEOUT_S + length / _BYTES_PER_S_MIN)
        try:
            async with asyncio.timeout(timeout_s):
                data = await self._store.get(name, position, length)
        except TimeoutError:
            failure, pause_s = _slow_file(name), _BACKOFF_PER_TIMEOUT * timeout_s
            backoff.timeout_factor = min(2 * backoff.timeout_factor, _TIMEOUT_FACTOR_MAX)
        except StoreError as error:
            failure = error if isinstance(error, FileError) else FileError(name, str(error))
            pause_s, backoff.pause_s = backoff.pause_s, min(2 * backoff.pause_s, _BACKOFF_S_MAX)
        else:
            backoff.pause_s = _BACKOFF_S_MIN
            return data
        backoff.text, backoff.until = str(failure), now() + pause_s
        self._backoffs[name] = backoff
        raise failure


def _slow_file(name: str) -> FileError:
    return FileError(name, f"the store is slow to return the archive file {name}")
