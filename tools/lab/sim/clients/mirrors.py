"""Mirrors between the simulated cluster and a second one, their promotion, and their checks."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections import deque
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from corfu.client.log_client import LogClient
from corfu.errors import AppendError, LostError, MissedTombstoneError, UnavailableError, UsageError
from corfu.formats.due_times import due_time
from corfu.gateway.core.tasks import run_until_first
from corfu.messages import QUEUE_GROUP_SUFFIX
from corfu.stream_records import StreamRecord
from corfu.tools.lab.history.operations import Commit, Put
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.checks.watchdog import report_done
from corfu.tools.lab.sim.fault.client_processes import (
    ClientProcesses,
    connect,
    repeat_on_error,
    until_available,
)
from corfu.tools.lab.sim.fault.nemesis import Nemesis
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World
from corfu.tools.lab.workload.recorded_transactions import TransactionRecorder
from corfu.tools.lab.workload.recorder import Recorder
from corfu.tools.mirror.copier import Mirror
from corfu.tools.mirror.promoted import PromotedGroup
from corfu.tools.mirror.promotion import Promotion
from corfu.tools.mirror.state import (
    STATE_KEY,
    MirrorSpec,
    MirrorState,
    MirrorStoppedError,
    decode_groups,
    decode_state,
    state_table,
)
from corfu.transactional.transactions import Transaction
from corfu.types import Offset, Position, SyncMode

from .queues import DEAD, JOBS, QUEUE, QueueWorkload
from .transactions import (
    AUDIT,
    GROUP,
    GUARDED,
    INPUTS,
    OUTPUTS,
    TABLES,
    TIMEOUT_S,
    records_of,
    wait_for_outputs,
)

RULES = {
    "prefix": "a mirror's streams and tables are those of its source, up to the end of an entry",
    "cursors": "a group's copied cursors pass only inputs whose outputs were copied",
    "fenced": "a mirror copies nothing after its promotion",
    "promotion-skips": "a promoted target continues above every offset of its source",
    "idle": "opposite mirrors stop appending when their clients do, and copy no copies",
    "failover": "a promoted queue delivers each unfinished job when it is due, and no job that was "
    "finished before its mirror last started and caught up",
}

_STREAMS = (AUDIT, INPUTS, OUTPUTS, GUARDED)
_LOCAL_OUTPUTS = "local-outputs"
_TARGET_FAULTS = ("kill", "pause", "leader_blink", "crash_in_send", "isolate", "weather")
"""None of these loses an offset, after which the target would refuse to load a mirror's table."""

_GROUPS_S, _POLL_S = 0.3, 0.2
_IDLE_S, _IDLE_WAIT_S_MAX = 2.0, 20.0


class _Peer(World):
    """A small second cluster, which shares the first one's event loop and reports to it."""

    def __init__(self, first: World) -> None:
        self._first = first
        options = replace(
            first.options, replicas=1, chains=1, units_per_chain=1, spares=0, machines=0, zones=0,
            archivers=0, gateways=0, pulsar_gateways=0, goals=(), keys="off",
            sync=SyncMode.ALWAYS, kinds=_TARGET_FAULTS,
            fault_gap_s=max(1.0, first.options.fault_gap_s), only_faults=None,
            first_offset=0, partial_kinds=(),
        )  # fmt: skip
        # The seed determines the cluster id, and a run may have several peers.
        super().__init__(-len(first.clusters) - first.seed, options, first.loop)
        assert self.cluster not in first.clusters
        first.clusters[self.cluster] = self

    def note(self, *parts: str) -> None:
        self._first.note("peer", *parts)

    def count(self, kind: str) -> None:
        self._first.count(f"peer {kind}")

    def fail(self, error: BaseException) -> None:
        self._first.fail(error)

    def check(self) -> None:
        self._first.check()


class _Route(NamedTuple):
    """A mirror's name, clusters and spec."""

    name: str
    source: World
    target: World
    spec: MirrorSpec


def _new_mirror(world: World, name: str, source: LogClient, target: LogClient) -> Mirror:
    warn = partial(world.note, f"mirror {name}")
    return Mirror(name, source, target, warn=warn, groups_s=_GROUPS_S)


