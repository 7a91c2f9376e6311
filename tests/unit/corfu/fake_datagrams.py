"""Test helpers: a fake datagram socket, and a link for a driver."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from corfu.config import LinkSettings
from corfu.link import Link
from corfu.messages import Message
from corfu.types import Address, ClusterId, Incarnation

OWN = Address("10.0.0.1", 1)

PEER = Address("10.0.0.2", 2)

CLUSTER = ClusterId(b"testtest")


def new_link(seed: int) -> Link:
    session = Incarnation(bytes([seed]) * 16)
    return Link(cluster=CLUSTER, session=session, settings=LinkSettings(), rng=random.Random(seed))


@dataclass
class FakeDatagrams:
    """Fake socket that decodes sent datagrams with its own link, and can send as the peer."""

    address: Address = OWN
    sent: list[Message] = field(default_factory=list)
    datagrams: int = 0
    receive: Callable[[bytes, Address], None] | None = None
    closed: bool = False
    segments: bool = False
    peer: Link = field(default_factory=lambda: new_link(9))

    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> None:
        assert not self.closed
        for data, to in datagrams:
            assert to == PEER
            self.datagrams += 1
            self.sent.extend(d.message for d in self.peer.receive(data, OWN, 0.0))

    def has_input(self):
        return False

    def listen(self, receive: Callable[[bytes, Address], None]) -> None:
        self.receive = receive

    def close(self) -> None:
        self.closed = True

    def deliver(self, *messages: Message) -> None:
        assert self.receive is not None
        for message in messages:
            self.peer.send(OWN, message, 0.0)
        for data, _ in self.peer.outgoing():
            self.receive(data, PEER)
