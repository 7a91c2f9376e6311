"""One HTTP request and its response over ASGI, with limits on their memory and their time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from http import HTTPStatus
from typing import Any, NamedTuple, TypeVar

from corfu.cluster.browser_requests import (
    CROSS_SITE_TEXT,
    SAFE_METHODS,
    is_cross_site,
    is_foreign_host,
)
from corfu.errors import PortableError

from .memory import STALLED_S, share_bytes

T = TypeVar("T")

AsgiMessage = Mapping[str, Any]
Receive = Callable[[], Awaitable[AsgiMessage]]
Send = Callable[[AsgiMessage], Awaitable[None]]

PEER_CERTIFICATE = "corfu.peer_certificate"
"""The entry of an ASGI scope that holds the client's verified certificate, if it has one."""

BODY_S = 30.0
"""The time in which a client must send a request's body."""
STALL_S = 60.0
"""A response is abandoned when its client has taken nothing for this long."""

_DISCARD_BYTES_MAX = 64 << 20
_PIECE_BYTES = 256 << 10


class HttpHead(NamedTuple):
    """A request without its body. Header names are lowercase, and repeated values are joined."""

    method: str
    path: str
    query: str
    headers: Mapping[str, str]


class HttpError(PortableError):
    """A refused request, with the status and the text for its response."""

    def __init__(self, status: HTTPStatus, message: str) -> None:
        super().__init__(message)
        self.status = status


def refuse_web_pages(head: HttpHead, hosts: Collection[str] | None) -> None:
    """Raise HttpError if another site may have sent a request through a browser.

    `hosts` are the names that a request may use besides loopback. None allows all.
    """
    if hosts is not None and is_foreign_host(head.headers, hosts):
        text = "a gateway without a key answers only at 127.0.0.1 and at its advertised address"
        raise HttpError(HTTPStatus.MISDIRECTED_REQUEST, text)
    if head.method not in SAFE_METHODS and is_cross_site(head.headers):
        raise HttpError(HTTPStatus.FORBIDDEN, CROSS_SITE_TEXT)


class ClientGoneError(Exception):
    """The client has disconnected, or has stopped sending or reading."""


class BufferBudget:
    """The bytes that all requests, or all responses, hold in memory."""

    def __init__(self, bytes_max: int) -> None:
        self.held_bytes = 0
        self._bytes_max = bytes_max
        self._waits: dict[asyncio.Timeout, float] = {}
        """The waits for clients, each with its deadline if memory is short."""

    def take(self, size_bytes: int, own_bytes: int = 0) -> None:
        """Add to a buffer of `own_bytes`. Raises HttpError if there is no room.

        A refusal also ends the transfers that have stalled, so that a retry finds room.
        """
        if own_bytes + size_bytes > share_bytes(self.held_bytes - own_bytes, self._bytes_max):
            while self._waits:
                timeout, deadline = self._waits.popitem()
                if not timeout.expired():
                    timeout.reschedule(deadline)
            text = "the gateway's buffers are full: try again, or add a gateway"
            raise HttpError(HTTPStatus.SERVICE_UNAVAILABLE, text)
        self.held_bytes += size_bytes

    async def wait(self, transfer: Awaitable[T], deadline: float) -> T:
        """Wait for a client to send or to read a piece of a body. Raises TimeoutError."""
        async with asyncio.timeout_at(deadline) as timeout:
            self._waits[timeout] = min(deadline, asyncio.get_running_loop().time() + STALLED_S)
            try:
                return await transfer
            finally:
                self._waits.pop(timeout, None)


