"""Runs one seed: workload and faults, then healing, the final checks and a report."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.keys import Role
from corfu.tools.lab.history.checker import check, check_append_order
from corfu.tools.lab.history.operations import Append, FinalLog, Handling, Operation, Outcome, Trim
from corfu.tools.lab.history.options import CheckOptions, LostChain
from corfu.tools.lab.history.violations import Violation
from corfu.tools.lab.sim.archive.backup_checks import BackupChecker
from corfu.tools.lab.sim.archive.backups import SimulatedBackups
from corfu.tools.lab.sim.archive.holds import HoldWorkload
from corfu.tools.lab.sim.archive.workload import SimulatedArchive
from corfu.tools.lab.sim.checks.availability import check_availability
from corfu.tools.lab.sim.checks.copy_auditor import CopyAuditor
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.checks.late_changes import late_changes
from corfu.tools.lab.sim.checks.link_auditor import LinkAuditor
from corfu.tools.lab.sim.checks.load_auditor import audited_loads
from corfu.tools.lab.sim.checks.overtaking_auditor import audited_overtaking
from corfu.tools.lab.sim.checks.progress import check_progress
from corfu.tools.lab.sim.checks.recovery import (
    check_placement_stays,
    compare_replicas,
    expect_recovery,
    newest_state,
    wait_for_redundancy,
    wait_for_repair,
)
from corfu.tools.lab.sim.checks.totals_check import check_totals
from corfu.tools.lab.sim.clients.cancellation import CancellationWorkload
from corfu.tools.lab.sim.clients.group_faults import GroupFaults
from corfu.tools.lab.sim.clients.groups import SimulatedGroups
from corfu.tools.lab.sim.clients.indexes import index_constants
from corfu.tools.lab.sim.clients.large import LargeWorkload
from corfu.tools.lab.sim.clients.mirrors import MirrorWorkload, QueueMirrorWorkload
from corfu.tools.lab.sim.clients.queues import QueueWorkload
from corfu.tools.lab.sim.clients.shared_stream import SharedStreamWorkload
from corfu.tools.lab.sim.clients.stream_changes import StreamChangeWorkload
from corfu.tools.lab.sim.clients.transactions import TransactionWorkload, transaction_constants
from corfu.tools.lab.sim.fault.final_faults import FinalFaults, run_final_faults
from corfu.tools.lab.sim.fault.full_chains import FullChains
from corfu.tools.lab.sim.fault.key_faults import KeyFaults
from corfu.tools.lab.sim.fault.nemesis import Fault, Nemesis
from corfu.tools.lab.sim.fault.stalled_writers import StalledWriters
from corfu.tools.lab.sim.gateway.fleet import fleet_faults
from corfu.tools.lab.sim.machine.loop import SimulationError
from corfu.tools.lab.sim.operators.copies import CopiesOperator
from corfu.tools.lab.sim.operators.disasters import Disasters
from corfu.tools.lab.sim.operators.key_operator import KeyOperator
from corfu.tools.lab.sim.operators.operator import Operator
from corfu.tools.lab.sim.operators.replica_changes import FAULTS_S_PER_COUNT, ReplicaChanges
from corfu.tools.lab.sim.operators.retirement import RETIREMENT_FAULTS_S, RetirementOperator
from corfu.tools.lab.sim.operators.upgrade import begin_upgrade
from corfu.tools.lab.workload.final_log import FinalLogError, compare_units, read_final_log
from corfu.tools.lab.workload.recorder import Recorder
from corfu.tools.lab.workload.records import create_streams
from corfu.tools.lab.workload.workload import Workload
from corfu.types import Offset

from .draw import draw
from .first_offset import start_log_at
from .limits import lowered_limits
from .options import Options
from .world import Host, World

if TYPE_CHECKING:
    from corfu.tools.lab.sim.gateway.kafka import SimulatedGateways
    from corfu.tools.lab.sim.gateway.pulsar import PulsarWorkload

PROGRESS_TIMEOUT_S = 10.0
"""Virtual seconds within which clients must make progress after a minority has stopped.

