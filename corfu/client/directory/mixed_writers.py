"""A client's permission to make plain appends to a guarded stream (`plain-writers-recorded`)."""

from __future__ import annotations

from corfu.client.cluster import Cluster
from corfu.client.directory.client import DirectoryClient
from corfu.client.directory.guarded import GuardedDirectory
from corfu.messages import AllowMixedWriters, GuardedAre, GuardedKind, is_droppable, is_removable
from corfu.refusals import GuardedStreamError, table_append_error


class MixedWriterClient:
    """Sends `AllowMixedWriters`. Calls raise the errors of `DirectoryClient.ask`."""

    def __init__(
        self, cluster: Cluster, directory: DirectoryClient, guarded: GuardedDirectory
    ) -> None:
        self._cluster = cluster
        self._directory = directory
        self._guarded = guarded

    async def allow_plain_appends(self, name: str, deadline: float) -> None:
        """Put a guarded stream's id into `DirectoryClient.permanent`, and restore it if deleted.

        Does nothing if the name is no longer guarded.

        Raises:
            GuardedStreamError: It is a table or internal.
        """
        directory, cached = self._directory, self._guarded.cached((name,))
        message = AllowMixedWriters(self._cluster.endpoint.new_request(), name)
        try:
            reply = await directory.expect(GuardedAre, message, deadline, f"append to {name!r}")
        except GuardedStreamError:
            # The leader's text is the one that released clients recognize.
            if any(map(is_droppable, cached)):
                raise table_append_error(name) from None
            raise
        found = reply.streams
        self._guarded.update(cached, found)
        for stream in filter(is_removable, found):
            self._guarded.expire_id(stream.id)
            if await self._guarded.create(name, GuardedKind.STREAM, deadline) == stream:
                directory.permanent[name] = stream.id
                directory.deleted.discard(name)
