"""The client, the embedded log, `corfu dev` and the gateway, with the system calls of macOS."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.running import COMMAND_S_MAX, command, environment, free_shape

pytestmark = [
    pytest.mark.processes,
    pytest.mark.more,
    pytest.mark.skipif(sys.platform != "linux", reason="imitates macOS on Linux"),
]

PROGRAM = """
import os, socket, sys, corfu.sync
with corfu.sync.local(sys.argv[1]) as log:
    before = os.path.getsize(os.environ["FULL_SYNCS"])
    log.append(b"local")
    assert os.path.getsize(os.environ["FULL_SYNCS"]) > before
with corfu.sync.local(sys.argv[1]) as log:
    assert [record.data for record in log.scan()] == [b"local"]
with corfu.sync.connect() as log:
    assert log.read(log.append(bytes(500_000))).data == bytes(500_000)
with socket.create_connection(os.environ["KAFKA_BOOTSTRAP_SERVERS"].split(":")) as gateway:
    gateway.sendall(bytes.fromhex("0000000a 0012 0000 00000007 ffff"))  # ApiVersions
    assert gateway.recv(10, socket.MSG_WAITALL)[4:] == bytes.fromhex("00000007 0000")
"""


def test_dev_with_keys_and_a_gateway_works_and_reports_the_python_fallback_once(tmp_path):
    folder = tmp_path / "cluster"
    options = (*free_shape(), "--require-keys", "--kafka-port", "0")
    program = (sys.executable, "-c", PROGRAM, str(tmp_path / "embedded"))
    macos = {
        "PYTHONPATH": str(Path(__file__).parents[1] / "macos"),
        "FULL_SYNCS": str(tmp_path / "syncs"),
        "CORFU_FAST_PATH": "on",
    }
    done = subprocess.run(
        command("dev", "--data", str(folder), *options, "--", *program),
        env=environment(None) | macos,
        capture_output=True,
        text=True,
        timeout=COMMAND_S_MAX,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    outputs = [done.stderr, *(log.read_text() for log in folder.glob("*.log"))]
    assert [text.count("fast path exists only on Linux") for text in outputs] == [1] * 5
    assert not any("Traceback" in text for text in outputs)
