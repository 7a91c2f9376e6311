"""An S3 server on loopback (SeaweedFS), and a proxy that injects faults.

A test module imports the fixtures `seaweed` and `bucket`. `bucket` creates an empty bucket, and
sets the `AWS_*` variables for the test and the processes that it starts.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from obstore.store import S3Store

from corfu.tools.cli.local.free_ports import HOST, free_base_port
from corfu.tools.cli.local.processes import terminate_with_parent
from tests.kafka import downloads

KEY_ID, SECRET = "MADEUPKEYID", "made-up-secret-of-the-tests"

_START_S_MAX = 100
_PARTS = "s3", "filer", "master", "volume"


def s3_variables(address: str) -> list[str]:
    """Return the `NAME=VALUE` words for an endpoint without TLS, with made-up credentials."""
    credentials = f"AWS_ACCESS_KEY_ID={KEY_ID}", f"AWS_SECRET_ACCESS_KEY={SECRET}"
    return [f"AWS_ENDPOINT_URL=http://{address}", *credentials, "AWS_EC2_METADATA_DISABLED=true"]


def use_endpoint(monkeypatch: pytest.MonkeyPatch, port: int) -> None:
    """Replace all `AWS_*` variables, so that every request goes to a port on loopback."""
    for name in list(os.environ):
        if name.startswith("AWS_") or name.upper().endswith("_PROXY"):
            monkeypatch.delenv(name)
    for name in ("AWS_ENDPOINT_URL", "AWS_METADATA_ENDPOINT"):
        monkeypatch.setenv(name, f"http://{HOST}:{port}")
    for name in ("NO_PROXY", "no_proxy"):
        monkeypatch.setenv(name, HOST)
    for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "BOTO_CONFIG"):
        monkeypatch.setenv(name, os.devnull)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY_ID)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
    monkeypatch.setenv("AWS_REGION", "us-east-1")


@dataclass(frozen=True)
class Seaweed:
    """A running SeaweedFS, with the ports of its S3 interface and of its filer."""

    port: int
    filer_port: int

    def create_bucket(self) -> str:
        """Create an empty bucket, and return its name."""
        name = f"test-{secrets.token_hex(4)}"
        assert _status(self.filer_port, "POST", f"/buckets/{name}/") == 201
        return name


def _status(port: int, method: str, path: str) -> int | None:
    with contextlib.closing(HTTPConnection(HOST, port, timeout=30)) as connection:
        try:
            connection.request(method, path)
            return connection.getresponse().status
        except OSError:
            return None


def _write_first_file(server: Seaweed) -> None:
    """Wait for the first write, which takes SeaweedFS about 15 s."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        use_endpoint(monkeypatch, server.port)
        options = {"allow_http": True, "timeout": f"{_START_S_MAX}s"}
        S3Store(server.create_bucket(), client_options=options).put("first", b"x")


def _command(program: Path, folder: Path, base: int) -> list[str]:
    keys = {"accessKey": KEY_ID, "secretKey": SECRET}
    user = {"name": "tests", "credentials": [keys], "actions": ["Read", "Write", "List"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [user]}))
    options = {
        "dir": folder,
        "ip": HOST,
        "ip.bind": HOST,
        "master.telemetry": "false",
        "master.volumeSizeLimitMB": 256,
        "master.raftHashicorp": "true",
        "master.electionTimeout": "1s",
        "volume.max": 1000,
        "volume.minFreeSpace": "200MiB",
        "filer.localSocket": folder / "filer.sock",
        "s3": "true",
        "s3.config": folder / "s3.json",
        "s3.localSocket": folder / "s3.sock",
        "s3.port.iceberg": 0,
    }
    for number, part in enumerate(_PARTS):
        options |= {f"{part}.port": base + number, f"{part}.port.grpc": base + 4 + number}
    return [str(program), "server", *(f"-{name}={value}" for name, value in options.items())]


