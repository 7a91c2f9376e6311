"""Selection of free loopback ports for servers that start later."""

from __future__ import annotations

import atexit
import contextlib
import secrets
import socket
from collections import deque

from corfu.runtime.portability import is_linux
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.types import Address

HOST = "127.0.0.1"
_PROTOCOLS = {socket.SOCK_DGRAM: "UDP", socket.SOCK_STREAM: "TCP"}

RESERVATIONS_MAX = 16
"""The number of port ranges that a process keeps reserved. Each port takes a file descriptor."""

_reservations: deque[tuple[range, contextlib.ExitStack]] = deque()


def free_base_port(count: int, kind: socket.SocketKind = socket.SOCK_DGRAM) -> int:
    """Reserve `count` consecutive free ports, and return the first.

    A port is unbound until its server starts. The reservation keeps later calls from returning it
    again, on Linux also those of other processes.
    """
    # Stay below the ephemeral range, or a client could take a port while its server (re)starts.
    span = 12000 if kind == socket.SOCK_DGRAM else 9000
    cause = ""
    for _ in range(200):
        base = 20000 + secrets.randbelow(span - count)
        ports = range(base, base + count)
        if any(port in reserved for reserved, _ in _reservations for port in ports):
            continue
        try:
            _reserve(ports, kind)
        except OSError as error:
            cause = f": {error.strerror}"
        else:
            return base
    raise CommandError(
        f"found no free range of {count} consecutive {_PROTOCOLS[kind]} ports{cause}", Status.LOCAL
    )


def check_port(address: Address, hint: str, kind: socket.SocketKind = socket.SOCK_DGRAM) -> None:
    """Raise a `CommandError` that ends with `hint` if a server could not bind `address`."""
    try:
        _probe(address, kind)
    except OSError as error:
        raise CommandError(
            f"cannot use {_PROTOCOLS[kind]} port {address}: {error.strerror}; {hint}", Status.LOCAL
        ) from error


def _probe(address: Address, kind: socket.SocketKind) -> None:
    with socket.socket(socket.AF_INET, kind) as probe:
        # Connections of the previous run may still linger on a TCP port.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, kind == socket.SOCK_STREAM)
        probe.bind(address)


def _reserve(ports: range, kind: socket.SocketKind) -> None:
    """Reserve all ports, or raise `OSError` and reserve none."""
    with contextlib.ExitStack() as locks:
        for port in ports:
            if is_linux():
                # Like a port, an abstract name belongs to a network namespace and is freed at exit.
                locks.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0corfu-port-{port}")
            _probe(Address(HOST, port), kind)
        _reservations.append((ports, locks.pop_all()))
    _release_oldest(keep=RESERVATIONS_MAX)


@atexit.register
def _release_oldest(keep: int = 0) -> None:
    while len(_reservations) > keep:
        _, locks = _reservations.popleft()
        locks.close()
