"""Subprocess that sends the junk datagrams of `corfu bench flood`, only ever to 127.0.0.1."""

from __future__ import annotations

import contextlib
import itertools
import os
import select
import socket
import subprocess
import sys
import time
from collections.abc import Iterator

from corfu import codec
from corfu.config import CIPHER_OVERHEAD_BYTES
from corfu.link.cipher import CONTROL, CONTROL_BYTES, HEAD, MAGIC, PLAINTEXT_MAGIC, TO_SERVER
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.local.processes import terminate_with_parent

HOST = "127.0.0.1"
JUNK_BYTES = CIPHER_OVERHEAD_BYTES + codec.HEADER_BYTES
GAP_S = 0.0005
"""Interval between bursts. Each datagram of a burst is sent with its own system call."""

BURST_MAX = 1000


def make_junk(kind: str, name: bytes) -> bytes:
    """Return a datagram that anyone could forge who knows the key's name but not the key."""
    if kind in ("random", "plain"):
        begin, size = (PLAINTEXT_MAGIC if kind == "plain" else b""), JUNK_BYTES
    else:
        direction, size = (
            (CONTROL, CIPHER_OVERHEAD_BYTES + CONTROL_BYTES)
            if kind == "greeting"
            else (TO_SERVER, JUNK_BYTES)
        )
        cookie = int.from_bytes(os.urandom(4))
        begin = HEAD.pack(MAGIC, direction, size, name + os.urandom(8), cookie, os.urandom(6), 0)
    return begin + os.urandom(size - len(begin))


class JunkSender:
    """The parent's handle on the subprocess that sends junk."""

    def __init__(self, name: bytes, rate: int) -> None:
        self.rates: list[float] = []
        """Datagrams per second actually sent, for each flood."""
        self._process = subprocess.Popen(  # noqa: S603 - our own command line
            [sys.executable, "-Pm", __name__, name.hex(), str(rate)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,
            preexec_fn=terminate_with_parent(),
        )

    @contextlib.contextmanager
    def flooding(self, kind: str, port: int) -> Iterator[None]:
        """Send junk of this kind to the port for the duration of the context."""
        self._ask(f"{kind} {port}")
        yield
        self.rates.append(float(self._ask("stop")))

    def close(self) -> None:
        """Kill the subprocess."""
        with self._process:
            self._process.kill()

    def _ask(self, line: str) -> bytes:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{line}\n".encode())
        answer: bytes = self._process.stdout.readline()
        if not answer:
            raise CommandError("the junk sender exited unexpectedly", Status.LOCAL)
        return answer


def _flood(sock: socket.socket, junk: Iterator[bytes], rate: int) -> float:
    """Send junk until the parent writes a line, and return the datagrams sent per second."""
    started, sent, send, wait_s = time.monotonic(), 0, sock.send, 0.0
    while not select.select([sys.stdin], [], [], wait_s)[0]:
        due = min(int((time.monotonic() - started) * rate) - sent, BURST_MAX)
        for datagram in itertools.islice(junk, due):
            send(datagram)
        sent, wait_s = sent + due, GAP_S if due < BURST_MAX else 0.0
    return sent / (time.monotonic() - started)


def main() -> None:
    """Run one flood per `KIND PORT` line on stdin, and reply to each line with one line."""
    name, rate = bytes.fromhex(sys.argv[1]), int(sys.argv[2])
    for line in sys.stdin:
        kind, port = line.split()
        junk = itertools.cycle([make_junk(kind, name) for _ in range(2000)])
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.connect((HOST, int(port)))
            os.write(1, b"begun\n")
            achieved = _flood(sock, junk, rate)
        sys.stdin.readline()
        os.write(1, b"%f\n" % achieved)


if __name__ == "__main__":
    main()
