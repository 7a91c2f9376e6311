"""The network emulator's delay, loss and rate limit."""

from __future__ import annotations

import os
import socket
import struct

import pytest

from corfu.tools.lab.bench.network_emulator import LinkProperties, NetworkEmulator


def packet(to, data=b"data", kind=0, segment_bytes=0):
    """Return a packet as read from a TUN device."""
    ip = bytes([0x45]) + bytes(15) + socket.inet_aton(to)
    return struct.pack("=BBHHHH", 0, kind, len(ip), segment_bytes, 0, 0) + ip + data


@pytest.fixture
def ends():
    pairs = [socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET) for _ in range(2)]
    for pair in pairs:
        for each in pair:
            each.setblocking(False)
    yield pairs
    for pair in pairs:
        for each in pair:
            each.close()


def make_emulator(ends, **link):
    devices = {
        socket.inet_aton(f"198.18.66.{number}"): inner.fileno()
        for number, (inner, _) in enumerate(ends, 1)
    }
    return NetworkEmulator(devices, LinkProperties(round_trip_s=0.01, **link))


def arrived(end):
    found = []
    while True:
        try:
            found.append(end.recv(100_000))
        except BlockingIOError:
            return found


def test_packet_arrives_after_half_a_round_trip_and_only_at_its_host(ends):
    emulator, sent = make_emulator(ends), packet("198.18.66.2")
    os.write(ends[0][1].fileno(), sent)
    emulator.receive(ends[0][0].fileno(), 1.0)
    assert emulator.deliver(1.0049) == pytest.approx(1.005)
    assert arrived(ends[1][1]) == []
    assert emulator.deliver(1.0051) is None
    assert (arrived(ends[0][1]), arrived(ends[1][1])) == ([], [sent])


def test_packets_arrive_no_faster_than_the_rate(ends):
    sent = packet("198.18.66.2", bytes(970))
    emulator = make_emulator(ends, bytes_s=100_000.0)
    for _ in range(3):
        os.write(ends[0][1].fileno(), sent)
    emulator.receive(ends[0][0].fileno(), 0.0)
    seen = []
    for step in range(50):
        emulator.deliver(step / 1000)
        seen += [step] * len(arrived(ends[1][1]))
    assert seen == [15, 25, 35]


def test_fraction_of_packets_is_lost_and_an_offloaded_buffer_counts_as_many(ends):
    emulator = make_emulator(ends, loss=0.2)
    for _ in range(1000):
        os.write(ends[0][1].fileno(), packet("198.18.66.2"))
        emulator.receive(ends[0][0].fileno(), 0.0)
    assert emulator.packets == 1000
    assert 150 < emulator.lost < 250
    os.write(ends[0][1].fileno(), packet("198.18.66.2", bytes(2500), 5, 1000))
    emulator.receive(ends[0][0].fileno(), 0.0)
    assert emulator.packets == 1003


def test_disconnected_host_neither_receives_nor_sends(ends):
    emulator = make_emulator(ends)
    os.write(ends[0][1].fileno(), packet("198.18.66.2"))
    emulator.receive(ends[0][0].fileno(), 0.0)
    emulator.disconnect(socket.inet_aton("198.18.66.2"))
    os.write(ends[1][1].fileno(), packet("198.18.66.1"))
    emulator.receive(ends[1][0].fileno(), 0.0)
    assert emulator.deliver(1.0) is None
    assert (arrived(ends[0][1]), arrived(ends[1][1])) == ([], [])


def test_packet_for_an_unknown_host_is_dropped(ends):
    emulator = make_emulator(ends)
    os.write(ends[0][1].fileno(), packet("10.0.0.1"))
    emulator.receive(ends[0][0].fileno(), 0.0)
    assert emulator.deliver(1.0) is None
    assert emulator.packets == 0
