"""The core of a sequencer replica: its Paxos node, request handlers and unit tracking.

Synchronous, with no I/O; the driver runs it. Work that takes several requests to units (creating an
epoch, trimming, closing) is reported to the process as an event, and done by its `LeaderTerm`.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import TYPE_CHECKING, get_args

from msgspec.structs import replace

from corfu.cluster.addresses import is_unspecified
from corfu.cluster.exposure import POLICY_COUNTER
from corfu.cluster.features import ClusterFeature
from corfu.cluster.generations import generation_of
from corfu.cluster.layout import Unit
from corfu.cluster.limits import usage_counters
from corfu.cluster.maintenance import COPIED_COUNTER, attached_units
from corfu.cluster.placement import REPAIR_COUNTER
from corfu.core.effects import Effect
from corfu.core.scheduler import REPLICA_INSPECTIONS, Scheduler, WorkKind, WorkLimits
from corfu.core.timers import Timers
from corfu.health.summary import SLOW_DISK_S
from corfu.journal.planner import Journal
from corfu.messages import (
    ANNOUNCES_PURGES_COUNTER,
    ERASURES_COUNTER,
    FEATURE_RELAY,
    FEATURE_RELAY_IF,
    FEATURE_RELEASE_0_7,
    FENCE_FLOOR_COUNTER,
    FINDINGS_COUNTER,
    HOLDS_COUNTER,
    MOVING_COUNTER,
    REQUIRED_COPIES_COUNTER,
    SERVICES_COUNTER,
    SLOW_CLIENTS_COUNTER,
    AnyRelayAppend,
    DeclareLoss,
    EarlyHeartbeat,
    FeaturesAre,
    FindingsAre,
    GetFeatures,
    GetFindings,
    GetHistory,
    GetHoles,
    GetImage,
    GetKeyStatus,
    GetKeyUses,
    GetLayout,
    GetLogBounds,
    GetMaintenance,
    GetReasons,
    GetSlowClients,
    GetState,
    GetStatus,
    GetStreamToken,
    GetStreamTokenIf,
    GetTail,
    GetTailHistory,
    GetTimes,
    GetToken,
    GetTokenIf,
    GetTokenStreams,
    GetWallClock,
    GetWriteMarks,
    Heartbeat,
    HolesAre,
    ImagePart,
    LockRows,
    LogBounds,
    Message,
    Moved,
    NotLeader,
    PaxosMessage,
    Probed,
    ReasonsAre,
    Register,
    Rejected,
    Rejection,
    RelayAppend,
    RelayAppendIf,
    ReplicaFindings,
    ReportBackup,
    ReportClient,
    ReportExposure,
    ReportLatency,
    ReportReachedReplicas,
    SetGoal,
    SetKeyRules,
    SetMaintenance,
    SlowClientsAre,
    StateIs,
    TailHistoryIs,
    TailIs,
    TailSample,
    TimesAre,
    TokenRange,
    TokenStreamsAre,
    Transfer,
    Transferring,
    Trim,
    UnitView,
    WriteMarksAre,
    members_of,
)
from corfu.messages.overloads import OVERLOADED, named_request
from corfu.ports import DiskOperation
from corfu.sequencer.state.archive_move import is_moving
from corfu.sequencer.state.groups import fence_floor
from corfu.types import (
    Address,
    Ballot,
    Epoch,
    Incarnation,
    Offset,
    Range,
    ReplicaId,
    RequestId,
    Slot,
    UnitId,
)

from .events import (
    Alarm,
    FolderOutdated,
    KeysRequested,
    OrderReceived,
    PendingEffects,
    ReplicaMoveReported,
    ReplicaRemoved,
    StateChanged,
    TermEnded,
    UnitsChanged,
    WallClockRequested,
)
from .handlers import grants as fallback
from .handlers.archive import ArchiveHandler
from .handlers.backup import BackupHandler
from .handlers.capacity import CapacityReport, FullChain
from .handlers.changes import AdminChanges
from .handlers.context import Handler
from .handlers.directory import DirectoryHandler
from .handlers.exposures import ExposureHandler
from .handlers.features import FeatureHandler
from .handlers.gateway_reports import GatewayReportHandler
from .handlers.grants import GrantTimes, MedianWriteLatency, WriteReports
from .handlers.groups import ConsumerGroupHandler
from .handlers.guarded import GuardedHandler
from .handlers.history_bounds import HistoryBoundsHandler
from .handlers.holds import HoldHandler
from .handlers.limits import limit_usage
from .handlers.maintenance import MaintenanceHandler
from .handlers.mirrors import MirrorHandler
from .handlers.network import NetworkHandler
from .handlers.open_tokens import OpenGrant
from .handlers.outdated_state import (
    LOST_OWN_STATE,
    OutdatedStateGuard,
    is_from_later_layout,
    units_ahead,
)
from .handlers.queue_calls import QueueCallHandler
from .handlers.relay import RelayHandler
from .handlers.requests import LeaderRequests, RejectedError, RequestHandler
from .handlers.server_ids import ServerIdHandler
from .handlers.services import ServiceHandler
from .handlers.slow_clients import SlowClients
from .handlers.status import EpochTimes, history_of, layout_is, registered, status_of
from .handlers.tail_history import TailHistory
from .handlers.tenants import MARKED_REQUESTS, TenantHandler
from .handlers.tokens import TokenHandler, TokenReply
from .handlers.waiters import LeaderRequest, LeaderWaiters, TailRequest, WaitingTails
from .handlers.write_marks import is_within_limits, table_marks
from .paxos.node import PaxosNode
from .paxos.proposer import ProposalCallback
from .paxos.storage import ReplicaIdentity, RestoredReplica, directory_operations
from .settings import SequencerSettings
from .state.closing import unclosed_chains
from .state.directory import Directory
from .state.dropped_tables import dropped_tables
from .state.erasures import has_erasures, withholds_layout
from .state.guarded_rows import has_mirrors
from .state.marks import log_start_of
from .state.membership import find_replica
from .state.mixed_writers import with_plain_writers
from .state.model import (
    ApplyResult,
    CloseUntil,
    Command,
    LoseOffsets,
    RegisterUnit,
    ReplicaState,
    ReserveOffsets,
)
from .state.retention import OffsetAges, retention_of
from .state.trim_holds import trim_holds_of
from .state.unsealed import unsealed_units
from .units.pins import pinned_units
from .units.planner import NO_OUTAGE, Outage, find_outage
from .units.slow_disks import SlowDiskDetector
from .units.tracker import Prober, RegistrationProber, UnitLocator, UnitTracker, known_units

if TYPE_CHECKING:
    from corfu.fastpath._native import FastPathHandler


_IDLE_PROBE_EVERY = 40
"""A follower of an idle leader runs only one in this many probe rounds.

