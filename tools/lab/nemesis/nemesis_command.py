"""The `corfu nemesis` command: injects faults into a local cluster and checks for data loss."""

from __future__ import annotations

import asyncio
import json
import secrets
import shutil
import sys
import tempfile
import textwrap
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from pathlib import Path

import click
from rich.console import Console

import corfu
from corfu.addresses import parse_addresses
from corfu.errors import CorfuError, UnavailableError
from corfu.health import Health, assess
from corfu.tools.cli.admin_client import ask_replicas, connect_admin
from corfu.tools.cli.failure import STATUS_HELP, CommandError, SilentExit, Status
from corfu.tools.cli.local_cluster import (
    LocalCluster,
    Shape,
    free_base_port,
    open_cluster,
    set_option,
)
from corfu.tools.cli.options import output_option, use_key
from corfu.tools.cli.processes import exit_text, last_line
from corfu.tools.cli.runner import run
from corfu.tools.lab.history.check_command import judge_files
from corfu.tools.lab.history.files import encode_history
from corfu.tools.lab.history.operations import FinalLog, Operation
from corfu.tools.lab.workload.clients import GROUP, Clients, Load
from corfu.tools.lab.workload.members import Overseer
from corfu.tools.lab.workload.workload import FinalLogError, Recorder, compare_units, read_whole
from corfu.types import SyncMode

from .faults import (
    GROUP_KINDS,
    Cycle,
    FaultKind,
    Faults,
    Situation,
    Victims,
    conflicts,
    describe,
    draw_cycles,
    lacking,
    make_group_fault,
    possible,
    victims,
)
from .findings import (
    STRICT,
    Made,
    NemesisReport,
    Totals,
    as_json,
    count,
    judge,
    line_of,
    table_of,
    too_slow,
    totals_line,
    waits,
)

KINDS_TEXT = "\n".join(
    f"  {line}" for line in textwrap.wrap(", ".join(FaultKind), 90, break_on_hyphens=False)
)

EPILOG = f"""\
\b
Kinds of fault (kill: SIGKILL, stop: SIGSTOP for 2 to 10 s, members 5 to 16, restart: SIGTERM):
{KINDS_TEXT}

\b
Examples:
  corfu nemesis                                   20 cycles, drawn from a random seed
  corfu nemesis --cycles 60 --seed 7 --resume-leader-s 1 --resume-unit-s 2
  corfu nemesis --kind kill-leader --cycles 10    one kind of fault only
  corfu nemesis --members 0                       without streams and a group
  corfu nemesis --keys                            every datagram sealed, keys required
  corfu nemesis --data run --history run.jsonl    keep the folder and the history
  corfu nemesis --set unit_dead_s=3               how a setting of the replicas does
  corfu nemesis --check run.jsonl                 judge a kept history again

The same seed draws the same faults; whom they hit follows from who leads and who stands where.
A cycle is one fault. Only faults are made that the log promises to survive. What was killed is
started again and what was wiped is formatted, by the nemesis, and nothing else is done for the
cluster. In the end redundancy must be full, the group at the end of the log, and the history of all
clients and members free of violations.

Exit status 1: a rule was broken, or the cluster did not heal; folder and history are kept then.

{STATUS_HELP}"""


@dataclass(frozen=True, slots=True, kw_only=True)
class NemesisWish:
    """Command-line options of one nemesis run."""

    cycles: tuple[Cycle, ...]
    seed: int
    clients: int
    members: int
    leader_s: float | None
    unit_s: float | None
    history: Path | None
    output: str
    settings: tuple[str, ...]


