"""Handling of requests that read or change the directory.

No I/O. The handler is part of `ReplicaCore` and puts its effects into the core's outbox.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice

from corfu.cluster.features import ClusterFeature
from corfu.formats.key_placement import placement_of
from corfu.messages import (
    ARCHIVE_IS_OFF,
    COMMANDS_STREAM,
    NAMES_PER_MESSAGE_MAX,
    SHAPES_PER_COMMAND_MAX,
    CellsAre,
    CreateKey,
    CreateWithNativeHash,
    EnableFeatures,
    FindLogins,
    FindStreams,
    GetCells,
    GetRetention,
    GetShapes,
    GetSigningKeys,
    ListAllKeys,
    ListStreams,
    Message,
    NamedStream,
    RaiseArchiveCell,
    RaiseCell,
    RemoveStreams,
    RequireKeys,
    RevokeKey,
    SetRetention,
    ShapedStream,
    ShapesAre,
    ShapeStreams,
    StreamsAre,
)
from corfu.messages.overloads import EnableGateways, EnableRemoval, LookUpShapes
from corfu.sequencer.state.directory import CreateStreams, Kind
from corfu.sequencer.state.gateways import (
    OLD_FIRST_GATEWAY,
    ChangeCell,
    ChangeShapes,
    CreateMurmur2Streams,
    admits_murmur2_streams,
    cell_of,
    is_old_first_pointer,
    reshaped,
    shape_of,
)
from corfu.sequencer.state.history_bounds import CreateStreamsAt
from corfu.sequencer.state.policies import is_hidden
from corfu.sequencer.state.removal import DeleteStreams, StartRemoval

from .context import HandlerContext
from .features import FeatureHandler
from .requests import LeaderRequests, RejectedError, RequestHandler, check_count, check_names


class DirectoryHandler:
    """Handles requests about streams and cells."""

    def __init__(
        self, core: HandlerContext, leader: LeaderRequests, features: FeatureHandler
    ) -> None:
        self._core = core
        self._leader = leader
        self._features = features
        self.requests: dict[type[Message], RequestHandler] = {
            EnableFeatures: features.upgrade,
            FindStreams: self._on_find_streams,
            CreateWithNativeHash: self._on_create_with_native_hash,
            ListStreams: self._on_list_streams,
            EnableGateways: self._on_shape_streams,
            ShapeStreams: self._on_shape_streams,
            EnableRemoval: self._on_remove_streams,
            RemoveStreams: self._on_remove_streams,
            GetShapes: self._on_get_shapes,
            LookUpShapes: self._on_look_up_shapes,
            RaiseCell: self._on_raise_cell,
            RaiseArchiveCell: self._on_raise_cell,
            GetCells: self._on_get_cells,
            **dict.fromkeys((FindLogins, ListAllKeys, GetSigningKeys), self._confirm_then_forward),
            **dict.fromkeys((CreateKey, RequireKeys, RevokeKey), self._confirm_then_forward),
            **dict.fromkeys((GetRetention, SetRetention), self._confirm_then_forward),
        }

    async def _confirm_then_forward(self, message: Message) -> Message:
        await self._leader.confirm()
        return await self._leader.in_term(message)

    # Streams.

    async def _on_create_with_native_hash(self, message: CreateWithNativeHash) -> Message:
        find = FindStreams(message.request, (message.name,), create=True)
        return await self._on_find_streams(find, murmur2=False)

    async def _on_find_streams(self, message: FindStreams, *, murmur2: bool = True) -> Message:
        names, directory = message.names, self._core.directory
        check_count(names, NAMES_PER_MESSAGE_MAX, "names")
        if problem := directory.names_problem(names):
            raise RejectedError(problem)
        # Rule `used-streams-stay`: the sender will append with these ids for its lifetime.
        if message.create and directory.has_removal:
            new = tuple(name for name in names if not directory.is_permanent(name))
        else:
            new = tuple(name for name in names if directory.stream_id(name) is None)
        if message.create:
            new += tuple(name for name in names if name not in new and is_hidden(directory, name))
        reported: Iterable[str] = (*names, COMMANDS_STREAM)
        # Known names need no confirmation: a permanent stream's id never changes, and readers
        # refresh the others.
        if new and not message.create:
            # A successor that this leader does not know of may have created the stream.
            await self._leader.confirm()
        elif new:
            start = self._core.new_stream_start()
            command = CreateStreamsAt(new, start) if start else CreateStreams(new)
            if murmur2 and admits_murmur2_streams(directory):
                command = CreateMurmur2Streams(new, start)
            if not (await self._leader.propose(command)).accepted and directory.has_removal:
                # The directory is full. Report only the streams that the sender may append to.
                reported = filter(self._core.directory.is_permanent, reported)
        return self._streams(message, reported)

    async def _on_list_streams(self, message: ListStreams) -> Message:
        await self._leader.confirm()
        names = self._core.directory.entries(Kind.STREAM)
        skip = min(message.skip, len(names))
        page = islice(names, skip, skip + NAMES_PER_MESSAGE_MAX)
        return self._streams(message, map(bytes.decode, page))

    def _streams(self, message: Message, names: Iterable[str]) -> StreamsAre:
        total = len(self._core.directory.entries(Kind.STREAM))
        return StreamsAre(message.request, self._named(names), total)

    def _named(self, names: Iterable[str]) -> tuple[NamedStream, ...]:
        id_of = self._core.directory.stream_id
        return tuple(NamedStream(name, id_) for name in names if (id_ := id_of(name)))

    # Data kept for gateways: stream shapes and cells.

    async def _on_shape_streams(self, message: ShapeStreams | EnableGateways) -> Message:
        streams = message.streams if isinstance(message, ShapeStreams) else ()
        check_count(streams, SHAPES_PER_COMMAND_MAX, "shapes")
        command = ChangeShapes(streams)
        if problem := command.problem():
            raise RejectedError(problem)
        self._features.require(ClusterFeature.GATEWAYS, self._leader.now)
        await self._leader.decide(command)
        return self._shapes(message, [each.name for each in streams])

    async def _on_remove_streams(self, message: RemoveStreams | EnableRemoval) -> Message:
        streams = message.streams if isinstance(message, RemoveStreams) else ()
        names = [each.name for each in streams]
        check_names(names)
        if not self._core.directory.has_gateways:
            raise RejectedError("no gateway has run in this cluster")
        self._features.require(ClusterFeature.REMOVAL, self._leader.now)
        is_removing = self._core.directory.is_removing
        await self._leader.propose(DeleteStreams(streams) if is_removing else StartRemoval())
        return self._streams(message, names)

    async def _on_get_shapes(self, _message: GetShapes) -> Message:
        # Rule `used-streams-stay`: this sender would append with an id that it has only read.
        raise RejectedError("this client is too old for the cluster: upgrade corfu-log")

    async def _on_look_up_shapes(self, message: LookUpShapes) -> Message:
        check_count(message.names, NAMES_PER_MESSAGE_MAX, "names")
        await self._leader.confirm()
        return self._shapes(message, message.names, wants_placements=message.wants_placements)

    def _shapes(
        self, message: Message, names: Sequence[str], *, wants_placements: bool = False
    ) -> ShapesAre:
        directory, shapes = self._core.directory, []
        streams = self._named((*names, COMMANDS_STREAM))
        for stream in streams:
            shape = shape_of(directory, stream.name)
            if wants_placements:
                shape = placement_of(stream.id, shape)
            if shape is not None:
                shapes.append(ShapedStream(stream.name, shape))
        return ShapesAre(message.request, streams, tuple(shapes), reshaped(directory))

    async def _on_raise_cell(self, message: RaiseCell) -> Message:
        directory, command = self._core.directory, ChangeCell(message.cell)
        if is_old_first_pointer(directory, message.cell):
            raise RejectedError(OLD_FIRST_GATEWAY)
        if problem := command.problem():
            raise RejectedError(problem)
        if not isinstance(message, RaiseArchiveCell):
            self._features.require(ClusterFeature.GATEWAYS, self._leader.now)
        elif not directory.has_archive:
            raise RejectedError(ARCHIVE_IS_OFF)
        name = command.stored_name(directory)
        await self._leader.decide(command)
        return self._cells(message, [name])

    async def _on_get_cells(self, message: GetCells) -> Message:
        await self._leader.confirm()
        return self._cells(message, map(bytes.decode, self._core.directory.entries(Kind.CELL)))

    def _cells(self, message: Message, names: Iterable[str]) -> CellsAre:
        cells = (cell_of(self._core.directory, name) for name in names)
        return CellsAre(message.request, tuple(filter(None, cells)))