A follower's view counts only together with the leader's, and it probes again as soon as the leader
stops being idle.
"""

_UNGRANTED_MAX = 64
"""The most unused windows that are remembered, so that a chain's recovery loses fewer offsets."""

_Query = GetLayout | GetStatus | GetHistory | GetTimes | GetReasons | GetState | GetFindings

_INSPECTION_US = 500
"""Estimated cost of one of them."""

_INDIRECT = frozenset((*REPLICA_INSPECTIONS, *OVERLOADED))
"""The messages that are queued or translated before they are handled. Others need one lookup."""


class ReplicaCore:
    """One sequencer replica. It grants tokens only from `begin_granting` until it is deposed."""

    def __init__(
        self,
        *,
        identity: ReplicaIdentity,
        session: Incarnation,
        settings: SequencerSettings,
        restored: RestoredReplica,
        rng: random.Random,
        now: float,
        native: ModuleType | None = None,
    ) -> None:
        """Create a replica. `native` is the fast-path module; None selects the Python fallback."""
        self.journal: Journal = restored.votes.journal
        self.identity = identity
        self.tracker = UnitTracker(
            dead_s=settings.unit_dead_s,
            host_dead_s=settings.host_dead_s,
            dead_s_max=settings.second_dead_s,
            grace_s=settings.boot_grace_s,
        )
        self.placement_bytes_needed: dict[UnitId, int] = {}
        """The free disk space that units need before the leader can move copies to them."""
        self.rebuild_copied_bytes = 0
        self.slow_disks = SlowDiskDetector()
        self.clock_counts: dict[str, int] = {}
        self.capacity = CapacityReport()
        """The leader's counters about degraded units."""
        self._settings = settings
        self._out = PendingEffects()
        self._scheduler = Scheduler(WorkLimits())
        self._token_handler: TokenHandler | None = None
        self._skipped_from: dict[tuple[Epoch, int], Offset] = {}
        """For each chain of the outage, by epoch and index: the tail when its skipping began."""
        self._ungranted: deque[Range] = deque(maxlen=_UNGRANTED_MAX)
        """The unused rest of the windows that this replica has ended with an unsealed chain."""
        self._must_step_down = False
        self._issued_before = 0
        """The number of tokens issued in earlier epochs."""
        self._relay_handler: RelayHandler | None = None
        self._checked_for: tuple[TokenHandler | None, ReplicaState | None] = None, None
        self._grants = False
        """Whether tokens may be granted, cached for the handler and state in `_checked_for`."""
        self._implementation = native or fallback
        self._concurrently = self._implementation.ConcurrentSection()
        self._reports: WriteReports = self._implementation.WriteReports()
        self.slow_clients = SlowClients(self._open_tokens)
        self._median_latency = MedianWriteLatency()
        self._times: GrantTimes = self._implementation.GrantTimes()
        self._closed_history = TailHistory()
        """Lower bounds of the tail that also cover the terms of other leaders."""
        self._tails = WaitingTails(settings.waiting_max)
        self._leader_waiters = LeaderWaiters(settings.waiting_max)
        self._learner = restored.learner
        self._paxos = PaxosNode(
            identity=identity,
            session=session,
            settings=settings,
            restored=restored,
            rng=rng,
            outbox=self._out,
            host=self,
            now=now,
        )
        self.epoch_times = EpochTimes(self.state.active.epoch, now)
        # Needed before the first heartbeat is acknowledged, where an empty list of units would
        # announce the idle timeout.
        self.tracker.retain(known_units(self.state), now)
        self.locator = UnitLocator()
        self._prober = Prober(
            settings, self.tracker, self.locator, self._out, self._paxos.new_request, now
        )
        self._registration_prober = RegistrationProber(self._out, self._paxos.new_request)
        self.feature_handler = FeatureHandler(self, self._out, self._on_paxos)
        self.ages = OffsetAges(self.directory, now)
        self._add_timers()
        self._add_handlers()

    def _add_handlers(self) -> None:
        leader = self.requests = LeaderRequests(
            self, self._out, self.timers, self._settings.waiting_max
        )
        self.admin_changes = AdminChanges(self, leader, self._dispatch)
        self.network_handler = NetworkHandler(
            self.identity.incarnation, self._out, self._paxos.new_request, self.timers
        )
        self.group_handler = ConsumerGroupHandler(self, self._out, self._settings)
        self.services = ServiceHandler(
            self, leader, lambda now: self.archive_handler.archivers(now)
        )
        self.archive_handler: ArchiveHandler = ArchiveHandler(
            self, leader, accepts_few_archivers=self._settings.accept_few_archivers
        )
        self.backup_handler = BackupHandler(self._out)
        self.maintenance_handler = MaintenanceHandler(self, self._out, leader, self.tracker)
        self.tenant_handler = TenantHandler(self, self._out, leader)
        self._server_ids = ServerIdHandler(self, leader, self.feature_handler)
        self.gateway_reports = GatewayReportHandler()
        self.exposures = ExposureHandler(self)
        self._handlers = self._table()
        directory_table = self._directory_table()
        for kind in MARKED_REQUESTS:
            directory_table[kind] = self.tenant_handler.checking_mark(directory_table[kind])
        guard = OutdatedStateGuard(self, self.tracker)
        for kind, handle in directory_table.items():
            self._handlers[kind] = self.feature_handler.after_enabling(guard.guarding(handle))

    def _table(self) -> dict[type[Message], Handler]:
        wrap, in_term = self.admin_changes.wrap, self.requests.in_term
        in_epoch = wrap({Transfer: self._on_transfer, Trim: in_term})
        return {
            **{kind: self._while_granting(handle) for kind, handle in in_epoch.items()},
            **wrap({SetMaintenance: in_term, GetMaintenance: in_term}),
            **self.admin_changes.handlers,
            ReportExposure: self.exposures.on_report,
            GetToken: self._on_get_token,
            GetTokenIf: self._on_get_token,
            GetStreamToken: self._on_get_token,
            GetStreamTokenIf: self._on_get_token,
            RelayAppend: self._on_get_token,
            GetTokenStreams: self._on_get_token_streams,
            RelayAppendIf: self._on_get_token,
            GetFeatures: self._on_get_features,
            LockRows: self._on_lock_rows,
            GetTail: self._on_get_tail,
            GetTailHistory: self._on_get_tail,
            GetWriteMarks: self._on_get_tail,
            **dict.fromkeys(get_args(_Query), self._on_query),
            GetHoles: self._on_get_holes,
            GetSlowClients: self._on_get_slow_clients,
            ReportClient: self.slow_clients.on_report,
            Register: self._on_register,
            Moved: self._on_moved,
            ReportLatency: self._on_report_latency,
            ReportReachedReplicas: self._on_reached_replicas,
            ReportBackup: self.backup_handler.on_report,
            GetWallClock: self._on_get_wall_clock,
            GetLogBounds: self._send_log_bounds,
            Probed: self._on_probed,
            **dict.fromkeys(members_of(PaxosMessage), self._on_paxos),
            Heartbeat: self._on_heartbeat,
            EarlyHeartbeat: self._on_heartbeat,
            GetImage: self._paxos.catchup.on_get_image,
            ImagePart: self._on_image_part,
            **self.feature_handler.handlers,
            **dict.fromkeys((SetKeyRules, GetKeyUses, GetKeyStatus), self._on_keys),
            **self.maintenance_handler.handlers,
            **self.network_handler.handlers,
        }

    def _directory_table(self) -> dict[type[Message], Handler]:
        """Return the handlers that rely on the initial features (rule `features-come-first`)."""
        leader, groups = self.requests, self.group_handler
        guarded = GuardedHandler(self, leader, groups.is_remapping, lambda: self.tail)
        requests: dict[type[Message], RequestHandler] = {
            # Accept goals even while no tokens can be granted, since a goal may be the remedy.
            SetGoal: leader.in_term,
            **DirectoryHandler(self, leader, self.feature_handler).requests,
            **groups.requests,
            **self.archive_handler.requests,
            **self.tenant_handler.requests,
            **HoldHandler(self, leader, groups.holds).requests,
            **MirrorHandler(self, self._out, leader, self.services).requests,
            **self.services.requests,
            **self._server_ids.requests,
            **HistoryBoundsHandler(self, leader, self.archive_handler.archivers).requests,
            **guarded.requests,
        }
        return {
            **self.admin_changes.wrap(requests),
            DeclareLoss: self._on_declare_loss,
            **groups.handlers,
            **QueueCallHandler(leader, self.timers, lambda: self.leads).handlers,
            **self.archive_handler.handlers,
            **self.gateway_reports.handlers,
            **guarded.handlers,
        }

    def _while_granting(self, handle: Handler) -> Handler:
        def check_and_handle(message: Message, sender: Address, now: float) -> None:
            if self._token_handler is None:
                self.not_leader(message.request, sender)
            else:
                handle(message, sender, now)

        return check_and_handle

    def _dispatch(self, message: Message, sender: Address, now: float) -> None:
        self._handlers[type(message)](message, sender, now)

    def report_orders(self, order: type[Message]) -> None:
        """Emit `OrderReceived` for every message of this type from now on, before handling it."""
        handle = self._handlers[order]

        def report_and_handle(message: Message, sender: Address, now: float) -> None:
            self._out.notify(OrderReceived(message, sender))
            handle(message, sender, now)

        self._handlers[order] = report_and_handle

    # Interface for the driver.

    def handle(self, message: Message, sender: Address, now: float) -> list[Effect]:
        """Handle a message. Never raises because of what a peer sent."""
        handle = self._handlers.get(type(message))
        # Other messages are late replies, or are meant for a unit, and are ignored.
        if handle is None:
            return self._out.drain()
        if type(message) in _INDIRECT:
            if type(message) in REPLICA_INSPECTIONS:
                job = partial(self._inspect, handle, message, sender)
                return self._scheduler.submit(WorkKind.INSPECTION, message, sender, job, now)
            message = named_request(message)
            handle = self._handlers[type(message)]
        handle(message, sender, now)
        return self._out.drain()

    def _inspect(
        self, handle: Handler, message: Message, sender: Address, now: float
    ) -> list[Effect]:
        self._scheduler.charge(_INSPECTION_US)
        handle(message, sender, now)
        return self._out.drain()

    @property
    def has_queued_work(self) -> bool:
        """True if work waits for its turn. Otherwise `work` only renews the budget."""
        return self._scheduler.has_queued_work

    @property
    def has_work(self) -> bool:
        """True if `work` must be called in a later turn of the event loop."""
        return self._scheduler.has_work

    def work(self, now: float) -> list[Effect]:
        """Serve as many queued inspections as the budget of one turn allows."""
        return self._scheduler.run(now)

    def tick(self, now: float) -> list[Effect]:
        """Run the timers that are due."""
        self._out.extend(self.timers.run_due(now))
        return self._out.drain()

    def counts(self, now: float) -> dict[str, int]:
        """Return the counters for `GetCounts`: load, limits, retention and tokens."""
        issued = self._issued_before + (
            0 if self._token_handler is None else self._token_handler.issued
        )
        retention = retention_of(self.directory)
        holds = trim_holds_of(self.directory, self.state.trim_mark)
        archivers = len(self.archive_handler.archivers(now))
        usage = limit_usage(self.state, self.directory, archivers=archivers)
        is_upgraded = self.directory.is_enabled(ClusterFeature.RELEASE_0_7)
        return {
            **usage_counters(usage if self.leads else {}),
            "reads_queued": self._scheduler.queued,
            "read_wait_us": round(1e6 * self._scheduler.wait_s(now)),
            "has_gateways": int(self.directory.has_gateways),
            SERVICES_COUNTER: self.services.count,
            POLICY_COUNTER: int(self.exposures.policy),
            FINDINGS_COUNTER: 1,
            **self._server_ids.counts(),
            **self.clock_counts,
            "can_upgrade": int(not is_upgraded),
            "has_archive": int(self.directory.has_archive),
            "archive_idle": int(self.directory.has_idle_archive),
            MOVING_COUNTER: int(is_moving(self.directory)),
            REQUIRED_COPIES_COUNTER: self.archive_handler.required_copies,
            FENCE_FLOOR_COUNTER: fence_floor(self.directory),
            "has_mirrors": int(has_mirrors(self.directory)),
            "retention_s": retention.time_s,
            "retention_bytes": retention.size_bytes,
            "trim_held": int(bool(holds.descriptions(retention))),
            HOLDS_COUNTER: self.group_handler.holds.count if self.leads else 0,
            ANNOUNCES_PURGES_COUNTER: 1,
            ERASURES_COUNTER: int(has_erasures(self.directory) and is_upgraded),
            SLOW_CLIENTS_COUNTER: self.slow_clients.count(now),
            "tokens_issued": issued,
            "write_p50_us": self._median_latency.usual_us(now),
            **self.backup_handler.counts(now),
            **self.capacity.counts,
            COPIED_COUNTER: self.rebuild_copied_bytes,
            REPAIR_COUNTER: int(self._settings.repair_placement),
        }

    def findings(self, now: float) -> ReplicaFindings:
        """Return the reply to `GetFindings`."""
        lags, late = self._paxos.follower_lags(), self.tracker.stalled_units(now)
        means, degraded = self.slow_disks.means_us, self.slow_disks.degraded
        full_chain = self._token_handler and self._token_handler.full_chain
        return ReplicaFindings(
            vacancies=tuple(each.id for each in self.state.vacancies),
            has_diverged=self._paxos.divergence.has_diverged,
            differing=self._paxos.divergence.differing(now),
            released=self.maintenance_handler.unregistered(now),
            pinned=tuple(sorted(pinned_units(self.state))),
            replica_lag_ms=tuple((id_, round(1000 * lag_s)) for id_, lag_s in lags.items()),
            late_reply_us=tuple((id_, round(1e6 * late_s)) for id_, late_s in late.items()),
            mean_commit_us=tuple(each for each in means.items() if each[1] > SLOW_DISK_S * 1e6),
            slow_commit_us=tuple((id_, own_us) for id_, (own_us, _) in degraded.items()),
            peer_commit_us=tuple((id_, peers_us) for id_, (_, peers_us) in degraded.items()),
            placement_bytes_needed=tuple(self.placement_bytes_needed.items()),
            rebuild_bytes_missing=tuple(self.capacity.rebuild_bytes_missing.items()),
            full_chain=full_chain.units if full_chain else (),
            network=self.network_handler.faults(now),
            certificates=self.gateway_reports.certificates.recent(now),
            logins=self.gateway_reports.logins.recent(now),
            exposures=self.exposures.exposed(now),
        )

    def fetched(self, ticket: int, data: bytes | None, now: float) -> list[Effect]:
        """Fail, because a replica never requests a `Fetch`."""
        raise AssertionError(f"no fetch was asked for (ticket {ticket}, {data!r}, {now})")

    @property
    def deadline(self) -> float | None:
        """When `tick` must run next."""
        return self.timers.deadline

    def active_handler(self) -> FastPathHandler | None:
        """Return the fast-path handler for token requests; None if Python must handle them now."""
        handler, state = self._token_handler, self.state
        if handler is not self._checked_for[0] or state is not self._checked_for[1]:
            self._checked_for = handler, state
            self._grants = bool(
                handler is not None and not self._paused and state.active.open_segment.chains
            )
        return handler.active_handler() if self._grants and handler is not None else None

    # Interface for the leader's tasks.

    @property
    def paxos(self) -> PaxosNode:
        """This replica's Paxos node."""
        return self._paxos

    @property
    def state(self) -> ReplicaState:
        """The applied state."""
        return self._learner.state

    @property
    def directory(self) -> Directory:
        """The applied directory. Installing an image replaces this object."""
        return self._learner.directory

    @property
    def ballot(self) -> Ballot:
        """The ballot of the current term, if there is one; else the promised ballot."""
        return self._paxos.ballot

    @property
    def log_start(self) -> Offset:
        """The offset at which the log begins for clients: the trim mark, without an archive."""
        return log_start_of(self.directory, self.state.trim_mark)

    @property
    def leads(self) -> bool:
        """Whether this replica is the leader."""
        return self._paxos.leads

    @property
    def tail(self) -> Offset | None:
        """The first offset not yet granted; None unless this replica grants tokens."""
        return None if self._token_handler is None else self._token_handler.next

    @property
    def recent_tail(self) -> Offset | None:
        """Like `tail`, but the data path continues, so the value may be outdated at once."""
        with self._concurrently:
            return self.tail

    def write_p99_s(self, now: float) -> float:
        """Return the highest p99 write latency that clients have recently reported."""
        with self._concurrently:
            return self._reports.p99_us(now) / 1e6

    @property
    def outage(self) -> Outage:
        """The chains whose offsets are currently skipped when tokens are granted."""
        return NO_OUTAGE if self._token_handler is None else self._token_handler.outage

    def raise_purge_fence(self, request: RequestId, now: float) -> bool:
        """See `TokenHandler.raise_purge_fence`. Return False unless this replica grants tokens."""
        handler = self._token_handler
        return handler is not None and not self._paused and handler.raise_purge_fence(request, now)

    def set_full_chain(self, chain: FullChain | None) -> None:
        """Refuse tokens in the current epoch because of this chain; None grants them again."""
        if self._token_handler is not None:
            self._token_handler.full_chain = chain

    @property
    def window_end(self) -> Offset:
        """The bound reported to units: no offset at or above it has been granted."""
        return self.state.reserved_until

    def propose(self, command: Command, done: ProposalCallback, now: float) -> list[Effect]:
        """Propose a command. `done` gets its result, or None if the result is unknown."""
        self._paxos.propose(command, done, now)
        if isinstance(command, CloseUntil) and not self._paused:
            # Rule `control-work-shares-rounds`.
            self._reserve(now, is_early=True)
        self.paxos_changed()
        return self._out.drain()

    def resume_requests(self, now: float) -> list[Effect]:
        """Continue the requests for which a task of the term has returned a result."""
        self.requests.resume(now)
        return self._out.drain()

    def begin_granting(self, now: float) -> list[Effect]:
        """Start granting tokens in the active epoch, which this term must have activated."""
        active = self.state.active
        # Only the process that won this ballot, activated its own intent under it and has not
        # restarted since can know that no offset of the window was granted.
        if not (self._paxos.leads and active.epoch):
            raise RuntimeError("no epoch of this term to grant in")
        if active.leader.ballot != self._paxos.ballot:
            raise RuntimeError(f"epoch {active.epoch} is another ballot's")
        assert self._token_handler is None or self._token_handler.epoch < active.epoch
        old = self._token_handler
        # The unused rest of the previous window was never granted, so it is as old as this epoch.
        self._times.record(active.first_offset if old is None else old.next, now)
        granted = self._implementation.Grants(
            active.epoch, active.first_offset, self.state.reserved_until, self._settings,
            self._reports, self._times,
        )  # fmt: skip
        self._token_handler = TokenHandler(granted, self._settings)
        self._token_handler.expect_plain_writers(with_plain_writers(self.directory))
        self._token_handler.refuse_streams(self.directory)
        self._token_handler.refuse_tables(dropped_tables(self.directory))
        self._relay_handler = None
        if self._settings.carries:
            self._relay_handler = RelayHandler(
                self._token_handler, active, self._implementation.RelayState(now)
            )
        self._update_outage(now)
        if old is not None:
            self._issued_before += old.issued
            if unsealed_units(self.state):
                self._ungranted.append(Range(old.next, active.first_offset))
            for request, sender in old.waiting():
                self._answer(self._token_handler.handle(request, sender, now, paused=False))
        for waiter in self._leader_waiters.take():
            self._handlers[type(waiter.message)](waiter.message, waiter.sender, now)
        self._waiters_timer.move()
        # Announce the new layout to the followers now, instead of at the next heartbeat.
        self._paxos.send_heartbeat(now)
        self.paxos_changed()
        return self._out.drain()

    def record_epoch_reason(self, epoch: Epoch, reason: str) -> None:
        """Record, for operators, why this term created an epoch."""
        self.epoch_times.record_reason(epoch, reason)

    def hand_over(self, now: float, to: ReplicaId | None = None) -> list[Effect]:
        """Ask `to`, or the most up-to-date follower, to take over. The term lasts until it does."""
        self._paxos.hand_over(to, now)
        return self._out.drain()

    def step_down(self, now: float, rest_s: float) -> list[Effect]:
        """Stop leading, and give other replicas a head start of `rest_s` seconds."""
        self._paxos.step_down(now, rest_s=rest_s)
        self.paxos_changed()
        return self._out.drain()

    def directory_operations(self) -> tuple[DiskOperation, ...]:
        """Return the disk operations that must precede a snapshot of the current state."""
        return directory_operations(self.identity, self._learner, self._paxos.snapshot)

    def snapshot_saved(self, slot: Slot, now: float) -> list[Effect]:
        """Record that the snapshot as of `slot` is durable."""
        self._paxos.snapshot_saved(slot, now)
        self.paxos_changed()
        return self._out.drain()

    # Interface for the Paxos node (`PaxosHost`).

    def on_deposed(self) -> None:
        """Stop granting tokens, and redirect all waiting requests."""
        self._out.notify(TermEnded())
        self.requests.on_deposed()
        self.group_handler.on_deposed()
        self.services.on_deposed()
        if self._token_handler is not None:
            for request, sender in self._token_handler.waiting():
                self.not_leader(request.request, sender)
            self._token_handler.close()
            self._issued_before += self._token_handler.issued
            self._token_handler = self._relay_handler = None
        # In a later term this replica cannot know what other leaders granted in between.
        self._times = self._implementation.GrantTimes()
        for waiting in self._tails.clear():
            self.not_leader(waiting.message.request, waiting.sender)

    def on_applied(self, now: float) -> None:
        """Update the token handler and the timestamps after commands were applied."""
        handler, active = self._token_handler, self.state.active
        self.epoch_times.observe(
            active.epoch, now, own=self.leads and active.leader.ballot == self.ballot
        )
        self.ages_at(now)
        with self._concurrently:
            self._times.forget_below(self.state.closed_until)
            if handler is not None:
                handler.grants.forget_below(self.state.closed_until)
        self._closed_history.record(max(self.state.closed_until, active.first_offset), now)
        if handler is not None:
            handler.expect_plain_writers(with_plain_writers(self.directory))
            handler.refuse_streams(self.directory)
            handler.refuse_tables(dropped_tables(self.directory))
        if handler is not None and self.state.active.epoch != handler.epoch:
            # The epoch is over, and the units are sealed against its tokens. Waiting requests are
            # answered when the next epoch starts granting.
            handler.stop()
        elif self.outage.chains:
            # Closed offsets need no seal, so a new epoch may be possible now.
            self._update_outage(now)
        self._out.notify(StateChanged())
        self.requests.resume(now)

    def on_confirmed(self, now: float) -> None:
        """Answer the requests that waited for a majority to confirm this leader."""
        self.group_handler.mark_leading(now)
        self.services.mark_leading(now)
        self.requests.on_confirmed(now)
        if self._token_handler is None:
            return
        for waiting in self._tails.confirmed(self._paxos.confirmed_round):
            self._send_tail(waiting.message, waiting.sender, now)
        if self._tails and self._paxos.heartbeat_round == self._paxos.confirmed_round:
            self._paxos.send_heartbeat(now)

    def record_unit_views(
        self, replica: ReplicaId, views: tuple[UnitView, ...], now: float
    ) -> None:
        """Record a follower's view of the storage units."""
        self._update_tracker(lambda: self.tracker.record_remote_views(replica, views, now), now)

    def unit_views(self, now: float) -> tuple[UnitView, ...]:
        """Return this replica's view of the storage units, to report to the leader."""
        return self.tracker.local_views(now)

    def is_dead(self, unit: Unit, now: float) -> bool:
        """Return True if this leader and a majority of replicas consider a unit dead."""
        paxos = self._paxos
        host_down = paxos.is_silent(unit.address.host, now, self._settings.host_dead_s)
        return self.tracker.is_dead(unit, now, self.state.replicas, paxos.id, host_down=host_down)

    def units_ahead(self) -> list[UnitId]:
        """Return the units that report an epoch which the applied state has not assigned."""
        return units_ahead(self.state, self.tracker)

    def may_found_cluster(self) -> bool:
        """Return True if some units have replied, none with a later epoch, and the rest are down.

        Rule `units-confirm-new-cluster`.
        """
        if ahead := self.units_ahead():
            self._paxos.alarm(f"units {ahead} know a later epoch: {LOST_OWN_STATE}")
            return False
        units = known_units(self.state)
        silent = [unit for unit in units if self.tracker.last_reply(unit) is None]
        return len(silent) < len(units) and all(map(self.tracker.is_missing, silent))

    @property
    def probe_overdue_since(self) -> float | None:
        """The earliest time from which a unit's probe reply is overdue; None if none is pending."""
        return self._prober.probe_overdue_since

    @property
    def _probes_every(self) -> int:
        return _IDLE_PROBE_EVERY if self._paxos.follows_idle_leader else 1

    # Timers.

    def _add_timers(self) -> None:
        timers = self.timers = Timers()
        self._paxos_timer = timers.add(self._tick_paxos, lambda: self._paxos.deadline)
        # Early, so that probes are sent with a heartbeat and an idle cluster wakes once for both.
        self._probes_timer = timers.add(
            self._probe, lambda: self._prober.deadline(every=self._probes_every), early=True
        )
        # Early, so that a window that could not be proposed is retried with each heartbeat.
        self._token_timer = timers.add(self._serve_waiting, self._token_deadline, early=True)
        self._locks_timer = timers.add(self._serve_locks)
        self._waiters_timer = timers.add(
            self._redirect_waiters, lambda: self._leader_waiters.deadline
        )

    def _tick_paxos(self, now: float) -> None:
        if self._paxos.leads and now >= self._paxos.heartbeat_sent_at + self._settings.probe_s:
            # Heartbeats and probes then have the same interval, and would never meet by themselves.
            self._prober.advance_round(now)
        self._paxos.tick(now)

    def new_stream_start(self) -> Offset:
        """See `HandlerContext`."""
        handler, closed_until = self._token_handler, self.state.closed_until
        if handler is None:
            return Offset(0)
        start = handler.named_until(closed_until)
        return start if start > closed_until else Offset(0)

    def paxos_changed(self) -> None:
        """Reschedule the Paxos timer, and the timers that depend on leadership or chosen values."""
        self._paxos_timer.move()
        self._probes_timer.move()
        self._token_timer.move()

    def _probes_changed(self) -> None:
        self._probes_timer.move()
        # A leader that waits for a unit sends its next heartbeat sooner.
        self._paxos_timer.move()

    def ages_at(self, now: float) -> OffsetAges:
        """Advance `ages` to the current time, and return it."""
        self.ages.advance(self.directory, self.recent_tail or self.state.closed_until, now)
        return self.ages

    def _probe(self, now: float) -> None:
        # This method runs with every heartbeat, at both the leader and its followers.
        self.ages_at(now)
        every = self._probes_every
        self._update_tracker(lambda: self._prober.tick(self.state, now, every=every), now)
        self._probes_changed()

    def _token_deadline(self) -> float | None:
        waiting = None if self._token_handler is None else self._token_handler.deadline
        return None if waiting is None or self._paused else waiting

    def _serve_waiting(self, now: float) -> None:
        if self._token_handler is not None and not self._paused:
            self._answer(self._token_handler.serve(now))
            self._reserve(now)

    def _redirect_waiters(self, until: float) -> None:
        for waiter in self._leader_waiters.take(until):
            self.not_leader(waiter.message.request, waiter.sender)

    # Messages from other replicas, and probe replies.

    def _on_paxos(self, message: PaxosMessage, sender: Address, now: float) -> None:
        self._paxos.handle(message, sender, now)
        if self._must_step_down:
            # The tasks of this term work with the layout that `LoseOffsets` has replaced.
            self._must_step_down = False
            self._paxos.step_down(now)
        self.paxos_changed()

    def _on_heartbeat(self, message: Heartbeat, sender: Address, now: float) -> None:
        self._on_paxos(message, sender, now)
        if not self._paxos.lacks_leader(now):
            self._redirect_waiters(math.inf)
            self._waiters_timer.move()
        # The leader probes now too, so the units wake once for both.
        self._probe(now)

    def _on_image_part(self, message: ImagePart, _sender: Address, now: float) -> None:
        self._paxos.catchup.on_image_part(message, now)
        self.paxos_changed()

    def _on_probed(self, message: Probed, sender: Address, now: float) -> None:
        is_later = generation_of(message.epoch) > generation_of(self.state.last_epoch)
        if is_later and message.incarnation in {u.incarnation for u in self.state.active.units}:
            # Rule `generation-fences`.
            alarm = Alarm(
                f"unit {message.unit} was fenced by a recovery that excludes this replica: "
                "if corfu recover replicas was interrupted, run it again"
            )
            self._out.notify(alarm)
            self._out.notify(ReplicaRemoved())
        if self.leads and is_from_later_layout(message, self.state):
            evidence = f"epoch {message.epoch} of unit {message.unit} at {sender}"
            self._out.notify(FolderOutdated(evidence))
            return
        newcomer = self._registration_prober.handle_reply(message, sender)
        if newcomer is None:
            self._update_tracker(lambda: self._prober.handle_reply(message, now), now)
            self._probes_changed()
        elif self._paxos.leads:
            self._paxos.propose(RegisterUnit(newcomer), lambda outcome: None, now)
            self.paxos_changed()

    def _update_tracker(self, update: Callable[[], None], now: float) -> None:
        change_count = self.tracker.change_count
        update()
        if self.tracker.change_count != change_count:
            self._update_outage(now)
            self._paxos.on_units_changed(now)
            self._out.notify(UnitsChanged())

    def _update_outage(self, now: float) -> None:
        if self._token_handler is None:
            return
        state = self.state
        unsealed = unsealed_units(state)
        self._token_handler.outage = find_outage(
            state.active,
            unclosed_chains(state, state.active),
            lambda unit: unit.id not in unsealed and self.is_dead(unit, now),
        )
        handler = self._token_handler
        skipped = () if self.outage.is_total else self.outage.chains
        self._skipped_from = {
            (handler.epoch, chain): self._skipped_from.get((handler.epoch, chain), handler.next)
            for chain in skipped
        }

    # Requests from clients, units and tools.

    def _on_get_features(self, message: GetFeatures, sender: Address, _now: float) -> None:
        if not self.leads:
            # A follower may not have applied the command that enables a feature.
            self.not_leader(message.request, sender)
            return
        features = 0 if self._relay_handler is None else FEATURE_RELAY | FEATURE_RELAY_IF
        if self.directory.is_enabled(ClusterFeature.RELEASE_0_7):
            features |= FEATURE_RELEASE_0_7
        self._out.send(sender, FeaturesAre(message.request, features), ordered=False)

    def _on_get_token_streams(self, message: GetTokenStreams, sender: Address, _now: float) -> None:
        # A grant never changes, so the reply is correct even if this replica no longer leads.
        handler, ranges = self._token_handler, tuple[TokenRange, ...]()
        if handler is not None and handler.epoch == message.epoch:
            ranges = handler.token_ranges(message.offset)
        reply = TokenStreamsAre(message.request, message.epoch, message.offset, ranges)
        self._out.send(sender, reply, ordered=False)

    def _on_get_token(
        self, message: GetToken | AnyRelayAppend, sender: Address, now: float
    ) -> None:
        handler = self._token_handler
        if handler is None:
            self._wait_for_leader(message, sender, now)
            return
        if not self.state.active.open_segment.chains and message.epoch == handler.epoch:
            short = self.state.active.min_replicas
            text = (
                f"no chain has {short} units: start units that are down again, or add spares "
                "(corfu-storage format, then start)"
            )
            self.reject(message.request, sender, Rejection.NO_CHAINS, text)
            return
        paused = self._paused
        if isinstance(message, GetToken):
            self._answer(handler.handle(message, sender, now, paused=paused))
        elif self._relay_handler is not None:
            self._answer(self._relay_handler.handle(message, sender, now, paused=paused))
        self._locks_timer.set(handler.locks.deadline)
        if not paused:
            self._token_timer.set(handler.deadline)
            self._reserve(now)

    def _on_lock_rows(self, message: LockRows, sender: Address, now: float) -> None:
        if self._token_handler is None:
            self.not_leader(message.request, sender)
        else:
            self._token_handler.locks.handle(message, sender, now)
            self._serve_locks(now)

    def _serve_locks(self, now: float) -> None:
        if (handler := self._token_handler) is not None:
            self._answer(handler.serve_locks(now, paused=self._paused))
            if not self._paused:
                self._token_timer.set(handler.deadline)
                self._reserve(now)
        self._locks_timer.set(None if handler is None else handler.locks.deadline)

    @property
    def _paused(self) -> bool:
        # Between the intent and the seals, tokens of this epoch would still be valid, but most
        # would be wasted. New requests therefore wait for the next epoch.
        return self.state.intent is not None or (
            self._token_handler is not None and self._token_handler.epoch != self.state.active.epoch
        )

    def _reserve(self, now: float, *, is_early: bool = False) -> None:
        handler = self._token_handler
        if handler is None:
            return
        with self._concurrently:
            is_due = handler.window_wanted(now, is_early=is_early) is not None
        if not (is_due and self.state.active.open_segment.chains):
            return
        if (until := handler.reserve(now, is_early=is_early)) is None:
            return
        epoch, ballot = handler.epoch, self._paxos.ballot

        def done(outcome: ApplyResult | None) -> None:
            if self._token_handler is handler:
                accepted = outcome is not None and outcome.accepted
                self._prober.announce_window(self.state)
                self._answer(handler.reserved(until if accepted else None, now))

        self._paxos.propose(ReserveOffsets(epoch, ballot, until), done, now)
        self.paxos_changed()

    def _on_get_tail(self, message: TailRequest, sender: Address, now: float) -> None:
        if isinstance(message, GetWriteMarks) and not is_within_limits(message):
            self.reject(message.request, sender, Rejection.MALFORMED, "tables or keys")
        elif self._token_handler is None:
            self._wait_for_leader(message, sender, now)
        elif isinstance(message, GetTail) and not message.linearizable:
            self._send_tail(message, sender, now)
        elif not self._tails.add(message, sender, self._paxos.heartbeat_round):
            self.reject(message.request, sender, Rejection.BUSY, "too many wait")
        elif self._paxos.heartbeat_round == self._paxos.confirmed_round:
            self._paxos.send_heartbeat(now)
            self.paxos_changed()

    def _send_tail(self, message: TailRequest, to: Address, now: float) -> None:
        handler = self._token_handler
        assert handler is not None
        fields = (
            message.request, handler.epoch, handler.next, self.log_start, self.state.closed_until,
            self._reports.p99_us(now), self._reports.lost_permille(),
        )  # fmt: skip
        if isinstance(message, GetTail):
            reply = TailIs(*fields)
        elif isinstance(message, GetTailHistory):
            past = (*self._closed_history.samples, *self._times.past_tails())
            ages = [(tail, max(0, int((now - at) * 1e6))) for at, tail in past]
            reply = TailHistoryIs(*fields, tuple(ages))
        else:
            marks = [table_marks(each, self.directory, handler.grants) for each in message.tables]
            reply = WriteMarksAre(*fields, tuple(marks))
        self._out.send(to, reply, ordered=False)

    def _on_get_holes(self, message: GetHoles, sender: Address, now: float) -> None:
        handler, closed = self._token_handler, self.state.closed_until
        if handler is None:
            self.not_leader(message.request, sender)
            return
        # Between an activation and the first grant, closed_until may pass the old handler's tail.
        samples = tuple(TailSample(*each) for each in self._times.samples(now))
        reply = HolesAre(message.request, handler.epoch, closed, max(handler.next, closed), samples)
        self._out.send(sender, reply, ordered=False)

    def _open_tokens(self, start: Offset, most: int) -> list[OpenGrant]:
        handler = self._token_handler
        return [] if handler is None else handler.grants.open_tokens(start, most)

    def _on_get_slow_clients(self, message: GetSlowClients, sender: Address, now: float) -> None:
        clients = self.slow_clients.slowest(self.directory, now)
        self._out.send(sender, SlowClientsAre(message.request, clients), ordered=False)

    def _on_register(self, message: Register, sender: Address, now: float) -> None:
        unit, state = message.unit, self.state
        listed = state.listed(unit)
        elsewhere = (
            listed is not None
            and not is_unspecified(unit.address)
            and self.locator.record_claim(unit, listed, sender, now)
        )
        reply = registered(message, state, elsewhere=elsewhere)
        known = reply.member or reply.left or unit in state.registered
        if not known and is_unspecified(unit.address) and not _on_one_machine(state):
            text = (
                f"nobody finds unit {unit.id} at {unit.address}: start it with "
                "--advertise HOST:PORT, where others reach it"
            )
            self.reject(message.request, sender, Rejection.MALFORMED, text)
            return
        self.tracker.record_registration(unit, now)
        self._out.send(sender, reply, ordered=False)
        if self._paxos.leads and not known:
            self._registration_prober.probe(unit, self.state, now)

    def _on_moved(self, message: Moved, _sender: Address, _now: float) -> None:
        known = find_replica(self.state, message.member.id)
        if known is not None and known.address != message.member.address:
            self._out.notify(ReplicaMoveReported(message.member))

    def _on_report_latency(self, message: ReportLatency, _sender: Address, now: float) -> None:
        self._median_latency.add(message.write_p50_us, now)

    def _on_query(self, message: _Query, sender: Address, now: float) -> None:
        self._out.send(sender, self._query_reply(message, now), ordered=False)

    def _query_reply(self, message: _Query, now: float) -> Message:
        """Return the reply to a query that any replica answers from its local state."""
        match message:
            case GetLayout(request, newer_than):
                leader = self._leader_address()
                return layout_is(
                    *(request, self.state, self.log_start, leader),
                    newer_than=newer_than,
                    is_withheld=withholds_layout(self.directory),
                )
            case GetStatus():
                return status_of(
                    message.request,
                    self._paxos,
                    self.directory,
                    self.tracker,
                    self.tail,
                    self.log_start,
                    now,
                    self.capacity.targets(self.state),
                )
            case GetFindings():
                return FindingsAre(message.request, self.findings(now))
            case GetHistory():
                return history_of(message.request, self.state)
            case GetTimes():
                return TimesAre(message.request, self.epoch_times.to_messages(now))
            case GetReasons():
                return ReasonsAre(message.request, self.epoch_times.reasons)
            case GetState() if self._paxos.divergence.has_diverged:
                # A new replica must not be formatted with this state.
                return NotLeader(message.request, self.state.active.epoch, None)
            case GetState():
                slot, state = self._paxos.catchup.offer(Slot(0), now)
                return StateIs(message.request, self.state.cluster, slot, state)

    def _on_reached_replicas(
        self, message: ReportReachedReplicas, _sender: Address, _now: float
    ) -> None:
        own, leader = self.identity.replica, self._leader_address()
        if leader is None or self._paxos.leader in message.replicas:
            return
        # The followers of an idle leader report no views, so it may not know of a missing unit.
        misses_unit = any(map(self.tracker.is_missing, attached_units(self.state.active)))
        if self.leads:
            self._out.notify(message)
        elif own in message.replicas and not misses_unit:
            self._out.send(leader, replace(message, replicas=(own,)), ordered=False)

    async def _on_transfer(self, message: Transfer) -> Message:
        if message.to not in {replica.id for replica in self.state.replicas}:
            raise RejectedError(f"replica {message.to} is no member")
        # Only this term can store the reply, without which a duplicate would hand over again.
        self.requests.after_reply(
            message, lambda: self._paxos.hand_over(message.to, self.requests.now)
        )
        return Transferring(message.request, self.state.active.epoch, message.to)

    def _on_get_wall_clock(self, message: GetWallClock, sender: Address, _now: float) -> None:
        self._out.notify(WallClockRequested(message, sender))

    def _on_keys(self, message: Message, sender: Address, _now: float) -> None:
        self._out.notify(KeysRequested(message, sender))

    def _send_log_bounds(self, message: Message, sender: Address, _now: float) -> None:
        state, handler = self.state, self._token_handler
        layout, tail = state.active, state.reserved_until
        if handler is not None and handler.epoch == layout.epoch:
            tail = handler.next
        chains = range(len(layout.open_segment.chains))
        granted = tuple(self._skipped_from.get((layout.epoch, chain), tail) for chain in chains)
        granted += tuple(at for r in self._ungranted if r.start >= state.closed_until for at in r)
        reply = LogBounds(message.request, self.leads, layout, state.trim_mark, state.lost, granted)
        self._out.send(sender, reply, ordered=False)

    def _on_declare_loss(self, message: DeclareLoss, sender: Address, now: float) -> None:
        def done(outcome: ApplyResult | None) -> None:
            if outcome is None:
                self.not_leader(message.request, sender)
            elif outcome.accepted:
                self._must_step_down = True
                self._send_log_bounds(message, sender, now)
            else:
                self.reject(message.request, sender, Rejection.MALFORMED, outcome.reason)

        self._paxos.propose(LoseOffsets(message.loss), done, now)
        self.paxos_changed()

    def _leader_address(self) -> Address | None:
        for replica in self.state.replicas:
            if replica.id == self._paxos.leader:
                return self._paxos.address_of(replica)
        return None

    def _wait_for_leader(self, message: LeaderRequest, sender: Address, now: float) -> None:
        """Redirect a request to the leader. During an election, hold it briefly first."""
        if not self._paxos.lacks_leader(now) or not self._leader_waiters.add(message, sender, now):
            self.not_leader(message.request, sender)
        self._waiters_timer.move()

    def not_leader(self, request: RequestId, to: Address) -> None:
        """Redirect a request to the leader, if one is known."""
        leader = self._paxos.leader
        # A leader that does not grant tokens yet is of no use to clients.
        address = self._leader_address() if leader != self._paxos.id else None
        self._out.send(to, NotLeader(request, self.state.active.epoch, address), ordered=False)

    def reject(self, request: RequestId, to: Address, reason: Rejection, text: str) -> None:
        """Reply that a request was not carried out, and why."""
        reply = Rejected(request, self.state.active.epoch, reason, text)
        self._out.send(to, reply, ordered=False)

    def _answer(self, answers: list[TokenReply]) -> None:
        for answer in answers:
            # A majority's durable votes chose the window, so a grant need not wait for this
            # replica's disk.
            self._out.send(answer.to, answer.message, ordered=False)


def _on_one_machine(state: ReplicaState) -> bool:
    """Return True if units are listed at 0.0.0.0, which works only on a single machine.

    Earlier releases could create such clusters, and they must keep working.
    """
    return any(is_unspecified(unit.address) for unit in state.active.units)
