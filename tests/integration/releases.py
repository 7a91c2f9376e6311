"""The stored folders of all releases, the code of the last one, and clusters that mix two."""

import asyncio
import contextlib
import fcntl
import functools
import io
import json
import os
import re
import secrets
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

import corfu.sync
from corfu.journal.execute import execute_all
from corfu.journal.planner import replace_file
from corfu.sequencer.paxos import storage
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.model import decode
from corfu.tools.cli.common.connections import ask_replicas
from corfu.tools.cli.local.free_ports import free_base_port
from corfu.tools.cli.local.local_cluster import server_program
from corfu.tools.cli.local.processes import Process, stop_all
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.types import Address
from tests.integration.running import (
    DEADLINE_S,
    ROOT,
    environment,
    healthy_status,
    output_of,
    program_output,
    until,
)

RELEASED = Path(__file__).parent / "released"

RELEASES = ("3368f5f5", "8c6af613", "52516c63", "833f009a")
"""The commits whose folders store_release.py has written, oldest first."""

LAST_RELEASE = RELEASES[-1]
"""The only release whose code the tests run. Its sources come from git."""

LAST_VERSION = "0.6.0"
"""Its package version, which servers compare."""

CHAINS = (1, 2), (3, 4)

SETTINGS = ("--set", "change_gap_s=1", "--set", "unit_dead_s=15", "--set", "snapshot_slots=5")
"""On a busy machine a restart is slow, and the unit must not be dropped meanwhile."""


def require_every_feature(cluster, key=None):
    """Use features that need the last release's cluster version and gateway level."""
    with corfu.sync.connect(cluster, key=key, timeout=DEADLINE_S) as log:
        stream, large = log.stream("after-the-upgrade"), bytes(range(256)) * 5000
        first = stream.append(b"plain", key="k")
        with pytest.raises(corfu.ChangedError):
            stream.append(b"refused", key="k", unchanged_since=first.offset)
        stream.append(b"conditional", key="k", unchanged_since=first.offset + 1)
        stream.append(large)
        assert [each.data for each in stream.scan()] == [b"plain", b"conditional", large]
    options = "--timeout", DEADLINE_S, *(("--key", key) if key else ())
    output_of(cluster, "deploy", "reserve", "storage-99", *options)


def unpacked(commit, folder):
    with tarfile.open(RELEASED / f"{commit}.tar.xz") as archive:
        # Python 3.11.2 has no filters yet, and takes no argument for one.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)
    return folder


def disk_of(server):
    """Return a simulated disk with the files of a server's folder."""
    disk = SimDisk()
    for file in server.iterdir():
        execute_all(disk, replace_file(file.name, file.read_bytes()))
    return disk


def read_replica(folder):
    """Return the state and the directory in a replica's snapshot, and its journal's commands."""
    disk, votes = disk_of(folder), storage._Replayed()
    identity = storage.read_identity(disk)
    _, state, directory = storage.read_applied(disk, identity)
    # A start would skip the commands that precede the snapshot.
    storage._recover(disk, identity, SequencerSettings().journal, votes)
    return state, directory, [decode(value) for _, value in votes.accepted.values()]


def on_free_ports(folder):
    """Make `corfu dev` start a stored cluster with one replica on free ports."""
    file = folder / "dev.json"
    stored = json.loads(file.read_text())
    shape = stored["shape"]
    shape["base_port"] = free_base_port(1 + shape["chains"] * shape["replicas"] + shape["spares"])
    file.write_text(json.dumps(stored))
    return folder


def checked_out(commit, folder):
    """Extract a release's packages from git, in the layout in which they are installed."""
    for package in (
        "corfu",
        "archiver",
        "deploy",
        "gateway",
        "sequencer",
        "storage_units",
        "tools",
    ):
        git = ["git", "archive", "--format=zip", f"{commit}:{package}"]
        done = subprocess.run(git, cwd=ROOT, capture_output=True, check=False)
        if done.returncode:
            pytest.skip(f"needs commit {commit}: git fetch --unshallow")
        target = folder / "corfu" / package.removeprefix("corfu")
        zipfile.ZipFile(io.BytesIO(done.stdout)).extractall(target)
    return folder


