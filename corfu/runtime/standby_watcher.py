"""The program of a small process that acts for another, the parent, while that lacks the GIL.

The parent keeps replacing some requests, each with a delay. If it is late with one, although it is
neither dead nor stopped, this program passes the request to a sender at intervals. The sender is a
further process that exists only while it is needed, so this one imports almost nothing.

Arguments: the parent's process id, and the module of the sender. The program detaches itself, and
prints its new process id.
"""

import marshal
import os
import select
import sys
import time

LENGTH_BYTES = 4
"""Each update, and each request to the sender, begins with its length."""

_SENDER_KEPT_S = 60.0

Update = tuple[int, float, float, bytes]
"""A request's id, its delay, its interval and its body. An empty body withdraws the request."""


def framed(body: bytes) -> bytes:
    """Return a body with its length."""
    return len(body).to_bytes(LENGTH_BYTES) + body


class Schedule:
    """The parent's requests, and the times at which they must be sent. No I/O."""

    def __init__(self) -> None:
        self._unread = bytearray()
        self._requests: dict[int, tuple[float, float, bytes]] = {}

    @property
    def next_due(self) -> float | None:
        """The earliest time at which a request is due."""
        return min((due for due, _, _ in self._requests.values()), default=None)

    def feed(self, data: bytes, now: float) -> None:
        """Apply the next bytes of the parent's updates."""
        unread = self._unread
        unread += data
        while len(unread) >= (end := LENGTH_BYTES + int.from_bytes(unread[:LENGTH_BYTES])):
            id_, delay_s, interval_s, body = marshal.loads(unread[LENGTH_BYTES:end])  # noqa: S302
            del unread[:end]
            if body:
                self._requests[id_] = now + delay_s, interval_s, body
            else:
                self._requests.pop(id_, None)

    def take_due(self, now: float) -> list[bytes]:
        """Return the bodies that are due, and schedule their repetition."""
        found = []
        for id_, (due, interval_s, body) in list(self._requests.items()):
            if due <= now:
                self._requests[id_] = now + interval_s, interval_s, body
                found.append(body)
        return found


def is_running(pid: int) -> bool:
    """Return False if a process has ended, or is stopped by a signal or a debugger."""
    try:
        if sys.platform == "linux":
            with open(f"/proc/{pid}/stat", "rb") as file:
                state = file.read().rpartition(b")")[2]
        else:
            import subprocess

            command = "/bin/ps", "-o", "state=", "-p", str(pid)
            state = subprocess.run(command, stdout=subprocess.PIPE, check=False).stdout  # noqa: S603
    except OSError:
        return False
    return state.strip()[:1] not in (b"", b"T", b"t", b"Z", b"X")


class _Sender:
    """The process that sends the requests. It ends when its input is closed."""

    def __init__(self, module: str) -> None:
        reading, self._pipe = os.pipe()
        argv = sys.executable, "-P", "-m", module
        # The parent takes the end of this program's output for the end of this program.
        actions = (
            (os.POSIX_SPAWN_DUP2, reading, 0),
            (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
        )
        self._pid = os.posix_spawn(sys.executable, argv, os.environ, file_actions=actions)
        os.close(reading)
        self.used_at = time.monotonic()

    def send(self, bodies: list[bytes]) -> bool:
        """Return False if the process has ended."""
        self.used_at, data = time.monotonic(), b"".join(map(framed, bodies))
        try:
            while data:
                data = data[os.write(self._pipe, data) :]
        except BrokenPipeError:
            return False
        return True

    def close(self) -> None:
        os.close(self._pipe)
        os.waitpid(self._pid, 0)


def _exists(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError as error:
        # The parent may have changed its user since it started this program.
        return isinstance(error, PermissionError)
    return True


def _watch(parent: int, module: str) -> None:
    # The parent's inheritable files, such as a listening socket, must not stay open here.
    os.closerange(3, max(map(int, os.listdir("/dev/fd"))) + 1)
    schedule, sender = Schedule(), None
    while _exists(parent):
        due = schedule.next_due
        if select.select([0], [], [], due and max(0.0, due - time.monotonic()))[0]:
            if not (data := os.read(0, 1 << 16)):
                return
            schedule.feed(data, time.monotonic())
        now, has_failed = time.monotonic(), False
        if (bodies := schedule.take_due(now)) and is_running(parent):
            sender = sender or _Sender(module)
            has_failed = not sender.send(bodies)
        if sender is not None and (has_failed or now > sender.used_at + _SENDER_KEPT_S):
            sender.close()
            sender = None


if __name__ == "__main__":
    if detached := os.fork():
        # The write fails if the program has been killed meanwhile, which the watcher notices.
        try:
            os.write(1, b"%d" % detached)
        finally:
            os._exit(0)
    _watch(int(sys.argv[1]), sys.argv[2])
