"""The process that repeats heartbeats without the fast path: its start and its end."""

import os
import signal
import socket
import subprocess
import sys

import pytest

from corfu.client import process_standby
from corfu.client.process_standby import SenderProcess
from corfu.groups.heartbeat_sender import is_running
from tests.integration.queues.senders import sender_processes
from tests.integration.running import eventually


@pytest.fixture
def sender():
    process = SenderProcess()
    yield process
    process.close()


@pytest.mark.processes
@pytest.mark.more
def test_process_is_replaced_after_its_death_and_ends_with_its_input(sender, monkeypatch, caplog):
    monkeypatch.setattr(process_standby, "_RESTART_S", 0)
    others = {*sender_processes(os.getpid())}

    def started():
        sender.send((1, None))
        return {*sender_processes(os.getpid())} - others

    (first,) = started()
    assert is_running(first)
    os.kill(first, signal.SIGSTOP)
    eventually(lambda: not is_running(first))
    # This is more than the socket takes, and must not block.
    sender.send((bytes(1 << 20), None))
    assert started() == {first}
    os.kill(first, signal.SIGKILL)
    (second,) = eventually(lambda: started() - {first})
    assert "cannot repeat heartbeats" in caplog.text
    sender.close()
    eventually(lambda: not is_running(second))


@pytest.mark.processes
@pytest.mark.more
def test_program_that_waits_for_all_its_children_does_not_wait_for_the_process():
    program = (
        "import os; from corfu.client.process_standby import SenderProcess;"
        "SenderProcess().send((1, None)); os.wait()"
    )
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=60)
    assert ended.stderr.splitlines()[-1].startswith(b"ChildProcessError")


def test_program_that_embeds_python_is_not_started_again(sender, monkeypatch, caplog):
    monkeypatch.setattr(sys, "executable", "/usr/bin/uwsgi")
    monkeypatch.setattr(process_standby, "_RESTART_S", 0)
    for _ in range(3):
        sender.send((1, None))
    assert caplog.text.count("'/usr/bin/uwsgi', which is not a Python interpreter") == 1


@pytest.mark.processes
@pytest.mark.more
def test_long_update_is_written_at_once_if_the_default_buffer_is_small(sender, monkeypatch):
    pair = socket.socketpair()
    pair[0].setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 8192)
    monkeypatch.setattr(socket, "socketpair", lambda: pair)
    sender.send((bytes(100_000), None))
    assert sender._input is not None
    assert not sender._unsent