async def _run_promotion(
    peer: World, name: str, at: float, *, waits_for_group: bool = True
) -> tuple[MirrorState, PromotedGroup]:
    """Promote a mirror of one group, not before the time `at`, and retry through outages."""
    await asyncio.sleep(max(0.0, at - peer.loop.now))
    async with await connect(peer) as log:
        table = state_table(log, name)
        while waits_for_group and not decode_groups(await until_available(table.items)):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        state, (group,) = await repeat_on_error(
            lambda: Promotion(log, name, accepts_gap=True).run(), AppendError, UnavailableError
        )
    return state, group


async def _check_skip(source: LogClient, target: LogClient) -> None:
    """After a promotion, the target must be beyond its source, although that has gone on."""
    if await until_available(lambda: target.directory.is_upgraded(target.internals.deadline(None))):
        old, new = await until_available(source.tail), await until_available(target.tail)
        if new <= old:
            raise RuleBroken(f"promotion-skips: the target is at {new}, and its source at {old}")


class MirrorWorkload:
    """Mirrors everything that `TransactionWorkload` writes, and promotes the copy.

    A standby is promoted while the faults go on. The source continues, because a promotion does not
    use it. Two-way mirrors must first catch up and become idle.
    """

    def __init__(self, world: World) -> None:
        self._world, self._peer = world, _Peer(world)
        self._rng = generator("mirrors", world.seed)
        self._nemesis = Nemesis(self._peer)
        self._is_two_way = world.options.mirror == "two-way"
        self._prefix = "east." if self._is_two_way else ""
        spec = MirrorSpec((*_STREAMS, *TABLES), (GROUP,), self._prefix)
        self._route = _Route("east", world, self._peer, spec)
        self._back = _Route("west", self._peer, world, MirrorSpec((INPUTS,), (GROUP,), "west."))
        self._mirrors = ClientProcesses(world, "mirror")
        self._promotions = ClientProcesses(world, "promotion")
        self._writers = ClientProcesses(world, "peer writer")
        self._members = ClientProcesses(world, "peer member")
        self._promote_at = 0.0
        self._waits_for_group = not self._is_two_way and self._rng.random() < 0.9
        self._promoted: tuple[MirrorState, PromotedGroup] | None = None
        self._has_skipped = self._has_lost_table = self._is_ending = False

    async def prepare(self) -> None:
        """Start the second cluster, and create the mirrors."""
        self._peer.start()
        async with await connect(self._world) as east, await connect(self._peer) as west:
            await until_available(
                partial(_new_mirror(self._world, "east", east, west).open, self._route.spec)
            )
            if not self._is_two_way:
                return
            await until_available(west.stream(INPUTS).create)
            await until_available(
                partial(_new_mirror(self._world, "west", west, east).open, self._back.spec)
            )
            copies = MirrorSpec((self._prefix + INPUTS,), (), "again.")
            with suppress(UsageError):
                await until_available(
                    partial(_new_mirror(self._world, "again", west, east).open, copies)
                )
                raise RuleBroken("idle: a mirror accepts another mirror's target as its source")

    def begin(self) -> None:
        """Start the mirrors, the promotions of a standby, and the second cluster's faults."""
        world, rng = self._world, self._rng
        self._nemesis.begin()
        for _ in range(rng.choice((1, 2))):
            self._mirrors.start(partial(self._run_mirror, self._route))
        self._mirrors.begin_faults(0.7, 4.0 if world.options.archivers else 1.0)
        if self._is_two_way:
            self._mirrors.start(partial(self._run_mirror, self._back))
            self._writers.start(self._write_to_peer)
            self._members.start(partial(self._process, "", OUTPUTS))
        else:
            self._promote_at = world.loop.now + world.options.seconds * rng.uniform(0.5, 2)
            self._start_promotions()

    async def _run_mirror(self, route: _Route) -> None:
        """Run a mirror, and skip the gaps that the faults explain, as its operator would."""
        logs, skips = (await connect(route.source), await connect(route.target)), False
        while True:
            try:
                await (mirror := _new_mirror(self._world, route.name, *logs)).open(None)
                await mirror.run(skips=skips)
            except (AppendError, UnavailableError):
                await asyncio.sleep(_POLL_S)
            except LostError:
                # Rule `whole-or-error`: only two-way mirrors have tables in the first cluster.
                if not self._is_two_way:
                    raise
                self._has_lost_table = True
                return
            except MirrorStoppedError as error:
                if "was promoted" in str(error):
                    return
                if not isinstance(error.__cause__, LostError | MissedTombstoneError):
                    raise
                self._world.count("mirror gaps")
                self._has_skipped = skips = True

    async def _write_to_peer(self) -> None:
        async with await connect(self._peer) as log:
            while not self._is_ending:
                with suppress(AppendError, UnavailableError):
                    data = b"%f" % self._world.loop.now
                    await log.stream(INPUTS).append(data, timeout=TIMEOUT_S)
                await asyncio.sleep(self._rng.expovariate(4))

    async def _process(self, prefix: str, outputs: str) -> None:
        """Process the second cluster's own inputs, or with a prefix the copied ones."""
        log = await connect(self._peer)

        def handle(tx: Transaction, record: StreamRecord) -> None:
            tx.append(outputs, record.data)

        async def process() -> None:
            async with log.group(prefix + GROUP, streams=[prefix + INPUTS]) as member:
                await member.process(handle)

        await until_available(process)

    def _start_promotions(self) -> None:
        for _ in range(self._rng.choice((1, 2))):
            self._promotions.start(self._promote)
        self._promotions.begin_faults(0.3, 0.5)

    async def _promote(self) -> None:
        state, group = await _run_promotion(
            self._peer, self._route.name, self._promote_at, waits_for_group=self._waits_for_group
        )
        self._world.note("promotion", f"has ended at {state.promoted_at}: {group}")
        self._promoted = self._promoted or (state, group)

    async def end_work(self) -> None:
        """End the faults and the writes."""
        self._is_ending = True
        self._mirrors.heal()
        await self._nemesis.heal()
        await self._writers.join()

    async def finish(self) -> None:
        """After the clients have stopped, check the copies and the promoted group."""
        world = self._world
        async with await connect(world) as east, await connect(self._peer) as west:
            if self._is_two_way:
                await self._check_opposite(east, west)
                self._start_promotions()
            await self._promotions.join()
            assert self._promoted is not None
            state, group = self._promoted
            if group.is_created:
                await until_available(west.stream(_LOCAL_OUTPUTS).create)
                self._members.start(partial(self._process, self._prefix, _LOCAL_OUTPUTS))
                streams = self._prefix + INPUTS, self._prefix + OUTPUTS, _LOCAL_OUTPUTS
                await wait_for_outputs(world, west, *streams, may_repeat=state.is_in_history)
                # A repeated record may be processed after the last missing one.
                await asyncio.sleep(_POLL_S)
                await wait_for_outputs(world, west, *streams, may_repeat=state.is_in_history)
                world.count("promoted groups")
            await self._check_promoted(east, west, state)
            await _check_skip(east, west)
        self._mirrors.kill()
        self._members.kill()
        for host in self._peer.hosts:
            host.kill()

    async def _check_opposite(self, east: LogClient, west: LogClient) -> None:
        """Wait until both mirrors have copied everything, and both logs have stopped growing."""
        world, routes = self._world, ((self._route, east, west), (self._back, west, east))
        for route, source, target in routes:
            streams = [name for name in route.spec.streams if name not in TABLES]
            originals = await records_of(source, *streams)
            while originals and not self._has_lost_table:
                with suppress(UnavailableError, LostError):
                    row = await state_table(target, route.name).get(STATE_KEY, b"")
                    cursor = decode_state(row).cursor
                    if cursor > originals[-1].position:
                        break
                    report_done(f"offsets copied by {route.name}", cursor.offset)
                world.check()
                await asyncio.sleep(_POLL_S)
            copies = await records_of(target, *(route.spec.prefix + name for name in streams))
            _check_prefix(originals, copies, route.spec.prefix)
            if len(copies) < len(originals) and not self._has_lost_table:
                raise RuleBroken(f"prefix: mirror {route.name} lacks {originals[len(copies)]}")
        until, tail = world.loop.now + _IDLE_WAIT_S_MAX, None
        while tail != (tail := [await until_available(log.tail) for log in (east, west)]):
            if world.loop.now > until:
                raise RuleBroken(f"idle: the mirrors still append after {_IDLE_WAIT_S_MAX} s")
            await asyncio.sleep(_IDLE_S)

    async def _check_promoted(self, east: LogClient, west: LogClient, state: MirrorState) -> None:
        prefix = self._prefix
        copies = await records_of(west, *(prefix + name for name in _STREAMS))
        _check_prefix(originals := await records_of(east, *_STREAMS), copies, prefix)
        if copies and copies[-1].position.offset >= (state.promoted_at or 0):
            raise RuleBroken(f"fenced: {copies[-1]} follows the promotion at {state.promoted_at}")
        for _ in copies:
            self._world.count("records mirrored")
        own = await until_available(partial(self._rows_in_order, west))
        _check_cursors(originals, copies, own, prefix)
        if not (self._has_skipped and self._world.options.archivers):
            audit = TransactionRecorder(west, Recorder(float, lambda _: None), "", prefix + AUDIT)
            _check_tables(await until_available(audit.read_commits), own, prefix)

    async def _rows_in_order(self, west: LogClient) -> list[StreamRecord]:
        """Return every write of the copied tables and of the mirror's own table."""
        names = [state_table(west, self._route.name).name, *(self._prefix + t for t in TABLES)]
        await west.guarded.find(names, west.internals.deadline(None))
        wanted = {west.directory.guarded[name].id: name for name in names}
        batches = west.internals.scanner.select_streams(wanted, Offset(0), await west.tail())
        return [record async for batch in batches for record in batch.records]


