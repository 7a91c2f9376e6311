"""Handling of requests about the archive, and the leader's list of live archivers.

No I/O. The handler is part of `ReplicaCore` and puts its effects into the core's outbox.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Protocol, assert_never

from msgspec.structs import replace

from corfu.cluster.features import ClusterFeature
from corfu.cluster.layout import Unit
from corfu.cluster.version_skew import skew_text
from corfu.messages import (
    ARCHIVE_IS_OFF,
    ARCHIVE_TEXT_MAX,
    ARCHIVERS_MAX,
    ERASURES_MAX,
    STATES_PER_MESSAGE_MAX,
    AbandonArchiveFile,
    AgesAre,
    ArchiveConfig,
    ArchiveIs,
    ArchiveMember,
    ArchiveMembership,
    ArchivePlacement,
    ArchiverHeartbeat,
    ArchiverInfo,
    ArchiverReport,
    ArchiveStatus,
    AwaitDeletion,
    CheckPartitionDeletion,
    ChooseArchiveCopies,
    CommitArchiveMove,
    CommitManifest,
    CreateGatewayStream,
    DeclareWiped,
    DeleteGatewayStream,
    DeleteStream,
    FindDeletedStream,
    GetAges,
    GetArchive,
    GetArchiveMove,
    GetPurge,
    GetStreamStates,
    Message,
    MoveArchive,
    ReleaseName,
    RemoveDeletedStreams,
    ReportPurge,
    RunArchive,
    RunPartitionDeletion,
    ServiceKind,
    ServiceReport,
    SetArchive,
    SetGatewayPolicy,
    SetStreamPolicy,
    SetTopicPolicies,
    StreamStatesAre,
    UpdateStreams,
)
from corfu.messages.overloads import (
    ActivateArchiveAsAdmin,
    ActivateArchiveAsGateway,
    EraseKeys,
    EvictOffsets,
    GetArchiveMembers,
    GetErasures,
    GetIdleArchive,
    ReportErasures,
    SetArchivePlacement,
    SetIdleArchive,
    with_reports_accepted,
)
from corfu.sequencer.state.archive import (
    AbandonFile,
    CommitCut,
    ReplaceManifest,
    RequestRun,
    config_of,
    eviction_target,
    progress_of,
)
from corfu.sequencer.state.archive_move import FinishArchiveMove, StartArchiveMove, move_of
from corfu.sequencer.state.archive_placement import (
    AcceptCopies,
    ReplacePlacement,
    copies_min,
    placement_of,
    required_copies,
)
from corfu.sequencer.state.credentials import revision_of
from corfu.sequencer.state.deleted_streams import PurgeStreams, RenameDeleted, deleted_state
from corfu.sequencer.state.directory import STREAMS_REVISION, DirectoryCommand, Kind
from corfu.sequencer.state.erasures import (
    AddErasures,
    AddErasuresAt,
    FinishErasures,
    RecordPurge,
    erasures_reply,
    purge_reply,
)
from corfu.sequencer.state.groups import accepted_revision
from corfu.sequencer.state.idle_archive import idle_config_of
from corfu.sequencer.state.machine import losses_of
from corfu.sequencer.state.marks import ARCHIVED, UNCOUNTED_UNTIL, log_start_of, mark_of
from corfu.sequencer.state.policies import (
    AddGatewayStream,
    ChangeGatewayStream,
    ChangeStarts,
    ChangeStream,
    ChangeTopicPolicies,
    state_of,
    states_after,
)
from corfu.sequencer.state.retention import OffsetAges, retention_of, samples_of
from corfu.sequencer.state.trim_holds import trim_holds_of
from corfu.sequencer.state.wiped_servers import ForgetServers
from corfu.types import Address, Incarnation, Offset, Position, RequestId, StreamId
from corfu.version import is_previous_release, is_too_old

from .context import Handler, HandlerContext
from .groups import ConsumerGroupHandler
from .requests import LeaderRequests, RejectedError, RequestHandler, check_count, check_names
from .services import ServiceHandler
from .wiped_servers import forget_command

ARCHIVER_DEAD_S = 5.0
"""An archiver counts as dead after this long without a heartbeat."""

_Query = GetArchive | GetIdleArchive | GetErasures | GetArchiveMembers | GetArchiveMove

_WITHOUT_ARCHIVE = (
    *(AddGatewayStream, ChangeGatewayStream, PurgeStreams, RenameDeleted),
    *(AcceptCopies, ForgetServers),
)
"""The commands that are also accepted while the archive is off."""


class ArchiveContext(HandlerContext, Protocol):
    """The replica as the archive's handler sees it."""

    group_handler: ConsumerGroupHandler
    services: ServiceHandler

    def ages_at(self, now: float) -> OffsetAges:
        """Return the ages of the log's offsets."""
        ...

    def is_dead(self, unit: Unit, now: float) -> bool:
        """Return True if a majority of the replicas consider a unit dead."""
        ...