@click.command(epilog=EPILOG)
@click.option(
    "--cycles",
    type=click.IntRange(1),
    default=20,
    show_default=True,
    metavar="N",
    help="How many faults to make, one after the other.",
)
@click.option("--seed", type=click.IntRange(0), metavar="N", help="Draws the faults.  [random]")
@click.option(
    "--kind",
    "kinds",
    multiple=True,
    type=click.Choice([kind.value for kind in FaultKind]),
    metavar="KIND",
    help="Only faults of this kind; may be given several times.  [default: all but replace]",
)
@click.option("--sequencers", type=int, default=3, show_default=True, metavar="N", help="Replicas.")
@click.option("--chains", type=int, default=2, show_default=True, metavar="N", help="Chains.")
@click.option(
    "--replicas", type=int, default=3, show_default=True, metavar="N", help="Units in each chain."
)
@click.option("--spares", type=int, default=2, show_default=True, metavar="N", help="Spare units.")
@click.option(
    "--sync",
    type=click.Choice([mode.value for mode in SyncMode]),
    default=SyncMode.ALWAYS.value,
    show_default=True,
    help="What an acknowledged append has reached.",
)
@click.option(
    "--clients",
    type=click.IntRange(1, 64),
    default=4,
    show_default=True,
    metavar="N",
    help="Processes that append, read, follow, fill and trim; every second one in call order, half "
    "of each kind as between hosts that are far apart.",
)
@click.option(
    "--members",
    type=click.IntRange(0, 64),
    default=3,
    show_default=True,
    metavar="N",
    help="Processes that share the records of two streams as a group.",
)
@click.option(
    "--base-port", type=click.IntRange(1, 65535), metavar="N", help="First UDP port.  [free ones]"
)
@click.option("--keys", is_flag=True, help="Give the cluster keys, and require them.")
@set_option
@click.option(
    "--data",
    "folder",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="New folder for the cluster, which stays.  [a temporary one]",
)
@click.option(
    "--history",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="Where to keep what all clients did, as JSON lines.",
)
@click.option(
    "--resume-leader-s",
    type=click.FloatRange(min=0, min_open=True),
    metavar="SECONDS",
    help="Fail if appends take longer (p99) to resume when a leader is lost.",
)
@click.option(
    "--resume-unit-s",
    type=click.FloatRange(min=0, min_open=True),
    metavar="SECONDS",
    help="The same for a storage unit.",
)
@click.option(
    "--check",
    "kept",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    metavar="FILE",
    help="Make no faults: judge the history in FILE.",
)
@output_option
def nemesis(
    cycles: int,
    seed: int | None,
    kinds: tuple[str, ...],
    sequencers: int,
    chains: int,
    replicas: int,
    spares: int,
    sync: str,
    clients: int,
    members: int,
    base_port: int | None,
    keys: bool,
    settings: tuple[str, ...],
    folder: Path | None,
    history: Path | None,
    resume_leader_s: float | None,
    resume_unit_s: float | None,
    kept: Path | None,
    output: str,
) -> None:
    """Inject kills, pauses and disk wipes into a loaded local cluster, and check the result."""
    if kept is not None:
        # A nemesis history is always checked strictly, whatever options the file records.
        sys.exit(judge_files((kept,), lambda _: STRICT, output, needs_final=True))
    count_ = sequencers + chains * replicas + spares
    shape = Shape(
        base_port=base_port or free_base_port(count_),
        sequencers=sequencers,
        chains=chains,
        replicas=replicas,
        spares=spares,
        sync=SyncMode(sync),
        keys=keys,
    )
    if history is not None:
        # Fail now if the file is not writable, and not after a long run.
        history.open("w").close()
    seed = secrets.randbelow(1_000_000) if seed is None else seed
    wish = NemesisWish(
        cycles=draw_cycles(seed, cycles, _kinds(kinds, shape, members)),
        seed=seed,
        clients=clients,
        members=members,
        leader_s=resume_leader_s,
        unit_s=resume_unit_s,
        history=history,
        output=output,
        settings=settings,
    )
    report = _run_in(folder, shape, wish)
    _show(report, wish)
    sys.exit(report.status)


def _kinds(names: tuple[str, ...], shape: Shape, members: int) -> tuple[FaultKind, ...]:
    wanted = tuple(map(FaultKind, names)) or tuple(FaultKind)
    found = possible(
        wanted,
        sequencers=shape.sequencers,
        replicas=shape.replicas,
        spares=shape.spares,
        members=members,
    )
    if not found or (names and len(found) < len(set(wanted))):
        excluded = sorted(set(wanted) - set(found))
        raise CommandError(
            f"a cluster of this shape cannot be asked to survive {', '.join(excluded)}",
            Status.USAGE,
        )
    return found


