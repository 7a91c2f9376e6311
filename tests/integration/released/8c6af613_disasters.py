"""Writes the folders that disaster recovery leaves with commit 8c6af613. Usage: PROGRAM FOLDER

It runs in the working directory of 8c6af613_program.py after `write`. Unlike that program, it runs
only with its own commit. ../upgrades/test_stored_disasters.py opens the folders.
"""

import asyncio
import contextlib
import itertools
import json
import os
import runpy
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from msgspec.structs import replace

import corfu.sync
from corfu.runtime.disk import FileDisk
from corfu.storage_units.storage.identity import identity_version, read_identity, write_identity

cluster = runpy.run_path(str(Path(__file__).parents[1] / "store_release.py"))["cluster"]

SMALL = "--sequencers 1 --replicas 1 --chains 1 --journal-mb 4"
WAIT_S = 120


def address(folder):
    return json.loads(Path(folder, "cluster.json").read_text())["cluster"]


def connect(folder):
    return corfu.sync.connect(address(folder), timeout=WAIT_S)


def command(folder, line):
    target = ("--cluster", address(folder), "--timeout", str(WAIT_S)) if folder else ()
    return [sys.executable, "-m", "corfu.tools", *shlex.split(line), *target]


def run(folder, line):
    subprocess.run(command(folder, line), stdin=subprocess.DEVNULL, check=True, timeout=WAIT_S)


def mirror(source, target, options):
    """Run a mirror until it has caught up."""
    argv = command(target, f"mirror run {options} --from {address(source)}")
    with subprocess.Popen(argv, stderr=subprocess.PIPE, text=True) as process:
        for line in process.stderr:
            print(line, end="")
            if "caught up; following" in line:
                process.terminate()
                return
    raise SystemExit("the mirror has failed")


def write_standby(main):
    """Mirror every kind of stream and consumer. A lag without a drop gives replica identity 9."""
    with cluster("standby", f"{SMALL} --archive --kafka-port 0"):
        streams = "carts,sold,totals,prints,prints.dead,orders,post.eu.parcels,visits"
        options = f"--streams {streams} --groups seller,printer.queue --prefix ''"
        mirror(main, "standby", f"main {options} --from-key {main}/admin.key")
        with connect("standby") as log:
            log.table("users").put("ada", "1")
            log.table("users").retain(max_compaction_lag=7 * 86400)


async def process_some_pings():
    """One of two members stalls. A mirror changes the slots of records without keys, so it needs a
    done row for each record that the other has processed."""
    stalled = asyncio.Event()

    async def copy(tx, record):
        tx.append("pongs", record.data)

    async def stall(tx, record):
        stalled.set()
        await asyncio.Event().wait()

    async with corfu.connect(address("east"), timeout=WAIT_S) as log:
        numbers = itertools.count()
        await log.stream("pings").create()
        await log.stream("pongs").create()
        async with (
            log.group("counter", streams=["pings"]) as one,
            log.group("counter", streams=["pings"]) as other,
        ):
            tasks = asyncio.create_task(one.process(copy)), asyncio.create_task(other.process(stall))
            while not stalled.is_set():
                await log.stream("pings").append(str(next(numbers)))
                await asyncio.sleep(0.2)
            first = next(numbers)
            while not [r async for r in log.stream("pongs").scan() if int(r.data) > first]:
                await log.stream("pings").append(str(next(numbers)))
                await asyncio.sleep(0.2)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)


def write_failback():
    """West is a promoted mirror of east, and east follows it again."""
    with cluster("east", SMALL), cluster("west", SMALL):
        asyncio.run(process_some_pings())
        mirror("east", "west", "east --streams pings,pongs --groups counter --prefix ''")
        run("west", "mirror promote east --yes")
        with connect("west") as log:
            log.stream("pings").append("late")
        mirror("west", "east", "west --failback east")


