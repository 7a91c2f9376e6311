"""The processes of the producers and the workers."""

import subprocess
import sys

from .producer import PRODUCERS
from .worker import WORKERS

NAMES = (
    *(f"producer-{number + 1}" for number in range(PRODUCERS)),
    *(f"worker-{number + 1}" for number in range(WORKERS)),
)


class Crew:
    """Runs this program again for each role. Each ends when its stdin closes: none outlives us."""

    def __init__(self) -> None:
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def pid(self, name: str) -> int | None:
        """Return its process id while it runs."""
        process = self._processes.get(name)
        return process.pid if process and process.poll() is None else None

    def start(self, name: str) -> None:
        """Start it, unless it runs."""
        if self.pid(name) is None:
            self._processes[name] = subprocess.Popen(  # noqa: S603 - our own command line
                [sys.executable, *sys.orig_argv[1:], "--role", name],
                stdin=subprocess.PIPE,
                start_new_session=True,  # Ctrl-C is for us alone
            )

    def kill(self, name: str) -> None:
        """End it as a crash would."""
        self._processes[name].kill()
        self._processes[name].wait()

    def close(self) -> None:
        """Ask all to end, and wait for them."""
        for process in self._processes.values():
            assert process.stdin
            process.stdin.close()
        for process in self._processes.values():
            process.wait()