def _run_in(folder: Path | None, shape: Shape, wish: NemesisWish) -> NemesisReport:
    """Run in `folder`, or in a temporary folder that is kept only after a violation."""
    if folder is not None:
        return _run(folder.absolute(), shape, wish)
    temporary = Path(tempfile.mkdtemp(prefix="corfu-nemesis-"))
    try:
        report = _run(temporary, shape, wish)
    except (KeyboardInterrupt, SilentExit, CommandError):
        shutil.rmtree(temporary, ignore_errors=True)
        raise
    if report.violations:
        return report
    shutil.rmtree(temporary, ignore_errors=True)
    return replace(report, kept=None)


def _run(folder: Path, shape: Shape, wish: NemesisWish) -> NemesisReport:
    began = time.monotonic()
    cluster = open_cluster(folder, lambda known: _new(folder, known, shape), wish.settings)
    # Also for a cluster without keys: a key in the environment belongs to another cluster.
    use_key(cluster.key)
    _say(wish, _announcement(cluster, wish))
    tormented = NemesisRun(
        cluster,
        wish.cycles,
        seed=wish.seed,
        clients=wish.clients,
        members=wish.members,
        say=lambda text: _say(wish, text),
    )
    try:
        run(tormented.run())
    finally:
        cluster.close()
    report = tormented.report(
        seconds=time.monotonic() - began, leader_s=wish.leader_s, unit_s=wish.unit_s
    )
    path = wish.history or (folder / "history.jsonl" if report.violations else None)
    if path is not None:
        write_history(path, tormented.history, tormented.final)
        _say(wish, f"history: {path}")
    return replace(report, kept=str(folder))


def _new(folder: Path, known: Shape | None, shape: Shape) -> Shape:
    if known is not None:
        raise CommandError(
            f"{folder} holds a cluster already: its records would count as invented", Status.USAGE
        )
    return shape


def _announcement(cluster: LocalCluster, wish: NemesisWish) -> str:
    shape = cluster.shape
    return (
        f"seed {wish.seed}: {len(wish.cycles)} cycles, {shape.sequencers} replicas, "
        f"{shape.chains} chains of {shape.replicas} units, {shape.spares} spares, "
        f"{'keys required, ' if shape.keys else ''}"
        f"sync {shape.sync}, {wish.clients} clients, {wish.members} members, in {cluster.folder}"
    )


def _say(wish: NemesisWish, text: str) -> None:
    # With -o json, stdout carries only the report.
    click.echo(text, err=wish.output == "json")


def _show(report: NemesisReport, wish: NemesisWish) -> None:
    if wish.output == "json":
        click.echo(json.dumps(as_json(report), indent=2))
        return
    console = Console(highlight=False)
    if report.faults:
        console.print(table_of(report.faults), soft_wrap=True)
    if report.totals is not None:
        console.print(totals_line(report.totals), soft_wrap=True)
    for violation in report.violations:
        console.print(f"VIOLATION: {violation}", style="bold red", soft_wrap=True, markup=False)
    if report.kept is not None:
        console.print(f"folder: {report.kept}", soft_wrap=True)
    if not report.violations:
        console.print(
            f"{len(report.faults)} faults in {report.seconds:.0f} s: nothing lost, nothing twice, "
            "nothing out of order, redundancy full",
            style="bold green",
            soft_wrap=True,
        )


# One nemesis run: applies load, injects each fault, waits for recovery and checks the history.

FIRST_APPENDS_S_MAX = 30.0
APPENDS_S_MAX = 60.0
"""Time limit for appends to resume after a fault was undone."""

WHOLE_S_MAX = 180.0
"""Time limit for full redundancy. Segments merge at least 10 s after the last change."""

END_S_MAX = 60.0
"""Time limit for clients to exit. One client operation takes at most 30 s."""

FINAL_READ_S_MAX = 300.0
STATUS_S = 0.5
LOOK_S = 0.25


class Violated(Exception):  # noqa: N818 - a finding, not an error of the nemesis
    """The cluster violated a rule or did not recover, which ends the run."""


@dataclass(slots=True)
class _Hit:
    """An injected fault whose effect is still being measured.

    Append samples before index `first_sample` completed before the fault.
    """

    cycle: Cycle
    text: str
    clock: str
    at: float
    first_sample: int
    whole_s: float | None = None


