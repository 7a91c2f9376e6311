"""`corfu.sync` after gevent's monkey patching, which needs a process of its own."""

import subprocess
import sys

import pytest

import corfu.sync
from tests.integration.manual.pages import ROOT
from tests.integration.running import environment, small_cluster

pytestmark = [pytest.mark.more, pytest.mark.processes]


def run_checks(kind, where, fast_path="on"):
    argv = [sys.executable, "-m", "tests.integration.under_gevent", kind, where]
    env = environment(None) | {"CORFU_FAST_PATH": fast_path}
    done = subprocess.run(argv, capture_output=True, text=True, cwd=ROOT, env=env, timeout=120)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout + done.stderr
    with getattr(corfu.sync, kind)(where) as log:
        assert [each.data for each in log.stream("exit").scan()] == [b"unclosed"]


@pytest.mark.parametrize(("fast_path", "host"), [("on", "localhost"), ("off", "127.0.0.1")])
def test_cluster_client_works_under_gevent(tmp_path, fast_path, host):
    with small_cluster(tmp_path / "log") as running:
        run_checks("connect", running.cluster.replace("127.0.0.1", host), fast_path)


def test_embedded_log_works_under_gevent(tmp_path):
    run_checks("local", tmp_path / "log")
