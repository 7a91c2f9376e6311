"""Core of a storage unit: a synchronous state machine from messages and time to effects.

Writes, fills, reads and seals are processed one at a time, and every check is made when the request
is processed. A handler updates memory before the journal has committed the change. Replies that
depend on the change are marked as ordered, so the driver sends them after the commit.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from corfu.cluster.capacity import (
    FILE_BYTES_COUNTER,
    FULL_COUNTER,
    JOURNAL_ROOM_COUNTER,
    JOURNAL_USED_COUNTER,
    KEPT_SPACE_COUNTER,
)
from corfu.cluster.placement import location_counters
from corfu.core.effects import Effect, Notify, Persist, Send
from corfu.core.link_meter import LinkMeter
from corfu.core.scheduler import Scheduler, WorkKind, WorkLimits
from corfu.core.timers import Timers
from corfu.journal.planner import Journal
from corfu.messages import (
    FEATURE_FAN_OUT,
    FEATURE_PARTIAL,
    FEATURE_PREDECESSORS,
    ArchiveUsed,
    Copy,
    Deliver,
    Durable,
    Entries,
    FanOutWrite,
    FeaturesAre,
    Fill,
    Filled,
    FillList,
    FindEmpty,
    Forward,
    GenerationProbe,
    GenerationTrimTo,
    GetFeatures,
    GetKeyUses,
    GetLayout,
    GetLostEnd,
    GetRetained,
    GetTotals,
    Inspect,
    InspectHeaders,
    Install,
    LoadDictionary,
    Measure,
    Measured,
    MeasureLinks,
    Message,
    NotWritten,
    Offer,
    Ping,
    Pong,
    Probe,
    Read,
    ReadFiltered,
    ReadKeyed,
    ReadLast,
    ReadLastOfKeys,
    ReadPartial,
    ReadRun,
    Rebuild,
    RecoverUnit,
    Refused,
    Resolve,
    Scrub,
    Seal,
    SetKeyRules,
    TokenStreamsAre,
    TrimTo,
    UseArchive,
    Write,
    WrongEpoch,
)
from corfu.messages.overloads import PurgeJournal, named_request
from corfu.ports import DiskOperation
from corfu.types import OFFSET_MAX, Address, Incarnation, Offset

from .fast_path import UnitFastPath
from .handlers.context import UnitContext
from .handlers.control import ControlHandler, ControlRequest
from .handlers.copies import EntryCopier
from .handlers.empty_offsets import find_empty
from .handlers.fills import FillHandler
from .handlers.full_chain import FullChainReporter
from .handlers.head_decisions import HeadDecider
from .handlers.key_lookups import read_last_of_keys
from .handlers.last_match import read_last
from .handlers.layouts import send_layout
from .handlers.loads import ReadCached, RecordLoader
from .handlers.notices import NoticeHandler
from .handlers.predecessor_waits import PredecessorWaits
from .handlers.reads import FilteredReadHandler, ReadHandler
from .handlers.retained import report_lost_end, report_retained
from .handlers.token_queries import TokenQuerier
from .handlers.totals import report_totals
from .handlers.writes import WriteHandler
from .pings import SuccessorMonitor
from .repair.damage_repair import DamageRepairer
from .repair.rebuild import RebuildHandler
from .repair.recovery import RecoveryHandler
from .repair.resolve import ResolveHandler
from .repair.scrub import Scrubber
from .settings import UnitSettings
from .storage import memory
from .storage.index import PagedOutError, min_entry_bytes
from .storage.store import Store
from .storage.stream_index import PostingIndex

if TYPE_CHECKING:
    from corfu.fastpath._native import DiskThread, FastPathHandler

_STEP_PAUSE_S = 0.02
"""Pause between steps of reclaiming trimmed offsets or searching for gaps, for requests to run."""


_INDEX_WAITERS_MAX = 256
"""A message that needs a page of the offset index is dropped while this many jobs wait for one."""

_FOLLOWER_US = 30
"""Estimated cost of serving one woken Read in Python, without its entries."""

_CONCURRENT_TYPES = frozenset((Ping, Pong, MeasureLinks, GetFeatures, FindEmpty))
"""Messages that change nothing in the store, and need no consistent view of it."""

Handler = Callable[[Any, Address, float], list[Effect]]
"""Handler of one message type. Takes the message, its sender and the current time."""


class StorageUnit:
    """State machine of one storage unit, which dispatches messages to its handlers.

    It is built from the recovered store, and run by `corfu.runtime.driver`. The caller must
    periodically set `free_bytes` to the free space of the file system.
    """

    def __init__(
        self,
        store: Store,
        settings: UnitSettings,
        *,
        session: Incarnation,
        log: Callable[[str], None],
        native: ModuleType | None = None,
    ) -> None:
        """Start serving from `store`.

        Args:
            store: The recovered store.
            settings: Limits and intervals.
            session: 16 bytes that are unique to this process. They are part of the unit's own
                request ids and of its replies to probes, so that a seal can be valid for this
                process only.
            log: Logs one line for the operator.
            native: The Rust extension, which provides the fast path and its data structures.
        """
        scheduler = self._scheduler = Scheduler(
            WorkLimits(settings.turn_us, settings.queued_max, settings.loads_max)
        )
        loads = RecordLoader(store, scheduler)
        scheduler.run_job = loads.with_index
        index = self.stream_index = PostingIndex(store, settings, log, native)
        parts = native or memory
        self.concurrently = parts.ConcurrentSection()
        """The context in which the store is read without pausing the fast path."""
        reducer = parts.EntryReducer(settings.cache_bytes_max // 2)
        context = UnitContext(
            store.unit_state, store, index, scheduler, loads, settings, log, reducer
        )
        self._context = context
        self._store = store
        self._loads = loads
        self._session = session
        self.is_disk_hung: Callable[[], bool] = lambda: False
        """Returns True while probes get no reply, so that the unit counts as down."""
        timers = self.timers = Timers()
        self._copier = EntryCopier(store, loads, settings, session, timers)
        self._step_at: float | None = 0.0
        self._step_timer = timers.add(self._step, self._step_deadline, early=True)
        self._had_damage = bool(store.damage.offsets)
        """True if any offset was known to be damaged after the last event."""
        self._notices = NoticeHandler(
            context, self._copier, parts.Confirmations(), parts.EarlyNotices()
        )
        self._waits = PredecessorWaits(context, timers)
        self._writes = WriteHandler(context, self._notices, self._waits)
        self._fills = FillHandler(context, self._copier, self._notices, self._waits)
        self._decider = HeadDecider(store)
        self._reads = ReadHandler(context, parts.ParkedReads(), timers)
        self._tokens = TokenQuerier(context, self._copier.new_request, timers)
        self._filtered = FilteredReadHandler(context, parts.ParkedReads(), timers, self._tokens)
        self._fast_path = (
            None
            if native is None
            else UnitFastPath(
                native, context, self._notices, self._reads, self._filtered, session=session
            )
        )
        self._successor_monitor = SuccessorMonitor(
            store.unit_state, settings.ping_interval_s, self._copier.new_request, timers
        )
        self._link_meter = LinkMeter(
            store.unit_state.unit, store.unit_state.incarnation, self._copier.new_request, timers
        )
        self._full_chain = FullChainReporter(context, self._copier.new_request, timers)
        self._control = ControlHandler(
            context,
            session=session,
            on_seal=self._on_seal,
            on_install=self._on_install,
            silent=self._successor_monitor.silent,
        )
        self._resolves = ResolveHandler(context, self._control, self._copier)
        self._recovery = RecoveryHandler(context, self._control, session)
        self._rebuilds = RebuildHandler(context, self._copier)
        self._repairer = DamageRepairer(context, self._copier, timers)
        self._scrubber = Scrubber(context, timers)
        self._handlers = self._table()
        self._serving_followers = False
        """True while a step that serves woken Reads is queued."""
        self._commits_at_maintenance = -1
        self.idle = False
        """True if nothing was stored between the last two calls of `maintain`."""
        self.probed_at: float | None = None
        """Time of the last probe. Replicas probe the units of the layout and the spares."""
        self.kept_bytes_missing = 0
        self.disk_bytes = 0
        """Size of the file system, as last set by the caller."""

    @property
    def journal(self) -> Journal:
        """The journal that the driver commits."""
        return self._store.journal

    @property
    def session(self) -> Incarnation:
        """The 16 bytes that identify this process."""
        return self._session

    @property
    def store(self) -> Store:
        """The unit's entries and durable state."""
        return self._store

    @property
    def free_bytes(self) -> int:
        """Free space of the file system, as last set by the caller."""
        return self._context.free_bytes

    @free_bytes.setter
    def free_bytes(self, value: int) -> None:
        self._context.free_bytes = value

    @property
    def deadline(self) -> float | None:
        """Time at which `tick` is due, or None if no timer is set."""
        return self.timers.deadline

    @property
    def has_queued_work(self) -> bool:
        """True if work waits for its turn. Otherwise `work` only renews the budget."""
        return self._scheduler.has_queued_work

    @property
    def has_work(self) -> bool:
        """True if `work` must be called in a later turn of the event loop."""
        return self._scheduler.has_work

    @property
    def fast_handler(self) -> FastPathHandler | None:
        """The fast path's message handler, or None without the Rust extension."""
        return None if self._fast_path is None else self._fast_path.fast_handler

    def counts(self, now: float) -> dict[str, int]:
        """Return the unit's part of the reply to `GetCounts`: location, disk usage, read queues."""
        files = self.journal.file_count
        file_bytes = self._context.settings.journal_file_bytes
        # A full disk omits its last spare, so the leader refuses tokens before junk reaches it.
        room = self.journal.room(reserve=not self.journal.spare_pool.has_stopped_growing)
        return {
            **location_counters(self._context.settings.zone, self._context.settings.machine),
            "disk_bytes": self.disk_bytes,
            "disk_free_bytes": self.free_bytes,
            **({KEPT_SPACE_COUNTER: self.kept_bytes_missing} if self.kept_bytes_missing else {}),
            "journal_bytes": files * file_bytes,
            FILE_BYTES_COUNTER: file_bytes,
            JOURNAL_USED_COUNTER: (files - 1) * file_bytes + self.journal.tail.end,
            JOURNAL_ROOM_COUNTER: room,
            FULL_COUNTER: int(
                self.free_bytes < file_bytes and not self._store.has_room(0, reserve=False)
            ),
            **self.stream_index.counts(),
            "offset_index_memory_bytes": self._store.index.resident_bytes(),
            "offset_index_page_reads": self._store.pages.reads,
            "reads_queued": self._scheduler.queued,
            "read_wait_us": round(1e6 * self._scheduler.wait_s(now)),
            "reads_delayed": self._scheduler.reads_delayed,
            "reads_dropped": self._scheduler.reads_dropped,
        }

    def active_handler(self) -> FastPathHandler | None:
        """Return `fast_handler` if the fast path may handle messages now, otherwise None."""
        return None if self._fast_path is None else self._fast_path.active_handler()

    def commit_directly(
        self, descriptor: Callable[[str], int] | None, thread: DiskThread | None = None
    ) -> None:
        """Allow the fast path to start journal commits itself.

        Args:
            descriptor: Returns the descriptor of a journal file. If None, the caller executes the
                disk operations that `begun` returns.
            thread: Writes and syncs the commits. If None, data counts as durable once written.
        """
        if self._fast_path is not None:
            self._fast_path.commit_directly(descriptor, thread)

    def close_files(self) -> None:
        """Close the fast path's descriptors, since the process may outlive this stopped unit."""
        if self._fast_path is not None:
            self._fast_path.close_files()

    def read_directly(self, read_cached: ReadCached) -> None:
        """Allow the fast path to serve Reads from the page cache, without a `Fetch` effect."""
        self._loads.read_cached = read_cached

    def wait_for_rules(self, *, waits: bool) -> None:
        """Restrict the unit to probes, seals, pings and key messages, or lift the restriction.

        Rule `rules-come-first`: a leader needs only these to begin an epoch and send the key rules.
        """
        allowed = (Probe, Seal, UseArchive, Ping, Pong, SetKeyRules, GetKeyUses, GetRetained)
        # A recovery runs while there is no leader, and needs the cluster key.
        self._handlers = {
            kind: handler
            for kind, handler in self._table().items()
            if not waits or kind in allowed or kind in (GenerationProbe, RecoverUnit, ReadRun)
        }

    def take_commit_operations(self) -> tuple[DiskOperation, ...]:
        """Return the disk operations, if any, left to the caller by a fast-path commit."""
        return () if self._fast_path is None else self._fast_path.take_commit_operations()

    def after_fast_path(self, now: float) -> list[Effect]:
        """Wake the Reads that wait for entries which the fast path stored but did not send."""
        if self._fast_path is None or not self._fast_path.has_fresh:
            return []
        self._begin_event()
        return self._finish_event([], now)

    def handle(self, message: Message, sender: Address, now: float) -> list[Effect]:
        """Handle one message and return its effects."""
        # With twenty message types, comparing against each would take longer than handling it.
        handler = self._handlers.get(type(message))
        if handler is None:
            # A late reply, or a misdirected message.
            return []
        if type(message) in _CONCURRENT_TYPES:
            with self.concurrently:
                return handler(message, sender, now)
        if isinstance(message, Probe) and self._is_routine(message, sender):
            return self._handle_routine_probe(message, sender, now)
        self._begin_event()
        try:
            effects = handler(message, sender, now)
        except PagedOutError as error:
            # To the protocol, the network has delayed or lost the message.
            effects = []
            if self._loads.waiting_for_index < _INDEX_WAITERS_MAX:
                effects = self._loads.read_index(error, partial(handler, message, sender))
        return self._finish_event(effects, now)

    def _is_routine(self, probe: Probe, sender: Address) -> bool:
        """Return True if a probe is valid, and can only raise `closed_until` and the window end."""
        store = self._store
        return not (
            probe.trim_mark > store.unit_state.trim_mark
            or store.damage.offsets
            or store.damage.unknown
            or store.gaps.can_continue
            or self._decider.blockers
            or self._control.check_recipient(probe, sender)
            or self._control.generation_problem(probe)
        )

    def _handle_routine_probe(self, probe: Probe, sender: Address, now: float) -> list[Effect]:
        """Answer a probe without pausing the fast path: rule `probes-run-concurrently`."""
        with self.concurrently:
            if self._fast_path is not None and self._store.has_trim_room():
                self._fast_path.raise_marks(probe.closed_until, probe.window_end)
            return self._dispatch_control(probe, sender, now)

    def fetched(self, ticket: int, data: bytes | None, now: float) -> list[Effect]:
        """Handle the result of a `Fetch`; `data` is None if the read failed."""
        self._begin_event()
        return self._finish_event(self._loads.fetched(ticket, data, now), now)

    def work(self, now: float) -> list[Effect]:
        """Do as much queued bulk work as the budget of one turn allows."""
        self._begin_event()
        return self._finish_event(self._scheduler.run(now), now)

    def tick(self, now: float) -> list[Effect]:
        """Run the timers that are due."""
        # Pings alone do not pause the fast path.
        effects = self._successor_monitor.ping_if_due(now)
        if (deadline := self.timers.deadline) is None or deadline > now:
            return effects
        self._begin_event()
        return self._finish_event(effects + self.timers.run_due(now), now)

    def durable(self, now: float) -> list[Effect]:
        """Send the notices that waited for a commit. Must be called after each commit."""
        if self.idle and self._store.journal.commits_done != self._commits_at_maintenance:
            self._successor_monitor.set_idle(False)
        if self._fast_path is None and not self._notices.confirmations.waiting:
            # This is always the case if units forward only entries that they hold.
            return []
        self._begin_event()
        return self._finish_event(self._notices.due_messages(), now)

    def maintain(self, now: float) -> list[Effect]:
        """Process finished journal files and detect idleness. Call a few times per second."""
        store, journal = self._store, self._store.journal
        with self.concurrently:
            commits = journal.commits_done
            self.idle = not journal.dirty and commits == self._commits_at_maintenance
            has_work = self.idle or store.closed_due or store.files.has_finished_or_dead
        self._successor_monitor.set_idle(self.idle)
        self._commits_at_maintenance = commits
        if not (has_work or journal.spare_pool.replaces_recycled):
            return []
        self._begin_event()
        self._scrubber.purge.advance()
        store.files.drain_finished()
        store.release_dead()
        if store.closed_due:
            store.record_closed()
        if self.idle:
            # No append will carry the pending confirmations, so journal them on their own.
            store.record_confirmed()
        return self._finish_event([], now)

    def _step_deadline(self) -> float | None:
        return self._step_at if self._store.reclaiming or self._store.gaps.can_continue else None

    def _step(self, now: float) -> list[Effect]:
        """Run one step of reclaiming trimmed offsets and of searching for gaps."""
        if self._step_deadline() is None:
            return []
        self._step_at = None
        return self._loads.with_index(self._reclaim_and_search, now)

    def _reclaim_and_search(self, now: float) -> list[Effect]:
        if self._store.reclaiming:
            self._store.reclaim()
        try:
            self._store.gaps.search()
        except PagedOutError as error:
            # The search keeps its progress, so it needs only one page at a time.
            return self._loads.read_index(error, self._reclaim_and_search)
        self._step_at = now + _STEP_PAUSE_S
        self._step_timer.move()
        return []

    def _begin_event(self) -> None:
        """Apply the fast path's changes and the commits that finished since the last event."""
        if self._fast_path is not None:
            self._fast_path.catch_up()
        self._store.release_committed()

    def _finish_event(self, effects: list[Effect], now: float) -> list[Effect]:
        """Finish an event: resume waiting requests, and put a `Persist` first if it appended."""
        if self._decider.blockers:
            self._decider.resume()
        if self._store.arrived:
            effects += self._waits.resume_ready(now)
        damage = self._store.damage
        for line in damage.log_lines:
            self._context.log(line)
        damage.log_lines.clear()
        if self._filtered.parked.deadline is not None:
            self._filtered.wake()
        if self._store.fresh:
            self._reads.wake()
            self._store.fresh.clear()
        if self._reads.parked.has_woken or self._filtered.parked.has_woken:
            effects += self._schedule_followers(now)
        if damage.offsets or self._had_damage:
            self._had_damage = bool(damage.offsets)
            self._repairer.timer.move()
            # The search for gaps pauses while too many offsets are damaged.
            self._step_timer.move()
        if self._store.appended:
            self._store.appended = False
            return [Persist(), *effects]
        return effects

    def _schedule_followers(self, now: float) -> list[Effect]:
        """Serve the woken Reads now, as far as the budget allows, and the others in later turns."""
        if self._fast_path is not None and self._fast_path.is_waking:
            self._scheduler.has_work = True
        elif not (self._serving_followers or self._scheduler.is_disk_busy(WorkKind.FOLLOWERS)):
            self._serving_followers = True
            return self._scheduler.step(WorkKind.FOLLOWERS, self._serve_followers, now)
        return []

    def _serve_followers(self, now: float) -> list[Effect]:
        self._serving_followers = False
        reads, filtered = self._reads, self._filtered
        effects: list[Effect] = []
        # At least one, so that there is progress under any budget.
        while not self._scheduler.is_disk_busy(WorkKind.FOLLOWERS):
            self._scheduler.charge(_FOLLOWER_US)
            effects += filtered.serve_woken(now) + reads.serve_woken(now)
            woken = reads.parked.has_woken or filtered.parked.has_woken
            if not (woken and self._scheduler.may_start(WorkKind.FOLLOWERS)):
                break
        return effects

    def _on_seal(self, now: float) -> None:
        self._copier.cancel_all()
        self._waits.cancel_all()
        self._notices.on_seal()
        self._tokens.on_seal()
        self._reads.expire_below(OFFSET_MAX, now)
        self._filtered.expire_below(OFFSET_MAX, now)

    def _on_install(self, now: float) -> None:
        self._decider.on_install()
        self._successor_monitor.on_install(now)
        self._repairer.on_install()
        self._scrubber.on_install(now)

    def _table(self) -> dict[type[Message], Handler]:
        """Return the handler of each message type."""
        control = (Seal, Install, TrimTo, Probe, Resolve, GenerationProbe, GenerationTrimTo)
        replies = (Filled, NotWritten, WrongEpoch)
        offers: dict[type[Message], Handler] = {
            FanOutWrite: self._writes.write,
            Offer: self._writes.offer,
            Deliver: lambda message, _sender, now: self._writes.deliver(message, now),
        }
        return {
            **(offers if self._context.settings.offers else {}),
            GetFeatures: self._get_features,
            Write: self._writes.write,
            Forward: self._forward,
            Durable: lambda message, sender, _now: self._notices.handle_durable(message, sender),
            Read: self._reads.read,
            ReadFiltered: self._filtered.read,
            ReadKeyed: self._filtered.read,
            ReadPartial: self._filtered.read,
            LoadDictionary: self._filtered.load_dictionary,
            ReadLast: partial(read_last, self._context),
            ReadLastOfKeys: partial(read_last_of_keys, self._context),
            GetTotals: partial(report_totals, self._context),
            Fill: self._fills.submit,
            Measure: self._measure,
            GetLayout: partial(send_layout, self._context),
            UseArchive: self._use_archive,
            **dict.fromkeys(
                (SetKeyRules, GetKeyUses), lambda message, sender, _now: [Notify((message, sender))]
            ),
            FillList: self._fills.submit,
            Copy: self._reads.copy,
            Inspect: self._inspect,
            InspectHeaders: self._inspect,
            FindEmpty: partial(find_empty, self._context),
            Rebuild: self._rebuild,
            GetRetained: partial(report_retained, self._context, self._session),
            GetLostEnd: partial(report_lost_end, self._context),
            RecoverUnit: self._recovery.recover,
            ReadRun: self._read_run,
            **dict.fromkeys(control, self._handle_control),
            Scrub: self._scrub,
            PurgeJournal: self._handle_control,
            # Pings between units, and replies to this unit's own requests.
            Entries: self._copier.on_entries,
            TokenStreamsAre: self._tokens.on_reply,
            MeasureLinks: self._link_meter.measure,
            Ping: self._ping,
            Pong: self._pong,
            Refused: self._on_refused,
            **dict.fromkeys(replies, self._on_repair_reply),
        }

    def _forward(self, message: Forward, sender: Address, now: float) -> list[Effect]:
        effects = self._writes.forward(message, sender, now)
        if self._writes.is_disk_full:
            effects += self._full_chain.report_if_full(now)
        return effects

    def _inspect(self, message: Inspect, sender: Address, now: float) -> list[Effect]:
        def job(_: float) -> list[Effect]:
            return self._resolves.inspect(message, sender)

        return self._scheduler.submit(WorkKind.INSPECTION, message, sender, job, now)

    def _read_run(self, message: ReadRun, sender: Address, now: float) -> list[Effect]:
        def job(_: float) -> list[Effect]:
            return self._recovery.read(message, sender)

        return self._scheduler.submit(WorkKind.INSPECTION, message, sender, job, now)

    def _rebuild(self, message: Rebuild, sender: Address, now: float) -> list[Effect]:
        job = partial(self._handle_control, message, sender)
        return self._scheduler.submit(WorkKind.REPAIR, message, sender, job, now)

    def _measure(self, message: Measure, sender: Address, _now: float) -> list[Effect]:
        if message.chain >= message.chains:
            return []
        allowed = message.start + (message.chain - message.start) % message.chains
        offsets = range(min(allowed, message.end), message.end, message.chains)
        return [
            Send(sender, Measured(message.request, min_entry_bytes(self._store.index, offsets)))
        ]

    def _use_archive(self, message: UseArchive, sender: Address, _now: float) -> list[Effect]:
        unit_state = self._store.unit_state
        unit_state.uses_archive |= message.session == self._session
        used = ArchiveUsed(message.request, unit_state.unit, unit_state.incarnation)
        return [Send(sender, used, ordered=False)]

    def _get_features(self, message: GetFeatures, sender: Address, _now: float) -> list[Effect]:
        features = FEATURE_PARTIAL | FEATURE_PREDECESSORS
        if self._context.settings.offers:
            features |= FEATURE_FAN_OUT
        return [Send(sender, FeaturesAre(message.request, features), ordered=False)]

    def _ping(self, message: Ping, sender: Address, _now: float) -> list[Effect]:
        return [Send(sender, Pong(message.request, self._store.unit_state.unit), ordered=False)]

    def _pong(self, message: Pong, sender: Address, now: float) -> list[Effect]:
        self._successor_monitor.on_pong(message, sender, now)
        return self._link_meter.on_pong(message)

    def _on_refused(self, message: Refused, sender: Address, now: float) -> list[Effect]:
        self._repairer.on_reply(message.request)
        return self._full_chain.on_refused(message, sender, now)

    def _on_repair_reply(self, message: Message, _sender: Address, _now: float) -> list[Effect]:
        self._repairer.on_reply(message.request)
        return []

    def _scrub(self, message: Scrub, sender: Address, now: float) -> list[Effect]:
        request = named_request(message)
        assert isinstance(request, Scrub | PurgeJournal)
        return self._handle_control(request, sender, now)

    def _handle_control(self, message: ControlRequest, sender: Address, now: float) -> list[Effect]:
        misdirected = self._control.check_recipient(message, sender)
        if misdirected:
            return misdirected
        if (reason := self._control.generation_problem(message)) is not None:
            if not isinstance(message, Probe):
                return self._control.refuse(message, reason, sender)
            # The reply's epoch tells an old replica that it must stop.
            message = replace(message, trim_mark=0, closed_until=0, window_end=0)
        # The leader queries and settles damage repeatedly until none is reported. Advance the
        # search first, so that a reply between two steps does not suggest that all damage was
        # found.
        if self._store.gaps.can_continue:
            self._store.gaps.step()
            self._step_timer.move()
        effects: list[Effect] = []
        mark, own_mark = _trim_mark_in(message), self._store.unit_state.trim_mark
        # Followers of quiet streams first learn how far nothing has arrived for them. After the
        # trim they would be told that they have missed something.
        if mark > own_mark and self._filtered.expire_below(mark, now):
            effects += self._schedule_followers(now)
            if self._filtered.expire_below(mark, now):
                # Too many for one turn. Other requests are retransmitted, but a probe cannot wait.
                if not isinstance(message, Probe):
                    return effects
                message = replace(message, trim_mark=own_mark)
        return effects + self._loads.with_index(partial(self._run_control, message, sender), now)

    def _run_control(self, message: ControlRequest, sender: Address, now: float) -> list[Effect]:
        """Run a request, in its own event or in the one that has loaded its index pages."""
        try:
            return self._dispatch_control(message, sender, now)
        finally:
            # The request may have begun or finished reclaiming, or the search for gaps.
            self._step_timer.move()

    def _dispatch_control(
        self, message: ControlRequest, sender: Address, now: float
    ) -> list[Effect]:
        match message:
            case Probe():
                self.probed_at = now
                if self.is_disk_hung():
                    return []
                # Send pings now: the probe has woken this unit anyway, and its successor too.
                return [
                    *self._control.probe(message, sender, now),
                    *self._successor_monitor.ping_if_nearly_due(now),
                    *self._full_chain.report_if_full(now),
                ]
            case Seal():
                return self._control.seal(message, sender, now)
            case Install():
                self._decider.require_pages()
                return self._control.install(message, sender, now)
            case TrimTo():
                return self._control.trim(message, sender)
            case Resolve():
                return self._resolves.resolve(message, sender, now)
            case Rebuild():
                return self._rebuilds.rebuild(message, sender, now)
            case Scrub():
                return self._scrubber.scrub(message, sender, now)
            case PurgeJournal():
                return self._scrubber.purge_journal(message, sender)


def _trim_mark_in(message: ControlRequest) -> Offset:
    """Return the trim mark that a control request sets within an epoch, or 0 if it has none."""
    if isinstance(message, TrimTo):
        return message.mark
    return message.trim_mark if isinstance(message, Probe | Install | Rebuild) else Offset(0)
