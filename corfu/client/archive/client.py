"""Client of the archive: its state at the sequencer, the policies of streams, and the archivers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TypeVar

from msgspec.structs import replace

from corfu.archiver_connection import NO_ARCHIVER, ArchiverConnection, MakeQuery, no_archiver_text
from corfu.client.cluster import Cluster
from corfu.client.directory.client import DirectoryClient
from corfu.cluster.stopped_archivers import stopped_retired
from corfu.errors import ArchiveFileError, UnavailableError, UsageError
from corfu.formats.archive_results import ArchiveProblem, ArchiveResult, ArchiveUsage
from corfu.messages import (
    ARCHIVE_IS_OFF,
    ARCHIVE_TEXT_MAX,
    REQUIRED_COPIES_COUNTER,
    STATES_PER_MESSAGE_MAX,
    AbandonArchiveFile,
    AgesAre,
    AnnouncePurge,
    ArchiveConfig,
    ArchiveIs,
    ArchiverInfo,
    ArchiveRun,
    ArchiveStatus,
    ChooseArchiveCopies,
    CountsAre,
    CreateGatewayStream,
    DeclareWiped,
    Erasure,
    ErasureStatus,
    GetAges,
    GetArchive,
    GetArchiveUsage,
    GetCounts,
    GetPurge,
    GetStreamStates,
    Message,
    PurgeAnnounced,
    PurgeIs,
    ReportPurge,
    Retention,
    RunArchive,
    SetArchive,
    SetGatewayPolicy,
    SetStreamPolicy,
    SetTopicPolicies,
    StreamChange,
    StreamState,
    StreamStatesAre,
    TopicPolicy,
)
from corfu.messages.overloads import (
    ActivateArchiveAsAdmin,
    ActivateArchiveAsGateway,
    EraseKeys,
    EvictOffsets,
    GetArchiveMembers,
    GetErasures,
    GetIdleArchive,
    SetIdleArchive,
)
from corfu.ports import DeniedError, UnansweredError
from corfu.refusals import ArchiveOffError
from corfu.types import Address, Offset, RequestId, StreamId, UnitId

_SURVEY_S = 0.3
"""Time for a replica to say whether the archive is on."""

_SILENT_S = 10.0
"""How long a survey that no replica has answered stays valid."""

_QUERY_BUDGET_S, _QUERY_BUDGET_S_MAX = 1.0, 16.0
"""Time for an archiver to begin its reply. It doubles each round, since a store may be slow."""

_FIRST_BUDGET_S_MAX, _BUDGET_DECAY = 4.0, 0.9
"""After slow replies, the first round waits longer, because each round starts another download."""

_POLL_S = 0.1

_HEARTBEAT_WAIT_S = 2.5
"""A new leader has heard from every archiver after this time."""

_Result = TypeVar("_Result", bound=ArchiveResult)


def _query_error(problem: ArchiveProblem, doing: str) -> UnavailableError:
    if problem.file:
        return ArchiveFileError(problem.file, f"{doing}: {problem.text}")
    return UnavailableError(f"{doing}: no answer in time: {problem.text}")


class ArchiveClient:
    """Sends requests about the archive. Every call may raise UnavailableError and UsageError.

    Attributes:
        archivers: The live archivers, as of the last report of the leader.
        connection: Sends a query to one particular archiver.
    """

    def __init__(self, cluster: Cluster, directory: DirectoryClient) -> None:
        settings = cluster.settings
        self._cluster = cluster
        self._directory = directory
        self._endpoint = cluster.endpoint
        self.archivers: tuple[ArchiverInfo, ...] = ()
        burst_bytes_max = min(settings.read_bytes, settings.ahead_bytes // 2)
        self.connection = ArchiverConnection(cluster.endpoint, burst_bytes_max, settings.part_gap_s)
        self._preferred: Address | None = None
        self._first_budget_s = _QUERY_BUDGET_S
        self._is_on = self._was_idle = False
        self._asking_idle = asyncio.Lock()
        self._idle_asked_in: int | None = None
        self._epoch = self._off_in_epoch = 0
        self._silent = 0, 0.0
        """The epoch in which no replica has answered a survey, and until when that is valid."""

    @property
    def cluster(self) -> Cluster:
        """The connection to the cluster."""
        return self._cluster

    @property
    def directory(self) -> DirectoryClient:
        """The client of the cluster's directory."""
        return self._directory

    # The archive's state.

    async def is_on(self, *, fresh: bool = True) -> bool:
        """Return True if the archive is on. This needs no leader.

        Turning the archive on starts a new epoch. Unless `fresh`, the answer is therefore cached
        until this client learns of one.
        """
        self._is_on |= self._cluster.archived_until > 0
        epoch, now = self._cluster.layout.epoch, self._endpoint.now()
        is_cached = (not fresh and epoch == self._off_in_epoch) or (epoch, now) < self._silent
        if not (self._is_on or is_cached):
            if await self._survey():
                self._off_in_epoch = epoch
            else:
                self._silent = epoch, now + _SILENT_S
        return self._is_on

    async def _survey(self) -> bool:
        """Ask all replicas whether the archive is on. Return False if none has replied."""
        cluster, replied, has_leader = self._cluster, 0, False
        asks = [
            asyncio.ensure_future(self._ask_replica(e.address)) for e in cluster.layout.replicas
        ]
        try:
            for ask in asyncio.as_completed(asks):
                if (reply := await ask) is not None:
                    replied, has_leader = replied + 1, has_leader or reply.leads
                    self._is_on |= reply.status is not None
                    # The leader is the first to apply a change.
                    if self._is_on or (has_leader and 2 * replied > len(asks)):
                        break
        finally:
            for task in asks:
                task.cancel()
        return replied > 0

    async def _ask_replica(self, replica: Address) -> ArchiveIs | None:
        with suppress(UnansweredError):
            message = GetArchive(self._endpoint.new_request(), False)
            reply = await self._endpoint.ask(replica, message, _SURVEY_S)
            return reply if isinstance(reply, ArchiveIs) else None
        return None

    async def report(self, deadline: float, group: str = "") -> ArchiveIs:
        """Return the archive's current state, and the live archivers."""
        message = GetArchive(self._endpoint.new_request(), True, group)
        return await self.expect_report(message, deadline, "get the archive's state")

    async def report_members(self, deadline: float) -> ArchiveIs:
        """Like `report`, but the reply also has the membership of the archivers."""
        return await self._report_as(GetArchiveMembers, deadline)

    async def report_erasures(self, deadline: float) -> ArchiveIs:
        """Like `report`, but the status also has the erasures."""
        return await self._report_as(GetErasures, deadline)

    async def _report_as(
        self, kind: type[GetArchiveMembers | GetErasures | GetIdleArchive], deadline: float
    ) -> ArchiveIs:
        message = kind(self._endpoint.new_request())
        return await self.expect_report(message, deadline, "get the archive's state")

    async def expect_report(self, message: Message, deadline: float, doing: str) -> ArchiveIs:
        """Send the leader a request whose reply is an `ArchiveIs`, and learn from that."""
        reply = await self._directory.expect(ArchiveIs, message, deadline, doing)
        self.archivers = reply.archivers
        self._epoch = reply.epoch
        if (status := reply.status) is not None and status.config.is_idle:
            self._was_idle = True
        elif status is not None:
            cluster, self._is_on = self._cluster, True
            cluster.trim_mark = max(cluster.trim_mark, status.log_start)
            self.prefer_archive_below(status.trim_mark)
        return reply

    async def status(self, deadline: float) -> ArchiveStatus:
        """Return the archive's current state. Raises UsageError if the archive is off."""
        if not await self.is_on():
            is_silent = (self._cluster.layout.epoch, self._endpoint.now()) < self._silent
            # Silent replicas prove nothing, so ask again once the cluster is known to be there.
            await self._cluster.confirmed_tail(deadline)
            if is_silent:
                await self._survey()
            if not self._is_on:
                raise ArchiveOffError(ARCHIVE_IS_OFF)
        if (status := (await self.report(deadline)).status) is None:
            raise ArchiveOffError(ARCHIVE_IS_OFF)
        return status

    async def idle_status(self, deadline: float) -> ArchiveStatus | None:
        """Return the state that an idle archive would begin with; None if it is on or off."""
        if self._is_on:
            return None
        status = (await self._report_as(GetIdleArchive, deadline)).status
        return None if self._is_on else status

    async def is_idle(self) -> bool:
        """Return True if the archive is off, and the leader turns it on when it is needed."""
        deadline = self._endpoint.now() + self._cluster.settings.timeout_s
        return await self.idle_status(deadline) is not None

    async def has_policies(self, *, fresh: bool = True) -> bool:
        """Return True if the archive is on or idle, so that gateways must store their policies.

        Only a new cluster becomes idle, so that is asked once per epoch. See `is_on` for `fresh`.
        """
        if self._was_idle or await self.is_on(fresh=fresh):
            return True
        async with self._asking_idle:
            if self._idle_asked_in != (epoch := self._cluster.layout.epoch):
                await self.is_idle()
                self._idle_asked_in = epoch
        return self._was_idle or self._is_on

    async def planned_status(self, deadline: float) -> ArchiveStatus:
        """Like `status`, but also for an idle archive that has an archiver. It stays idle."""
        wait_until = min(deadline - 1.0, self._endpoint.now() + _HEARTBEAT_WAIT_S)
        while (status := await self.idle_status(deadline)) is not None:
            if self.archivers:
                return status
            # In the first epoch there was no failover, so the leader knows all archivers.
            if self._endpoint.now() >= wait_until or self._epoch <= 1:
                raise UsageError(self.no_archiver_text(status))
            await self._endpoint.sleep(_POLL_S)
        return await self.status(deadline)

    def no_archiver_text(self, status: ArchiveStatus) -> str:
        """Return the refusal of an idle archive without an archiver."""
        replicas = (each.address for each in self._cluster.layout.replicas)
        return no_archiver_text(replicas, has_keys=bool(status.keys_revision))

    async def activate(self, deadline: float, *, as_admin: bool = True) -> ArchiveStatus:
        """Like `status`, but first turn an idle archive on. Gateways need only their mark."""
        if await self.idle_status(deadline) is not None:
            kind = ActivateArchiveAsAdmin if as_admin else ActivateArchiveAsGateway
            message = kind(self._endpoint.new_request())
            await self._directory.ask(message, deadline, "activate the archive", 5.0)
            self._is_on = True
        return await self.status(deadline)

    async def learn_layout(self, deadline: float) -> None:
        """Return once this client has the leader's layout. Raises UnavailableError."""
        cluster, epoch = self._cluster, (await self.report(deadline)).epoch
        while cluster.layout.epoch < epoch:
            if self._endpoint.now() >= deadline:
                raise UnavailableError(f"no replica has sent the layout of epoch {epoch}")
            if not await cluster.refresh():
                await self._endpoint.sleep(cluster.backoff().next_s())

    async def configure(self, config: ArchiveConfig, deadline: float) -> ArchiveIs:
        """Turn the archive on, or change its settings. `config` needs the next revision.

        An idle `config` changes the settings of an idle archive, which stays idle.
        """
        kind = SetIdleArchive if config.is_idle else SetArchive
        message = kind(self._endpoint.new_request(), config)
        await self._directory.expect(ArchiveIs, message, deadline, "configure the archive", 5.0)
        return await self.report(deadline)

    async def required_copies(self, deadline: float) -> int:
        """Return the leader's `REQUIRED_COPIES_COUNTER`."""
        return await self.leader_counter(REQUIRED_COPIES_COUNTER, deadline)

    async def leader_counter(self, name: str, deadline: float) -> int:
        """Return a counter of the leader; 0 if it reports none of this name."""
        # Every replica reports its counters, so first find the leader.
        await self.report(deadline)
        message = GetCounts(self._endpoint.new_request())
        reply = await self._directory.expect(CountsAre, message, deadline, "get the counters")
        return sum(each.value for each in reply.counts if each.name == name)

    async def choose_copies(self, copies: int, deadline: float) -> None:
        """Accept this number of copies."""
        if await self.required_copies(deadline) != copies:
            message = ChooseArchiveCopies(self._endpoint.new_request(), copies)
            await self.expect_report(message, deadline, "choose the archive's copies")

    async def declare_wiped(
        self, units: Sequence[UnitId], archivers: Sequence[Address], deadline: float
    ) -> None:
        """Have the cluster remember wiped servers."""
        message = DeclareWiped(self._endpoint.new_request(), tuple(units), tuple(archivers))
        await self.expect_report(message, deadline, "declare servers wiped")

    async def request_run(
        self, deadline: float, *, purges: bool = False, stream: StreamId | None = None
    ) -> ArchiveRun:
        """Ask the worker for an `ArchiveRun` up to the tail. It is done at that `finished_run`."""
        status = await self.activate(deadline)
        tail = (await self._cluster.confirmed_tail(deadline)).tail
        run = ArchiveRun(status.run.number + 1, tail, purges, stream)
        await self.expect_report(RunArchive(self._endpoint.new_request(), run), deadline, "run")
        return run

    async def request_eviction(self, until: Offset, deadline: float) -> None:
        """Ask the present leader to have the offsets below `until` archived and evicted."""
        message = EvictOffsets(self._endpoint.new_request(), until)
        await self.expect_report(message, deadline, "request an eviction")

    async def erasures(self, deadline: float) -> ErasureStatus:
        """Return the state of the erasures."""
        status = (await self.report_erasures(deadline)).status
        return status.erasures[0] if status and status.erasures else ErasureStatus()

    async def has_erasure_list(self, deadline: float) -> bool:
        """Return True if the cluster lists its erasures, and records their purges."""
        return await self._directory.is_upgraded(deadline)

    async def purge_status(self, deadline: float) -> PurgeIs | None:
        """Return which erasures are purged; None unless the cluster records that."""
        if not await self.has_erasure_list(deadline):
            return None
        message = GetPurge(self._endpoint.new_request())
        return await self._directory.expect(PurgeIs, message, deadline, "get the purge's state")

    async def report_purge(self, before: PurgeIs | None, problem: str, deadline: float) -> None:
        """Record the result of a purge, given the `purge_status` at its beginning."""
        if before is not None and before.purged < before.finished:
            request, text = self._endpoint.new_request(), problem[:ARCHIVE_TEXT_MAX]
            message = ReportPurge(request, before.finished, before.later_ms, text)
            await self.expect_report(message, deadline, "record the purge")

    async def announce_purge(self, deadline: float) -> float:
        """Send an `AnnouncePurge`. Return the seconds until all earlier leases have ended."""
        message = AnnouncePurge(self._endpoint.new_request())
        reply = await self._directory.expect(PurgeAnnounced, message, deadline, "announce a purge")
        return reply.wait_ms / 1e3

    async def removed_archivers(self, deadline: float) -> list[Address]:
        """Return the stopped archivers that are permanently gone. Purges skip them."""
        # Members are read first, so that one that leaves the placement meanwhile is not missed.
        reply = await self.report_members(deadline)
        retired = stopped_retired(reply.members.placement, reply.archivers)
        status = (await self.report_erasures(deadline)).status
        items = status.erasures[1:] if status else ()
        departed = (address for each in items for address in each.departed_archivers)
        return list(dict.fromkeys((*departed, *retired)))

    async def add_erasures(self, erasures: tuple[Erasure, ...], deadline: float) -> None:
        """Store erasures, which the worker then carries out."""
        message = EraseKeys(self._endpoint.new_request(), erasures)
        try:
            await self.expect_report(message, deadline, "erase a key")
        except UnavailableError as error:
            raise UnavailableError(str(error), "unknown") from error

    async def abandon(self, name: str, deadline: float) -> None:
        """Declare the records of an archive file lost."""
        message = AbandonArchiveFile(self._endpoint.new_request(), name)
        await self.expect_report(message, deadline, f"abandon {name}")

    async def wait_for(self, is_done: Callable[[ArchiveStatus], bool], deadline: float) -> bool:
        """Poll the archive's state until `is_done`. Return False if the deadline passes first."""
        while not is_done(await self.status(max(deadline, self._endpoint.now() + 1.0))):
            if self._endpoint.now() >= deadline:
                return False
            await self._endpoint.sleep(_POLL_S)
        return True

    async def ages(self, deadline: float) -> AgesAre:
        """Return the age of the log's offsets, and the log's retention."""
        message = GetAges(self._endpoint.new_request())
        return await self._directory.expect(AgesAre, message, deadline, "get the log's age")

    # The policies of streams.

    async def state_of(self, stream: StreamId, deadline: float) -> StreamState:
        """Return the current state of one stream."""
        return (await self.states_of([stream], deadline))[0]

    async def states_of(self, streams: Sequence[StreamId], deadline: float) -> list[StreamState]:
        """Return the current states of some streams."""
        states: list[StreamState] = []
        for at in range(0, len(streams), STATES_PER_MESSAGE_MAX):
            part = tuple(streams[at : at + STATES_PER_MESSAGE_MAX])
            message = GetStreamStates(self._endpoint.new_request(), 0, part)
            states += (await self._states(message, deadline, "get a stream's policy")).states
        return states

    async def states(self, deadline: float, after: int = 0) -> tuple[list[StreamState], int]:
        """Return the states that changed after a revision, and the revision that they reach."""
        found: list[StreamState] = []
        while True:
            message = GetStreamStates(self._endpoint.new_request(), after)
            reply = await self._states(message, deadline, "list the policies of streams")
            found += reply.states
            if len(reply.states) < STATES_PER_MESSAGE_MAX:
                return list({each.stream: each for each in found}.values()), reply.revision
            after = reply.states[-1].revision

    async def create_gateway_stream(self, name: str, deadline: float) -> None:
        """Create a stream with `PolicyOwner.GATEWAY`, unless it exists or does not fit."""
        message = CreateGatewayStream(self._endpoint.new_request(), name)
        await self._states(message, deadline, "create a stream")

    async def change_stream(
        self, change: StreamChange, deadline: float, *, as_admin: bool = True
    ) -> StreamState:
        """Apply an admin's or a gateway's change, and return the stream's new state."""
        if change.policy.expiry_s and not await self._directory.is_upgraded(deadline):
            raise UsageError(
                "rows cannot expire in this cluster: first run corfu sequencer upgrade"
            )
        kind = SetStreamPolicy if as_admin else SetGatewayPolicy
        message = kind(self._endpoint.new_request(), change)
        try:
            return (await self._states(message, deadline, "change a stream")).states[0]
        except UnavailableError as error:
            raise UnavailableError(str(error), "unknown") from error

    async def set_topic_policies(
        self, topics: Sequence[TopicPolicy], deadline: float
    ) -> list[StreamState]:
        """Store the policies of Kafka topics, and return the resulting states."""
        states: list[StreamState] = []
        for at in range(0, len(topics), STATES_PER_MESSAGE_MAX):
            part = tuple(topics[at : at + STATES_PER_MESSAGE_MAX])
            message = SetTopicPolicies(self._endpoint.new_request(), part)
            states += (await self._states(message, deadline, "store topic policies")).states
        return states

    async def _states(self, message: Message, deadline: float, doing: str) -> StreamStatesAre:
        return await self._directory.expect(StreamStatesAre, message, deadline, doing)

    # Queries to archivers.

    async def usage(
        self, deadline: float, trial: StreamState | None = None, retention: Retention | None = None
    ) -> ArchiveUsage:
        """Return the size of each stream, and what a trial state or retention would delete."""

        def make(request: RequestId, burst_bytes: int) -> GetArchiveUsage:
            return GetArchiveUsage(request, burst_bytes, trial, retention)

        return await self.expect(ArchiveUsage, make, deadline, "measure the archive")

    async def check_store(self, archiver: Address, url: str, budget_s: float) -> str | None:
        """Return why an archiver cannot use the store at `url`; None if it can."""
        return await self.connection.check_store(archiver, url, budget_s)

    async def expect(
        self, kind: type[_Result], make: MakeQuery, deadline: float, doing: str
    ) -> _Result:
        """Like `query`, for a query that has only one kind of result."""
        result = await self.query(make, deadline, doing)
        if not isinstance(result, kind):
            raise UnavailableError(f"{doing}: an archiver answered {type(result).__name__}")
        return result

    async def query(
        self, make: MakeQuery, deadline: float, doing: str, *, waits_for_files: bool = True
    ) -> ArchiveResult:
        """Return the first result of any archiver that is not an `ArchiveProblem`.

        Raises:
            ArchiveFileError: Until the deadline, no archiver had an intact copy of a file. Unless
                `waits_for_files`, it is raised as soon as each live archiver has reported that.
            UnavailableError: There was no result for another reason.
        """
        backoff, budget_s = self._cluster.backoff(), self._first_budget_s
        problem = none_asked = ArchiveProblem(NO_ARCHIVER)
        has_report = False
        while True:
            lacking = set()
            for address in self._in_order_of_preference():
                if (left_s := deadline - self._endpoint.now()) <= 0:
                    break
                result = await self._query_one(address, make, min(budget_s, left_s))
                if not isinstance(result, ArchiveProblem):
                    self._preferred = address
                    return result
                if result.file:
                    lacking.add(address)
                # A damaged file is the more useful of two reasons.
                problem = result if result.file or not problem.file else problem
            if self.archivers or problem is not none_asked:
                budget_s = min(2 * budget_s, _QUERY_BUDGET_S_MAX)
                await self._endpoint.sleep(backoff.next_s())
            if self._endpoint.now() >= deadline:
                raise _query_error(problem, doing)
            try:
                await self.report(max(deadline, self._endpoint.now() + 1.0))
            except UnavailableError:
                if problem is none_asked and not has_report:
                    raise
                # The last request may have had only a second, so the leader is not the cause.
                continue
            has_report = True
            if not self.archivers:
                await self._endpoint.sleep(backoff.next_s())
            elif not waits_for_files and all(each.address in lacking for each in self.archivers):
                raise _query_error(problem, doing)

    def _in_order_of_preference(self) -> list[Address]:
        """Return the archivers in random order, except that the last one to answer is first."""
        addresses = [each.address for each in self.archivers]
        self._cluster.rng.shuffle(addresses)
        return sorted(addresses, key=lambda address: address != self._preferred)

    async def _query_one(self, to: Address, make: MakeQuery, budget_s: float) -> ArchiveResult:
        began = self._endpoint.now()
        try:
            result = await self.connection.query(to, make, budget_s)
        except UnansweredError as error:
            if isinstance(error, DeniedError):
                return ArchiveProblem(str(error))
            return ArchiveProblem(f"the archiver at {to} did not answer")
        if isinstance(result, ArchiveProblem):
            return replace(result, text=f"the archiver at {to} reports: {result.text}")
        recent_s = max(4 * (self._endpoint.now() - began), _BUDGET_DECAY * self._first_budget_s)
        self._first_budget_s = min(max(recent_s, _QUERY_BUDGET_S), _FIRST_BUDGET_S_MAX)
        return result

    def prefer_archive_below(self, offset: Offset) -> None:
        """Stop reading the archived offsets below `offset` from the units."""
        self._cluster.archived_until = max(self._cluster.archived_until, offset)

    @contextmanager
    def restoring_preference(self) -> Iterator[None]:
        """Undo the calls of `prefer_archive_below` when a block ends."""
        before = self._cluster.archived_until
        try:
            yield
        finally:
            self._cluster.archived_until = before

    def is_topic(self, stream: StreamId) -> bool:
        """Return True if a stream, whose id was looked up, is that of a Kafka topic."""
        return self._directory.names.get(stream) in self._directory.shapes

    def may_have(self, offset: Offset) -> bool:
        """Return True if an offset must be read from the archive, and not from the units."""
        return offset < self._cluster.archived_until
