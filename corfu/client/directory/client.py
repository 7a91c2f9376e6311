"""Client of the sequencer's directory: streams, retention and gateway metadata."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, TypeVar

from corfu.client.directory.stream_listing import StreamListing
from corfu.errors import (
    CorfuError,
    LimitError,
    UnavailableError,
    UnknownStreamError,
    UsageError,
)
from corfu.formats.key_placement import placement_of
from corfu.messages import (
    COMMANDS_STREAM,
    DELETED_STREAMS_KEPT,
    FEATURE_RELEASE_0_7,
    NAMES_PER_MESSAGE_MAX,
    SHAPES_PER_COMMAND_MAX,
    STREAMS_MAX,
    Cell,
    CellsAre,
    CheckNotCopy,
    CreateWithNativeHash,
    DirectoryIs,
    EnableFeatures,
    FeaturesAre,
    FindStreams,
    GetCells,
    GetFeatures,
    GetRetention,
    GuardedInfo,
    ListStreams,
    Message,
    MirrorUpdated,
    NamedStream,
    RaiseCell,
    Rejected,
    RemoveStreams,
    Retention,
    RetentionIs,
    SetRetention,
    Shape,
    ShapedStream,
    ShapesAre,
    ShapeStreams,
    StreamsAre,
    is_internal,
    is_removable,
    name_problem,
    pulsar_state_table,
)
from corfu.messages.gateways import KINESIS_CATALOG, PULSAR_CATALOG
from corfu.messages.overloads import EnableGateways, EnableRemoval, LookUpShapes
from corfu.refusals import GuardedStreamError, error_of
from corfu.runtime.loggers import LOG
from corfu.types import StreamId

if TYPE_CHECKING:
    from corfu.client.cluster import Cluster


_MEASURE_S = 5.0
"""Time allowed for the leader to collect sizes from the units."""


ID_VALID_S = 400.0
"""Longest time for which a writer uses a stream's id after the stream's deletion."""

SHAPES_EVERY_S = 10.0
"""Interval of the check for topics that were removed, or recreated with different partitions."""

_Reply = TypeVar("_Reply", bound=Message)


def checked_name(name: object, what: str = "stream") -> str:
    """Return `name` if it is a valid stream, group or key name, or raise UsageError."""
    if not isinstance(name, str):
        raise UsageError(f"the name of a {what} must be a str, not {type(name).__name__}")
    if problem := name_problem(name, what):
        raise UsageError(problem)
    return name


def checked_streams(names: Iterable[str]) -> tuple[str, ...]:
    """Return the stream names without duplicates. Raises UsageError if invalid or empty."""
    if isinstance(names, str | bytes) or not isinstance(names, Iterable):
        raise UsageError(f'streams must be a list of names, such as ["a"], not {names!r}')
    found = tuple(dict.fromkeys(map(checked_name, names)))
    if not found:
        raise UsageError("the list of streams is empty: name at least one")
    return found


def nearest(name: str, names: Iterable[str]) -> str | None:
    """Return the name most similar to `name`, or None if none is similar."""
    from difflib import get_close_matches

    by_lower = {each.lower(): each for each in names}
    found = get_close_matches(name.lower(), by_lower, n=1, cutoff=0.5)
    return by_lower[found[0]] if found else None


class DirectoryClient:
    """Queries the leader's directory and caches stream ids.

    A deleted stream or Kafka topic may be removed, and its name may then get a new id. `known`
    follows within `SHAPES_EVERY_S`. Appends use only the ids in `permanent`, which a stream leaves
    before it can be removed: see `id_expiry.py`.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.known: dict[str, StreamId] = {}
        self.names: dict[StreamId, str] = {}
        self.permanent: dict[str, StreamId] = {}
        """The known streams that no gateway created, or that were looked up with `create`."""
        self.shapes: dict[str, Shape] = {}
        """Shapes of the known streams that have one. Set before a stream enters `known`."""
        self.placements: dict[str, Shape] = {}
        """The results of `placement_of` for the known streams, except those that are None."""
        self.guarded: dict[str, GuardedInfo] = {}
        """The known streams that are guarded. `GuardedDirectory` adds them."""
        self.on_dropped: list[Callable[[GuardedInfo], None]] = []
        """See `Backend`."""
        self.on_removed: list[Callable[[StreamId], None]] = []
        """See `Backend`."""
        self.find_guarded: Callable[[Sequence[str], float], Awaitable[None]] | None = None
        """Caches those of some names that are guarded. Without it, they cannot be read."""
        self.allow_plain_appends: Callable[[str, float], Awaitable[None]] | None = None
        """Adds a guarded stream to `permanent`. See `MixedWriterClient`."""
        self.deleted: set[str] = set()
        """The streams that this client has deleted. Creating one again needs a request."""
        self.stream_count = 0
        """The leader's last count of the plain streams, including deleted ones."""
        self.expects_removals = False
        """Whether the cluster may have so many streams that it soon removes deleted ones."""
        self.on_first_stream: list[Callable[[], object]] = []
        """Called once, when the first stream is cached that is not a table."""
        self.on_cached: Callable[[str], None] = lambda name: None
        """Called when a plain stream enters `known`, or its name gets another id."""
        self.expire_guarded_id: Callable[[StreamId], None] = lambda stream: None
        """`GuardedDirectory.expire_id`."""
        self.on_ids_expired: list[Callable[[], None]] = []
        """Called after ids have left `permanent`."""
        self._reshaped = 0
        """The `ShapesAre.reshaped` counter up to which `shapes` is known to be current."""
        self._watches = self._has_removal = False
        self._listing = StreamListing()
        self._lookup_lock = asyncio.Lock()

    async def stream_ids(
        self, names: Sequence[str], deadline: float, *, create: bool
    ) -> tuple[StreamId, ...]:
        """Return the ids of the named streams. With `create`, create those that are missing.

        Raises:
            UnknownStreamError: A stream does not exist and `create` is false.
            LimitError: The cluster has reached its limit of streams.
            UsageError: A name is invalid.
            UnavailableError: See `ask`.
        """
        if self._unknown_names(names, create=create):
            await self._find_serialized(names, deadline, create=create)
        if missing := self._unknown_names(names, create=create):
            if create:
                raise LimitError("streams", STREAMS_MAX)
            others = (await self.streams(deadline)).keys() - missing
            raise UnknownStreamError(missing[0], nearest(missing[0], sorted(others)))
        return tuple(self.known[name] for name in names)

    async def find_stream(self, name: str, deadline: float) -> StreamId | None:
        """Return a stream's id, or None. Unlike `stream_ids`, it looks for no similar name."""
        if self._unknown_names((name,), create=False):
            await self._find_serialized((name,), deadline, create=False)
        return self.known.get(name)

    async def streams(self, deadline: float) -> dict[str, StreamId]:
        """Return all plain user streams created before this call. Raises the errors of `ask`."""
        await self.learn_new_streams(deadline)
        known, guarded = self.known.items(), self.guarded
        return {name: id_ for name, id_ in known if not (is_internal(name) or name in guarded)}

    async def learn_new_streams(self, deadline: float) -> None:
        """Cache the streams that were created since the last listing. Raises as `ask` does."""
        listing, is_complete = self._listing.resume(), False
        while not is_complete:
            message = ListStreams(self._cluster.endpoint.new_request(), listing.skip)
            reply = await self.expect(StreamsAre, message, deadline, "list the streams")
            self._record_count(reply.total)
            is_complete = listing.add_page(reply)
        await self._learn(listing.found, deadline)
        if listing.last_id >= self._listing.last_id:
            self._listing = listing.resume()

    async def count_streams(self, deadline: float) -> int:
        """Update and return `stream_count`. Raises the errors of `ask`."""
        await self._find((), deadline, "count the streams", create=False)
        return self.stream_count

    async def retention(
        self, deadline: float, trial: Retention | None = None, *, measure: bool = False
    ) -> RetentionIs:
        """Send `GetRetention` and return the reply. Raises the errors of `ask`."""
        message = GetRetention(self._cluster.endpoint.new_request(), trial, measure)
        doing = "measure the log" if measure else "get the retention"
        budget_s = _MEASURE_S if measure else None
        return await self.expect(RetentionIs, message, deadline, doing, budget_s)

    async def set_retention(self, time_s: int, size_bytes: int, deadline: float) -> None:
        """Set the time and size limits; 0 means no limit. Raises the errors of `ask`."""
        present = (await self.retention(deadline)).retention
        if not (present.revision or time_s or size_bytes):
            return
        wanted = Retention(present.revision + 1, time_s, size_bytes)
        message = SetRetention(self._cluster.endpoint.new_request(), wanted)
        try:
            await self.ask(message, deadline, "set the retention")
        except UnavailableError as error:
            raise UnavailableError(str(error), "unknown") from error

    # Methods for gateways. Each raises the errors of `ask`.

    async def has_gateways(self, deadline: float) -> bool:
        """Return True if a Kafka gateway has ever run in this cluster."""
        if COMMANDS_STREAM not in self.known:
            await self._find((), deadline, "look for gateways", create=False)
        return COMMANDS_STREAM in self.known

    async def has_any_gateways(self, deadline: float) -> bool:
        """Like `has_gateways`, but also for those of Kinesis and Pulsar."""
        if await self.has_gateways(deadline):
            return True
        assert self.find_guarded is not None
        await self.find_guarded(catalogs := (KINESIS_CATALOG, PULSAR_CATALOG), deadline)
        return any(name in self.guarded for name in catalogs)

    async def open_gateways(self, deadline: float) -> None:
        """Create the gateways' stream and group."""
        message = EnableGateways(self._cluster.endpoint.new_request())
        await self.has_gateways(deadline)
        self._apply_shapes(await self.expect(ShapesAre, message, deadline, "start a gateway"))

    async def shape_streams(self, shapes: Mapping[str, Shape], deadline: float) -> None:
        """Send `ShapeStreams`, and update `known` and `shapes` with the result.

        Raises:
            LimitError: The cluster has reached its limit of streams.
            RetentionSetError: A stream is compacted, but the log has a retention policy.
        """
        streams = tuple(ShapedStream(*each) for each in shapes.items())
        for at in range(0, len(streams), SHAPES_PER_COMMAND_MAX):
            part = streams[at : at + SHAPES_PER_COMMAND_MAX]
            message = ShapeStreams(self._cluster.endpoint.new_request(), part)
            doing = f"shape stream {part[0].name!r}"
            self._apply_shapes(await self.expect(ShapesAre, message, deadline, doing))

    async def enable_features(self, deadline: float) -> int:
        """Have the leader enable all features of its release, and return their version."""
        message = EnableFeatures(self._cluster.endpoint.new_request())
        reply = await self.expect(DirectoryIs, message, deadline, "enable the new features")
        return reply.version

    async def is_upgraded(self, deadline: float) -> bool:
        """Return True if the cluster has enabled `ClusterFeature.RELEASE_0_7`."""
        message = GetFeatures(self._cluster.endpoint.new_request())
        reply = await self.expect(FeaturesAre, message, deadline, "get the cluster's version")
        return bool(reply.features & FEATURE_RELEASE_0_7)

    async def check_not_copy(self, stream: StreamId, deadline: float) -> None:
        """Raise MirrorCopyError if only a mirror may write a stream, or an error of `ask`."""
        if await self.is_upgraded(deadline):
            message = CheckNotCopy(self._cluster.endpoint.new_request(), stream)
            await self.expect(MirrorUpdated, message, deadline, "look up the stream's mirror")

    async def create_with_native_hash(self, name: str, deadline: float) -> None:
        """Create a missing stream with the native hash, if it would get Java's by default."""
        gets_murmur2 = await self.has_gateways(deadline) and await self.is_upgraded(deadline)
        if gets_murmur2 and await self.find_stream(name, deadline) is None:
            message = CreateWithNativeHash(self._cluster.endpoint.new_request(), name)
            await self.expect(StreamsAre, message, deadline, f"create stream {name!r}")

    async def open_removal(self, deadline: float) -> None:
        """Enable `remove_streams`. Streams that were created before that are never removed."""
        if self._has_removal:
            return
        message = EnableRemoval(self._cluster.endpoint.new_request())
        await self.expect(StreamsAre, message, deadline, "remove deleted topics")
        self._has_removal = True

    async def remove_streams(
        self, streams: Sequence[NamedStream], deadline: float
    ) -> set[StreamId]:
        """Send `RemoveStreams`, and return the ids of the streams that the leader has kept."""
        message = RemoveStreams(self._cluster.endpoint.new_request(), tuple(streams))
        reply = await self.expect(StreamsAre, message, deadline, "remove deleted topics")
        self._forget(set(streams).difference(reply.streams))
        return {each.id for each in set(streams).intersection(reply.streams)}

    async def refresh_shapes(self, deadline: float, names: Sequence[str] = ()) -> None:
        """Fetch the shapes of the named streams again; by default, of all known streams."""
        plain = tuple(name for name in names or self.known if name not in self.guarded)
        if names and not plain:
            return
        reshaped = await self._get_shapes(plain, deadline)
        if not names:
            self._reshaped = reshaped

    async def cells(self, deadline: float) -> dict[str, Cell]:
        """Return all cells, including every change made before this call."""
        message = GetCells(self._cluster.endpoint.new_request())
        reply = await self.expect(CellsAre, message, deadline, "read the gateways' cells")
        return {cell.name: cell for cell in reply.cells}

    async def raise_cell(
        self, cell: Cell, deadline: float, kind: type[RaiseCell] = RaiseCell
    ) -> Cell:
        """Store a cell if it is new or has a higher number. Return the stored cell."""
        message = kind(self._cluster.endpoint.new_request(), cell)
        return (await self.expect(CellsAre, message, deadline, f"store {cell.name}")).cells[0]

    # Sending requests.

    async def ask(
        self, message: Message, deadline: float, doing: str, budget_s: float | None = None
    ) -> Message:
        """Send a directory request to the leader and return the reply.

        Raises:
            UnavailableError: No reply arrived in time. The request may have been executed.
            UsageError: The leader rejected the request.
        """
        reply = await self._cluster.ask_until_ready(message, deadline, doing, budget_s)
        if isinstance(reply, Rejected):
            raise error_of(reply)
        return reply

    def _unknown_names(self, names: Sequence[str], *, create: bool) -> list[str]:
        cached = self.permanent if create else self.known
        missing = (
            name
            for name in dict.fromkeys(names)
            if name not in cached or (create and name in self.deleted)
        )
        return [name if is_internal(name) else checked_name(name) for name in missing]

    async def _find_serialized(
        self, names: Sequence[str], deadline: float, *, create: bool
    ) -> None:
        """Look up ids one caller at a time, so concurrent first appends share one request."""
        endpoint = self._cluster.endpoint
        first = self._unknown_names(names, create=create)[0]
        doing = f"{'create' if create else 'find'} stream {first!r}"
        try:
            async with asyncio.timeout(deadline - endpoint.now()):
                await self._lookup_lock.acquire()
        except TimeoutError:
            raise UnavailableError(f"{doing}: no leader answered in time") from None
        try:
            missing = self._unknown_names(names, create=create)
            for at in range(0, len(missing), NAMES_PER_MESSAGE_MAX):
                part = tuple(missing[at : at + NAMES_PER_MESSAGE_MAX])
                await self._find(part, deadline, doing, create=create)
        finally:
            self._lookup_lock.release()

    async def _find(
        self, names: tuple[str, ...], deadline: float, doing: str, *, create: bool
    ) -> None:
        message = FindStreams(self._cluster.endpoint.new_request(), names, create)
        try:
            reply = await self.expect(StreamsAre, message, deadline, doing)
        except GuardedStreamError:
            if self.find_guarded is None or self.allow_plain_appends is None:
                raise
            await self.find_guarded(names, deadline)
            plain = tuple(name for name in names if name not in self.guarded)
            if len(plain) == len(names):
                raise
            if create:
                for name in [name for name in names if name in self.guarded]:
                    await self.allow_plain_appends(name, deadline)
                plain = tuple(self._unknown_names(names, create=True))
            if plain:
                await self._find(plain, deadline, doing, create=create)
            return
        self._record_count(reply.total)
        await self._learn(reply.streams, deadline)
        if create:
            self.permanent.update((each.name, each.id) for each in reply.streams)
            self.deleted.difference_update(names)

    async def expect(
        self,
        kind: type[_Reply],
        message: Message,
        deadline: float,
        doing: str,
        budget_s: float | None = None,
    ) -> _Reply:
        """Like `ask`, but raise UnavailableError unless the reply is of type `kind`."""
        reply = await self.ask(message, deadline, doing, budget_s)
        if not isinstance(reply, kind):
            raise UnavailableError(f"{doing}: the leader answered {type(reply).__name__}")
        return reply

    # Updating the cache.

    def forget_table(self, table: GuardedInfo) -> None:
        """Forget a dropped table or removed guarded stream. Its id keeps its name, for scans."""
        if self.guarded.get(table.name) == table:
            del self.guarded[table.name], self.known[table.name]
            self.expire_ids((table.name,))
            for callback in self.on_dropped:
                callback(table)
            if is_removable(table):
                self._report_removal(table.id)

    def forget_replaced(self, name: str, id_: StreamId) -> None:
        """Forget the removed plain stream whose name a guarded stream with this id now has."""
        if (old := self.known.get(name, id_)) < id_:
            self._forget_renamed([NamedStream(name, old)])

    async def forget_released(self, deadline: float) -> None:
        """Forget the plain streams that have lost their names. Raises the errors of `ask`."""
        if await self.count_reshapes(deadline) != self._reshaped:
            await self.refresh_shapes(deadline)

    async def count_reshapes(self, deadline: float) -> int:
        """Return the leader's `ShapesAre.reshaped`. Raises the errors of `ask`."""
        doing = "check the ids of streams"
        message = LookUpShapes(self._cluster.endpoint.new_request(), ())
        return (await self.expect(ShapesAre, message, deadline, doing)).reshaped

    def _forget_renamed(self, streams: Sequence[NamedStream]) -> None:
        """Like `_forget`, but also for ids that appends use (rule `table-gets-new-id`)."""
        if used := [each for each in streams if self.permanent.get(each.name) == each.id]:
            self.expire_ids([each.name for each in used])
            # A renamed stream keeps its place, which an incremental listing has passed.
            self._listing = StreamListing()
        self._forget(streams)
        for each in () if self.expects_removals else used:
            self._report_removal(each.id)

    def _report_removal(self, stream: StreamId) -> None:
        for callback in tuple(self.on_removed):
            callback(stream)

    def start_id_expiry(self) -> None:
        """Start checking the cached ids periodically, unless that has begun."""
        while self.on_first_stream:
            self.on_first_stream.pop()()

    def expire_ids(self, names: Iterable[str]) -> None:
        """Make the next append to each of these streams look its name up."""
        if expired := [name for name in names if name in self.permanent and not is_internal(name)]:
            for name in expired:
                del self.permanent[name]
            for callback in self.on_ids_expired:
                callback()

    def expire_released(self, stream: StreamId) -> None:
        """Make the next append look up the name of a stream whose id the leader has refused."""
        self.expire_ids([name for name, id_ in self.permanent.items() if id_ == stream])
        self.expire_guarded_id(stream)

    def expire_all_ids(self) -> None:
        """Assume that any stream may be removed, until the leader reports its count again."""
        self.expects_removals = True
        self.expire_ids(self.permanent)

    def watch_shapes(self) -> None:
        """Start following the removals and shapes of the known streams, unless that has begun."""
        if not self._watches:
            self._watches = True
            self._cluster.run_until_closed(self._watch_shapes())

    def _record_count(self, count: int) -> None:
        expected_removals = self.expects_removals
        self.stream_count = count
        self.expects_removals = count > DELETED_STREAMS_KEPT // 4
        if expected_removals and not self.expects_removals:
            # A removal leaves `DELETED_STREAMS_KEPT` streams, so there has been none.
            self._remember(
                [NamedStream(*e) for e in self.known.items() if e[0] not in self.guarded]
            )

    async def _learn(self, streams: Sequence[NamedStream], deadline: float) -> None:
        new = tuple(each.name for each in streams if each.id not in self.names)
        if new and (COMMANDS_STREAM in new or COMMANDS_STREAM in self.known):
            await self._get_shapes(new, deadline)
        elif new:
            self._remember(streams)

    def _remember(self, streams: Iterable[NamedStream]) -> None:
        self.start_id_expiry()
        for stream in streams:
            old = self.known.get(stream.name, stream.id)
            # Replies can arrive out of order, and a name's newer stream has the higher id.
            if old > stream.id:
                continue
            if stream.name in self.guarded:
                self.forget_table(self.guarded[stream.name])
            elif old < stream.id and stream.name in self.permanent:
                self.expire_ids((stream.name,))
                self._report_removal(old)
            elif self.expects_removals and old < stream.id:
                self._report_removal(old)
            may_be_removed = self.expects_removals or stream.name in self.shapes
            if stream.name in self.permanent or not may_be_removed:
                self.permanent[stream.name] = stream.id
            else:
                self.names.pop(old, None)
            if self.known.get(stream.name) != stream.id:
                self.on_cached(stream.name)
            self.known[stream.name], self.names[stream.id] = stream.id, stream.name
            if (placement := placement_of(stream.id, self.shapes.get(stream.name))) is None:
                self.placements.pop(stream.name, None)
            else:
                self.placements[stream.name] = placement

    def _forget(self, removed: Iterable[NamedStream]) -> None:
        for stream in removed:
            if self.known.get(stream.name) == stream.id and stream.name not in self.permanent:
                del self.known[stream.name], self.names[stream.id]
                self.shapes.pop(stream.name, None)
                self.placements.pop(stream.name, None)
                self.deleted.discard(stream.name)
                if self.expects_removals:
                    self._report_removal(stream.id)
                if (table := self.guarded.get(pulsar_state_table(stream.id))) is not None:
                    self.forget_table(table)

    async def _get_shapes(self, names: tuple[str, ...], deadline: float) -> int:
        """Fetch and cache streams with their shapes. Return the lowest `ShapesAre.reshaped`."""
        revisions, step = [], NAMES_PER_MESSAGE_MAX - 1
        for at in range(0, max(1, len(names)), step):
            part = names[at : at + step]
            plain = (name for name in part if name in self.known and name not in self.guarded)
            cached = [NamedStream(name, self.known[name]) for name in plain]
            message = LookUpShapes(self._cluster.endpoint.new_request(), part)
            reply = await self.expect(ShapesAre, message, deadline, "get the shapes of streams")
            found = set(reply.streams)
            self._forget_renamed([each for each in cached if each not in found])
            self._apply_shapes(reply)
            revisions.append(reply.reshaped)
        return min(revisions)

    def _apply_shapes(self, reply: ShapesAre) -> None:
        for each in reply.shapes:
            # Replies can arrive out of order.
            if self.shapes.get(each.name, each.shape).revision <= each.shape.revision:
                self.shapes[each.name] = each.shape
        self._reshaped = min(self._reshaped, reply.reshaped)
        self._remember(reply.streams)
        self.watch_shapes()

    async def _watch_shapes(self) -> None:
        endpoint = self._cluster.endpoint
        while True:
            await endpoint.sleep(SHAPES_EVERY_S)
            deadline = endpoint.now() + SHAPES_EVERY_S
            try:
                if await self._get_shapes((), deadline) != self._reshaped:
                    await self.refresh_shapes(deadline)
            except CorfuError as error:
                LOG.info("%s", error)
