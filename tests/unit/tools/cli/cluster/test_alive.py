"""`corfu alive`: its handshake constant matches the one that clients send."""

from __future__ import annotations

import socket

import pytest

from corfu.codec import NO_CLUSTER, Frame, encode_frame
from corfu.link.control import (
    FRAGMENT_ACK,
    FRAGMENT_PROBE,
    KEEPALIVE_PROBE,
    REFUSAL,
    FragmentProbe,
    encode_probe,
)
from corfu.tools.cli.cluster import alive
from corfu.types import Address, Epoch, Incarnation, Offset, RequestId


def frame(kind, payload):
    nobody = RequestId(Incarnation(bytes(16)), 0)
    head = (kind, 0, 0, 1, len(payload), NO_CLUSTER, nobody, Epoch(0), Offset(0))
    return encode_frame(Frame(*head, payload))


def test_handshake_and_reply_constants_match_the_link():
    probe = encode_probe(FragmentProbe(KEEPALIVE_PROBE, 1))
    assert frame(FRAGMENT_PROBE, probe) == alive.HANDSHAKE
    assert frame(FRAGMENT_ACK, b"").startswith(alive.ACK_PREFIX)
    assert frame(REFUSAL, b"").startswith(alive.REFUSAL)


@pytest.mark.parametrize("listens", [True, False])
def test_unresponsive_server_is_not_alive(listens):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        port = silent.getsockname()[1]
        if not listens:
            silent.close()
        assert not alive.probe(Address("127.0.0.1", port), 0.05)
