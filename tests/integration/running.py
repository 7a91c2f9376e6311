"""Runs the `corfu` command and whole clusters as real processes, with a deadline on every wait.

Every process that is started here is also stopped here, by its process id.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import json
import os
import pty
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Protocol

from corfu.tools.cli.local.local_cluster import LocalCluster, Shape, open_cluster
from corfu.tools.cli.local.processes import (
    Program,
    pause_process,
    terminate_with_parent,
    thread_states,
)
from corfu.types import SyncMode
from tests.integration.ports import cluster_base_port
from tests.integration.timeouts import replica_settings, set_options

DEADLINE_S = 40.0
"""Deadline for one wait, which is generous because the machine may be busy."""

COMMAND_S_MAX = 3 * DEADLINE_S
"""Deadline for one command or program. Some start and stop a whole cluster."""

POLL_S, _POLL_S_MAX = 0.05, 1.5

JOURNAL_MB = 4
"""Size of the journal files of test clusters. Small, because hundreds are written in full."""

ROOT = Path(__file__).parent.parent.parent


class Running(Protocol):
    """A cluster that a test has started."""

    @property
    def cluster(self) -> str: ...


Target = str | Running | None
"""The cluster that a command addresses, or its cluster string."""

Result = subprocess.CompletedProcess[bytes]


def command(*arguments: object) -> list[str]:
    """Return the command line of `corfu` with `arguments`."""
    return [sys.executable, "-m", "corfu.tools", *map(str, arguments)]


def environment(cluster: Target) -> dict[str, str]:
    """Return our environment with CORFU_CLUSTER as given, or without it, and `corfu` in PATH."""
    kept = {name: value for name, value in os.environ.items() if name != "CORFU_CLUSTER"}
    kept["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), kept.get("PATH", "")])
    if cluster is not None:
        kept["CORFU_CLUSTER"] = cluster if isinstance(cluster, str) else cluster.cluster
    return kept


def corfu(
    *arguments: object, cluster: Target = None, stdin: bytes = b"", seconds: float = COMMAND_S_MAX
) -> Result:
    """Run `corfu`, and wait for it to exit."""
    argv, env = command(*arguments), environment(cluster)
    return subprocess.run(argv, input=stdin, capture_output=True, env=env, timeout=seconds)


def succeeded(result: Result) -> str:
    """Return the output of a process, which must have exited with status 0."""
    assert result.returncode == 0, (result.stdout + result.stderr).decode(errors="replace")
    return result.stdout.decode()


def output_of(cluster: Target, *arguments: object, **options: Any) -> str:
    """Run a command that must succeed, and return its output. `options` are those of `corfu`."""
    return succeeded(corfu(*arguments, cluster=cluster, **options))


def json_of(cluster: Target, *arguments: object, **options: Any) -> Any:
    """Run a command with `-o json` that must succeed, and return its decoded output."""
    return json.loads(output_of(cluster, *arguments, "-o", "json", **options))


async def attempt(cluster: Target, *arguments: object, **options: Any) -> Result:
    """Like `corfu`, without blocking the event loop."""
    return await asyncio.to_thread(corfu, *arguments, cluster=cluster, **options)


async def run(cluster: Target, *arguments: object, **options: Any) -> str:
    """Like `output_of`, without blocking the event loop."""
    return succeeded(await attempt(cluster, *arguments, **options))


async def run_json(cluster: Target, *arguments: object, **options: Any) -> Any:
    """Like `json_of`, without blocking the event loop."""
    return await asyncio.to_thread(json_of, cluster, *arguments, **options)


def program_output(cluster: Target, *argv: object, seconds: float = COMMAND_S_MAX, **options: Any):
    """Run any program that must succeed, and return its output. `options` are for `Popen`."""
    options = {"env": environment(cluster), "stdin": subprocess.DEVNULL, **options}
    done = subprocess.run([*map(str, argv)], capture_output=True, timeout=seconds, **options)
    return succeeded(done)


def on_terminal(cluster: Target, *arguments: object, typed: bytes = b"", cwd: Path | None = None):
    """Run a command on a terminal. Return its exit status and what it wrote to the terminal."""
    ours, theirs = pty.openpty()
    with open(ours, "r+b", buffering=0) as terminal, open(theirs, "r+b", buffering=0) as child:
        terminal.write(typed)
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), child)
        argv, env = command(*arguments), environment(cluster)
        status = subprocess.call(argv, **streams, cwd=cwd, env=env, timeout=DEADLINE_S)
        return status, terminal.read(65536).decode()


@contextlib.contextmanager
def background(argv: Sequence[object], log: Path | None = None, **options: Any):
    """Run a process until the block ends. Its output is appended to `log`, if that is given."""
    with contextlib.ExitStack() as stack:
        if log is not None:
            output = stack.enter_context(log.open("ab"))
            options = {"stdout": output, "stderr": output, **options}
        process = subprocess.Popen([*map(str, argv)], preexec_fn=terminate_with_parent(), **options)
        stack.enter_context(process)
        stack.callback(process.kill)
        yield process


def complaint(result: Result) -> str:
    """Return the single stderr line of a failed command, checking that it printed nothing else."""
    lines = result.stderr.decode().splitlines()
    assert len(lines) == 1, result.stderr.decode()
    assert result.stdout == b""
    return lines[0]


def alive(pid: int) -> bool:
    """Return True if any thread of a process is left. Its files and ports are open until then."""
    return bool(thread_states(pid))


def _children_cpu_s() -> float:
    times = os.times()
    return times.children_user + times.children_system


def _pauses_s(cpu_s: float) -> Iterator[float]:
    """Yield the pause after each probe, which is longer if the probe has run a command."""
    while True:
        before, cpu_s = cpu_s, _children_cpu_s()
        yield min(max(POLL_S, 2 * (cpu_s - before)), _POLL_S_MAX)


def eventually(probe: Callable[[], Any], is_wanted=bool, seconds: float = DEADLINE_S) -> Any:
    """Call `probe` until its result satisfies a condition, and return that result."""
    give_up, pauses = time.monotonic() + seconds, _pauses_s(_children_cpu_s())
    while not is_wanted(found := probe()):
        assert time.monotonic() < give_up, f"after {seconds:g} s, still: {found}"
        time.sleep(next(pauses))
    return found


async def until(probe: Callable[[], Any], is_wanted=bool, seconds: float = DEADLINE_S) -> Any:
    """Like `eventually`, without blocking the event loop. `probe` may return an awaitable."""
    give_up, pauses = time.monotonic() + seconds, _pauses_s(_children_cpu_s())
    while True:
        if inspect.isawaitable(found := probe()):
            found = await found
        if is_wanted(found):
            return found
        assert time.monotonic() < give_up, f"after {seconds:g} s, still: {found}"
        await asyncio.sleep(next(pauses))


def healthy_status(cluster: Target, seconds: float = DEADLINE_S) -> Any:
    """Wait until `corfu status` exits with 0, and return its JSON output."""
    status = functools.partial(corfu, "status", "-o", "json", cluster=cluster)
    return json.loads(eventually(status, lambda done: done.returncode == 0, seconds).stdout)


@contextlib.contextmanager
def frozen(pid: int) -> Iterator[None]:
    """Stop a process with SIGSTOP while the block runs."""
    pause_process(pid)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def wait_until_gone(pids: list[int]) -> None:
    """Wait until none of the processes runs; fails after the deadline."""
    eventually(lambda: [pid for pid in pids if alive(pid)], lambda left: not left)


def kill_all(pids: list[int]) -> None:
    """Send SIGKILL to processes, and wait until they have exited."""
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    wait_until_gone(pids)


def remove_journals(folder: Path) -> None:
    """Remove what takes space (preallocated files) from all data folders below `folder`."""
    for pattern in ("journal-*", "spare-*"):
        for file in folder.rglob(pattern):
            file.unlink()


def require_no_traceback(folder: Path) -> None:
    """Check the logs of the servers in a cluster's folder."""
    for log in folder.glob("*.log"):
        assert "Traceback" not in (text := log.read_text()), f"{log}: {text[-3000:]}"


