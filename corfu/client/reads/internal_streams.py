"""Recognizes the entries that gateways write for themselves, which whole-log readers skip."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import aclosing

from corfu.client.cluster import Cluster
from corfu.client.directory import DirectoryClient
from corfu.errors import UnavailableError, WireError
from corfu.formats.labels import NO_STREAM, Label, counted_headers, encode_headers, only_stream_of
from corfu.formats.large import is_part
from corfu.formats.value import Value
from corfu.messages import INTERNAL_STREAMS, FindStreams, StreamsAre
from corfu.types import StreamId

_LOOKUP_S = 1.0
_RETRY_S = 10.0
"""Time between lookups while no leader answers, so that they hardly delay the reader."""

COMMAND_MAGIC = b"\xc0\xfa"
_CHECKPOINT_MAGIC_AT, _CHECKPOINT_MAGIC = 8, b"\x78\x01"
"""A checkpoint's record has an offset and then zlib data, which starts with these bytes."""


class InternalEntryFilter:
    """Removes the entries of internal streams, and the parts of large appends, from scans.

    The leader is asked for the ids of the internal streams. A scan must also work without a leader,
    so until one answers, commands and checkpoints are recognized by their format.
    """

    def __init__(self, cluster: Cluster, directory: DirectoryClient) -> None:
        self._endpoint = cluster.endpoint
        self._directory = directory
        self._internal: set[StreamId] = set()
        self._classified = {NO_STREAM}
        """Streams that existed before a lookup, which would have returned them if internal."""
        self._retry_at = 0.0
        self._lookup_lock = asyncio.Lock()
        """All followers meet a new stream at the same time, and one lookup serves them."""

    async def filtered(
        self,
        lists: AsyncGenerator[list[Value], None],
        run: Callable[[Coroutine[object, object, None]], Awaitable[None]],
    ) -> AsyncGenerator[list[Value], None]:
        """Yield the lists of a scan without the internal entries. A list may become empty.

        `run` awaits a lookup so that closing the log interrupts it.
        """
        async with aclosing(lists):
            async for values in lists:
                if self._are_ordinary(values):
                    yield values
                    continue
                streams = [only_stream_of(value.headers) for value in values]
                if not self._classified.issuperset(streams):
                    async with self._lookup_lock:
                        if not self._classified.issuperset(streams):
                            await run(self._classify(streams))
                pairs = zip(values, streams, strict=True)
                yield [value for value, stream in pairs if not self._is_internal(value, stream)]

    def _are_ordinary(self, values: list[Value]) -> bool:
        """Return True if no entry must be removed or looked up, which is the common case."""
        for value in values:
            if headers := value.headers:
                stream = only_stream_of(headers)
                if stream not in self._classified or stream in self._internal or is_part(headers):
                    return False
        return True

    def _is_internal(self, value: Value, stream: StreamId) -> bool:
        if stream in self._classified:
            return stream in self._internal or is_part(value.headers)
        return has_gateway_format(value, stream)

    async def _classify(self, streams: list[StreamId]) -> None:
        if len(self._internal) < len(INTERNAL_STREAMS):
            if self._endpoint.now() < self._retry_at:
                return
            try:
                await self._look_up(self._endpoint.now() + _LOOKUP_S)
            except UnavailableError:
                self._retry_at = self._endpoint.now() + _RETRY_S
                return
        self._classified.update(streams)

    async def _look_up(self, deadline: float) -> None:
        # The leader refuses internal names until a gateway has run.
        if await self._directory.has_gateways(deadline):
            request = FindStreams(self._endpoint.new_request(), INTERNAL_STREAMS, False)
            reply = await self._directory.expect(StreamsAre, request, deadline, "find streams")
            self._internal.update(stream.id for stream in reply.streams)


def has_gateway_format(value: Value, stream: StreamId) -> bool:
    """Return True if an entry of one stream is formatted like commands or a checkpoint."""
    records = value.records
    if not records:
        return False
    is_checkpoint = len(records) == 1 and records[0].startswith(
        _CHECKPOINT_MAGIC, _CHECKPOINT_MAGIC_AT
    )
    if not (is_checkpoint or all(record.startswith(COMMAND_MAGIC) for record in records)):
        return False
    try:
        # Gateways write both in hash slot 0, and without timestamps.
        return counted_headers(value.headers) == encode_headers([Label(stream)] * len(records))
    except WireError:
        return False
