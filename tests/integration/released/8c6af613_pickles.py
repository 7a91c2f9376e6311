"""Pickles the public values of commit 8c6af613: those of 3368f5f5_pickles.py, and the new ones.

Usage: PROGRAM FILE, in the working directory of 8c6af613_program.py after `write`.
"""

import pickle
import runpy
import sys
from pathlib import Path

import corfu.sync

base = runpy.run_path(str(Path(__file__).with_name("3368f5f5_pickles.py")))
describe = base["describe"]


def main(file):
    # This includes the new errors, and the new fields of earlier values.
    base["main"](file)
    stored = pickle.loads(file.read_bytes())
    with corfu.sync.local("embedded") as log:
        stats = log.queue_stats("printer")
    stored["queue stats"] = pickle.dumps(stats), describe(stats)
    file.write_bytes(pickle.dumps(stored))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