The bound assumes that the cluster was healthy before. It would not hold right after a power cut of
all machines, when a silent unit stays in the layout for `boot_grace_s` (30 s).
"""

WORK_S_MIN = 0.25
"""Minimum duration of the workload after the first client operation has completed."""

FIRST_OPERATION_S_MAX = 0.75
"""Maximum extra time to wait for the first operation. Some faults block all clients."""

EVENTS_MAX = 5_000_000
"""Number of callbacks after which a run is considered to be in a livelock."""


@dataclass(frozen=True, slots=True)
class SeedReport:
    """Result of running one seed. `problem` is None if no rule was violated."""

    seed: int
    problem: str | None
    virtual_s: float
    events: int
    operations: int
    appended: int
    trace_hash: int
    faults: dict[str, int] = field(default_factory=dict)
    injected: tuple[Fault, ...] = ()
    event_list: tuple[str, ...] = ()
    handled: int = 0
    """Number of records delivered to group members or seen by Kafka or Pulsar clients."""


def simulate(seed: int, options: Options | None = None) -> SeedReport:
    """Run one seed; the same seed and options give the same report in any process."""
    with lowered_limits(draw(seed) if options is None else options) as lowered:
        return _simulate(seed, lowered)


def _simulate(seed: int, options: Options) -> SeedReport:
    world = World(seed, options)
    world.loop.events_max = EVENTS_MAX
    history: list[Operation] = []

    def save(operation: Operation) -> None:
        history.append(operation)
        groups.recorded(operation)
        if isinstance(operation, Trim) and operation.reached is not None:
            world.trimmed(Offset(operation.reached))

    recorder = Recorder(lambda: world.loop.now, save)
    groups = SimulatedGroups(world, recorder)
    kinds = GroupFaults(groups).kinds() if options.members else {}
    keys = None
    if options.keys != "off":
        tap = world.network.tap = LinkAuditor(world)
        kinds |= KeyFaults(world, tap).kinds()
        keys = KeyOperator(world, tap)
    gateways, pulsar = _new_gateways(world, recorder)
    kinds |= fleet_faults(fleet for fleet in (gateways, pulsar) if fleet is not None)
    archive = SimulatedArchive(world) if options.archivers else None
    nemesis = Nemesis(world, kinds | ({} if archive is None else archive.kinds()))
    final_faults = FinalFaults(world).kinds() | ({} if archive is None else archive.final_kinds())
    problem: str | None = None
    try:
        with (
            transaction_constants(options),
            index_constants(options),
            audited_loads(world),
            audited_overtaking(world),
        ):
            run = _run(world, nemesis, groups, keys, gateways, pulsar, archive, history)
            with late_changes(world):
                checker = world.loop.run(run)
            if checker is not None:
                checker.check_restores()
            if options.final_kinds:
                world.loop.run(run_final_faults(world, final_faults))
    except (RuleBroken, FinalLogError, SimulationError) as error:
        problem = f"{type(error).__name__}: {error}"
    except Exception as error:  # noqa: BLE001 - any escaping exception fails the seed
        problem = f"{type(error).__name__}: {error}"
        world.note("escaped", repr(error))
    report = SeedReport(
        seed=seed,
        problem=problem,
        virtual_s=world.loop.now,
        events=world.loop.events,
        operations=len(history) + (0 if archive is None else len(archive.model.scans)),
        appended=sum(
            sum(place is not None for place in getattr(operation, "places", ()))
            for operation in history
        )
        + (0 if archive is None else len(list(archive.model.placed()))),
        trace_hash=world.loop.trace_hash(),
        faults=world.faults,
        injected=tuple(nemesis.injected),
        event_list=tuple(world.events),
        handled=sum(isinstance(operation, Handling) for operation in history)
        + (0 if gateways is None else len(gateways.observed.places))
        + (0 if pulsar is None else pulsar.delivered),
    )
    world.loop.close()
    return report


def _new_gateways(
    world: World, recorder: Recorder
) -> tuple[SimulatedGateways | None, PulsarWorkload | None]:
    """Create the run's gateways. They are imported here, because they need extras."""
    gateways = pulsar = None
    if world.options.gateways:
        from corfu.tools.lab.sim.gateway.kafka import SimulatedGateways

        gateways = SimulatedGateways(world, recorder)
    if world.options.pulsar_gateways:
        from corfu.tools.lab.sim.gateway.pulsar import PulsarWorkload

        pulsar = PulsarWorkload(world)
    return gateways, pulsar


