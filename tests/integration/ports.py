"""UDP ports for test clusters, from a separate range for each pytest-xdist worker.

A port is unbound while its server is formatted or restarted, so another worker would find it free.
The ranges lie below the ports of stored folders, of `free_base_port` and of client sockets.
"""

import os
import secrets
import socket
from collections import deque

_CLUSTER_PORTS_MAX = 20
_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_WORKERS = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))

_base_ports = deque(range(10_000, 17_000, _CLUSTER_PORTS_MAX)[_WORKER::_WORKERS])
# Concurrent test runs start at different ports.
_base_ports.rotate(secrets.randbelow(len(_base_ports)))


def cluster_base_port(count):
    """Return the first of `count` consecutive free ports, the least recently used ones."""
    assert count <= _CLUSTER_PORTS_MAX
    for _ in range(len(_base_ports)):
        _base_ports.rotate()
        base = _base_ports[0]
        if all(map(_is_free, range(base, base + count))):
            return base
    raise AssertionError(f"worker {_WORKER} has no {count} consecutive free ports")


def _is_free(port):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
