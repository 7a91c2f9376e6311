"""Writes a large append: its parts first, and then its main entry (`corfu.formats.large`).

The main entry's token is taken before the parts are written, so the main entry has the lowest
offset, and a trim that keeps it keeps its parts too. It is written last, so it is in the log only
if all its parts are. Its outcome is therefore the outcome of the whole append.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from corfu.client.appends.packing import Call, GrantedToken, OutgoingEntry, pre_encoded
from corfu.client.appends.tokens import TokenFetcher
from corfu.client.appends.write import Writer
from corfu.client.cluster import Cluster
from corfu.client.directory.gateway_level import SUBMIT_REMEDY
from corfu.errors import AppendError, NotAppendedError, UnavailableError
from corfu.formats.compression import EntryCodec
from corfu.formats.entry_ids import EntryIds
from corfu.formats.large import PART_HEADERS, LargeAppend
from corfu.formats.token_streams import (
    TokenStreams,
)
from corfu.runtime.event_loop import wait_until_done
from corfu.types import Offset, Position

_TRIES = 3

_EPOCH_CHECK_S = 0.1

_BYTES_IN_FLIGHT = 2 << 20
_PARTS_IN_FLIGHT_MAX = 32
"""It must not exceed the number of entries that the fast path can start in one `pump`, 64."""


class LargeCheck(Protocol):
    """`check_large_allowed` for one cluster."""

    def __call__(self, deadline: float, *, is_extended: bool) -> Awaitable[None]:
        """Raise an error to refuse an append."""
        ...


class LargeEntry(OutgoingEntry):
    """The main entry of a large append. Its body is empty until the parts are written.

    Attributes:
        contents: The records and labels.
        check: Called before a token is taken. It raises to refuse the append.
    """

    __slots__ = ("check", "contents")

    def __init__(
        self,
        call: Call,
        ids: EntryIds,
        contents: LargeAppend,
        *,
        ordered: bool,
        check: LargeCheck | None = None,
    ) -> None:
        super().__init__([call], ids.new(), 0, ordered=ordered, encode=pre_encoded(b""))
        self.contents = contents
        self.check = check

    def streams(self, codec: EntryCodec) -> TokenStreams:
        """Return the streams of the records, which are known before the body is."""
        return self.contents.streams


class LargeWriter:
    """Appends large entries, the parts of one at a time (rule `one-large-at-a-time`)."""

    def __init__(
        self,
        cluster: Cluster,
        tokens: TokenFetcher,
        writer: Writer,
        ids: EntryIds,
        begin_part: Callable[[bytes, float], asyncio.Future[Position]],
    ) -> None:
        """`begin_part` starts to append an encoded entry, with a deadline."""
        self._begin_part = begin_part
        self._cluster = cluster
        self._tokens = tokens
        self._ids = ids
        self._writer = writer
        self._lock = asyncio.Lock()

    async def append(
        self, entry: LargeEntry, before_retry: Callable[[OutgoingEntry], Awaitable[None]]
    ) -> Offset:
        """Append `entry` exactly once, and return the offset of the main entry.

        `before_retry` waits until the main entry may take another token. Raises the errors of
        `Writer.append`, and the UsageError of the entry's `check`.
        """
        # The check precedes the token, so the main entry is ordered after whatever it observed.
        await _run_check(entry)
        for attempt in range(_TRIES):
            if attempt:
                self._cluster.retried()
                await before_retry(entry)
            if (offset := await self._attempt(entry)) is not None:
                return offset
        raise NotAppendedError(
            f"a large append of {entry.contents.size:,} bytes lost its offset {_TRIES} "
            f"times ({entry.last_error}). It must be sent within seconds: {SUBMIT_REMEDY}"
        )

    async def _attempt(self, entry: LargeEntry) -> Offset | None:
        """Take a token, and write all parts and the main entry. Return None if it was lost."""
        endpoint, offsets = self._cluster.endpoint, None
        entry.last_error = "an earlier large append was still in progress"
        async with self._lock:
            entry.last_error = "no token was granted"
            # Rule `main-below-parts`: each new token needs new parts, at offsets above it.
            granted = await self._tokens.take(entry)
            if granted is None:
                raise NotAppendedError(f"not appended in time: {entry.last_error}")
            began = endpoint.now()
            try:
                offsets = await self._write_parts(entry, granted)
            finally:
                if offsets is None:
                    self._tokens.give_back(granted)
        if offsets is None:
            entry.last_error = "the epoch ended while the parts were written"
            return None
        # Rule `main-after-parts`: every part is acknowledged, so no reader has to wait for one.
        entry.set_body(self._ids.new(), entry.contents.main_entry(offsets))
        is_appended = await self._writer.append_at(entry, granted)
        # Readers wait at the main entry's offset for the whole time, so they must allow for it.
        self._tokens.statistics.add_large(endpoint.now() - began)
        return granted.token.offset if is_appended else None

    async def _write_parts(
        self, entry: LargeEntry, granted: GrantedToken
    ) -> Sequence[Offset] | None:
        """Append the parts and return their offsets, or None if the token's epoch has ended."""
        cluster, contents = self._cluster, entry.contents
        bounds = contents.piece_bounds(cluster.settings.part_bytes)
        window = min(_PARTS_IN_FLIGHT_MAX, max(2, _BYTES_IN_FLIGHT // bounds[0][1]))
        in_flight: deque[asyncio.Future[Position]] = deque()
        offsets: list[Offset] = []
        entry.last_error = "its parts were still being written"
        while cluster.layout.epoch == granted.token.epoch:
            if entry.is_abandoned:
                raise NotAppendedError("the append was cancelled")
            if len(offsets) == len(bounds):
                return offsets
            for start, end in bounds[len(offsets) + len(in_flight) : len(offsets) + window]:
                piece, time_us = contents.piece(start, end), contents.timestamp_us
                body = cluster.codec.encode_with_headers([piece], time_us, PART_HEADERS)
                in_flight.append(self._begin_part(body, entry.deadline))
            # A part on a chain that is down must not delay the next attempt, and all later appends.
            if await wait_until_done(in_flight[0], _EPOCH_CHECK_S):
                offsets.append(_offset_of(in_flight.popleft()))
        return None


def _offset_of(part: asyncio.Future[Position]) -> Offset:
    try:
        return part.result().offset
    except AppendError as error:
        # Parts without a main entry are never delivered, whatever became of this one.
        raise NotAppendedError(f"a part of the large append failed: {error}") from error


async def _run_check(entry: LargeEntry) -> None:
    if entry.check is not None:
        entry.last_error = "the leader did not report the gateway level"
        try:
            await entry.check(entry.deadline, is_extended=entry.contents.is_extended)
        except UnavailableError as error:
            raise NotAppendedError(str(error)) from error
