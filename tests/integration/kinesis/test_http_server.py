"""The HTTP server of the Kinesis and Pulsar gateways."""

import socket

import pytest

from corfu.gateway.http_server import HttpServer
from corfu.types import Address

pytestmark = [pytest.mark.more, pytest.mark.processes]


def test_port_accepts_connections_before_the_worker_starts():
    server = HttpServer(Address("127.0.0.1", 0), None)
    server._init_shared_socket()
    assert server.listening.is_set()
    with socket.create_connection((server.bind_addr, server.bind_port), timeout=10) as client:
        assert client.getpeername()[1] == server.bind_port