def write_abandoned():
    """Back up an archive with a gap, plan a restore into the middle of it, and then lose a file."""
    with cluster("abandoned", f"{SMALL} --archive"), connect("abandoned") as log:
        log.stream("lost").create()
        run("abandoned", "backup backup")
        log.stream("scratch").append("deleted")
        log.stream("scratch").delete()
        log.stream("lost").append("restored")
        end = log.stream("lost").append("not restored").offset
        run("abandoned", "archive run --purge")
        run("abandoned", "backup backup")
    machine = '"127.0.0.1" = {replica = true, units = 1, archiver = true}'
    Path("plan.toml").write_text(f"chains = 1\ncopies = 1\nkeys = false\n[machines]\n{machine}\n")
    run(None, f"deploy init plan.toml --restore backup --to {end}")
    bootstrap = Path("plan/127.0.0.1/bootstrap.json").read_text()
    Path("bootstrap.json").write_text(bootstrap.replace(f"{Path.cwd()}/", ""))
    shutil.rmtree("plan")
    files = list(Path("abandoned/archiver-1").glob("*.data"))
    for file in files:
        file.unlink()
    with cluster("abandoned", ""), connect("abandoned") as log:
        log.stream("kept").append("kept")
        run("abandoned", f"archive abandon {max(files).name} --yes")


def lose_power(folder):
    """Make a killed unit's folder look as after a reboot that has lost the record "unflushed"."""
    for path in folder.glob("journal-*"):
        path.write_bytes(path.read_bytes().replace(b"unflushed", bytes(len("unflushed"))))
    with contextlib.closing(FileDisk(folder)) as disk:
        identity = replace(read_identity(disk), boot_id="an earlier boot")
        write_identity(disk, identity, identity_version(disk))


@contextlib.contextmanager
def server(module, *words):
    argv = sys.executable, "-m", f"corfu.{module}", "start", *words
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline().startswith(b"ready")
            yield
        finally:
            process.terminate()


def write_recovered():
    """Lose two of three replicas, and then the power of the chain. Unit 2 ends in maintenance."""
    folder = Path("recovered")
    with cluster(folder, "--sequencers 3 --replicas 3 --chains 1 --journal-mb 4 --sync os"):
        with connect(folder) as log:
            log.append("before")
        described = (folder / "cluster.json").read_text()
    processes = json.loads(described)["processes"]
    replicas = json.loads(described)["cluster"]

    def start_units(stack):
        for unit in (each for each in processes if each["role"] == "storage"):
            options = "--listen", unit["address"], "--sequencers", replicas, "--journal-mb", "4"
            stack.enter_context(server("storage_units", folder / f"storage-{unit['id']}", *options))

    with contextlib.ExitStack() as stack:
        start_units(stack)
        run(None, f"recover replicas {folder}/sequencer-1 --yes")
    for lost in (2, 3):
        shutil.rmtree(folder / f"sequencer-{lost}")
    settings = json.loads((folder / "dev.json").read_text())
    settings["shape"]["sequencers"] = 1
    (folder / "dev.json").write_text(json.dumps(settings))
    with cluster(folder, "") as pids:
        with connect(folder) as log:
            log.append("flushed")
            log.append("unflushed")
        described = (folder / "cluster.json").read_text()
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
    processes = json.loads(described)["processes"]
    (folder / "cluster.json").write_text(described)
    for unit in folder.glob("storage-?"):
        lose_power(unit)
    with contextlib.ExitStack() as stack:
        start_units(stack)
        stack.enter_context(server("sequencer", folder / "sequencer-1"))
        run(folder, "recover chains --yes")
        with connect(folder) as log:
            log.append("after")
        run(folder, "maintenance start 2")


if __name__ == "__main__":
    main_cluster = Path("cluster").absolute()
    os.mkdir(sys.argv[1])
    os.chdir(sys.argv[1])
    write_standby(main_cluster)
    write_failback()
    write_abandoned()
    write_recovered()