class ArchiveHandler:
    """Handles the requests of archivers, and those of clients about the archive."""

    def __init__(
        self,
        core: ArchiveContext,
        leader: LeaderRequests,
        *,
        accepts_few_archivers: bool,
    ) -> None:
        self._core = core
        self._accepts_few_archivers = accepts_few_archivers
        self._leader = leader
        self._heard: dict[Incarnation, tuple[ArchiverInfo, float]] = {}
        """The archivers' last heartbeats, the longest-lived archiver first."""
        self.reports: dict[Incarnation, ArchiverReport] = {}
        """The reports in those heartbeats. An archiver's first heartbeat has none."""
        self._purge_problem = ""
        self.requested_eviction = Offset(0)
        """The highest offset below which an `EvictOffsets` has asked this replica to evict."""
        self.handlers: dict[type[Message], Handler] = {
            GetArchive: self._on_get_archive,
            GetIdleArchive: self._on_get_archive,
            GetErasures: self._on_get_archive,
            GetArchiveMembers: self._on_get_archive,
            GetArchiveMove: self._on_get_archive,
            ArchiverHeartbeat: self._on_heartbeat,
        }
        self.requests: dict[type[Message], RequestHandler] = {
            SetArchive: self._on_set_archive,
            SetIdleArchive: self._on_set_archive,
            SetArchivePlacement: self._on_set_placement,
            ActivateArchiveAsAdmin: self._on_activate,
            ActivateArchiveAsGateway: self._on_activate_as_gateway,
            GetStreamStates: self._on_get_states,
            GetAges: self._on_get_ages,
            SetStreamPolicy: self._on_set_policy,
            **dict.fromkeys((DeleteStream, DeleteGatewayStream, AwaitDeletion), leader.in_term),
            **dict.fromkeys((CheckPartitionDeletion, RunPartitionDeletion), leader.in_term),
            SetTopicPolicies: self._on_set_topic_policies,
            CreateGatewayStream: self._on_create_gateway_stream,
            SetGatewayPolicy: self._on_set_policy,
            RemoveDeletedStreams: self._on_remove_deleted,
            FindDeletedStream: self._on_find_deleted,
            ReleaseName: self._on_release_name,
            CommitManifest: self._on_commit,
            UpdateStreams: self._on_update_streams,
            RunArchive: self._on_run,
            EvictOffsets: self._on_evict,
            EraseKeys: self._on_erasures,
            ReportErasures: self._on_erasures,
            GetPurge: self._on_get_purge,
            ReportPurge: self._on_report_purge,
            AbandonArchiveFile: self._on_abandon,
            ChooseArchiveCopies: self._on_choose_copies,
            DeclareWiped: self._on_declare_wiped,
            MoveArchive: self._on_move,
            CommitArchiveMove: self._on_commit_move,
        }

    @property
    def required_copies(self) -> int:
        """See `REQUIRED_COPIES_COUNTER`."""
        copies = 1 if self._accepts_few_archivers else self._core.state.wanted_replicas
        return required_copies(self._core.directory, copies)

    def archivers(self, now: float) -> tuple[ArchiverInfo, ...]:
        """Return the live archivers. The first is the worker.

        The worker changes only if it dies, retires or reports a problem that others do not have.
        Two workers are safe, so this needs no lease (rule `commit-compares`).
        """
        alive = [each for each in self._heard.items() if now - each[1][1] < ARCHIVER_DEAD_S]
        placement = placement_of(self._core.directory) or ArchivePlacement()
        alive.sort(key=lambda each: (bool(each[1][0].problem), placement.is_retiring(each[0])))
        self._heard = dict(alive)
        self.reports = {id_: each for id_, each in self.reports.items() if id_ in self._heard}
        return tuple(info for _, (info, _) in alive)

    def membership(self, now: float) -> ArchiveMembership:
        """Return the placement, and the reports of the live archivers."""
        core = self._core
        reports = tuple(self.reports[e.id] for e in self.archivers(now) if e.id in self.reports)
        return ArchiveMembership(placement_of(core.directory), reports, core.state.wanted_replicas)

    def _with_move(self, reply: ArchiveIs, now: float) -> ArchiveIs:
        move = move_of(self._core.directory)
        membership = replace(self.membership(now), move=() if move is None else (move,))
        return replace(reply, membership=(membership,))

    def report(self, request: RequestId, now: float) -> ArchiveIs:
        """Return the archive's state as this replica knows it."""
        core = self._core
        archivers = self.archivers(now) if core.leads else ()
        epoch = core.state.active.epoch
        return ArchiveIs(request, epoch, self._status(now), archivers, leads=core.leads)

    def _status(self, now: float, idle: ArchiveConfig | None = None) -> ArchiveStatus | None:
        state, directory = self._core.state, self._core.directory
        if (config := idle or config_of(directory)) is None:
            return None
        progress = progress_of(directory)
        archived = state.trim_mark if idle else mark_of(directory, ARCHIVED)
        is_behind = archived < state.closed_until
        return ArchiveStatus(
            config=config,
            log_start=log_start_of(directory, state.trim_mark),
            trim_mark=state.trim_mark,
            archived=archived,
            closed_until=state.closed_until,
            evict_until=max(
                self.requested_eviction, eviction_target(directory, self._core.ages_at(now))
            ),
            uncounted_until=mark_of(directory, UNCOUNTED_UNTIL),
            lag_s=int(self._core.ages_at(now).age_s(archived)) if is_behind else 0,
            number=progress.number,
            manifest=progress.manifest,
            revision=directory.number(Kind.ARCHIVE, STREAMS_REVISION),
            stream_count=len(directory.entries(Kind.POLICY)),
            run=progress.run,
            finished_run=progress.finished_run,
            abandoned=progress.abandoned,
            copies_min=1 if idle else copies_min(directory, state.active.min_replicas),
            keys_revision=revision_of(directory),
            has_gateways=directory.has_gateways,
            losses=losses_of(state),
        )

    # Reads.

    def _on_get_archive(self, message: _Query, sender: Address, now: float) -> None:
        def answer() -> Message:
            reply, directory = self.report(message.request, now), self._core.directory
            match message:
                case GetArchive():
                    return replace(reply, accepted=accepted_revision(directory, message.group))
                case GetIdleArchive():
                    return replace(reply, status=self._status(now, idle_config_of(directory)))
                case GetErasures():
                    live = {each.id for each in reply.archivers}
                    erasures = erasures_reply(directory, live, with_sources=message.with_sources)
                    status = reply.status and replace(reply.status, erasures=erasures)
                    return replace(reply, status=status)
                case GetArchiveMembers():
                    return replace(reply, membership=(self.membership(now),))
                case GetArchiveMove():
                    return self._with_move(reply, now)
                case _:
                    assert_never(message)

        if message.confirmed:
            self._leader.confirm_and_reply(lambda _: answer(), message, sender, now)
        else:
            self._leader.send(sender, answer())

    def _on_heartbeat(self, message: ArchiverHeartbeat, sender: Address, now: float) -> None:
        info = message.archiver
        texts = info.problem, info.version, *(each.zone + each.machine for each in message.report)

        def answer() -> Message:
            reply = with_reports_accepted(self.report(message.request, now))
            return self._with_move(reply, now) if message.report else reply

        if not self._core.leads:
            self._core.not_leader(message.request, sender)
        elif sum(map(len, texts)) > 2 * ARCHIVE_TEXT_MAX:
            self._leader.refuse(message, sender, "the heartbeat is too long")
        elif is_too_old(info.version):
            # Rule `one-release-apart`. It could verify no file, and would not notice a move.
            self._leader.refuse(message, sender, skew_text([f"the archiver at {info.address}"]))
        elif is_previous_release(info.version) and self._core.directory.is_enabled(
            ClusterFeature.RELEASE_0_7
        ):
            # Rule `extended-after-upgrade`. It would archive a main entry without its parts.
            text = f"the cluster has enabled {ClusterFeature.RELEASE_0_7.title}"
            self._leader.refuse(message, sender, f"{text}: upgrade corfu-log on this archiver")
        elif not self._make_room(info, now):
            self._leader.refuse(message, sender, f"a cluster has at most {ARCHIVERS_MAX} archivers")
        else:
            self._heard[info.id] = info, now
            self._record_service(info, now)
            self.reports.pop(info.id, None)
            self.reports.update((info.id, each) for each in message.report)
            if message.confirmed:
                self._leader.confirm_and_reply(lambda _: answer(), message, sender, now)
            else:
                self._leader.send(sender, answer())

    def _record_service(self, info: ArchiverInfo, now: float) -> None:
        """Record an archiver as a running service, which is expected until it retires."""
        placement = placement_of(self._core.directory)
        is_expected = placement is None or any(each.id == info.id for each in placement.active)
        name = str(info.address)
        report = ServiceReport(ServiceKind.ARCHIVER, name, info.version, is_expected=is_expected)
        self._core.services.record(report, now)

    def _make_room(self, info: ArchiverInfo, now: float) -> bool:
        """Return True if the list has this archiver or room for it.

        An archiver that restarts with an empty folder has a new id, and must not fill the list.
        """
        if info.id in self._heard or len(self.archivers(now)) < ARCHIVERS_MAX:
            return True
        self._heard = {k: v for k, v in self._heard.items() if v[0].address != info.address}
        return len(self._heard) < ARCHIVERS_MAX

    async def _on_get_states(self, message: GetStreamStates) -> Message:
        _check_streams(message.streams)
        await self._leader.confirm()
        if message.streams:
            return self._states(message, message.streams)
        directory = self._core.directory
        states = states_after(directory, message.after, STATES_PER_MESSAGE_MAX)
        revision = directory.number(Kind.ARCHIVE, STREAMS_REVISION)
        return StreamStatesAre(message.request, revision, states)

    def _states(self, message: Message, streams: Sequence[StreamId]) -> StreamStatesAre:
        directory = self._core.directory
        revision = directory.number(Kind.ARCHIVE, STREAMS_REVISION)
        states = tuple(state_of(directory, stream) for stream in streams)
        return StreamStatesAre(message.request, revision, states)

    async def _on_get_ages(self, message: GetAges) -> Message:
        await self._leader.confirm()
        directory, ages = self._core.directory, self._core.ages_at(self._leader.now)
        topics = trim_holds_of(directory, self._core.state.trim_mark).topics
        retention, samples = topics.extend(retention_of(directory)), samples_of(directory)
        return AgesAre(message.request, ages.now_ms, tuple(samples), retention, topics.longest_s)

    # Changes. `in_term` configures the archive, or activates it and asks the sender to retry.

    async def _on_set_archive(self, message: SetArchive | SetIdleArchive) -> Message:
        if isinstance(message, SetIdleArchive) and not message.config.is_idle:
            raise RejectedError("the settings of an idle archive have revision 0")
        return await self._leader.in_term(message)

    async def _on_set_placement(self, message: SetArchivePlacement) -> Message:
        least = message.config.copies
        new = replace(message.placement, copies=max(least, self._core.state.wanted_replicas))
        return await self._change(ReplacePlacement(new, least), message)

    async def _on_activate(self, message: ActivateArchiveAsAdmin) -> Message:
        if self._core.directory.has_idle_archive:
            return await self._leader.in_term(message)
        return self.report(message.request, self._leader.now)

    async def _on_activate_as_gateway(self, message: ActivateArchiveAsGateway) -> Message:
        if self._core.directory.has_idle_archive:
            return await self._leader.in_term(message)
        if not self._core.directory.has_archive:
            raise RejectedError(ARCHIVE_IS_OFF)
        return self._states(message, ())

    async def _on_set_policy(self, message: SetStreamPolicy | SetGatewayPolicy) -> Message:
        change = message.change
        if change.start or change.hides:
            # A deletion by a client of release 0.6.
            return await self._leader.in_term(message)
        command = ChangeStream if isinstance(message, SetStreamPolicy) else ChangeGatewayStream
        return await self._change(command(change), message, [change.stream])

    async def _on_create_gateway_stream(self, message: CreateGatewayStream) -> Message:
        check_names([message.name])
        return await self._change(AddGatewayStream(message.name), message, [])

    async def _on_remove_deleted(self, message: RemoveDeletedStreams) -> Message:
        check_names([each.name for each in message.streams])
        return await self._change(PurgeStreams(message.streams), message, [])

    async def _on_find_deleted(self, message: FindDeletedStream) -> Message:
        await self._leader.confirm()
        state = deleted_state(self._core.directory, message.name)
        return self._states(message, [] if state is None else [state.stream])

    async def _on_release_name(self, message: ReleaseName) -> Message:
        check_names([message.stream.name])
        return await self._change(RenameDeleted(message.stream), message, [])

    async def _on_set_topic_policies(self, message: SetTopicPolicies) -> Message:
        streams = [topic.stream for topic in message.topics]
        _check_streams(streams)
        self._check_granted(max(topic.start for topic in message.topics))
        return await self._change(ChangeTopicPolicies(message.topics), message, streams)

    async def _on_commit(self, message: CommitManifest) -> Message:
        commit, losses = message.commit, message.losses
        if commit.archived > self._core.state.closed_until:
            raise RejectedError("the manifest covers offsets that are not closed")
        _check_streams(commit.based_on.streams)
        command = ReplaceManifest(commit) if losses is None else CommitCut(commit, losses)
        return await self._change(command, message)

    async def _on_update_streams(self, message: UpdateStreams) -> Message:
        updates = message.updates
        _check_streams((*updates.starts, *updates.written, *updates.empty))
        if updates.starts:
            groups = self._core.group_handler
            groups.mark_leading(self._leader.now)
            updates = replace(updates, starts=groups.holds.allowed_starts(updates.starts))
        return await self._change(ChangeStarts(updates), message)

    async def _on_run(self, message: RunArchive) -> Message:
        self._check_granted(message.run.until)
        return await self._change(RequestRun(message.run), message)

    async def _on_evict(self, message: EvictOffsets) -> Message:
        self._check_granted(message.until)
        if self._core.directory.has_idle_archive:
            return await self._leader.in_term(message)
        self.requested_eviction = max(self.requested_eviction, message.until)
        return self.report(message.request, self._leader.now)

    async def _on_erasures(self, message: EraseKeys | ReportErasures) -> Message:
        erasures = message.erasures
        if not erasures:
            raise RejectedError("the request names no erasure")
        if sources := max(len(each.source) for each in erasures):
            self._leader.require_upgrade()
        if sources > 1:
            raise RejectedError("an erasure has at most one source")
        if any(each.end > Position(each.tail, 0) for each in erasures):
            raise RejectedError("an erasure must end at or below its tail")
        check_count(erasures, ERASURES_MAX, "erasures")
        self._check_granted(max(each.tail for each in erasures))
        command: DirectoryCommand
        if isinstance(message, ReportErasures):
            command = FinishErasures(erasures)
        elif self._core.directory.is_enabled(ClusterFeature.RELEASE_0_7):
            command = AddErasuresAt(erasures, self._core.ages_at(self._leader.now).now_ms)
        else:
            command = AddErasures(erasures)
        return await self._change(command, message)

    async def _on_get_purge(self, message: GetPurge) -> Message:
        await self._leader.confirm()
        now_ms = self._core.ages_at(self._leader.now).now_ms
        return purge_reply(self._core.directory, message.request, now_ms, self._purge_problem)

    async def _on_report_purge(self, message: ReportPurge) -> Message:
        self._leader.require_upgrade()
        self._purge_problem = message.problem[:ARCHIVE_TEXT_MAX]
        purged = 0 if message.problem else message.finished
        return await self._change(RecordPurge(purged, message.later_ms), message)

    async def _on_abandon(self, message: AbandonArchiveFile) -> Message:
        return await self._change(AbandonFile(message.name), message)

    async def _on_choose_copies(self, message: ChooseArchiveCopies) -> Message:
        # Accepting the copies of the chains must not also accept them once the chains grow.
        is_fewer = message.copies < self._core.state.wanted_replicas
        return await self._change(AcceptCopies(message.copies if is_fewer else 0), message)

    async def _on_declare_wiped(self, message: DeclareWiped) -> Message:
        _check_streams(message.units)
        core, now = self._core, self._leader.now
        is_dead, live = partial(core.is_dead, now=now), {each.id for each in self.archivers(now)}
        command = forget_command(message, core.state, core.directory, is_dead, live)
        return await self._change(command, message)

    async def _on_move(self, message: MoveArchive) -> Message:
        return await self._change(StartArchiveMove(message.revision, message.store), message)

    async def _on_commit_move(self, message: CommitArchiveMove) -> Message:
        archivers = self.archivers(self._leader.now)
        live = tuple(ArchiveMember(each.id, 0, each.address, "", "") for each in archivers)
        config = config_of(directory := self._core.directory)
        # Without a placement, nothing records the folder of an archiver that is down.
        if config and not (config.store or placement_of(directory)) and len(live) < config.copies:
            raise RejectedError(
                f"only {len(live)} of {config.copies} archivers run: start them, or lower --copies"
            )
        return await self._change(FinishArchiveMove(message.commit, message.store, live), message)

    def _check_granted(self, offset: Offset) -> None:
        """Refuse an offset beyond all grants, which would delete future records."""
        if offset > self._core.state.reserved_until:
            raise RejectedError(f"offset {offset} is above the tail")

    async def _change(
        self, command: DirectoryCommand, message: Message, streams: Sequence[StreamId] | None = None
    ) -> Message:
        """Propose a command. Return the states of `streams`, or else the archive's."""
        directory = self._core.directory
        is_topics = isinstance(command, ChangeTopicPolicies) and directory.has_policies
        if directory.has_idle_archive and isinstance(command, ChangeStream | RequestRun):
            return await self._leader.in_term(message)
        if not (directory.has_archive or is_topics or isinstance(command, _WITHOUT_ARCHIVE)):
            raise RejectedError(ARCHIVE_IS_OFF)
        await self._leader.decide(command)
        if streams is None:
            return self.report(message.request, self._leader.now)
        return self._states(message, streams)


def _check_streams(streams: Sequence[object]) -> None:
    check_count(streams, STATES_PER_MESSAGE_MAX, "streams")
