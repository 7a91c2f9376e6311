"""The code and commands of docs/python/web-frameworks.md."""

import http.client
import json
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

import corfu.sync
from corfu.tools.cli.local.free_ports import free_base_port
from tests.integration.manual.pages import blocks
from tests.integration.running import DEADLINE_S, background, environment, eventually

pytestmark = [pytest.mark.more, pytest.mark.processes]

FASTAPI, FLASK, CONFIG = blocks("python/web-frameworks.md", "python")
UVICORN, GUNICORN = blocks("python/web-frameworks.md", "sh")
UNPATCHED = CONFIG.replace("monkey.patch_all()", "import corfu.sync")

SERVERS = {
    "fastapi": (UVICORN, [FASTAPI]),
    "gevent": (GUNICORN, [FLASK, CONFIG]),
    "patched after the import": (GUNICORN, [FLASK, UNPATCHED]),
    "gthread": (GUNICORN.replace("gevent", "gthread"), [FLASK, UNPATCHED]),
}


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def order(port, user):
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)) as connection:
        connection.request("POST", f"/orders/{user}", b"mug")
        return corfu.Position.parse(json.load(connection.getresponse())["position"])


@pytest.mark.parametrize("name", SERVERS)
def test_server_appends_concurrent_requests_and_stops_cleanly(shared_cluster, tmp_path, name):
    command, files = SERVERS[name]
    for text in files:
        (tmp_path / text.split()[1]).write_text(text)
    port, output = free_base_port(1, socket.SOCK_STREAM), tmp_path / "output"
    # gunicorn creates its control socket in one of these folders.
    env = environment(shared_cluster) | dict.fromkeys(("HOME", "XDG_RUNTIME_DIR"), str(tmp_path))
    argv = command.replace("8000", str(port)).split()
    with background(argv, output, cwd=tmp_path, env=env) as server:
        try:
            eventually(lambda: is_listening(port))
            with ThreadPoolExecutor(20) as pool:
                positions = list(pool.map(order, [port] * 100, range(100)))
        finally:
            server.terminate()
            status = server.wait(2 * DEADLINE_S)
    assert (status, "Traceback" in output.read_text()) == (0, False), output.read_text()
    with corfu.sync.connect(shared_cluster.cluster) as log:
        stored = {each.position: (each.key, each.data) for each in log.stream("orders").scan()}
    assert [stored[each] for each in positions] == [(b"%d" % n, b"mug") for n in range(100)]