async def _run(
    world: World,
    nemesis: Nemesis,
    groups: SimulatedGroups,
    keys: KeyOperator | None,
    gateways: SimulatedGateways | None,
    pulsar: PulsarWorkload | None,
    archive: SimulatedArchive | None,
    history: list[Operation],
) -> BackupChecker | None:
    options, recorder = world.options, groups.recorder
    auditor = CopyAuditor(world)
    auditor.begin()
    earlier = await _prepare(world, nemesis, gateways, archive)
    groups.begin()
    large, stalled = LargeWorkload(world), StalledWriters(world)
    await large.begin()
    transactional = await _begin_features(world, stalled, gateways, pulsar)
    holds = _begin_holds(world, archive, pulsar)
    bursts: list[Operation] = []
    workloads = _begin_clients(world, recorder, bursts)
    backups = SimulatedBackups(world)
    await backups.begin()
    full_chains = FullChains(world)
    full_chains.begin()
    nemesis.begin()
    retirements = RetirementOperator(world) if options.retirements else None
    operator = Operator(world) if options.goals else None
    if operator is not None:
        operator.begin()
    replica_changes = ReplicaChanges(world)
    replica_changes.begin()
    begin_upgrade(world)
    copies = CopiesOperator(world) if options.copies_changes else None
    if keys is not None:
        keys.begin()
    lost = await _work_under_faults(world, nemesis, archive, replica_changes, history)
    if archive is not None:
        archive.stop_writing()
    stalled.stop_writing()
    async with expect_recovery(world, "the clients and the operators have not finished"):
        await _end_work(options, workloads, operator, replica_changes, retirements, copies)
    await _run_steps(world, full_chains.heal)
    await _finish_repairs(world, archive)
    await _run_steps(world, large.finish, stalled.finish, *(each.end_work for each in holds))
    if options.has_tables:
        await _finish_table_users(world, transactional, gateways, pulsar)
    if keys is not None:
        await _run_steps(world, keys.finish)
    await _finish_services(world, gateways, archive)
    await _run_steps(world, *(each.finish for each in holds), groups.finish, full_chains.finish)
    final = await _check_recovery(world, nemesis, keys, recorder, history)
    auditor.finish()
    compare_replicas(world)
    history[:0] = earlier
    if options.clients:
        _check_history(history, final, groups, lost if operator is None else operator.lost_chains())
    _raise_violations(check_append_order(bursts, final) if bursts else [])
    large.check(final)
    if gateways is not None:
        gateways.check(final if archive is None else archive.for_topics(final))
    await check_totals(world)
    return await _finish_backups(world, backups, archive, history)


async def _run_steps(world: World, *steps: Callable[[], Awaitable[None]]) -> None:
    """Run methods one after the other. Each must finish, or keep making progress."""
    for step in steps:
        async with expect_recovery(world, f"{step.__qualname__} has not finished"):
            await step()


async def _check_recovery(
    world: World,
    nemesis: Nemesis,
    keys: KeyOperator | None,
    recorder: Recorder,
    history: list[Operation],
) -> FinalLog:
    """After all clients have stopped, wait until the cluster is intact, and return its log."""
    async with expect_recovery(world, "the cluster has not recovered"):
        await wait_for_redundancy(world)
    await wait_for_repair(world, nemesis.bit_rot)
    if keys is not None:
        await _run_steps(world, keys.lock_out)
    if world.options.minority_stops:
        async with expect_recovery(world, "the stopped minority has not returned"):
            await _check_progress_without_minority(world, recorder, history)
    async with expect_recovery(world, "the placement has not converged"):
        await check_placement_stays(world)
    async with expect_recovery(world, "the log cannot be read"):
        return await _final_log(world)


async def _finish_backups(
    world: World,
    backups: SimulatedBackups,
    archive: SimulatedArchive | None,
    history: list[Operation],
) -> BackupChecker | None:
    """Check the restore points. Return the checker of the restores, if the run has a backup."""
    if not world.options.backup_gap_s:
        return None
    checker = BackupChecker(world, backups, None if archive is None else archive.model)
    async with expect_recovery(world, "the last backup has not finished"):
        await checker.finish(history)
    return checker