class HttpExchange:
    """One request and its response. Each asynchronous method may raise ClientGoneError.

    Attributes:
        head: The request line and the headers.
    """

    def __init__(
        self,
        scope: AsgiMessage,
        receive: Receive,
        send: Send,
        budgets: tuple[BufferBudget, BufferBudget],
    ) -> None:
        """`budgets` are those for requests and for responses."""
        headers: dict[str, str] = {}
        for raw_name, raw_value in scope["headers"]:
            name, value = raw_name.decode("latin-1"), raw_value.decode("latin-1")
            headers[name] = f"{headers[name]},{value}" if name in headers else value
        path, query = scope["raw_path"].decode("latin-1"), scope["query_string"].decode("latin-1")
        self.head = HttpHead(scope["method"], path, query, headers)
        self._receive = receive
        self._send = send
        self._requests, self._responses = budgets
        self._held_bytes = 0
        self._has_more = True
        self._is_http1 = scope.get("http_version") == "1.1"
        length = headers.get("content-length", "")
        self._announced_bytes = int(length) if length.isdecimal() and len(length) < 30 else 0

    async def read_body(self, bytes_max: int) -> bytes:
        """Return the body, which counts against the budget until `release`. Raises HttpError."""
        pieces: list[bytes] = []
        deadline = asyncio.get_running_loop().time() + BODY_S
        while max(self._announced_bytes, self._held_bytes) <= bytes_max:
            if not self._has_more:
                return b"".join(pieces)
            pieces.append(await self._next_piece(deadline))
            self._requests.take(len(pieces[-1]), self._held_bytes)
            self._held_bytes += len(pieces[-1])
            if self._is_http1 and self._held_bytes == self._announced_bytes > 0:
                # Asking the server for the empty last piece would cost a switch of threads.
                self._has_more = False
        text = f"the body exceeds {bytes_max:,} bytes, the limit for this operation"
        raise HttpError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, text)

    def release(self) -> None:
        """Return the body's memory to the budget."""
        self._requests.held_bytes -= self._held_bytes
        self._held_bytes = 0

    async def discard_body(self) -> None:
        """Read the rest of a refused request. Most clients see a response only after sending it."""
        left = _DISCARD_BYTES_MAX if self._announced_bytes <= _DISCARD_BYTES_MAX else 0
        deadline = asyncio.get_running_loop().time() + BODY_S
        while self._has_more and left > 0:
            left -= len(await self._next_piece(deadline))

    async def respond(self, status: int, headers: list[tuple[bytes, bytes]], body: bytes) -> None:
        """Send a whole response. Raises HttpError, before sending, if it has to be buffered."""
        headers = [*headers, (b"content-length", b"%d" % len(body))]
        if len(body) <= _PIECE_BYTES:
            await self.begin(status, headers)
            await self._send({"type": "http.response.body", "body": body})
        else:
            await self.write(body, lambda: self.begin(status, headers))
            await self.end()

    async def begin(self, status: int, headers: list[tuple[bytes, bytes]]) -> None:
        """Send the status and the headers."""
        await self._send({"type": "http.response.start", "status": status, "headers": headers})

    async def write(self, data: bytes, before: Callable[[], Awaitable[None]] | None = None) -> None:
        """Send part of a body at the client's pace. Raises HttpError if there is no room for it.

        `before` is awaited once there is room.
        """
        self._responses.take(len(data))
        try:
            if before is not None:
                await before()
            for at in range(0, len(data), _PIECE_BYTES):
                await self._send_piece(data[at : at + _PIECE_BYTES], has_more=True)
        finally:
            self._responses.held_bytes -= len(data)

    async def end(self, data: bytes = b"") -> None:
        """Send the last, short part of a body."""
        await self._send_piece(data, has_more=False)

    async def disconnected(self) -> None:
        """Raise ClientGoneError when the client disconnects. The body must have been read."""
        while (await self._receive())["type"] != "http.disconnect":
            pass
        raise ClientGoneError

    async def _send_piece(self, data: bytes, *, has_more: bool) -> None:
        message = {"type": "http.response.body", "body": data, "more_body": has_more}
        deadline = asyncio.get_running_loop().time() + STALL_S
        try:
            await self._responses.wait(self._send(message), deadline)
        except OSError as error:
            raise ClientGoneError from error

    async def _next_piece(self, deadline: float) -> bytes:
        try:
            message = await self._requests.wait(self._receive(), deadline)
        except TimeoutError:
            self._has_more = False
            text = f"the body did not arrive within {BODY_S:g} seconds, or it has stalled"
            raise HttpError(HTTPStatus.REQUEST_TIMEOUT, text) from None
        if message["type"] != "http.request":
            raise ClientGoneError
        self._has_more = message.get("more_body", False)
        return bytes(message.get("body", b""))
