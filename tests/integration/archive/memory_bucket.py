"""A bucket in memory on loopback, with a slow link and the refusals of various stores.

It is also an HTTP proxy, which answers every request itself.
"""

import contextlib
import re
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

from corfu.tools.cli.local.free_ports import HOST

_PART_BYTES = 16 << 10


class MemoryBucket(ThreadingHTTPServer):
    """The server.

    Attributes:
        refusal: Returns a request's HTTP status and error code, or None to serve it.
        bytes_per_s: The rate that all transfers share; None for no limit.
        tunnel: The TLS context with which it serves the requests after a CONNECT.
    """

    request_queue_size = 128

    def __init__(self, tls=None):
        super().__init__((HOST, 0), _Handler)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.files, self.requests = {}, []
        self.refusal = lambda _: None
        self.bytes_per_s = self.tunnel = None
        self._lock, self._free_at = threading.Lock(), 0.0

    def carry(self, size):
        if self.bytes_per_s:
            with self._lock:
                now = time.monotonic()
                self._free_at = until = max(self._free_at, now) + size / self.bytes_per_s
            time.sleep(until - now)


class _Handler(BaseHTTPRequestHandler):
    def do_CONNECT(self):
        self.server.requests.append(self)
        self.send_response_only(200)
        self.end_headers()
        with self.server.tunnel.wrap_socket(self.connection, server_side=True) as inner:
            _Handler(inner, self.client_address, self.server)

    def _handle(self):
        # A client that has timed out has closed its connection.
        with contextlib.suppress(ConnectionError):
            self.body = bytearray()
            while left := int(self.headers.get("Content-Length", 0)) - len(self.body):
                if not (part := self.rfile.read(min(left, _PART_BYTES))):
                    return
                self.server.carry(len(part))
                self.body += part
            self.server.requests.append(self)
            self._respond(*self._answer(urlsplit(self.path).path))

    do_GET = do_PUT = do_POST = do_DELETE = _handle  # noqa: N815

    def _answer(self, key):
        files = self.server.files
        if (
            refusal := (501, "NotImplemented")
            if self.command == "POST"
            else self.server.refusal(self)
        ):
            return refusal[0], f"<Error><Code>{refusal[1]}</Code></Error>".encode(), {}
        if self.command == "GET" and "Range" not in self.headers:
            return 200, files[key], {}
        if self.command == "GET":
            first, last = map(int, re.findall(r"\d+", self.headers["Range"]))
            headers = {"Content-Range": f"bytes {first}-{last}/{len(files[key])}"}
            return 206, files[key][first : last + 1], headers
        if self.command == "PUT":
            files[key] = bytes(self.body)
        else:
            del files[key]
        return 200, b"", {}

    def _respond(self, status, body, headers):
        self.send_response_only(status)
        for name, value in (headers | {"ETag": '"1"', "Content-Length": len(body)}).items():
            self.send_header(name, str(value))
        self.end_headers()
        for at in range(0, len(body), _PART_BYTES):
            self.server.carry(len(part := body[at : at + _PART_BYTES]))
            self.wfile.write(part)


@contextlib.contextmanager
def memory_bucket(tls=None):
    with MemoryBucket(tls) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