async def _prepare(
    world: World,
    nemesis: Nemesis,
    gateways: SimulatedGateways | None,
    archive: SimulatedArchive | None,
) -> list[Operation]:
    """Start the servers, and do what must precede the random faults. Return its operations."""
    options = world.options
    operations: list[Operation] = []
    if first := Offset(options.first_offset):
        world.count("high first offset")
        start_log_at(world, first)
        operations.append(Trim(0.0, 0.0, "format", first, first))
    world.start()
    await _run_servers_alone(world, world.rng.uniform(0, options.alone_s))
    if options.streams and options.streams_first:
        await _create_streams(world)
    if options.burst_calls and options.has_tables:
        await check_progress(world)
    appends = await check_availability(world)
    # The fault lasts as long as the random ones, unless a feature must first be set up without it.
    if appends and options.has_features:
        await nemesis.heal()
    if archive is not None:
        await archive.prepare()
    if gateways is not None:
        await gateways.begin()
    if archive is not None:
        await archive.begin(gateways)
    return operations + appends


_TableWorkload = (
    TransactionWorkload
    | MirrorWorkload
    | QueueWorkload
    | StreamChangeWorkload
    | QueueMirrorWorkload
    | CancellationWorkload
    | SharedStreamWorkload
)


async def _begin_features(
    world: World,
    stalled: StalledWriters,
    gateways: SimulatedGateways | None,
    pulsar: PulsarWorkload | None,
) -> list[_TableWorkload]:
    """Start these workloads. The check for starvation precedes all faults, also stalled writers."""
    if not world.options.starvation_check:
        await stalled.begin()
    if pulsar is not None:
        await pulsar.begin()
    workloads = await _begin_transactions(world, gateways)
    if world.options.starvation_check:
        await stalled.begin()
    return workloads


def _begin_holds(
    world: World, archive: SimulatedArchive | None, pulsar: PulsarWorkload | None
) -> list[HoldWorkload]:
    if archive is None or not world.options.holds:
        return []
    subscription = None if pulsar is None else pulsar.idle_subscription()
    return [HoldWorkload(world, archive.model, subscription)]


async def _begin_transactions(
    world: World, gateways: SimulatedGateways | None
) -> list[_TableWorkload]:
    """Start the transactional clients, their mirrors and the queue, if the run has any."""
    workloads: list[_TableWorkload] = []
    if world.options.transactors:
        workloads.append(TransactionWorkload(world))
        if world.options.mirror != "off":
            workloads.append(MirrorWorkload(world))
    if world.options.queue_workers:
        workloads.append(queue := QueueWorkload(world))
        if world.options.stream_changes:
            workloads.append(StreamChangeWorkload(world))
        if world.options.queue_mirror:
            workloads.append(QueueMirrorWorkload(world, queue))
    if world.options.cancelled_writes and world.options.has_tables:
        workloads.append(CancellationWorkload(world))
    if world.options.conditional_writers:
        workloads.append(SharedStreamWorkload(world, gateways))
    if not workloads:
        return []
    for workload in workloads:
        await workload.prepare()
    for workload in workloads:
        workload.begin()
    # Most runs let the clients connect before the first fault, or they would commit too little.
    await asyncio.sleep(world.rng.choice((0, 0.1, 0.3, 0.3)))
    return workloads


async def _finish_table_users(
    world: World,
    workloads: list[_TableWorkload],
    gateways: SimulatedGateways | None,
    pulsar: PulsarWorkload | None,
) -> None:
    """Stop all writers before the final checks, because the mirrors require an idle log."""
    if gateways is not None:
        gateways.stop_clients()
    if pulsar is not None:
        pulsar.stop_producers()
    # The mirrors come first, so that the members still run while the mirrors must become idle.
    await _run_steps(world, *(workload.end_work for workload in reversed(workloads)))
    if pulsar is not None:
        await _run_steps(world, pulsar.finish)
    if gateways is not None:
        await _run_steps(world, gateways.end_work)
    await _run_steps(world, *(workload.finish for workload in reversed(workloads)))


async def _finish_services(
    world: World, gateways: SimulatedGateways | None, archive: SimulatedArchive | None
) -> None:
    """Stop the clients of the gateways and of the archive."""
    if archive is not None:
        await _run_steps(world, archive.end_work)
    if gateways is not None:
        await _run_steps(world, gateways.end_work)
    if archive is not None:
        async with expect_recovery(world, "the archive's final checks have not finished"):
            await archive.finish(gateways)
    if gateways is not None:
        await _run_steps(world, gateways.finish)
    if archive is not None:
        await archive.check_cleanup()