@contextlib.contextmanager
def running_seaweed(program: Path) -> Iterator[Seaweed]:
    """Run SeaweedFS in a temporary folder, whose path is short enough for Unix sockets."""
    base = free_base_port(8, socket.SOCK_STREAM)
    with tempfile.TemporaryDirectory(prefix="seaweed-") as name:
        folder = Path(name)
        with (folder / "log").open("w") as log:
            process = subprocess.Popen(
                _command(program, folder, base),
                cwd=folder,
                stdout=log,
                stderr=log,
                preexec_fn=terminate_with_parent(),
            )
        try:
            give_up = time.monotonic() + _START_S_MAX
            while not (
                _status(base, "GET", "/") and _status(base + 2, "GET", "/dir/assign") == 200
            ):
                is_starting = process.poll() is None and time.monotonic() < give_up
                assert is_starting, (folder / "log").read_text()[-3000:]
                time.sleep(0.1)
            server = Seaweed(base, base + 1)
            _write_first_file(server)
            yield server
        finally:
            process.kill()
            process.wait()
            # SeaweedFS has no option for the place of these sockets.
            for number, part in enumerate(_PARTS):
                Path(f"/tmp/seaweedfs-{part}-grpc-{base + 4 + number}.sock").unlink(missing_ok=True)


@pytest.fixture(scope="module")
def seaweed() -> Iterator[Seaweed]:
    """An S3 server for all tests of a module."""
    try:
        program = Path(shutil.which("weed") or downloads.seaweedfs())
    except RuntimeError as error:
        pytest.skip(f"needs SeaweedFS (weed), or micromamba to install it: {error}")
    with running_seaweed(program) as server:
        yield server


@pytest.fixture
def bucket(seaweed: Seaweed, monkeypatch: pytest.MonkeyPatch) -> str:
    """The URL of an empty bucket, such as `s3://test-1a2b3c4d`."""
    use_endpoint(monkeypatch, seaweed.port)
    return f"s3://{seaweed.create_bucket()}"


Fault = tuple[int, str] | str | None
"""An HTTP status with an S3 error code, one of the following names, or None for no fault."""

HANG = "hang"
"""No response is sent."""

CLOSE = "close"
"""The connection is closed before the request is forwarded."""

TRUNCATE = "truncate"
"""The request takes effect, but the connection is closed in the middle of the response."""


class FaultProxy(ThreadingHTTPServer):
    """An HTTP proxy on loopback in front of the S3 server at the port `upstream`.

    Attributes:
        fault: Returns the fault of the next request.
        requests: The method and path of each request so far.
    """

    request_queue_size = 128

    def __init__(self, upstream: int) -> None:
        super().__init__((HOST, 0), _Handler)
        self.upstream = upstream
        self.fault: Callable[[], Fault] = lambda: None
        self.requests: list[str] = []
        self.closing = threading.Event()

    def fail_next(self, *faults: Fault) -> None:
        """Apply one fault to each of the next requests, and none after them."""
        left = iter(faults)
        self.fault = lambda: next(left, None)


class _Handler(BaseHTTPRequestHandler):
    server: FaultProxy

    def _handle(self) -> None:
        # A client that has timed out has closed its connection.
        with contextlib.suppress(ConnectionError):
            length = int(self.headers.get("Content-Length", 0))
            if len(body := self.rfile.read(length)) < length:
                return
            self.server.requests.append(f"{self.command} {self.path}")
            fault = self.server.fault()
            if fault == HANG:
                self.server.closing.wait()
            elif isinstance(fault, tuple):
                # Amazon's errors also repeat parts of the request.
                echo = f"{self.headers['Authorization']} {self.headers['X-Amz-Security-Token']}"
                text = f"<Error><Code>{fault[1]}</Code><Message>{echo}</Message></Error>"
                self._respond(fault[0], [], text.encode(), None)
            elif fault != CLOSE:
                self._forward(body, fault)

    do_GET = do_PUT = do_POST = do_DELETE = _handle  # noqa: N815

    def _forward(self, body: bytes, fault: Fault) -> None:
        with contextlib.closing(HTTPConnection(HOST, self.server.upstream, timeout=60)) as server:
            # The signature covers the Host header, so that stays as it is.
            server.request(self.command, self.path, body or None, dict(self.headers))
            response = server.getresponse()
            self._respond(response.status, response.getheaders(), response.read(), fault)

    def _respond(self, status: int, headers: list[tuple[str, str]], body: bytes, fault: Fault):
        if fault == TRUNCATE and not body:
            return
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in ("content-length", "transfer-encoding", "connection"):
                self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body[: len(body) // 2] if fault == TRUNCATE else body)


@contextlib.contextmanager
def fault_proxy(monkeypatch: pytest.MonkeyPatch, upstream: int) -> Iterator[FaultProxy]:
    """Run a proxy, and make it the endpoint in the `AWS_*` variables."""
    with FaultProxy(upstream) as proxy:
        use_endpoint(monkeypatch, proxy.server_port)
        thread = threading.Thread(target=proxy.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield proxy
        finally:
            proxy.closing.set()
            proxy.shutdown()
            thread.join()
