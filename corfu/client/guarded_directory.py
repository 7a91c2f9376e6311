"""A client's requests about guarded streams, and its cache of them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from corfu.errors import OldReplicaError
from corfu.messages import (
    GUARDED_VERSION,
    NAMES_PER_MESSAGE_MAX,
    CreateGuarded,
    DirectoryIs,
    FindGuarded,
    GetDirectory,
    GuardedAre,
    GuardedInfo,
    GuardedKind,
    Message,
)
from corfu.types import StreamId

from .directory import DirectoryClient, VersionSurvey, replica_names

if TYPE_CHECKING:
    from .cluster import Cluster


class GuardedDirectory:
    """Creates and finds guarded streams. Every call raises the errors of `DirectoryClient.ask`.

    Their ids enter `DirectoryClient.known`, so that they can be read, but never `permanent`, which
    plain appends use (rule `guarded-from-birth`).
    """

    def __init__(self, cluster: Cluster, directory: DirectoryClient) -> None:
        self._cluster = cluster
        self._directory = directory
        self._listed_until = StreamId(0)
        """All guarded streams up to this id are cached."""
        directory.find_guarded = self.find

    async def create(self, name: str, kind: GuardedKind, deadline: float) -> GuardedInfo:
        """Return a guarded stream, which is created with this kind if it does not exist."""
        if (found := self._directory.guarded.get(name)) is None:
            if not self._directory.guarded:
                await self._require_support()
            message = CreateGuarded(self._cluster.endpoint.new_request(), name, kind)
            (found,) = (await self._ask(message, deadline, f"create {name!r}")).streams
        return found

    async def find(self, names: Sequence[str], deadline: float) -> None:
        """Cache those of the named streams that are guarded."""
        missing = [name for name in names if name not in self._directory.guarded]
        if missing and await self._leader_supports(deadline):
            for at in range(0, len(missing), NAMES_PER_MESSAGE_MAX):
                part = tuple(missing[at : at + NAMES_PER_MESSAGE_MAX])
                message = FindGuarded(self._cluster.endpoint.new_request(), part)
                await self._ask(message, deadline, f"find {part[0]!r}")

    async def list_all(self, deadline: float) -> list[GuardedInfo]:
        """Return all guarded streams that were created before this call, internal ones too."""
        await self.learn_new(deadline)
        return sorted(self._directory.guarded.values(), key=lambda each: each.id)

    async def learn_new(self, deadline: float) -> None:
        """Cache all guarded streams. Their ids ascend, and none is ever removed."""
        more = await self._leader_supports(deadline)
        while more:
            message = FindGuarded(self._cluster.endpoint.new_request(), (), self._listed_until)
            page = await self._ask(message, deadline, "list the guarded streams")
            self._listed_until = max([self._listed_until, *(each.id for each in page.streams)])
            more = page.more

    async def _ask(self, message: Message, deadline: float, doing: str) -> GuardedAre:
        directory = self._directory
        reply = await directory.expect(GuardedAre, message, deadline, doing)
        for each in reply.streams:
            directory.guarded[each.name] = each
            directory.known[each.name], directory.names[each.id] = each.id, each.name
        return reply

    async def _leader_supports(self, deadline: float) -> bool:
        """Return False if the replica that has last led is old, so that no stream is guarded."""
        if self._directory.guarded:
            return True
        message = GetDirectory(self._cluster.endpoint.new_request())
        reply = await self._directory.expect(DirectoryIs, message, deadline, "find guarded streams")
        return reply.version >= GUARDED_VERSION

    async def _require_support(self) -> None:
        versions = VersionSurvey(GUARDED_VERSION)
        await versions.survey(self._cluster.endpoint, self._cluster.layout.replicas)
        if versions.old:
            raise OldReplicaError(replica_names(versions.old), "guarded streams and tables")