async def _end_work(
    options: Options,
    workloads: list[tuple[Workload, asyncio.Task[None]]],
    operator: Operator | None,
    replica_changes: ReplicaChanges,
    retirements: RetirementOperator | None,
    copies: CopiesOperator | None,
) -> None:
    async def finish_goals() -> None:
        if copies is not None:
            await copies.finish()
        # In this order, because the operator stops the joining replicas that have no goal.
        await replica_changes.finish()
        if retirements is not None:
            await retirements.finish()
        if operator is not None:
            await operator.finish()

    if operator is not None:
        operator.stop_commands()
    has_goals = operator or copies or options.replica_counts or options.retirements
    finishing = asyncio.create_task(finish_goals()) if has_goals else None
    if finishing is not None:
        # Keep up the load during some of the remaining epoch changes. All would take too long.
        await asyncio.wait({finishing}, timeout=options.goal_load_s)
    for workload, _task in workloads:
        workload.end()
    await asyncio.gather(*(task for _, task in workloads))
    if finishing is not None:
        await finishing


def _check_history(
    history: list[Operation], final: FinalLog, groups: SimulatedGroups, lost: tuple[LostChain, ...]
) -> None:
    options = groups.world.options
    known = CheckOptions(
        allow_lost_unshown=options.may_lose,
        lost_chains=lost,
        leases_hold=groups.leases_hold,
        appends_complete=not (
            options.gateways
            or options.large_writers
            or options.stalled_writers
            or options.archivers
            or options.has_tables
        ),
    )
    _raise_violations(check(history, final, options=known))


def _raise_violations(violations: list[Violation]) -> None:
    if violations:
        raise RuleBroken("; ".join(str(violation) for violation in violations[:5]))


def _begin_clients(
    world: World, recorder: Recorder, bursts: list[Operation]
) -> list[tuple[Workload, asyncio.Task[None]]]:
    """Start the usual clients, or else one that only appends, and records its calls in `bursts`.

    Features may delete its records, so its history is checked only for the order of its calls.
    """
    options = world.options
    if options.burst_gap_s and not options.clients:
        own_recorder = Recorder(lambda: world.loop.now, bursts.append)
        return [_begin_client(world, own_recorder, 1, Workload.run_bursts)]
    return [_begin_client(world, recorder, n, Workload.run) for n in range(1, options.clients + 1)]


def _begin_client(
    world: World,
    recorder: Recorder,
    number: int,
    run: Callable[[Workload], Coroutine[object, object, None]],
) -> tuple[Workload, asyncio.Task[None]]:
    name, work, role = f"c{number}", world.options.workload, Role.ADMIN
    if world.options.keys != "off" and number > 1:
        work, role = replace(work, trim_clients=0.0), Role.WRITER
    ordered = world.rng.random() < world.options.ordered_share
    open_log = _log_opener(world, role, ordered=ordered)
    workload = Workload(name, open_log, recorder, work, world.seed, ordered=ordered)
    return workload, world.loop.group(name).create_task(run(workload), name)


async def _run_servers_alone(world: World, seconds: float) -> None:
    """Let the servers run for a while before any client starts."""
    if not world.options.soon:
        await asyncio.sleep(seconds)
        return
    until = world.loop.now + seconds
    while not any(state.active.epoch for state in world.states()):
        if world.loop.now >= until:
            break
        await asyncio.sleep(0.05)


async def _create_streams(world: World) -> None:
    async with await world.client()[0].open() as log:
        await log.tail()
        await create_streams(log)


async def _work_under_faults(
    world: World,
    nemesis: Nemesis,
    archive: SimulatedArchive | None,
    replica_changes: ReplicaChanges,
    history: list[Operation],
) -> tuple[LostChain, ...]:
    """Run the faults, and again after the run's disaster. Return what the disaster has cost."""
    await _work(world, history)
    await nemesis.heal()
    if not world.options.disasters:
        return ()
    await _finish_repairs(world, archive)
    # The recovery replaces the replicas, so the two operators would undo each other's work.
    async with expect_recovery(world, "the replicas have not changed"):
        await replica_changes.finish()
    disasters = Disasters(world, None if archive is None else archive.object_store)
    await disasters.run()
    nemesis.begin()
    await _work(world, history)
    await nemesis.heal()
    return tuple(disasters.lost_chains)


