"""The HTTP server of the Kinesis gateway, and of the Pulsar gateway's admin API."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager

from granian.constants import Interfaces, SSLProtocols
from granian.http import HTTP1Settings, HTTP2Settings
from granian.log import LogLevels
from granian.net import SocketSpec  # type: ignore[attr-defined]
from granian.server.embed import AsyncWorker, Server

from corfu.errors import UsageError
from corfu.runtime.native_threads import wait_for_native_threads_at_exit
from corfu.types import Address

from .hosting import BACKLOG, STOP_S_MAX, ListenError, bind
from .tls import TlsContext

HTTP_CONNECTIONS_MAX = 8192
HEAD_BYTES_MAX = 64 << 10
IDLE_S = 75
"""Longer than SDKs keep an idle connection, so that they do not send on one that is closing."""
_PING_MS = 60_000

_Target = Callable[..., Awaitable[None]]


class HttpServer(Server):
    """Granian on this process's event loop. It has HTTP/1.1 and HTTP/2 on one port."""

    def __init__(self, address: Address, tls: TlsContext | None) -> None:
        """Check the address and the certificate. Raises ListenError or UsageError."""
        address = _free_address(address)
        self.listening = asyncio.Event()
        wait_for_native_threads_at_exit()
        super().__init__(
            None,
            *address,
            interface=Interfaces.ASGINL,
            websockets=False,
            backlog=BACKLOG,
            backpressure=HTTP_CONNECTIONS_MAX,
            http1_settings=HTTP1Settings(header_read_timeout=IDLE_S * 1000),
            http2_settings=HTTP2Settings(
                keep_alive_interval=_PING_MS, max_headers_size=HEAD_BYTES_MAX
            ),
            log_level=LogLevels.error,
            log_dictconfig={"loggers": {"_granian": {"propagate": True}}},
        )
        self._pem = None
        if tls is not None:
            self._pem = _for_rustls(tls.pem)
            tls.on_reload = self._renew

    @asynccontextmanager
    async def serving(
        self, app: Callable[..., Awaitable[None]]
    ) -> AsyncIterator[Callable[[], Coroutine[object, object, None]]]:
        """Serve an ASGI application. Yield a function that waits for a failure, and raises it."""
        self.target = app  # type: ignore[assignment]
        task = asyncio.create_task(self.serve())

        async def failed() -> None:
            await asyncio.wait([task])
            task.result()
            raise ListenError("the HTTP server has stopped: see the lines above")

        try:
            yield failed
        finally:
            self.stop()  # type: ignore[no-untyped-call]
            await asyncio.wait([task], timeout=STOP_S_MAX)

    def _renew(self, pem: tuple[bytes, bytes]) -> None:
        if (renewed := _for_rustls(pem)) != self._pem:
            self._pem = renewed
            self.reload()  # type: ignore[no-untyped-call]

    async def _respawn_workers(
        self, workers: object, spawn_target: _Target, target_loader: object, delay: float = 0
    ) -> None:
        """Replace the worker, because a worker cannot change its certificate.

        Both accept from the same socket, so no connection is refused. The old one finishes its
        requests in the background.
        """
        del workers, delay
        old, holder = self.wrks[-1], self._shd
        # A worker closes its descriptor when it stops.
        state: tuple[int, ...] = holder.__getstate__()  # type: ignore[assignment]
        self._shd = type(holder)(os.dup(state[0]), *state[1:])  # type: ignore[call-arg]
        self.wrks.append(self._spawn_worker(0, spawn_target, target_loader))
        self.wrks[-1].start()  # type: ignore[no-untyped-call]
        old.terminate()  # type: ignore[no-untyped-call]

    def _spawn_worker(self, idx: int, target: _Target, callback_loader: object) -> AsyncWorker:  # type: ignore[override]
        if self._pem is None:
            return super()._spawn_worker(idx, target, callback_loader)
        # Granian aborts the process if the files are unusable when it reads them, so it gets a
        # validated copy that no renewal can change.
        copy = ExitStack()
        path = copy.enter_context(_private_file(self._pem))
        self.ssl_ctx = (True, path, path, None, str(SSLProtocols.tls12), None, [], False)  # type: ignore[assignment]

        async def work(*arguments: object) -> None:
            with copy:
                await target(*arguments)

        return super()._spawn_worker(idx, work, callback_loader)

    def _init_shared_socket(self) -> None:
        # On Linux, Granian would bind later in another thread, and nobody would learn when.
        try:
            bound = SocketSpec(self.bind_addr, self.bind_port, self.backlog).build()
            # The worker listens only when its thread runs, which may be after the `ready` line.
            with socket.socket(fileno=os.dup(bound.get_fd())) as duplicate:
                duplicate.listen(self.backlog)
        except (RuntimeError, OSError) as error:
            raise ListenError(f"cannot listen at port {self.bind_port}: {error}") from error
        self._shd, self._ssp = bound, None  # type: ignore[assignment]
        self.listening.set()


def _free_address(address: Address) -> Address:
    """Resolve the host and port 0. Granian sets SO_REUSEPORT, and would share a port in use."""
    with bind(address) as probe:
        return Address(*probe.getsockname()[:2])


def _for_rustls(pem: tuple[bytes, bytes]) -> bytes:
    """Return a certificate chain and its key as one PEM text.

    Raises:
        UsageError: Granian's TLS library, which supports less than OpenSSL, would reject them.
    """
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

    try:
        chain = x509.load_pem_x509_certificates(pem[0])
        key = serialization.load_pem_private_key(pem[1], None)
    except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        raise UsageError(f"TLS needs a valid PEM certificate and key: {error}") from error
    is_supported = isinstance(key, ed25519.Ed25519PrivateKey)
    if isinstance(key, rsa.RSAPrivateKey):
        exponent = key.public_key().public_numbers().e
        is_supported = key.key_size in (2048, 3072, 4096) and 65537 <= exponent < 1 << 33
    elif isinstance(key, ec.EllipticCurvePrivateKey):
        is_supported = isinstance(key.curve, ec.SECP256R1 | ec.SECP384R1)
    # The certificate encodes the public key differently if it is for RSA-PSS, or compressed.
    public = key.public_key().public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    is_supported = is_supported and public in chain[0].tbs_certificate_bytes
    if not is_supported or chain[0].version is not x509.Version.v3:
        raise UsageError(
            "TLS needs an X.509 v3 certificate for HTTPS, with a key of type RSA (2048, 3072 or "
            "4096 bits), P-256, P-384 or Ed25519"
        )
    as_pem = serialization.Encoding.PEM
    return b"".join(each.public_bytes(as_pem) for each in chain) + key.private_bytes(
        as_pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


@contextmanager
def _private_file(content: bytes) -> Iterator[str]:
    """Yield the path of a temporary file. On Linux, it needs no writable file system."""
    if sys.platform == "linux":
        with open(os.memfd_create("tls"), "wb", buffering=0) as file:
            file.write(content)
            yield f"/proc/self/fd/{file.fileno()}"
    else:
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            file.write(content)
            yield file.name
