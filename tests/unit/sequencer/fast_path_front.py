"""What stands before a leader: it answers what is plain, if it is compiled."""

from __future__ import annotations

import ipaddress
from types import ModuleType
from typing import TYPE_CHECKING

from corfu.codec import decode_body, decode_untrusted, encode, encode_whole
from corfu.messages import GetToken, Grant, Message
from corfu.sequencer.handlers.tokens import TokenHandler, TokenReply
from corfu.types import Address, ClusterId

if TYPE_CHECKING:
    from corfu.fastpath._native import FastPathHandler

CLUSTER = ClusterId(b"acluster")


def as_bytes(message: Message) -> bytes:
    """Return a message as it travels."""
    return encode_whole(encode(message), CLUSTER)


def _is_real(sender: Address) -> bool:
    """Tell whether a socket could name this sender."""
    try:
        ipaddress.ip_address(sender.host)
    except ValueError:
        return False
    return True


def messages_in(data: bytes) -> list[Message]:
    frames, _ = decode_untrusted(data)
    return [decode_body(f.kind, f.request, f.epoch, f.offset, f.payload) for f in frames]


class FastPathFront:
    """Takes messages as a driver does; `native` is the compiled path, None to do without."""

    def __init__(self, native: ModuleType | None) -> None:
        self._endpoint = None
        if native is not None:
            self._endpoint = native.Endpoint(
                CLUSTER, datagram_bytes_max=1200, reassembly_bytes_max=1, reassembly_s_max=1.0
            )
        self.plain = 0
        """How many it has answered."""

    def answer(
        self, handler: FastPathHandler | None, message: Message, sender: Address, now: float
    ) -> bytes:
        """Return the answer to a message; empty: it is left to Python, and nothing has changed."""
        sent = self.sent(handler, message, sender, now)
        if sent is None:
            return b""
        ((data, to),) = sent
        assert to == sender
        return data

    def sent(
        self, handler: FastPathHandler | None, message: Message, sender: Address, now: float
    ) -> list[tuple[bytes, Address]] | None:
        """Return all that leaves for a message; None: it is left to Python."""
        if self._endpoint is None or not _is_real(sender):
            return None
        sent = as_bytes(message)
        self._endpoint.receive(sent, sender)
        rest = self._endpoint.next(handler, now)
        outgoing: list[tuple[bytes, Address]] = self._endpoint.outgoing()
        if rest is not None:
            assert (rest, outgoing) == ((sent, sender), [])
            assert self._endpoint.next(handler, now) is None
            return None
        self.plain += 1
        return outgoing

    def grant(
        self, handler: FastPathHandler | None, message: Message, sender: Address, now: float
    ) -> Grant | None:
        """Return the answer to a message; None: it is left to Python."""
        data = self.answer(handler, message, sender, now)
        if not data:
            return None
        (grant,) = messages_in(data)
        assert isinstance(grant, Grant)
        return grant

    def ask(
        self, handler: TokenHandler, request: GetToken, sender: Address, now: float
    ) -> list[TokenReply]:
        """Have a request answered, by the desk if it is not plain."""
        grant = self.grant(handler.active_handler(), request, sender, now)
        if grant is not None:
            return [TokenReply(sender, grant)]
        return handler.handle(request, sender, now, paused=False)
