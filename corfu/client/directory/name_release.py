"""Frees the name of a deleted stream for a table (rule `table-gets-new-id`)."""

from __future__ import annotations

from contextlib import aclosing

from corfu.api.backend import KEPT, Backend
from corfu.client.cluster import Endpoint
from corfu.client.directory.client import DirectoryClient
from corfu.formats.filters import Filter
from corfu.messages import DeletedStream, FindDeletedStream, ReleaseName, StreamStatesAre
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
            # The leader learns of a later record only when that is archived.
            start = state.start or Offset(state.topic_revision)
            if not await self._has_records(state.stream, start, deadline):
                return DeletedStream(name, state.stream, state.revision)
        return None

    async def release(self, name: str, deadline: float) -> None:
        """Rename the stream that `find` returns, if any."""
        while (stream := await self.find(name, deadline)) is not None:
            message = ReleaseName(self._endpoint.new_request(), stream)
            await self._directory.expect(StreamStatesAre, message, deadline, f"create {name!r}")

    async def _has_records(self, stream: StreamId, start: Offset, deadline: float) -> bool:
        backend, only = self._backend, Filter(frozenset([stream]))
        trim_mark, tail = await backend.edges(deadline)
        if (start := max(start, trim_mark)) >= tail:
            return False
        left_s = max(deadline - self._endpoint.now(), 0.001)
        async with aclosing(backend.scan(start, tail, left_s, only, KEPT)) as lists:
            async for values in lists:
                candidates = (streams_of(e, backend.codec) for e in values if only.wants(e.headers))
                if any(stream in each or not each for each in candidates):
                    return True
        return False