class QueueMirrorWorkload:
    """Mirrors a `QueueWorkload`'s queue, promotes it during the faults, and drains the copy."""

    def __init__(self, world: World, queue: QueueWorkload) -> None:
        self._world, self._peer, self._queue = world, _Peer(world), queue
        self._rng = generator("queue mirrors", world.seed)
        self._nemesis = Nemesis(self._peer)
        self._mirrors = ClientProcesses(world, "queue mirror")
        self._promotions = ClientProcesses(world, "queue promotion")
        self._promote_at = 0.0
        self._finished: set[Position] = set()
        """The jobs whose outcomes the target must have."""
        self._promoted: tuple[PromotedGroup, set[Position]] | None = None
        """The first promotion's result, and the jobs that the source had acknowledged by then."""

    async def prepare(self) -> None:
        """Start the second cluster, and create the mirror."""
        self._peer.start()
        spec = MirrorSpec((JOBS, DEAD), (QUEUE + QUEUE_GROUP_SUFFIX,), "")
        async with await connect(self._world) as east, await connect(self._peer) as west:
            await until_available(partial(_new_mirror(self._world, QUEUE, east, west).open, spec))

    def begin(self) -> None:
        """Start the mirrors, the promotions and the second cluster's faults."""
        world = self._world
        self._nemesis.begin()
        self._promote_at = world.loop.now + world.options.seconds * self._rng.uniform(0.3, 1.2)
        for _ in range(self._rng.choice((1, 2))):
            self._mirrors.start(self._run_mirror)
            self._promotions.start(self._promote)
        self._mirrors.begin_faults(0.7, 1.0)
        self._promotions.begin_faults(0.3, 0.5)

    async def _run_mirror(self) -> None:
        logs, skips = (await connect(self._world), await connect(self._peer)), False
        while True:
            try:
                await (mirror := _new_mirror(self._world, QUEUE, *logs)).open(None)
                await run_until_first(self._record_outcomes(mirror), mirror.run(skips=skips))
            except (AppendError, UnavailableError):
                await asyncio.sleep(_POLL_S)
            except MirrorStoppedError as error:
                if "was promoted" in str(error):
                    return
                if not isinstance(error.__cause__, LostError):
                    raise
                skips = True

    async def _record_outcomes(self, mirror: Mirror) -> None:
        finished = self._queue.finished()
        await mirror.caught_up.wait()
        # A reset brings finished jobs back.
        if not self._world.options.queue_reset:
            self._finished |= finished
        await asyncio.Event().wait()

    async def _promote(self) -> None:
        _, result = await _run_promotion(self._peer, QUEUE, self._promote_at)
        self._promoted = self._promoted or (result, self._queue.acknowledged())

    async def end_work(self) -> None:
        """End the faults."""
        self._mirrors.heal()
        self._promotions.heal()
        await self._nemesis.heal()

    async def finish(self) -> None:
        """Check which jobs the promoted queue delivers."""
        await self._promotions.join()
        self._mirrors.kill()
        assert self._promoted is not None
        async with await connect(self._world) as east, await connect(self._peer) as west:
            copies = await records_of(west, JOBS, DEAD)
            _check_prefix(originals := await records_of(east, JOBS, DEAD), copies, "")
            jobs = {e.data: e.position for e in originals[: len(copies)] if e.stream == JOBS}
            dead = {each.data for each in copies if each.stream == DEAD}
            unfinished = {data for data, at in jobs.items() if at not in self._promoted[1]} - dead
            await until_available(partial(self._drain, west, jobs, unfinished))
        if unfinished:
            raise RuleBroken(f"failover: the promoted queue skips {min(map(repr, unfinished))}")
        self._world.count("promoted queues")
        for host in self._peer.hosts:
            host.kill()

    async def _drain(
        self, log: LogClient, jobs: dict[bytes | None, Position], unfinished: set[bytes | None]
    ) -> None:
        idle_s = _IDLE_WAIT_S_MAX if unfinished else _IDLE_S
        async with log.queue(QUEUE, streams=[JOBS], tries=None, idle_timeout=idle_s) as queue:
            async for job in queue:
                if self._world.loop.now + self._world.delay_error_s_max < due_time(job.headers):
                    raise RuleBroken(f"failover: {job} is delivered before it is due")
                if jobs[job.data] in self._finished:
                    raise RuleBroken(f"failover: {job} was finished in the source")
                job.ack()
                self._world.count("jobs delivered after a promotion")
                unfinished.discard(job.data)
                if not unfinished:
                    asyncio.get_running_loop().call_later(_POLL_S, queue.stop)


