"""Finds the process that repeats heartbeats without the fast path."""

from contextlib import suppress
from pathlib import Path


def sender_processes(pid):
    """Return the detached processes that repeat the heartbeats of a process."""
    found = []
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            command = (folder / "cmdline").read_bytes()
            if b"heartbeat_sender" in command and command.endswith(b"\0%d\0" % pid):
                found.append(int(folder.name))
    return found