class NemesisRun:
    """One nemesis run. It starts and stops the given cluster."""

    def __init__(
        self,
        cluster: LocalCluster,
        cycles: Sequence[Cycle],
        *,
        seed: int,
        clients: int,
        say: Callable[[str], None],
        members: int = 0,
    ) -> None:
        self.faults: list[Made] = []
        self.violations: list[str] = []
        self.totals: Totals | None = None
        self.history: list[Operation] = []
        self.final: FinalLog | None = None
        self._cluster = cluster
        self._cycles = cycles
        self._seed = seed
        self._say = say
        self._load = Load(cluster.folder, cluster.cluster, seed, Clients(clients, members=members))
        self._overseer: Overseer | None = None
        self._maker = Faults(cluster)
        self._hits: list[_Hit] = []

    async def run(self) -> None:
        """Execute the run and collect its `violations`. All processes are stopped on return."""
        opened = AsyncExitStack()
        try:
            await self._cluster.start()
            await self._cluster.serving()
            await self._load.start()
            if self._load.members:
                log = await opened.enter_async_context(corfu.connect(self._cluster.cluster))
                self._overseer = Overseer(log, Recorder(time.monotonic, self.history.append))
            try:
                await self._torment()
            except Violated as found:
                self.violations.append(str(found))
            self.violations += await self._load.end(END_S_MAX)
            self._measure()
            await self._end_group()
            await self._conclude()
        finally:
            await self._load.kill()
            await self._cluster.stop()
            await opened.aclose()

    def report(
        self, *, seconds: float, leader_s: float | None, unit_s: float | None
    ) -> NemesisReport:
        """Return the report of the finished run.

        Args:
            seconds: Duration of the run.
            leader_s: Limit on the time for appends to resume after the loss of a leader.
            unit_s: Limit on the time for appends to resume after the loss of a storage unit.
        """
        return NemesisReport(
            seed=self._seed,
            cycles=len(self._cycles),
            seconds=seconds,
            faults=tuple(self.faults),
            totals=self.totals,
            violations=(
                *self.violations,
                *too_slow(self.faults, leader_s=leader_s, unit_s=unit_s),
            ),
            kept=None,
        )

    async def _torment(self) -> None:
        """Inject every fault, then wait for full redundancy.

        Raises:
            ViolationError: Appends or redundancy did not recover, or a process exited unexpectedly.
        """
        await self._appending(0.0, FIRST_APPENDS_S_MAX)
        await self._caught_up()
        for cycle in self._cycles:
            await self._go_through(cycle)
        await self._whole()

    async def _go_through(self, cycle: Cycle) -> None:
        hit_whom = await self._victims(cycle)
        hit = _Hit(
            cycle,
            describe(cycle, hit_whom),
            time.strftime("%H:%M:%S"),
            time.monotonic(),
            len(self._load.samples),
        )
        self._hits.append(hit)
        try:
            await self._make(hit, hit_whom)
        except (CommandError, UnavailableError) as error:
            raise Violated(f"cycle {cycle.number}, {hit.text}: {error}") from error
        await self._appending(hit.at, APPENDS_S_MAX)
        if not cycle.overlap:
            await self._whole()
            hit.whole_s = time.monotonic() - hit.at
            await self._caught_up()
        self._say(line_of(self._made(hit, time.monotonic()), len(self._cycles)))

    async def _make(self, hit: _Hit, whom: Victims) -> None:
        if hit.cycle.kind in GROUP_KINDS:
            assert self._overseer is not None
            await make_group_fault(hit.cycle, self._load, self._overseer)
            return
        try:
            await self._maker.make(hit.cycle, whom)
        finally:
            hit.at = self._maker.at

    async def _caught_up(self) -> None:
        """Wait until the consumer group, if any, has processed everything now in the log."""
        if self._overseer is None:
            return
        try:
            await asyncio.wait_for(self._overseer.caught_up(GROUP), WHOLE_S_MAX)
        except TimeoutError:
            raise Violated(f"the group had not caught up after {WHOLE_S_MAX:.0f} s") from None

    async def _end_group(self) -> None:
        try:
            if not self.violations:
                await self._caught_up()
        except Violated as found:
            self.violations.append(str(found))
        self.violations += await self._load.end_members(END_S_MAX)

    async def _victims(self, cycle: Cycle) -> Victims:
        """Wait until the cycle's fault can be injected safely, and choose its victims."""
        give_up = time.monotonic() + WHOLE_S_MAX
        while time.monotonic() < give_up:
            now = await self._situation()
            found = victims(cycle.kind, now) if now is not None else ()
            if found:
                return found[int(cycle.draw * len(found))]
            await asyncio.sleep(LOOK_S)
        raise Violated(
            f"no {cycle.kind} was possible for {WHOLE_S_MAX:.0f} s: {await self._lack()}"
        )

    async def _appending(self, since: float, budget_s: float) -> None:
        try:
            async with asyncio.timeout(budget_s):
                await self._load.resumed(since)
        except TimeoutError:
            raise Violated(f"a client's appends had not gone on after {budget_s:.0f} s") from None
        except CommandError as error:
            raise Violated(str(error)) from error

    async def _whole(self) -> None:
        """Wait for full redundancy."""
        give_up = time.monotonic() + WHOLE_S_MAX
        while time.monotonic() < give_up:
            now = await self._situation()
            if now is not None and now.whole:
                return
            await asyncio.sleep(LOOK_S)
        raise Violated(f"redundancy was not full after {WHOLE_S_MAX:.0f} s: {await self._lack()}")

    async def _situation(self) -> Situation | None:
        """Poll the cluster's status. Return None if no replica answers.

        Raises:
            ViolationError: A process has exited, or the status shows a conflict or lost entries.
        """
        health = await self._health()
        for process in self._cluster.deaths():
            assert process.status is not None
            raise Violated(
                f"{process.program.name} {exit_text(process.status)}: {last_line(process.output())}"
            )
        if health is None:
            return None
        for conflict in conflicts(health):
            raise Violated(conflict)
        unsure = self._maker.unsure
        whole = not unsure and self._lacking(health) is None
        return Situation(health, unsure, whole)

    async def _health(self) -> Health | None:
        asked = parse_addresses(self._cluster.cluster)
        answers = await ask_replicas(asked, STATUS_S)
        return assess(asked, answers) if answers else None

    def _lacking(self, health: Health) -> str | None:
        shape = self._cluster.shape
        return lacking(health, units=shape.units, chains=shape.chains, replicas=shape.replicas)

    async def _lack(self) -> str:
        health = await self._health()
        return "no replica answers" if health is None else self._lacking(health) or "nothing lacks"

    def _made(self, hit: _Hit, until: float) -> Made:
        """Return a fault with the append delays that it caused up to `until`."""
        samples = self._load.samples[hit.first_sample :]
        cost = waits(samples, hit.at, until)
        return Made(hit.cycle.number, hit.cycle.kind, hit.text, hit.clock, cost, hit.whole_s)

    def _measure(self) -> None:
        """Measure every fault again, because appends that it delayed may have completed since."""
        nexts = [hit.at for hit in self._hits[1:]]
        ends = [*nexts, time.monotonic()]
        # If no fault was injected, `ends` has one element too many.
        self.faults = [self._made(hit, until) for hit, until in zip(self._hits, ends, strict=False)]

    async def _conclude(self) -> None:
        """Read the whole log, compare it with all units, and check the history."""
        self.history = sorted([*self.history, *self._load.history()], key=lambda each: each.invoked)
        try:
            async with asyncio.timeout(FINAL_READ_S_MAX):
                self.final = await self._read()
        except TimeoutError:
            self.violations.append(f"the log was not read in {FINAL_READ_S_MAX:.0f} s")
        except (CorfuError, FinalLogError) as error:
            self.violations.append(f"reading the whole log: {error}")
        if self.final is not None:
            self.totals = count(self.history, self.final)
            self.violations += await asyncio.to_thread(judge, self.history, self.final)

    async def _read(self) -> FinalLog:
        async with corfu.connect(self._cluster.cluster) as log:
            final = await read_whole(log)
        # Compare the units only if there is no violation, which implies full redundancy.
        if not self.violations:
            self.final = final
            health = await self._health()
            if health is None:
                raise FinalLogError("no replica answers")
            layout = health.best.layout
            async with connect_admin(
                parse_addresses(self._cluster.cluster), layout.cluster
            ) as asker:
                await compare_units(asker.driver, layout, final)
        return final


def write_history(path: Path, history: Sequence[Operation], final: FinalLog | None) -> None:
    """Write a history in the format that `corfu nemesis --check` reads."""
    with path.open("w") as file:
        for line in encode_history(history, final):
            file.write(line + "\n")