def _check_cursors(
    originals: list[StreamRecord], copies: list[StreamRecord], rows: list[StreamRecord], prefix: str
) -> None:
    """Check every stored version of the group's cursors, since any could have been promoted."""
    copied_at = {c.data: c.position.offset for c in copies if c.stream == prefix + OUTPUTS}
    inputs = [each for each in originals if each.stream == INPUTS]
    for row in rows:
        for group in decode_groups([(row.key or b"", row.data or b"")]).values():
            for (first, end, cursor), each in itertools.product(group.cursors, inputs):
                is_done = first <= each.slot < end and each.position < cursor
                if is_done and copied_at.get(each.data, math.inf) > row.position.offset:
                    raise RuleBroken(f"cursors: at {row.position}, {each.data!r} has no output")


def _check_tables(commits: list[Commit], rows: list[StreamRecord], prefix: str) -> None:
    """Compare the tables with the copied commits, whenever the mirror is not in the history."""
    wanted: dict[tuple[str, bytes | None], bytes | None] = {}
    found, left, is_in_history = wanted.copy(), deque(commits), False
    for offset, entry in itertools.groupby(rows, lambda row: row.position.offset):
        for row in entry:
            if row.stream.removeprefix(prefix) in TABLES:
                found[row.stream.removeprefix(prefix), row.key] = row.data
            elif row.key == STATE_KEY:
                is_in_history = decode_state(row.data or b"").is_in_history
        while left and left[0].place[0] <= offset:
            for put in (step for step in left.popleft().steps if isinstance(step, Put)):
                wanted[put.table, put.key.encode()] = put.value.encode() if put.value else None
        for name in () if is_in_history else wanted | found:
            if (value := found.get(name)) != wanted.get(name):
                raise RuleBroken(f"prefix: at {offset}, {name} is {value!r}, not as committed")


def _check_prefix(originals: list[StreamRecord], copies: list[StreamRecord], prefix: str) -> None:
    def content(record: StreamRecord) -> object:
        return record.data, record.key, record.headers, record.time, record.slot

    entries: dict[int, int | None] = {}
    for original, copy in itertools.zip_longest(originals, copies):
        if original is None or (
            copy is not None
            and (prefix + original.stream, content(original)) != (copy.stream, content(copy))
        ):
            raise RuleBroken(f"prefix: {original} was copied as {copy}")
        offset = None if copy is None else copy.position.offset
        if entries.setdefault(original.position.offset, offset) != offset:
            raise RuleBroken(f"prefix: the entry at {original.position.offset} was split")
