"""Writes `833f009a_on_52516c63.tar.xz`. Run it with a Python in which 833f009a is installed.

That commit opens the stored folder of 52516c63, and performs round 2 of its program. Nobody runs
`corfu sequencer upgrade`, so the clusters keep version 10.
"""

import contextlib
import os
import runpy
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from types import SimpleNamespace

RELEASED = Path(__file__).resolve().parent
PROGRAM = RELEASED / "52516c63_program.py"
store = SimpleNamespace(**runpy.run_path(str(RELEASED.parent / "store_release.py")))


def main():
    with tarfile.open(RELEASED / "52516c63.tar.xz") as archive:
        archive.extractall()
    shutil.rmtree("backup")
    # Deletions and the archive come last, because they evict what the others read from the units.
    features = runpy.run_path(str(PROGRAM))["FEATURES"]
    features = sorted(features, key=lambda name: (name == "archive", name == "deletions"))
    with store.cluster("source", ""), store.cluster("cluster", store.GATEWAYS) as pids:
        argv = sys.executable, PROGRAM, "resume", *features
        subprocess.run(argv, check=True, timeout=store.DEADLINE_S)
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
    store.pack("833f009a_on_52516c63", Path().iterdir())


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        main()