class Dev:
    """A running `corfu dev` without a command."""

    def __init__(self, folder: Path, popen: subprocess.Popen[bytes]) -> None:
        self.folder = folder
        self.popen = popen
        description = json.loads((folder / "cluster.json").read_text())
        self.cluster: str = description["cluster"]
        self.kafka: str = description.get("kafka", "")
        self.kinesis: str = description.get("kinesis", "")
        self.pulsar: str = description.get("pulsar", "")
        self.pulsar_admin: str = description.get("pulsar_admin", "")
        self.processes: list[dict[str, object]] = description["processes"]

    @property
    def pids(self) -> list[int]:
        """Ids of the servers."""
        return [int(str(process["pid"])) for process in self.processes]

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Stop it; return its exit status."""
        self.popen.send_signal(number)
        return self.popen.wait(DEADLINE_S)

    def key_file(self, name: str) -> Path:
        """Return the file of the key "admin" or "cluster", or of one from `create_key`."""
        return self.folder / f"{name}.key"

    def secret(self, name: str) -> str:
        """Return the text of a key, which is its password at a gateway."""
        return self.key_file(name).read_text().strip()

    def with_key(self, name: str | None, line: str) -> Result:
        """Run a command with a key, or without one. It gets one line as its input."""
        key = ("--key", self.key_file(name)) if name else ()
        return corfu(*line.split(), *key, cluster=self, stdin=b"one\n")

    def as_admin(self, line: str) -> Any:
        """Run a command with the admin key, and return its JSON output."""
        return json.loads(succeeded(self.with_key("admin", f"{line} -o json")))

    def create_key(self, role: str, name: str, options: str = "") -> Any:
        """Create an access key in the cluster's folder."""
        return self.as_admin(f"key create {role} {name} --file {self.key_file(name)} {options}")


