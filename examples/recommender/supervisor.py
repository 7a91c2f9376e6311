"""Starts and stops the producer and worker processes."""

import subprocess
import sys

from .producer import PRODUCERS
from .worker import WORKERS

NAMES = (
    *(f"producer-{number + 1}" for number in range(PRODUCERS)),
    *(f"worker-{number + 1}" for number in range(WORKERS)),
)


class Supervisor:
    """Runs this program as a child process for each role.

    A child exits when its stdin closes, so none outlives the parent.
    """

    def __init__(self) -> None:
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def pid(self, name: str) -> int | None:
        """Return the child's process id, or None if it is not running."""
        process = self._processes.get(name)
        return process.pid if process and process.poll() is None else None

    def start(self, name: str) -> None:
        """Start the child, unless it is already running."""
        if self.pid(name) is None:
            self._processes[name] = subprocess.Popen(  # noqa: S603 - our own command line
                [sys.executable, *sys.orig_argv[1:], "--role", name],
                stdin=subprocess.PIPE,
                start_new_session=True,  # so that Ctrl-C reaches only the parent
            )

    def kill(self, name: str) -> None:
        """Kill the child with SIGKILL, to simulate a crash."""
        self._processes[name].kill()
        self._processes[name].wait()

    def close(self) -> None:
        """Close every child's stdin and wait for the children to exit."""
        for process in self._processes.values():
            assert process.stdin
            process.stdin.close()
        for process in self._processes.values():
            process.wait()
