"""Reads streams by random keys, and records the results for the history checker."""

from __future__ import annotations

import random
from collections.abc import Sequence
from contextlib import aclosing, suppress

from corfu.errors import TrimmedError, UnavailableError
from corfu.formats.labels import slot_of
from corfu.log import Log
from corfu.streams import Stream
from corfu.tools.lab.history.operations import Place
from corfu.types import Offset, Position

from .members import place_of
from .recorder import FollowRecorder, Recorder, ScanRecorder
from .records import RECORD_KEYS, STREAMS, TIMEOUT_S, create_streams

_RECENT_RECORDS = 1000
"""A scan starts at one of the client's last records, so that the history grows linearly."""


class KeyedReader:
    """One client's recorded calls of `Stream.scan`, `follow` and `last` with a key."""

    def __init__(
        self, name: str, log: Log, recorder: Recorder, rng: random.Random, known: Sequence[Position]
    ) -> None:
        """Wrap an open log. See `RecordedLog` for the arguments."""
        self._name = name
        self._log = log
        self._recorder = recorder
        self._rng = rng
        self._known = known

    async def scan(self) -> None:
        """Scan a key from a random position to the tail."""
        stream, key = self._random_key()
        start = self._rng.choice(self._known[-_RECENT_RECORDS:] or [Position(Offset(0), 0)])
        invoked, to_tail = self._recorder.now(), False
        scanned = self._scan_recorder(invoked, stream, key, place_of(start))
        try:
            with suppress(UnavailableError):
                await create_streams(self._log)
                async for record in stream.scan(start, key=key, on_lost="skip", timeout=TIMEOUT_S):
                    scanned.add(record)
                to_tail = True
        except TrimmedError as error:
            scanned.trimmed(error)
        scanned.end(to_tail=to_tail)

    async def last(self) -> None:
        """Read the last record of a key."""
        (stream, key), invoked = self._random_key(), self._recorder.now()
        with suppress(UnavailableError):
            await create_streams(self._log)
            record = await stream.last(key=key, on_lost="skip", timeout=TIMEOUT_S)
            start = (0, 0) if record is None else place_of(record.position)
            scanned = self._scan_recorder(invoked, stream, key, start)
            if record is not None:
                scanned.add(record)
            scanned.end(to_tail=True)

    async def follow(self) -> None:
        """Follow a key until cancelled, and continue after each trim and outage."""
        (stream, key), start = self._random_key(), Offset(0)
        while True:
            followed = FollowRecorder(
                self._recorder, self._name, start, None, (stream.name,), slot_of(key)
            )
            try:
                with suppress(UnavailableError):
                    await create_streams(self._log)
                    async with aclosing(stream.follow(start, key=key, on_lost="skip")) as records:
                        async for record in records:
                            followed.add(record)
                            start = record.position.offset
            except TrimmedError as error:
                followed.trimmed(error)
                start = error.trim_mark
            finally:
                followed.end()

    def _random_key(self) -> tuple[Stream, bytes]:
        """Draw a stream and a key. The first stream, which has the most records, is preferred."""
        name = self._rng.choice((STREAMS[0], STREAMS[0], *STREAMS))
        return self._log.stream(name), self._rng.choice(RECORD_KEYS)

    def _scan_recorder(
        self, invoked: float, stream: Stream, key: bytes, start: Place
    ) -> ScanRecorder:
        return ScanRecorder(
            self._recorder, self._name, start, invoked, (stream.name,), slot_of(key)
        )
