"""The process that repeats heartbeats: its schedule, its start and its end."""

import marshal
import os
import signal
import subprocess
import sys

import pytest

from corfu.runtime import standby_process
from corfu.runtime.standby_process import StandbyProcess
from corfu.runtime.standby_watcher import Schedule, framed, is_running
from tests.integration.running import eventually


def test_request_is_repeated_once_it_is_late_until_it_is_replaced_or_withdrawn():
    schedule = Schedule()

    def feed(now, *update):
        for byte in framed(marshal.dumps(update)):
            schedule.feed(bytes([byte]), now)

    feed(0, 1, 3, 1, b"first")
    feed(0, 2, 9, 1, b"other")
    assert [schedule.take_due(now) for now in (2, 3, 3.5, 4)] == [[], [b"first"], [], [b"first"]]
    feed(4, 1, 3, 1, b"second")
    assert (schedule.next_due, schedule.take_due(7)) == (7, [b"second"])
    feed(7, 1, 0, 0, b"")
    assert schedule.take_due(9) == [b"other"]


@pytest.fixture
def standby():
    process = StandbyProcess("unused")
    yield process
    process.remove(1)


@pytest.mark.processes
def test_process_is_replaced_after_its_death_and_ends_with_the_last_request(standby, monkeypatch):
    monkeypatch.setattr(standby_process, "_RESTART_S", 0)
    standby.put(1, b"request", 1000, 1000)
    first = standby._child.pid
    assert is_running(first)
    os.kill(first, signal.SIGSTOP)
    eventually(lambda: not is_running(first))
    # This is more than the pipe takes, and must not block.
    standby.put(1, bytes(1 << 20), 1000, 1000)
    assert standby._child.pid == first
    os.kill(first, signal.SIGKILL)
    eventually(lambda: standby.put(1, b"request", 1000, 1000) or standby._child.pid != first)
    second = standby._child.pid
    standby.put(2, b"request", 1000, 1000)
    standby.remove(1)
    assert is_running(second)
    standby.remove(2)
    eventually(lambda: not is_running(second))


@pytest.mark.processes
def test_program_that_waits_for_all_its_children_does_not_wait_for_the_process():
    program = (
        "import os; from corfu.runtime.standby_process import StandbyProcess;"
        "StandbyProcess('unused').put(1, b'request', 1000, 1000); os.wait()"
    )
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=60)
    assert ended.stderr.splitlines()[-1].startswith(b"ChildProcessError")


def test_program_that_embeds_python_is_not_started_again(standby, monkeypatch, caplog):
    monkeypatch.setattr(sys, "executable", "/usr/bin/uwsgi")
    standby.put(1, b"request", 1000, 1000)
    assert standby._child is None
    assert "'/usr/bin/uwsgi', which is not a Python interpreter" in caplog.text
