"""The HTTPS server of Pulsar's admin API when clients may log in by certificate.

Granian, which `http_server.py` uses, does not pass a client's certificate to the application.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager

from uvicorn import Config
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

from corfu.gateway.core.http_exchange import PEER_CERTIFICATE, AsgiMessage, Receive, Send
from corfu.types import Address

from .hosting import STOP_S_MAX, bind, listen
from .http_server import HEAD_BYTES_MAX, HTTP_CONNECTIONS_MAX, IDLE_S
from .tls import TlsContext


class MutualTlsServer:
    """Uvicorn's HTTP/1.1 on the gateway's own TLS context. It is used like `HttpServer`."""

    def __init__(self, address: Address, tls: TlsContext) -> None:
        """Bind the address. Raises ListenError."""
        self._socket, self._tls = bind(address), tls
        self.bind_addr, self.bind_port = Address(*self._socket.getsockname()[:2])
        self.listening = asyncio.Event()

    @asynccontextmanager
    async def serving(
        self, app: Callable[..., Awaitable[None]]
    ) -> AsyncIterator[Callable[[], Coroutine[object, object, None]]]:
        """Serve an ASGI application. Yield a function that waits until the server has closed."""
        config = Config(
            app,
            http="h11",
            ws="none",
            interface="asgi3",
            log_config=None,
            log_level="error",
            access_log=False,
            proxy_headers=False,
            timeout_keep_alive=IDLE_S,
            h11_max_incomplete_event_size=HEAD_BYTES_MAX,
        )
        config.load()
        state = ServerState()
        server = await listen(self._socket, lambda: _HttpConnection(config, state, {}), self._tls)
        self.listening.set()
        try:
            yield server.wait_closed
        finally:
            server.close()
            for connection in list(state.connections):
                connection.shutdown()
            if state.tasks:
                await asyncio.wait(state.tasks, timeout=STOP_S_MAX)


class _HttpConnection(H11Protocol):
    """Adds the client's certificate to each request, and limits the time until the next request.

    Uvicorn's own timer does not close a connection that sends no request, or an incomplete one.
    """

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self.app = self._serve
        self._certificate = transport.get_extra_info("peercert")
        self._idle_timer = self.loop.call_later(IDLE_S, transport.abort)
        if len(self.connections) > HTTP_CONNECTIONS_MAX:
            transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._idle_timer.cancel()
        super().connection_lost(exc)

    async def _serve(self, scope: AsgiMessage, receive: Receive, send: Send) -> None:
        self._idle_timer.cancel()
        try:
            scope = {**scope, PEER_CERTIFICATE: self._certificate}
            await self.config.loaded_app(scope, receive, send)
        finally:
            self._idle_timer.cancel()
            if self in self.connections:
                self._idle_timer = self.loop.call_later(IDLE_S, self.transport.abort)
