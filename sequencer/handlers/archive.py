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
    NAMES_PER_MESSAGE_MAX,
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
    ChooseArchiveCopies,
    CommitArchiveMove,
    CommitManifest,
    CreateGatewayStream,
    DeclareWiped,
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
    SetArchive,
    SetGatewayPolicy,
    SetStreamPolicy,
    SetTopicPolicies,
    StreamStatesAre,
    UpdateStreams,
    name_problem,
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
from corfu.sequencer.events import ArchiveRequested, PendingEffects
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
from corfu.sequencer.state.model import ApplyResult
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
from corfu.types import Address, Incarnation, Offset, RequestId, StreamId
from corfu.version import is_previous_release, is_too_old

from .context import Handler, HandlerContext
from .directory import DirectoryHandler
from .groups import ConsumerGroupHandler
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
        outbox: PendingEffects,
        directory: DirectoryHandler,
        *,
        accepts_few_archivers: bool,
    ) -> None:
        self._core = core
        self._accepts_few_archivers = accepts_few_archivers
        self._out = outbox
        self._directory = directory
        self._heard: dict[Incarnation, tuple[ArchiverInfo, float]] = {}
        """The archivers' last heartbeats, the longest-lived archiver first."""
        self.reports: dict[Incarnation, ArchiverReport] = {}
        """The reports in those heartbeats. An archiver's first heartbeat has none."""
        self._changing: set[RequestId] = set()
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
            SetArchive: self._on_set_archive,
            SetIdleArchive: self._on_set_archive,
            SetArchivePlacement: self._on_set_placement,
            ActivateArchiveAsAdmin: self._on_activate,
            ActivateArchiveAsGateway: self._on_activate_as_gateway,
            GetStreamStates: self._on_get_states,
            GetAges: self._on_get_ages,
            SetStreamPolicy: self._on_set_policy,
            SetTopicPolicies: self._on_set_topic_policies,
            CreateGatewayStream: self._on_create_gateway_stream,
            SetGatewayPolicy: self._on_set_gateway_policy,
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
                    erasures = erasures_reply(directory, {each.id for each in reply.archivers})
                    status = reply.status and replace(reply.status, erasures=erasures)
                    return replace(reply, status=status)
                case GetArchiveMembers():
                    return replace(reply, membership=(self.membership(now),))
                case GetArchiveMove():
                    return self._with_move(reply, now)
                case _:
                    assert_never(message)

        if message.confirmed:
            self._directory.confirm_and_reply(message, sender, answer, now)
        else:
            self._directory.send(sender, answer())

    def _on_heartbeat(self, message: ArchiverHeartbeat, sender: Address, now: float) -> None:
        info = message.archiver
        texts = info.problem, info.version, *(each.zone + each.machine for each in message.report)

        def answer() -> Message:
            reply = with_reports_accepted(self.report(message.request, now))
            return self._with_move(reply, now) if message.report else reply

        if not self._core.leads:
            self._core.not_leader(message.request, sender)
        elif sum(map(len, texts)) > 2 * ARCHIVE_TEXT_MAX:
            self._directory.refuse(message, sender, "the heartbeat is too long")
        elif is_too_old(info.version):
            # Rule `one-release-apart`. It could verify no file, and would not notice a move.
            self._directory.refuse(message, sender, skew_text([f"the archiver at {info.address}"]))
        elif is_previous_release(info.version) and self._core.directory.is_enabled(
            ClusterFeature.RELEASE_0_7
        ):
            # Rule `extended-after-upgrade`. It would archive a main entry without its parts.
            text = f"the cluster has enabled {ClusterFeature.RELEASE_0_7.title}"
            self._directory.refuse(message, sender, f"{text}: upgrade corfu-log on this archiver")
        elif not self._make_room(info, now):
            self._directory.refuse(
                message, sender, f"a cluster has at most {ARCHIVERS_MAX} archivers"
            )
        else:
            self._heard[info.id] = info, now
            self.reports.pop(info.id, None)
            self.reports.update((info.id, each) for each in message.report)
            if message.confirmed:
                self._directory.confirm_and_reply(message, sender, answer, now)
            else:
                self._directory.send(sender, answer())

    def _make_room(self, info: ArchiverInfo, now: float) -> bool:
        """Return True if the list has this archiver or room for it.

        An archiver that restarts with an empty folder has a new id, and must not fill the list.
        """
        if info.id in self._heard or len(self.archivers(now)) < ARCHIVERS_MAX:
            return True
        self._heard = {k: v for k, v in self._heard.items() if v[0].address != info.address}
        return len(self._heard) < ARCHIVERS_MAX

    def _on_get_states(self, message: GetStreamStates, sender: Address, now: float) -> None:
        def answer() -> Message:
            if message.streams:
                return self._states(message, message.streams)
            directory = self._core.directory
            states = states_after(directory, message.after, STATES_PER_MESSAGE_MAX)
            revision = directory.number(Kind.ARCHIVE, STREAMS_REVISION)
            return StreamStatesAre(message.request, revision, states)

        if self._fits(message, sender, message.streams):
            self._directory.confirm_and_reply(message, sender, answer, now)

    def _states(self, message: Message, streams: Sequence[StreamId]) -> StreamStatesAre:
        directory = self._core.directory
        revision = directory.number(Kind.ARCHIVE, STREAMS_REVISION)
        states = tuple(state_of(directory, stream) for stream in streams)
        return StreamStatesAre(message.request, revision, states)

    def _on_get_ages(self, message: GetAges, sender: Address, now: float) -> None:
        def answer() -> Message:
            directory, ages = self._core.directory, self._core.ages_at(now)
            topics = trim_holds_of(directory, self._core.state.trim_mark).topics
            retention, samples = topics.extend(retention_of(directory)), samples_of(directory)
            return AgesAre(
                message.request, ages.now_ms, tuple(samples), retention, topics.longest_s
            )

        self._directory.confirm_and_reply(message, sender, answer, now)

    # Changes.

    def _on_set_archive(
        self, message: SetArchive | SetIdleArchive, sender: Address, _now: float
    ) -> None:
        if isinstance(message, SetIdleArchive) and not message.config.is_idle:
            self._directory.refuse(
                message, sender, "the settings of an idle archive have revision 0"
            )
        elif self._directory.admits(message, sender):
            self._out.notify(ArchiveRequested(message, sender))

    def _on_set_placement(self, message: SetArchivePlacement, sender: Address, now: float) -> None:
        least = message.config.copies
        new = replace(message.placement, copies=max(least, self._core.state.wanted_replicas))
        self._change(ReplacePlacement(new, least), message, sender, now)

    def _on_activate(self, message: ActivateArchiveAsAdmin, sender: Address, now: float) -> None:
        if self._core.directory.has_idle_archive:
            self._directory.activate_archive(message, sender)
        elif self._directory.admits(message, sender):
            self._directory.send(sender, self.report(message.request, now))

    def _on_activate_as_gateway(
        self, message: ActivateArchiveAsGateway, sender: Address, _now: float
    ) -> None:
        if not self._directory.admits(message, sender):
            return
        if self._core.directory.has_idle_archive:
            self._directory.activate_archive(message, sender)
        elif self._core.directory.has_archive:
            self._directory.send(sender, self._states(message, ()))
        else:
            self._directory.refuse(message, sender, ARCHIVE_IS_OFF)

    def _on_set_policy(self, message: SetStreamPolicy, sender: Address, now: float) -> None:
        change = message.change
        if self._is_granted(message, sender, change.start):
            self._change(ChangeStream(change), message, sender, now, [change.stream])

    def _on_create_gateway_stream(
        self, message: CreateGatewayStream, sender: Address, now: float
    ) -> None:
        if problem := name_problem(message.name):
            self._directory.refuse(message, sender, problem)
        else:
            self._change(AddGatewayStream(message.name), message, sender, now, [])

    def _on_set_gateway_policy(
        self, message: SetGatewayPolicy, sender: Address, now: float
    ) -> None:
        change = message.change
        if self._is_granted(message, sender, change.start):
            self._change(ChangeGatewayStream(change), message, sender, now, [change.stream])

    def _on_remove_deleted(
        self, message: RemoveDeletedStreams, sender: Address, now: float
    ) -> None:
        names = [each.name for each in message.streams]
        if len(names) > NAMES_PER_MESSAGE_MAX:
            self._directory.refuse(message, sender, f"more than {NAMES_PER_MESSAGE_MAX} names")
        elif problem := next(filter(None, map(name_problem, names)), None):
            self._directory.refuse(message, sender, problem)
        else:
            self._change(PurgeStreams(message.streams), message, sender, now, [])

    def _on_find_deleted(self, message: FindDeletedStream, sender: Address, now: float) -> None:
        def answer() -> Message:
            state = deleted_state(self._core.directory, message.name)
            return self._states(message, [] if state is None else [state.stream])

        self._directory.confirm_and_reply(message, sender, answer, now)

    def _on_release_name(self, message: ReleaseName, sender: Address, now: float) -> None:
        if problem := name_problem(message.stream.name):
            self._directory.refuse(message, sender, problem)
        else:
            self._change(RenameDeleted(message.stream), message, sender, now, [])

    def _on_set_topic_policies(
        self, message: SetTopicPolicies, sender: Address, now: float
    ) -> None:
        streams = [topic.stream for topic in message.topics]
        start = max(topic.start for topic in message.topics)
        if self._fits(message, sender, streams) and self._is_granted(message, sender, start):
            self._change(ChangeTopicPolicies(message.topics), message, sender, now, streams)

    def _on_commit(self, message: CommitManifest, sender: Address, now: float) -> None:
        commit = message.commit
        if self._core.leads and commit.archived > self._core.state.closed_until:
            self._directory.refuse(
                message, sender, "the manifest covers offsets that are not closed"
            )
        elif self._fits(message, sender, commit.based_on.streams):
            losses = message.losses
            command = ReplaceManifest(commit) if losses is None else CommitCut(commit, losses)
            self._change(command, message, sender, now)

    def _on_update_streams(self, message: UpdateStreams, sender: Address, now: float) -> None:
        updates = message.updates
        if self._fits(message, sender, (*updates.starts, *updates.written, *updates.empty)):
            if self._core.leads and updates.starts:
                groups = self._core.group_handler
                groups.mark_leading(now)
                updates = replace(updates, starts=groups.holds.allowed_starts(updates.starts))
            self._change(ChangeStarts(updates), message, sender, now)

    def _on_run(self, message: RunArchive, sender: Address, now: float) -> None:
        if self._is_granted(message, sender, message.run.until):
            self._change(RequestRun(message.run), message, sender, now)

    def _on_evict(self, message: EvictOffsets, sender: Address, now: float) -> None:
        if not self._is_granted(message, sender, message.until):
            return
        if self._core.directory.has_idle_archive:
            self._directory.activate_archive(message, sender)
        elif self._directory.admits(message, sender):
            self.requested_eviction = max(self.requested_eviction, message.until)
            self._directory.send(sender, self.report(message.request, now))

    def _on_erasures(
        self, message: EraseKeys | ReportErasures, sender: Address, now: float
    ) -> None:
        erasures = message.erasures
        command: DirectoryCommand
        if isinstance(message, ReportErasures):
            command = FinishErasures(erasures)
        elif self._core.directory.is_enabled(ClusterFeature.RELEASE_0_7):
            command = AddErasuresAt(erasures, self._core.ages_at(now).now_ms)
        else:
            command = AddErasures(erasures)
        if not erasures:
            self._directory.refuse(message, sender, "the request names no erasure")
        elif any(each.until > each.tail for each in erasures):
            self._directory.refuse(message, sender, "an erasure must end at or below its tail")
        elif len(erasures) > ERASURES_MAX:
            self._directory.refuse(message, sender, f"more than {ERASURES_MAX} erasures")
        elif self._is_granted(message, sender, max(each.tail for each in erasures)):
            self._change(command, message, sender, now)

    def _on_get_purge(self, message: GetPurge, sender: Address, now: float) -> None:
        def answer() -> Message:
            now_ms = self._core.ages_at(now).now_ms
            return purge_reply(self._core.directory, message.request, now_ms, self._purge_problem)

        self._directory.confirm_and_reply(message, sender, answer, now)

    def _on_report_purge(self, message: ReportPurge, sender: Address, now: float) -> None:
        if self._core.leads and not self._core.directory.is_enabled(ClusterFeature.RELEASE_0_7):
            self._directory.refuse(message, sender, "run corfu sequencer upgrade first")
        else:
            self._purge_problem = message.problem[:ARCHIVE_TEXT_MAX]
            purged = 0 if message.problem else message.finished
            self._change(RecordPurge(purged, message.later_ms), message, sender, now)

    def _on_abandon(self, message: AbandonArchiveFile, sender: Address, now: float) -> None:
        self._change(AbandonFile(message.name), message, sender, now)

    def _on_choose_copies(self, message: ChooseArchiveCopies, sender: Address, now: float) -> None:
        if self._directory.admits(message, sender):
            # Accepting the copies of the chains must not also accept them once the chains grow.
            is_fewer = message.copies < self._core.state.wanted_replicas
            self._change(AcceptCopies(message.copies if is_fewer else 0), message, sender, now)

    def _on_declare_wiped(self, message: DeclareWiped, sender: Address, now: float) -> None:
        core, live = self._core, {each.id for each in self.archivers(now)}
        if self._fits(message, sender, message.units) and self._directory.admits(message, sender):
            is_dead = partial(core.is_dead, now=now)
            command = forget_command(message, core.state, core.directory, is_dead, live)
            self._change(command, message, sender, now)

    def _on_move(self, message: MoveArchive, sender: Address, now: float) -> None:
        self._change(StartArchiveMove(message.revision, message.store), message, sender, now)

    def _on_commit_move(self, message: CommitArchiveMove, sender: Address, now: float) -> None:
        live = tuple(ArchiveMember(e.id, 0, e.address, "", "") for e in self.archivers(now))
        if not self._directory.admits(message, sender):
            return
        config = config_of(directory := self._core.directory)
        # Without a placement, nothing records the folder of an archiver that is down.
        if config and not (config.store or placement_of(directory)) and len(live) < config.copies:
            text = (
                f"only {len(live)} of {config.copies} archivers run: start them, or lower --copies"
            )
            self._directory.refuse(message, sender, text)
        else:
            command = FinishArchiveMove(message.commit, message.store, live)
            self._change(command, message, sender, now)

    def _fits(self, message: Message, sender: Address, streams: Sequence[object]) -> bool:
        if len(streams) > STATES_PER_MESSAGE_MAX:
            self._directory.refuse(message, sender, f"more than {STATES_PER_MESSAGE_MAX} streams")
        return len(streams) <= STATES_PER_MESSAGE_MAX

    def _is_granted(self, message: Message, sender: Address, offset: Offset) -> bool:
        """Refuse an offset beyond all grants, which would delete future records."""
        is_beyond = self._core.leads and offset > self._core.state.reserved_until
        if is_beyond:
            self._directory.refuse(message, sender, f"offset {offset} is above the tail")
        return not is_beyond

    def _change(
        self,
        command: DirectoryCommand,
        message: Message,
        sender: Address,
        now: float,
        streams: Sequence[StreamId] | None = None,
    ) -> None:
        """Propose a command. Reply with the states of `streams`, or else with the archive's."""

        def done(outcome: ApplyResult | None) -> None:
            self._changing.discard(message.request)
            if outcome is None:
                self._directory.ask_to_retry(message, sender)
            elif not outcome.accepted:
                self._directory.refuse(message, sender, outcome.reason)
            elif streams is None:
                self._directory.send(sender, self.report(message.request, now))
            else:
                self._directory.send(sender, self._states(message, streams))

        if not self._directory.admits(message, sender):
            return
        directory = self._core.directory
        is_topics = isinstance(command, ChangeTopicPolicies) and directory.has_policies
        is_allowed = is_topics or isinstance(command, _WITHOUT_ARCHIVE)
        if directory.has_idle_archive and isinstance(command, ChangeStream | RequestRun):
            self._directory.activate_archive(message, sender)
        elif not (directory.has_archive or is_allowed):
            self._directory.refuse(message, sender, ARCHIVE_IS_OFF)
        elif message.request not in self._changing:
            self._changing.add(message.request)
            self._directory.propose(command, done, now)
