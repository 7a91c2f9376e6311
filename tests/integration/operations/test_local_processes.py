"""Pausing a process that has several threads."""

import os
import signal
import sys

import pytest

from corfu.tools.cli.local.processes import pause_process
from tests.integration.running import background, eventually

pytestmark = [pytest.mark.processes, pytest.mark.more]

WRITER = """
import os, sys, threading
def write():
    with open(sys.argv[1], "ab", buffering=0) as file:
        while True:
            file.write(b"x")
os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
threading.Thread(target=write).start()
os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
threading.Event().wait()
"""
"""The main thread, which gets SIGSTOP, waits for the CPU of a thread that keeps writing."""


@pytest.mark.skipif(sys.platform != "linux", reason="needs the states of threads")
def test_pause_returns_only_when_no_thread_runs(tmp_path):
    (path := tmp_path / "written").touch()
    with background([sys.executable, "-c", WRITER, path]) as writer:
        for _ in range(5):
            eventually(lambda: path.stat().st_size)
            pause_process(writer.pid)
            os.truncate(path, 0)
            os.waitid(os.P_PID, writer.pid, os.WSTOPPED)
            assert path.stat().st_size == 0
            writer.send_signal(signal.SIGCONT)
