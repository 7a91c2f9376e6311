"""Pickles the public values of commit 52516c63: those of 8c6af613_pickles.py, and a history.

Usage: PROGRAM FILE, in the working directory of 52516c63_program.py after `write`.
"""

import pickle
import runpy
import sys
from pathlib import Path

import corfu.sync

base = runpy.run_path(str(Path(__file__).with_name("8c6af613_pickles.py")))
describe = base["describe"]


def main(file):
    # The release has no new public class, but some have new fields or other modules.
    base["main"](file)
    stored = pickle.loads(file.read_bytes())
    with corfu.sync.local("embedded-3", file_bytes=4 << 20) as log:
        history = log.transact(lambda tx: tx.scan("wiki", key="home"))
    stored["history"] = pickle.dumps(history), describe(history)
    file.write_bytes(pickle.dumps(stored))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
