"""Writes the sample folder and the pickles of a release to `released/`.

Write `released/COMMIT_program.py`, which extends that of the last release with the new release's
calls and formats, and rename and extend `COMMIT_pickles.py`. If formats of disaster recovery have
changed, also write `COMMIT_disasters.py`. Then run this file with a Python in which that commit is
installed:

    RELEASE/bin/python tests/integration/store_release.py COMMIT

Add the commit to the table in docs/internals/formats.md, and to `RELEASES` in releases.py, with its
`LAST_VERSION`. Rename `COMMIT_clients.py`, and delete the pickles of the release before it.

This file uses only the public interface, because it runs with the code of any release.
"""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import corfu

RELEASED = Path(__file__).resolve().parent / "released"

SOURCE = "--require-keys --sequencers 1 --copies 1 --chains 1 --journal-mb 4"
CLUSTER = "--require-keys --sequencers 1 --copies 1 --chains 2 --journal-mb 4"
GATEWAYS = "--kafka-port 0 --kinesis-port 0 --pulsar-port 0"
SERVERS_MAX = 6
DEADLINE_S = 1200


def free_port():
    """Return a base port below those of the tests, because moved servers probe their old ports."""
    for base in range(17_000, 20_000 - SERVERS_MAX, SERVERS_MAX):
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            for port in range(base, base + SERVERS_MAX):
                stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind(("127.0.0.1", port))
            return base
    raise SystemExit("no UDP ports from 17000 to 19999 are free")


@contextlib.contextmanager
def cluster(folder, options):
    """Run `corfu dev`, and yield the ids of its servers."""
    if not Path(folder).exists():
        options += f" --base-port {free_port()}"
    line = f"-m corfu.tools dev --data {folder} {options} -o json"
    with subprocess.Popen([sys.executable, *line.split()], stdout=subprocess.PIPE) as dev:
        try:
            yield [each["pid"] for each in json.loads(dev.stdout.readline())["processes"]]
        finally:
            dev.terminate()


def run(program, argument, **variables):
    argv = sys.executable, RELEASED / program, argument
    subprocess.run(argv, env=os.environ | variables, check=True, timeout=DEADLINE_S)


def without_local_details(member):
    """Leave out owners, caches, unused journal files, and files that name local paths."""
    name = Path(member.name).name
    if name == "cluster.json" or name.endswith(".log") or name.startswith(("spare-", ".")):
        return None
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def pack(name, paths):
    with tarfile.open(RELEASED / f"{name}.tar.xz", "w:xz", preset=9) as archive:
        for path in sorted(paths):
            archive.add(path, filter=without_local_details)


def store(commit):
    options = f"{CLUSTER} {GATEWAYS} --archive --set snapshot_slots=50"
    with cluster("source", SOURCE), cluster("cluster", options) as pids:
        run(f"{commit}_program.py", "write")
        run(f"{commit}_pickles.py", "fast_path.pickle", CORFU_FAST_PATH="on")
        run(f"{commit}_pickles.py", "fallback.pickle", CORFU_FAST_PATH="off")
        if (RELEASED / f"{commit}_disasters.py").exists():
            run(f"{commit}_disasters.py", "disasters")
        # After a crash, the next start must replay journals and gateway commands. The mirror's
        # source is the sample of a clean stop.
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
    pickles = set(Path().glob("*.pickle"))
    pack(f"{commit}_pickles", pickles)
    if disasters := set(Path().glob("disasters")):
        pack(f"{commit}_disasters", disasters)
    pack(commit, set(Path().iterdir()) - pickles - disasters)


def main(commit):
    # The version of a tagged commit has no hash.
    if corfu.__version__.partition("+")[2] not in ("", f"g{commit[:7]}"):
        raise SystemExit(f"this Python has corfu-log {corfu.__version__}: install commit {commit}")
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        store(commit)


if __name__ == "__main__":
    main(*sys.argv[1:])
