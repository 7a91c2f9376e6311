"""Test harness: drivers with or without the fast path, on a network that tests can filter."""

from __future__ import annotations

import random

from corfu import codec
from corfu.config import LinkSettings
from corfu.core.effects import Send
from corfu.link.control import COMPLETE, FRAGMENT_ACK, decode_ack, is_transfer
from corfu.messages import Entries, Entry, Forward, Read, Write, Written
from corfu.runtime.endpoint import open_endpoint
from corfu.tools.lab.sim.machine.loop import VirtualLoop
from corfu.tools.lab.sim.machine.network import NetworkSettings, SimNetwork
from corfu.types import State
from tests.unit.corfu.link_world import CLUSTER, ID, A, B, C

BODY = random.Random(1).randbytes(100_000)
FRAGMENTS = 89
"""The number of fragments of a Write of `BODY`."""


def write(driver, entry=BODY):
    return Write(driver.new_request(), 1, 7, ID, 100, entry)


def forward(driver):
    return Forward(driver.new_request(), 1, 7, ID, C, BODY)


def read(driver):
    return Read(driver.new_request(), 1, 7, 8, len(BODY), 0)


def is_fragment(frame):
    return is_transfer(frame.flags) and frame.fragments > 1


def is_last_ack(frame):
    return frame.kind == FRAGMENT_ACK and decode_ack(frame.payload).state == COMPLETE


def in_order(delay_s=100e-6, **faults):
    """Return the settings of a network that does not reorder datagrams."""
    return NetworkSettings(delay_s_min=delay_s, delay_s_max=delay_s, **faults)


class TransferPair(SimNetwork):
    """The network between a sender of transfers at A and their receiver at B.

    It is also the core of each driver, and answers Writes and Reads.
    """

    journal = deadline = None

    def __init__(self, sender_native, receiver_native):
        self.rng = random.Random(1)
        super().__init__(VirtualLoop(), self.rng, in_order())
        self._sender_native, self._receiver_native = sender_native, receiver_native
        self.drivers = []
        self.handled = []
        self.frames = []
        """All unencrypted frames that were sent, including the dropped ones."""
        self.drops = lambda frame: False
        self.bytes_per_s = None
        """The bandwidth from the sender, if it is limited."""
        self._free_at = 0.0

    def sender(self, key=None, **settings):
        return self._open(A, self._sender_native, key, settings)

    def receiver(self, key=None, address=B, **settings):
        return self._open(address, self._receiver_native, key, settings)

    def _open(self, address, native, key, settings):
        driver = open_endpoint(
            self.endpoint(address),
            cluster=CLUSTER,
            settings=LinkSettings(**settings),
            rng=self.rng,
            entropy=self.rng.randbytes,
            loop=self.loop,
            core=lambda _: self,
            native=native,
            key=key,
        )
        self.drivers.append(driver)
        return driver

    @property
    def fragments(self):
        return list(filter(is_fragment, self.frames))

    def drop_first(self, matches, count=1):
        """Drop the next `count` frames that match."""
        remaining = iter([True] * count)
        self.drops = lambda frame: matches(frame) and next(remaining, False)

    def handle(self, message, sender, _now):
        self.handled.append(message)
        if isinstance(message, Write):
            return [Send(sender, Written(message.request, 1, 7, ID), ordered=False)]
        if isinstance(message, Read):
            entries = (Entry(7, State.DATA, ID, 0, BODY),)
            return [Send(sender, Entries(message.request, 1, 7, 8, 0, entries), ordered=False)]
        return []

    def _send(self, source, target, data):
        if frames := codec.decode_untrusted(data).frames:
            self.frames += frames
            data = b"".join(codec.encode_frame(each) for each in frames if not self.drops(each))
        if data and self.bytes_per_s and source == A:
            self._free_at = max(self._free_at, self.loop.now) + len(data) / self.bytes_per_s
            self.loop.call_at(self._free_at, super()._send, source, target, data)
        elif data:
            super()._send(source, target, data)