SMALL = ("--sequencers", "1", "--chains", "1", "--copies", "1")
SMALL_SHAPE = {"sequencers": 1, "chains": 1, "replicas": 1}
"""The same shape, for `local_cluster`."""


def shape_options(base_port: int, *more: str) -> tuple[str, ...]:
    """Return the options of a cluster of one replica and one unit, or of `more`."""
    return ("--base-port", str(base_port), *(more or SMALL))


def free_shape(chains: int = 1, replicas: int = 1, spares: int = 0) -> tuple[str, ...]:
    """Return the options of `corfu dev` for one sequencer and these units, on free ports."""
    shape = f"--sequencers 1 --chains {chains} --copies {replicas} --spares {spares}"
    return shape_options(cluster_base_port(1 + chains * replicas + spares), *shape.split())


@contextlib.contextmanager
def dev(
    folder: Path, *options: str, env: dict[str, str] | None = None, sequencers: int = 1
) -> Iterator[Dev]:
    """Run `corfu dev` with long failure timeouts, wait until it serves, and stop it at the end.

    `sequencers` is the number of replicas that the options or the folder give it.
    """
    timeouts = set_options(replica_settings(sequencers))
    with (folder.parent / f"{folder.name}.out").open("w+b") as out:
        popen = subprocess.Popen(
            command("dev", "--data", str(folder), *timeouts, *options),
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=subprocess.STDOUT,
            env=env or environment(None),
        )
        try:
            give_up = time.monotonic() + DEADLINE_S
            while b"export CORFU_CLUSTER=" not in (said := Path(out.name).read_bytes()):
                assert popen.poll() is None, said.decode()
                assert time.monotonic() < give_up, said.decode()
                time.sleep(0.02)
            yield Dev(folder, popen)
        finally:
            if popen.poll() is None:
                popen.terminate()
                try:
                    popen.wait(DEADLINE_S)
                except subprocess.TimeoutExpired:
                    popen.kill()
                    popen.wait(DEADLINE_S)


@contextlib.contextmanager
def small_cluster(folder: Path, *options: str, **shape: int) -> Iterator[Dev]:
    """Run a new cluster with `free_shape`, which must stop cleanly and log no exception."""
    with dev(folder, *free_shape(**shape), *options) as running:
        yield running
        assert running.stop() == 0
    wait_until_gone(running.pids)
    remove_journals(folder)
    require_no_traceback(folder)


def run_dev(folder: Path, *arguments: object) -> str:
    """Run `corfu dev` with a command that must succeed, and return the output.

    A stored folder has fixed ports, so this waits while another test has one of them.
    """
    line = "dev", "--data", folder, *set_options(replica_settings()), *arguments
    start = functools.partial(corfu, *line, seconds=4 * DEADLINE_S)
    in_use = b"cannot use UDP port"
    return succeeded(eventually(start, lambda done: in_use not in done.stderr, 5 * DEADLINE_S))


class _Altered(LocalCluster):
    def __init__(self, opened: LocalCluster, alter: Callable[[Program], Program]) -> None:
        super().__init__(opened.folder, opened.shape, opened._lock, opened._settings)
        self._alter = alter

    def programs(self) -> list[Program]:
        return [self._alter(program) for program in super().programs()]


@contextlib.asynccontextmanager
async def local_cluster(
    folder: Path,
    *,
    sequencers: int = 3,
    chains: int = 2,
    replicas: int = 3,
    spares: int = 0,
    keys: bool = False,
    gateways: int = 0,
    gateway_options: tuple[str, ...] = (),
    kinesis_gateways: int = 0,
    pulsar_gateways: int = 0,
    sync: SyncMode = SyncMode.ALWAYS,
    failover: bool = False,
    settings: tuple[str, ...] = (),
    alter: Callable[[Program], Program] = lambda program: program,
) -> AsyncIterator[LocalCluster]:
    """Run a cluster whose processes the test kills and restarts itself.

    Only with `failover` does it detect failures within the default timeouts. `settings` are for
    the replicas. `alter` can change how a process is started.
    """
    settings = replica_settings(sequencers, failover=failover) + settings
    base_port = cluster_base_port(sequencers + chains * replicas + spares)
    shape = Shape(
        base_port=base_port,
        sequencers=sequencers,
        chains=chains,
        replicas=replicas,
        spares=spares,
        sync=sync,
        journal_mb=JOURNAL_MB,
        keys=keys,
    )
    cluster = _Altered(open_cluster(folder, lambda known: known or shape, settings), alter)
    try:
        cluster.add_gateways(gateways, more=gateway_options)
        for _ in range(kinesis_gateways):
            cluster.add_kinesis_gateway()
        for _ in range(pulsar_gateways):
            cluster.add_pulsar_gateway()
        await cluster.start()
        await cluster.serving()
        yield cluster
    finally:
        await cluster.stop()
        cluster.close()
