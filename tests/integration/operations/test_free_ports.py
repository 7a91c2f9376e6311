"""A free port is not chosen twice while its server has yet to start."""

import socket
import sys

import pytest

from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.local import free_ports
from corfu.tools.cli.local.free_ports import HOST, RESERVATIONS_MAX, free_base_port
from tests.integration.running import program_output

pytestmark = pytest.mark.processes

DRAW_ONLY = """
import secrets, sys
from corfu.tools.cli.local.free_ports import CommandError, free_base_port

secrets.randbelow = lambda _: int(sys.argv[1]) - 20000
try:
    print(free_base_port(1))
except CommandError as error:
    print(error)
"""


@pytest.mark.parametrize("is_linux", sorted({False, sys.platform == "linux"}))
def test_overlapping_range_is_not_chosen(monkeypatch, is_linux):
    monkeypatch.setattr(free_ports, "is_linux", lambda: is_linux)
    base = free_base_port(2, socket.SOCK_STREAM)
    monkeypatch.setattr(free_ports.secrets, "randbelow", lambda _: base + 1 - 20000)
    with pytest.raises(CommandError, match="found no free range of 2 consecutive TCP ports"):
        free_base_port(2, socket.SOCK_STREAM)


@pytest.mark.skipif(sys.platform != "linux", reason="needs abstract socket names")
def test_other_process_does_not_choose_a_reserved_port_but_a_server_can_bind_it():
    port = free_base_port(1, socket.SOCK_STREAM)
    assert "already in use" in program_output(None, sys.executable, "-c", DRAW_ONLY, str(port))
    socket.create_server((HOST, port)).close()


@pytest.mark.skipif(sys.platform != "linux", reason="needs abstract socket names")
def test_only_the_latest_reservations_keep_their_sockets(monkeypatch):
    opened = []

    class RecordedSocket(socket.socket):
        def __enter__(self):
            opened.append(self)
            return self

    monkeypatch.setattr(socket, "socket", RecordedSocket)
    for _ in range(2 * RESERVATIONS_MAX):
        free_base_port(1)
    assert sum(each.fileno() >= 0 for each in opened) == RESERVATIONS_MAX
