"""Writes the folder that failed servers leave with commit 833f009a. Usage: PROGRAM FOLDER

It runs only with its own commit. ../upgrades/test_stored_disasters.py opens the folder. The formats
of mirrors, backups and recoveries are those that 8c6af613_disasters.py and the sample 6af0bc2b have.
"""

import itertools
import json
import os
import runpy
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import corfu.sync

cluster = runpy.run_path(str(Path(__file__).parents[1] / "store_release.py"))["cluster"]

FOLDER = Path("outage")
SHAPE = "--sequencers 1 --copies 3 --chains 2 --journal-mb 4 --archivers 2"
WAIT_S = 120
CLOSE_S = 10
"""The leader closes the offsets of the live chain in the background, within this time."""


def description():
    return json.loads((FOLDER / "cluster.json").read_text())


def run(line):
    target = "--cluster", description()["cluster"], "--timeout", str(WAIT_S)
    argv = sys.executable, "-m", "corfu.tools", *line.split(), *target
    subprocess.run(argv, stdin=subprocess.DEVNULL, check=True, timeout=2 * WAIT_S)


def server(role, id_):
    (found,) = (e for e in description()["processes"] if (e["role"], e["id"]) == (role, id_))
    return found


def kill(role, id_):
    os.kill(server(role, id_)["pid"], signal.SIGKILL)


def write_outage():
    """Retire and wipe an archiver. Then lose a unit of the first chain, and the second chain."""
    with (
        cluster(FOLDER, f"{SHAPE} --set change_gap_s=1"),
        corfu.sync.connect(description()["cluster"], timeout=WAIT_S) as log,
    ):
        numbers = itertools.count()

        def append():
            for number in itertools.islice(numbers, 4):
                log.stream("numbers").append(str(number))

        append()
        run("archive run --purge")
        run("archive on --copies 1 --yes")
        retired = server("archiver", 2)["address"]
        run(f"archive retire {retired} --force --yes")
        kill("archiver", 2)
        shutil.rmtree(FOLDER / "archiver-2")
        run(f"archive run --purge --wiped {retired}")
        append()
        kill("storage", 3)
        append()
        for unit in (4, 5, 6):
            kill("storage", unit)
        # An append to the dead chain would wait for its return.
        while "reads of their offsets wait" not in (FOLDER / "sequencer-1.log").read_text():
            time.sleep(1)
        append()
        time.sleep(CLOSE_S)
        kill("sequencer", 1)
    settings = json.loads((FOLDER / "dev.json").read_text())
    (FOLDER / "dev.json").write_text(json.dumps(settings | {"archivers": 1}))


if __name__ == "__main__":
    os.mkdir(sys.argv[1])
    os.chdir(sys.argv[1])
    write_outage()
