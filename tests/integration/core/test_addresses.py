"""Servers that restart with their data at new addresses are found by all others.

Each server has its own loopback address in 127.0.0.0/8.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from corfu.tools.cli.local.processes import Process, Program, Role, stop_all
from corfu.types import Address
from tests.integration.deployments import NETWORK
from tests.integration.running import DEADLINE_S, JOURNAL_MB, command, environment, eventually

pytestmark = [pytest.mark.processes, pytest.mark.more]

CLUSTER = secrets.token_hex(8)
PORT = 9700
REPLICAS, UNITS = ("seq-1", "seq-2", "seq-3"), ("unit-1", "unit-2")
SERVERS = (*REPLICAS, *UNITS)


class Site:
    """A cluster whose servers are where `places` says; in its folder."""

    def __init__(self, folder: Path, *, by_name: bool) -> None:
        self.folder = folder
        self.by_name = by_name
        self.places = {name: f"{NETWORK}{number}" for number, name in enumerate(SERVERS, 1)}
        self.running: dict[str, Process] = {}
        self._hosts = folder / "hosts"
        self._tell_names()

    def move(self, *names: str) -> None:
        """Give servers addresses that nobody had before."""
        for name in names:
            taken = [int(place.rpartition(".")[2]) for place in self.places.values()]
            self.places[name] = f"{NETWORK}{max(taken) + 1}"
        self._tell_names()

    def _tell_names(self) -> None:
        lines = [f"{place} {name}.test\n" for name, place in self.places.items()]
        # In place: who has it mounted sees the change.
        self._hosts.write_text("".join(lines))

    def at(self, name: str) -> str:
        """Return how others know a server."""
        return f"{name}.test:{PORT}" if self.by_name else f"{self.places[name]}:{PORT}"

    @property
    def cluster(self) -> str:
        """Where clients and units look for the replicas."""
        return ",".join(map(self.at, REPLICAS))

    def argv(self, argv: Sequence[str]) -> tuple[str, ...]:
        """Return a command line that sees the names."""
        if not self.by_name:
            return tuple(argv)
        mounted = ("sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', str(self._hosts))
        return ("unshare", "--map-root-user", "--mount", *mounted, *argv)

    def run(self, *argv: str, stdin: bytes = b"", status: int = 0) -> bytes:
        """Run a command to its end; return what it printed, or if it is to fail, why."""
        done = subprocess.run(
            self.argv(argv),
            input=stdin,
            capture_output=True,
            env=environment(self.cluster),
            timeout=DEADLINE_S,
            check=False,
        )
        assert done.returncode == status, (argv, done.stdout, done.stderr)
        return done.stderr if status else done.stdout

    def format(self) -> None:
        """Make the folders, as the documentation says."""
        units, chain = [], []
        for number, name in enumerate(UNITS, 1):
            said = self.run(
                *server("storage"), "format", str(self.folder / name), "--id", str(number),
                "--cluster-id", CLUSTER, "--journal-mb", str(JOURNAL_MB),
            )  # fmt: skip
            units += ["--unit", f"{number}:{said.split()[-1].decode()}={self.at(name)}"]
            chain.append(str(number))
        replicas = [
            part
            for number, name in enumerate(REPLICAS, 1)
            for part in ("--replica", f"{number}={self.at(name)}")
        ]
        for number, name in enumerate(REPLICAS, 1):
            # Separately on each machine, as an operator would.
            made = self.run(
                *server("sequencer"), "bootstrap", "--cluster-id", CLUSTER, *replicas, *units,
                "--chain", ",".join(chain), "--open",
            )  # fmt: skip
            bootstrap = self.folder / f"{name}.json"
            bootstrap.write_bytes(made)
            self.run(
                *server("sequencer"), "format", str(self.folder / name), "--id", str(number),
                "--bootstrap", str(bootstrap),
            )  # fmt: skip

    async def start(self, *names: str) -> None:
        """Start servers where they are now."""
        for name in names:
            role: Role = "storage" if name in UNITS else "sequencer"
            more: tuple[str, ...] = ("--listen", self.at(name))
            if role == "storage":
                more += ("--journal-mb", str(JOURNAL_MB))
                more += ("--advertise", self.at(name)) if self.by_name else ()
            if role == "storage" or not self.by_name:
                more += ("--cluster", self.cluster)
            else:
                # What the bootstrap says is enough.
                more = ()
            folder = self.folder / name
            argv = self.argv([*server(role), "start", str(folder), *more])
            address = Address(self.places[name], PORT)
            number = SERVERS.index(name)
            program = Program(role, number, address, folder, argv)
            self.running[name] = Process(program, self.folder / f"{name}.log")
        for name in names:
            await self.running[name].ready(DEADLINE_S)

    async def stop(self, *names: str) -> None:
        """Stop servers in order."""
        for name in names:
            assert await self.running.pop(name).terminate() == 0

    def wait_until_healthy(self, wanted=None):
        """Wait until nothing is wrong, and the status shows the `wanted` addresses, if any."""
        argv, env = self.argv(command("status", "-o", "json")), environment(self.cluster)

        def is_wanted(done):
            if done.returncode:
                return False
            status = json.loads(done.stdout)
            return wanted in (None, {e["address"] for e in (*status["replicas"], *status["units"])})

        eventually(lambda: subprocess.run(argv, capture_output=True, env=env), is_wanted)


def server(role: Role) -> tuple[str, ...]:
    """Return the command of a server."""
    module = "corfu.storage_units" if role == "storage" else "corfu.sequencer"
    return sys.executable, "-m", module


@asynccontextmanager
async def site(folder: Path, *, by_name: bool) -> AsyncIterator[Site]:
    """Make and start a cluster; stop it at the end."""
    made = Site(folder, by_name=by_name)
    made.format()
    try:
        await made.start(*SERVERS)
        yield made
    finally:
        await stop_all(list(made.running.values()))


async def test_spare_without_an_address_gets_an_error_with_the_remedy(tmp_path: Path) -> None:
    async with site(tmp_path, by_name=False) as cluster:
        folder = str(tmp_path / "spare")
        formatted = ("format", folder, "--id", "9", "--cluster-id", CLUSTER)
        await asyncio.to_thread(cluster.run, *server("storage"), *formatted)
        start = ("start", folder, "--listen", "0.0.0.0:0", "--cluster", cluster.cluster)
        said = await asyncio.to_thread(cluster.run, *server("storage"), *start, status=2)
        assert b"start it with --advertise HOST:PORT" in said.splitlines()[-1]


@pytest.mark.parametrize("moving", [("seq-1", "unit-1"), SERVERS], ids=["one", "all"])
async def test_servers_that_moved_are_found_at_their_new_addresses(
    tmp_path: Path, moving: tuple[str, ...]
) -> None:
    async with site(tmp_path, by_name=False) as cluster:
        await asyncio.to_thread(cluster.run, *command("append"), stdin=b"one\n")
        await cluster.stop(*moving)
        cluster.move(*moving)
        await cluster.start(*moving)
        await asyncio.to_thread(cluster.run, *command("append"), stdin=b"two\n")
        wanted = {f"{place}:{PORT}" for place in cluster.places.values()}
        await asyncio.to_thread(cluster.wait_until_healthy, wanted)
        assert await asyncio.to_thread(cluster.run, *command("read")) == b"one\ntwo\n"


def _sees_own_names() -> bool:
    if sys.platform != "linux" or shutil.which("unshare") is None:
        return False
    made = subprocess.run(
        ["unshare", "--map-root-user", "--mount", "mount", "--bind", "/dev/null", "/etc/hosts"],
        capture_output=True,
        check=False,
    )
    return made.returncode == 0


async def test_cluster_that_moved_entirely_is_found_by_host_names(tmp_path: Path) -> None:
    if not _sees_own_names():
        pytest.skip("needs Linux and unshare, to give names of its own to a test")
    async with site(tmp_path, by_name=True) as cluster:
        await asyncio.to_thread(cluster.run, *command("append"), stdin=b"one\n")
        await cluster.stop(*SERVERS)
        cluster.move(*SERVERS)
        await cluster.start(*SERVERS)
        await asyncio.to_thread(cluster.run, *command("append"), stdin=b"two\n")
        await asyncio.to_thread(cluster.wait_until_healthy)
        assert await asyncio.to_thread(cluster.run, *command("read")) == b"one\ntwo\n"
        # One pod is replaced while the others go on.
        await cluster.stop("seq-1")
        cluster.move("seq-1")
        await cluster.start("seq-1")
        await asyncio.to_thread(cluster.wait_until_healthy)
        await asyncio.to_thread(cluster.run, *command("append"), stdin=b"three\n")
