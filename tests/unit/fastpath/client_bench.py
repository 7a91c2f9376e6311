"""Test helpers: the fast path's client, with a scripted cluster."""

from __future__ import annotations

import asyncio
from types import ModuleType
from typing import TYPE_CHECKING

from corfu import codec
from corfu.messages import GetToken, Grant, KeyHash, Message, Shape, Write, Written
from corfu.types import Address, ClusterId, Epoch, Incarnation, Offset

if TYPE_CHECKING:
    from corfu.fastpath._native import Client, Endpoint

CLUSTER = ClusterId(b"cluster!")

SESSION = Incarnation(b"s" * 16)

LEADER, HEAD = Address("127.0.0.1", 1), Address("127.0.0.1", 2)

SETTINGS = (False, 1000, 8, 100_000, 64, 0.0, 0.005, 200_000)

STREAMS = {"a": 1, "b": 2, "c": 2**32 - 1}

SHAPES = {"b": Shape(7, KeyHash.MURMUR2, False, 1), "c": Shape(1000, KeyHash.CRC32, False, 1)}

LINK = (0.1, 0.03, 2.0, 100_000, 10_000, 200_000)


class World:
    """An open client and its endpoint, whose clock returns `now`."""

    def __init__(
        self, fast_path: ModuleType, settings: tuple = SETTINGS, compress=None, **options
    ) -> None:
        self.now = 0.0
        self.streams = dict(STREAMS)
        self.resolving: list[str] = []
        self.in_loop = True
        self.loop: asyncio.AbstractEventLoop | None = None
        self.woken: list[float] = []
        self.failed: list[Exception] = []
        self.fallback_calls: list[tuple[object, object]] = []
        self.client: Client = fast_path.Client(
            settings,
            LINK,
            SESSION,
            timeout_s=30.0,
            streams=self.streams,
            shapes=SHAPES,
            resolve=lambda name, _deadline: self.resolving.append(name),
            compress=compress,
            in_loop=lambda: self.in_loop,
            create_future=lambda *_: (self.loop or asyncio.get_running_loop()).create_future(),
            clock=lambda: self.now,
            pump=lambda: self.woken.append(-1.0),
            wake=self.woken.append,
            fallback=lambda data, *, timeout: self.fallback_calls.append((data, timeout)),
            failed=self.failed.append,
            **options,
        )
        self.client.open = self.client.update_cluster(1, LEADER, 0, [HEAD])
        self.client.set_pipelined(True)
        self.client.refill(bytes(range(160)), 1)
        self.endpoint: Endpoint = fast_path.Endpoint(
            CLUSTER, datagram_bytes_max=60_000, reassembly_bytes_max=0, reassembly_s_max=1.0
        )
        self.handler = self.client.handler()

    def pump(self) -> list[tuple[Address, Message]]:
        """Pump the client and return the messages that it sends."""
        assert self.client.pump(0.0, 5, None)
        self.endpoint.release(self.handler, 0.0)
        return self.outgoing()

    def outgoing(self) -> list[tuple[Address, Message]]:
        return [
            (to, codec.decode_body(each.kind, each.request, each.epoch, each.offset, each.payload))
            for datagram, to in self.endpoint.outgoing()
            for each in codec.decode_untrusted(datagram).frames
        ]

    def answer(self, message: Message) -> bool:
        """Deliver a reply, and return True if the fast path handled it."""
        self.endpoint.receive(codec.encode_whole(codec.encode(message), CLUSTER), HEAD)
        return self.endpoint.next(self.handler, 0.0) is None

    def append(self, offset: int) -> Write:
        """Complete the append of the queued records at an offset."""
        ((to, asked),) = self.pump()
        assert to == LEADER
        assert isinstance(asked, GetToken)
        place = Offset(offset)
        assert self.answer(Grant(asked.request, Epoch(1), place, asked.count, Offset(999), 12, 3))
        ((to, write),) = self.outgoing()
        assert to == HEAD
        assert isinstance(write, Write)
        assert self.answer(Written(write.request, Epoch(1), place, write.entry_id))
        return write
