"""A client's requests about guarded streams, and its cache of them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from corfu.messages import (
    NAMES_PER_MESSAGE_MAX,
    CreateGuarded,
    DropTable,
    FindGuarded,
    GuardedAre,
    GuardedInfo,
    GuardedKind,
    Message,
    is_droppable,
    is_removable,
    not_guarded_refusal,
)
from corfu.messages.overloads import has_deleted_stream
from corfu.refusals import NameTakenError
from corfu.types import Offset, StreamId

from .client import ID_VALID_S, DirectoryClient

if TYPE_CHECKING:
    from corfu.client.cluster import Cluster


class GuardedDirectory:
    """Creates, finds and drops guarded streams. Calls raise the errors of `DirectoryClient.ask`.

    Their ids enter `DirectoryClient.known`, so that they can be read, but not `permanent`, which
    plain appends use (rule `plain-writers-recorded`).
    """

    def __init__(self, cluster: Cluster, directory: DirectoryClient) -> None:
        self._cluster = cluster
        self._directory = directory
        self._listed_until = StreamId(0)
        """All guarded streams up to this id are cached."""
        self._valid_until: dict[StreamId, float] = {}
        directory.find_guarded = self.find
        directory.expire_guarded_id = self.expire_id
        directory.on_dropped.append(lambda stream: self.expire_id(stream.id))

    def is_expired(self, name: str) -> bool:
        """Return True if a cached stream may have been removed (rule `guarded-id-expires`)."""
        stream = self._directory.guarded.get(name)
        if stream is None or not is_removable(stream):
            return False
        until = self._valid_until.get(stream.id)
        return until is None or until <= self._cluster.endpoint.now()

    def expire_id(self, stream: StreamId) -> None:
        """Make the next use of a stream look its name up."""
        self._valid_until.pop(stream, None)

    async def refresh_expired(self, names: Iterable[str], deadline: float) -> None:
        """Look up those of the names whose cached ids have expired."""
        await self.refresh(list(filter(self.is_expired, names)), deadline)

    async def create(self, name: str, kind: GuardedKind, deadline: float) -> GuardedInfo:
        """Return a guarded stream, which is created with this kind or restored if necessary."""
        while (found := self._directory.guarded.get(name)) is None or (
            found.kind is kind and self.is_expired(name)
        ):
            message = CreateGuarded(self._cluster.endpoint.new_request(), name, kind)
            await self._look_up(message, (name,), deadline, f"create {name!r}")
            if name in self._directory.permanent and name not in self._directory.guarded:
                raise NameTakenError(not_guarded_refusal(name))
        return found

    async def find(self, names: Sequence[str], deadline: float) -> None:
        """Cache those of the named streams that are guarded."""
        await self.refresh(
            [name for name in names if name not in self._directory.guarded], deadline
        )

    async def refresh(self, names: Sequence[str], deadline: float) -> None:
        """Like `find`, but also ask for cached names, and forget the tables that were dropped."""
        for at in range(0, len(names), NAMES_PER_MESSAGE_MAX):
            part = tuple(names[at : at + NAMES_PER_MESSAGE_MAX])
            message = FindGuarded(self._cluster.endpoint.new_request(), part)
            await self._look_up(message, part, deadline, f"find {part[0]!r}")

    async def _look_up(
        self, message: Message, names: Sequence[str], deadline: float, doing: str
    ) -> None:
        cached = self.cached(names)
        valid_until = self._cluster.endpoint.now() + ID_VALID_S
        reply = await self._directory.expect(GuardedAre, message, deadline, doing)
        self.update(cached, reply.streams)
        if not has_deleted_stream(reply):
            self._valid_until.update((e.id, valid_until) for e in reply.streams if is_removable(e))

    def cached(self, names: Sequence[str]) -> list[GuardedInfo]:
        """Return the cached streams of these names."""
        return list(filter(None, map(self._directory.guarded.get, names)))

    def update(self, cached: Sequence[GuardedInfo], found: Sequence[GuardedInfo]) -> None:
        """Cache the result of a lookup. `cached` has what its names meant before it was sent."""
        directory = self._directory
        for each in found:
            # Replies can arrive out of order, and a name's newer stream has the higher id.
            if directory.known.get(each.name, each.id) > each.id:
                continue
            if (old := directory.guarded.get(each.name, each)) != each:
                directory.forget_table(old)
            directory.forget_replaced(each.name, each.id)
            if is_removable(each):
                directory.start_id_expiry()
            directory.guarded[each.name] = each
            directory.known[each.name], directory.names[each.id] = each.id, each.name
            directory.on_cached(each.name)
        ids = {each.id for each in found}
        for each in cached:
            if each.id not in ids and (is_droppable(each) or is_removable(each)):
                directory.forget_table(each)

    async def drop(self, table: GuardedInfo, marker: Offset | None, deadline: float) -> None:
        """See `Backend.drop_table`."""
        message = DropTable(self._cluster.endpoint.new_request(), table.name, table.id, marker)
        if table not in (await self._ask(message, deadline, f"drop {table.name!r}")).streams:
            self._directory.forget_table(table)

    async def list_all(self, deadline: float) -> list[GuardedInfo]:
        """Return all guarded streams that were created before this call, internal ones too."""
        cached = self._directory.guarded.values()
        await self.refresh([each.name for each in cached if is_droppable(each)], deadline)
        await self.learn_new(deadline)
        return sorted(self._directory.guarded.values(), key=lambda each: each.id)

    async def learn_new(self, deadline: float) -> None:
        """Cache the guarded streams that were created since the last call. Their ids ascend."""
        more = True
        while more:
            message = FindGuarded(self._cluster.endpoint.new_request(), (), self._listed_until)
            page = await self._ask(message, deadline, "list the guarded streams")
            self._listed_until = max([self._listed_until, *(each.id for each in page.streams)])
            more = page.more

    async def _ask(self, message: Message, deadline: float, doing: str) -> GuardedAre:
        reply = await self._directory.expect(GuardedAre, message, deadline, doing)
        self.update((), reply.streams)
        return reply
