"""A stand-in for the driver, which offers each request to the fast path first."""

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
    """Return the wire encoding of a message."""
    return encode_whole(encode(message), CLUSTER)


def _is_real(sender: Address) -> bool:
    """Return True if a real socket could report this sender address."""
    try:
        ipaddress.ip_address(sender.host)
    except ValueError:
        return False
    return True


def messages_in(data: bytes) -> list[Message]:
    frames, _ = decode_untrusted(data)
    return [decode_body(f.kind, f.request, f.epoch, f.offset, f.payload) for f in frames]


class FastPathFront:
    """Receives messages as a driver does. `native` is the fast-path module, or None."""

    def __init__(self, native: ModuleType | None) -> None:
        self._endpoint = None
        if native is not None:
            self._endpoint = native.Endpoint(
                CLUSTER, datagram_bytes_max=1200, reassembly_bytes_max=1, reassembly_s_max=1.0
            )
        self.plain = 0
        """The number of messages that the fast path has answered."""

    def answer(
        self, handler: FastPathHandler | None, message: Message, sender: Address, now: float
    ) -> bytes:
        """Return the fast path's reply; empty if it left the message, unchanged, to Python."""
        sent = self.sent(handler, message, sender, now)
        if sent is None:
            return b""
        ((data, to),) = sent
        assert to == sender
        return data

    def sent(
        self, handler: FastPathHandler | None, message: Message, sender: Address, now: float
    ) -> list[tuple[bytes, Address]] | None:
        """Return all that the fast path sends for a message; None if it is left to Python."""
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
        """Return the fast path's reply; None if it left the message to Python."""
        data = self.answer(handler, message, sender, now)
        if not data:
            return None
        (grant,) = messages_in(data)
        assert isinstance(grant, Grant)
        return grant

    def ask(
        self, handler: TokenHandler, request: GetToken, sender: Address, now: float
    ) -> list[TokenReply]:
        """Answer a request on the fast path, or else through the Python handler."""
        grant = self.grant(handler.active_handler(), request, sender, now)
        if grant is not None:
            return [TokenReply(sender, grant)]
        return handler.handle(request, sender, now, paused=False)
