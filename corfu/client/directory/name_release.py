"""Finds the deleted streams that are unused, and frees their names (rule `table-gets-new-id`)."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import aclosing

from corfu.api.backend import KEPT, Backend
from corfu.client.cluster import Endpoint
from corfu.client.directory.client import DirectoryClient
from corfu.client.directory.name_check import NAME_VALID_S
from corfu.formats.filters import Filter
from corfu.messages import (
    FILTER_STREAMS_MAX,
    DeletedStream,
    FindDeletedStream,
    ReleaseName,
    StreamStatesAre,
)
from corfu.scans.internal_rows import streams_of
from corfu.types import Offset, StreamId


class DeletedNames:
    """Finds and releases deleted streams. Calls raise the errors of the directory and of scans."""

    def __init__(self, backend: Backend, directory: DirectoryClient, endpoint: Endpoint) -> None:
        self._backend = backend
        self._directory = directory
        self._endpoint = endpoint

    async def find(self, name: str, deadline: float) -> DeletedStream | None:
        """Return the stream of this name if it is deleted, and has had no record since."""
        directory, doing = self._directory, f"find {name!r}"
        message = FindDeletedStream(self._endpoint.new_request(), name)
        for state in (await directory.expect(StreamStatesAre, message, deadline, doing)).states:
            start = state.start or Offset(state.topic_revision)
            if not await self.written({state.stream: start}, deadline):
                return DeletedStream(name, state.stream, state.revision)
        return None

    async def release(self, name: str, deadline: float) -> None:
        """Rename the stream that `find` returns, if any, and wait until all readers know that."""
        while (stream := await self.find(name, deadline)) is not None:
            message = ReleaseName(self._endpoint.new_request(), stream)
            await self._directory.expect(StreamStatesAre, message, deadline, f"create {name!r}")
            left_s = max(0.0, deadline - self._endpoint.now())
            await self._endpoint.sleep(min(NAME_VALID_S, left_s))

    async def written(self, starts: Mapping[StreamId, Offset], deadline: float) -> set[StreamId]:
        """Return the streams that may have a record from their offsets on.

        A writer that has cached a deleted stream's id tells nobody of its append. The leader learns
        of the record only when that is archived.
        """
        trim_mark, tail = await self._backend.edges(deadline)
        left = sorted(
            (at, id_) for id_, start in starts.items() if (at := max(start, trim_mark)) < tail
        )
        found: set[StreamId] = set()
        for first in range(0, len(left), FILTER_STREAMS_MAX):
            batch = {id_: at for at, id_ in left[first : first + FILTER_STREAMS_MAX]}
            while batch and (some := await self._first_written(batch, tail, deadline)):
                found |= some
                batch = {id_: at for id_, at in batch.items() if id_ not in some}
        return found

    async def _first_written(
        self, starts: Mapping[StreamId, Offset], end: Offset, deadline: float
    ) -> set[StreamId]:
        """Return those of the streams that the first entry with any of their records has."""
        backend, only = self._backend, Filter(frozenset(starts))
        left_s = max(deadline - self._endpoint.now(), 0.001)
        async with aclosing(backend.scan(min(starts.values()), end, left_s, only, KEPT)) as lists:
            async for values in lists:
                for value in (each for each in values if only.wants(each.headers)):
                    streams = streams_of(value, backend.codec) or starts
                    if found := {e for e in streams if e in starts and starts[e] <= value.offset}:
                        return found
        return set()