@functools.cache
def _old_variables(version=LAST_VERSION):
    """Return the variables with which Python imports the last release, which has no fast path.

    All tests share its folder, because compiling a release's modules takes longer than most tests.
    """
    folder = ROOT / "build" / "released" / LAST_RELEASE
    metadata = folder.with_name(version) / f"corfu_log-{version}.dist-info" / "METADATA"
    metadata.parent.mkdir(parents=True, exist_ok=True)
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            checked_out(LAST_RELEASE, folder.with_suffix(".partial")).rename(folder)
        if not metadata.exists():
            metadata.write_text(f"Metadata-Version: 2.1\nName: corfu-log\nVersion: {version}\n")
    path = f"{folder}{os.pathsep}{metadata.parents[1]}"
    variables = {"PYTHONPATH": path, "PYTHONSAFEPATH": "1", "CORFU_FAST_PATH": "off"}
    argv = sys.executable, "-c", "import corfu; print(corfu.__version__, corfu.__file__)"
    output = program_output(None, *argv, env=os.environ | variables)
    assert output.startswith(f"{version} {folder}")
    return variables


def old_environment():
    """Return the environment for a program of the last release."""
    return environment(None) | _old_variables()


def old_prefix(version=LAST_VERSION):
    """Return the words that make a command line run the last release, as this package version."""
    return "env", *(f"{name}={value}" for name, value in _old_variables(version).items())


class MixedCluster:
    """Three replicas and two chains, whose servers run the last release or the current one."""

    def __init__(self, folder, old_version):
        self.folder = folder
        self.old = old_prefix(old_version)
        port = free_base_port(7)
        self.replicas = {id_: Address("127.0.0.1", port + id_ - 1) for id_ in (1, 2, 3)}
        self.units = {id_: Address("127.0.0.1", port + id_ + 2) for id_ in (1, 2, 3, 4)}
        self.names = [f"storage-{n}" for n in self.units] + [
            f"sequencer-{n}" for n in self.replicas
        ]
        self.cluster = ",".join(map(str, self.replicas.values()))
        self.running = {}
        self.options = ()
        """Additional options of each server that is started."""

    def format(self):
        """Format the folders with the last release."""
        cluster, listed = ("--cluster-id", secrets.token_hex(8)), []
        for id_, address in self.units.items():
            folder = self.folder / f"storage-{id_}"
            output = self.run_old("storage_units", "format", folder, "--id", id_, *cluster)
            listed += ["--unit", f"{id_}:{output.split()[-1]}={address}"]
        for id_, address in self.replicas.items():
            listed += ["--replica", f"{id_}={address}"]
        for chain in CHAINS:
            listed += ["--chain", ",".join(map(str, chain))]
        file = self.folder / "bootstrap.json"
        file.write_text(self.run_old("sequencer", "bootstrap", *cluster, *listed))
        for id_ in self.replicas:
            folder = self.folder / f"sequencer-{id_}"
            self.run_old("sequencer", "format", folder, "--id", id_, "--bootstrap", file)

    def run_old(self, module, *words):
        return program_output(None, *self.old, sys.executable, "-m", f"corfu.{module}", *words)

    async def start(self, name, *, old):
        role, id_ = name.split("-")
        address = (self.units if role == "storage" else self.replicas)[int(id_)]
        own = ("--cluster", self.cluster) if role == "storage" else SETTINGS
        version = self.old if old else ()
        program = server_program(self.folder, role, int(id_), address, own + self.options, version)
        self.running[name] = Process(program, self.folder / f"{name}.log")
        await self.running[name].ready()

    async def replace(self, name, *, old):
        """Restart a server as the manual says, and wait until the cluster is healthy."""
        process = self.running[name]
        assert await process.terminate() == 0
        assert not re.search("Traceback|ALARM", process.output()), process.output()
        await self.start(name, old=old)
        await self.healthy()

    async def upgrade_stopped(self):
        """Stop all servers, and then start them with the current version."""
        await stop_all(list(self.running.values()))
        await asyncio.gather(*(self.start(name, old=False) for name in self.names))
        await self.healthy()

    async def formed(self):
        """Wait until every replica votes and knows an active epoch, so that any one may stop.

        Unlike `corfu status`, this accepts servers that report a version that is too old.
        """
        replicas = tuple(self.replicas.values())

        def is_formed(found):
            return sum(each.votes and each.layout.epoch > 0 for each in found) == len(replicas)

        await until(lambda: ask_replicas(replicas, 1.0), is_formed)

    async def healthy(self):
        await asyncio.to_thread(healthy_status, self.cluster, 2 * DEADLINE_S)


@contextlib.asynccontextmanager
async def mixed_cluster(folder, old_version=LAST_VERSION):
    """Run a cluster whose servers all start with the last release."""
    cluster = MixedCluster(folder, old_version)
    await asyncio.to_thread(cluster.format)
    try:
        await asyncio.gather(*(cluster.start(name, old=True) for name in cluster.names))
        await cluster.formed()
        yield cluster
    finally:
        await stop_all(list(cluster.running.values()))