async def _finish_repairs(world: World, archive: SimulatedArchive | None) -> None:
    if archive is not None:
        async with expect_recovery(world, "a file is still missing"):
            await archive.finish_repairs()


async def _work(world: World, history: list[Operation]) -> None:
    """Let clients work under faults for `seconds`, or longer if the cluster started late."""
    loop = asyncio.get_running_loop()
    changes_s = FAULTS_S_PER_COUNT * len(world.options.replica_counts)
    changes_s = max(changes_s, RETIREMENT_FAULTS_S * bool(world.options.retirements))
    ends = loop.time() + max(world.options.seconds, world.options.partial_s, changes_s)
    latest, begun = ends + FIRST_OPERATION_S_MAX, None
    while loop.time() < (ends if begun is not None else latest):
        await asyncio.sleep(0.1)
        world.check()
        if history and begun is None:
            begun = loop.time()
            ends = max(ends, begun + WORK_S_MIN)


async def _check_progress_without_minority(
    world: World, recorder: Recorder, history: list[Operation]
) -> None:
    """Check liveness: stop a minority of a healthy cluster and require client progress.

    The minority is one unit (if its chain can spare it) and the largest minority of replicas. They
    are paused, killed or isolated. Operations in progress, and one new append per client, must
    finish within `PROGRESS_TIMEOUT_S`. The minority then returns, and full redundancy must be
    restored.
    """
    loop = asyncio.get_running_loop()
    options = replace(world.options.workload, trim_clients=0.0, visits=False)
    workloads = [
        Workload(
            f"m{number}",
            _log_opener(world, Role.WRITER, ordered=ordered),
            recorder,
            options,
            world.seed,
            ordered=ordered,
        )
        for number, ordered in ((1, False), (2, True))
    ]
    tasks = [loop.create_task(workload.run(), name="minority") for workload in workloads]
    await asyncio.sleep(world.rng.uniform(0.2, 1))
    stopped = _minority(world)
    how = world.rng.choice(("pause", "kill", "isolate"))
    world.count("minority stops")
    for host in stopped:
        match how:
            case "pause":
                host.pause()
            case "kill":
                host.kill()
            case _:
                world.network.isolate(host.address)
    began = loop.time()
    names = ", ".join(host.name for host in stopped)
    violation = f"liveness: clients made no progress in {PROGRESS_TIMEOUT_S} s without {names}"
    async with world.within(PROGRESS_TIMEOUT_S, violation):
        while not all(_made_progress(history, name, began) for name in ("m1", "m2")):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        for workload in workloads:
            workload.end()
        await asyncio.gather(*tasks)
    world.network.heal()
    for host in stopped:
        host.resume()
        host.start()
    await wait_for_redundancy(world)


def _minority(world: World) -> list[Host]:
    """Draw a set of servers whose failure the cluster must tolerate."""
    replicas = list(world.replicas)
    stopped = world.rng.sample(replicas, (len(replicas) - 1) // 2)
    if newest_state(world).wanted_replicas > 1:
        layout = newest_state(world).active
        chain = world.rng.choice(layout.open_segment.chains)
        # The chain must keep at least `min_replicas` units.
        if len(chain) > layout.min_replicas:
            stopped.append(world.units[world.rng.choice(chain) - 1])
    return stopped


def _made_progress(history: list[Operation], client: str, began: float) -> bool:
    return any(
        isinstance(each, Append)
        and each.client == client
        and each.invoked > began
        and each.outcome is Outcome.APPENDED
        for each in history
    )


def _log_opener(world: World, role: Role, *, ordered: bool) -> Callable[[], Awaitable[LogClient]]:
    async def opened() -> LogClient:
        log, _driver, _group = world.client(ordered=ordered, role=role)
        try:
            return await log.open(timeout=5)
        except UnavailableError:
            await log.close()
            raise

    return opened


async def _final_log(world: World) -> FinalLog:
    """Read the whole log with a new client, and compare it with the content of every unit."""
    log, driver, _group = world.client()
    await log.open()
    final = await read_final_log(log)
    world.check()
    if not world.archiver_hosts:
        await compare_units(driver, newest_state(world).active, final)
    await log.close()
    return final
