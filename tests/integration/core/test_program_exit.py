"""Programs that exit in various ways while a log is still open."""

from __future__ import annotations

import itertools
import signal
import subprocess
import sys

import pytest

from tests.integration.running import (
    DEADLINE_S,
    Dev,
    command,
    corfu,
    environment,
    eventually,
    frozen,
    output_of,
)

pytestmark = [pytest.mark.processes, pytest.mark.more]

SYNC = """
import itertools, os, corfu.sync
log = corfu.sync.connect(os.environ["CORFU_CLUSTER"])
"""

RECORDS = 1000


@pytest.fixture(scope="module")
def running(shared_cluster):
    # So much that a scan reads ahead.
    lines = b"".join(b"%0200d\n" % number for number in range(10_000))
    assert corfu("append", cluster=shared_cluster.cluster, stdin=lines).returncode == 0
    return shared_cluster


def _count(running: Dev) -> int:
    return output_of(running, "read").count("\n")


def _program(text: str, cluster: str, fast_path: str = "on") -> tuple[int, str]:
    """Run a program to its end; return its status and what it said on stderr."""
    done = subprocess.run(
        # From Python 3.12, a fork in a program with threads prints a warning.
        [sys.executable, "-W", "ignore:This process:DeprecationWarning", "-c", text],
        env={**environment(cluster), "CORFU_FAST_PATH": fast_path},
        capture_output=True,
        timeout=DEADLINE_S,
        check=False,
    )
    return done.returncode, done.stderr.decode()


@pytest.mark.parametrize(
    "text",
    [
        "records = log.follow(0)\nfor record in records: break",
        "some = itertools.islice(log.scan(), 1)\nnext(some)",
        "class Owner:\n  def __del__(self): log.close()\nowner = Owner()",
        "import atexit\natexit.register(lambda: log.append(b'last'))",
        "import threading\nthreading.Thread(target=lambda: [*log.follow(0)], daemon=True).start()",
        "kept = [log.submit(b'x') for _ in range(99)]\nif os.fork(): os.wait()",
    ],
    ids=["follow", "scan", "del", "atexit", "thread", "fork"],
)
def test_program_with_an_open_log_exits_silently(running: Dev, text: str) -> None:
    assert _program(SYNC + text, running.cluster) == (0, "")


LATE_THREAD = """
import threading, corfu.sync
def work():
    threading.main_thread().join()
    with corfu.sync.{opening} as log:
        log.append(b"late")
threading.Thread(target=work).start()
"""


@pytest.mark.parametrize("is_embedded", [False, True])
def test_thread_opens_a_log_after_the_main_thread_has_returned(running, tmp_path, is_embedded):
    opening = f"local({str(tmp_path)!r}, file_bytes=4 << 20)" if is_embedded else "connect()"
    assert _program(LATE_THREAD.format(opening=opening), running.cluster) == (0, "")


@pytest.mark.parametrize(("end", "status"), [("", 0), ("raise SystemExit(3)", 3)])
def test_records_submitted_just_before_exit_are_appended(
    running: Dev, end: str, status: int
) -> None:
    before = _count(running)
    submit = f"kept = [log.submit(b'x') for _ in range({RECORDS})]\n"
    assert _program(SYNC + submit + end, running.cluster) == (status, "")
    assert _count(running) - before == RECORDS


CHILD = """
import multiprocessing, sys, threading, time, corfu.sync

def submit(log, delay_s):
    time.sleep(delay_s)
    for _ in range({records}):
        log.submit(b'x' * 1000)

def open_late():
    threading.main_thread().join()
    submit(corfu.sync.connect(), 0)

def child(use):
    if use == "import":
        submit(LOG, 0)
    elif use == "late thread":
        threading.Thread(target=open_late).start()
    elif use == "thread":
        threading.Thread(target=submit, args=(corfu.sync.connect(), 0.2)).start()
    else:
        submit(corfu.sync.connect(), 0)

if {use!r} == "import":
    LOG = corfu.sync.connect()

if __name__ == "__main__":
    # Otherwise the fork server may import this module, and its children cannot use its log.
    multiprocessing.set_forkserver_preload([])
    process = multiprocessing.get_context({method!r}).Process(target=child, args=({use!r},))
    process.start()
    process.join()
    sys.exit(process.exitcode)
"""


@pytest.mark.parametrize(
    ("method", "use"),
    [
        *itertools.product(["fork", "forkserver", "spawn"], ["target", "thread", "late thread"]),
        ("forkserver", "import"),
        ("spawn", "import"),
    ],
)
def test_records_submitted_by_a_child_of_multiprocessing_are_appended(
    running, tmp_path, method, use
):
    before, script = _count(running), tmp_path / "parent.py"
    script.write_text(CHILD.format(records=RECORDS, method=method, use=use))
    run_script = f"import runpy; runpy.run_path({str(script)!r}, run_name='__main__')"
    assert _program(run_script, running.cluster) == (0, "")
    assert _count(running) - before == RECORDS


LATE_THREADS = """
import multiprocessing, sys, threading, time, corfu.sync
from corfu.runtime import exit_handlers

# This forces a thread switch while the first log is being opened.
start = exit_handlers._start_exit_thread
exit_handlers._start_exit_thread = lambda: (start(), time.sleep(0.3))

def open_late():
    threading.main_thread().join()
    corfu.sync.connect().submit(b'x')

def child():
    for _ in range(4):
        threading.Thread(target=open_late).start()

process = multiprocessing.get_context("fork").Process(target=child, daemon=True)
process.start()
process.join(20)
sys.exit(process.exitcode != 0)
"""


def test_child_ends_after_several_threads_have_opened_logs_late(running):
    before = _count(running)
    assert _program(LATE_THREADS, running.cluster) == (0, "")
    assert _count(running) - before == 4


def paused_unit(running):
    (unit,) = (int(str(each["pid"])) for each in running.processes if each["role"] == "storage")
    return frozen(unit)


ENDINGS = """
import asyncio, atexit, multiprocessing, os, signal, sys, threading
atexit.register(print, "an earlier exit handler has run", file=sys.stderr)
import corfu, corfu.sync

def submit(log):
    kept.extend(log.submit(b"x", timeout={timeout}) for _ in range(2))
    if {interrupts}:
        timer = threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGINT))
        timer.daemon = True
        timer.start()

def blocking(then=None):
    with corfu.sync.connect() as log:
        submit(log)
        then and then()

async def closed():
    async with corfu.connect() as log:
        submit(log)

async def unclosed():
    kept.append(await corfu.connect())
    submit(kept[0])

def in_thread():
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    asyncio.run_coroutine_threadsafe(unclosed(), loop).result()

def in_child():
    child = multiprocessing.get_context("fork").Process(target=lambda: submit(corfu.sync.connect()))
    child.start()
    child.join()
    sys.exit(child.exitcode)

kept = []
signal.signal(signal.SIGINT, signal.default_int_handler)
"""

ENDS = {
    "with": "blocking()",
    "with-exit": "blocking(sys.exit)",
    "unclosed": "submit(corfu.sync.connect())",
    "unclosed-exit": "submit(corfu.sync.connect())\nsys.exit(0)",
    "async-with": "asyncio.run(closed())",
    "async-unclosed": "asyncio.run(unclosed())",
    "stopped-loop": "asyncio.new_event_loop().run_until_complete(unclosed())",
    "other-thread": "in_thread()",
    "child": "in_child()",
}


@pytest.mark.parametrize("interrupts", [False, True], ids=["timeout", "ctrl-c"])
@pytest.mark.parametrize("end", ENDS)
def test_records_that_are_not_confirmed_at_the_end_fail_the_program(running, end, interrupts):
    text = ENDINGS.format(timeout=3600 if interrupts else 0.5, interrupts=interrupts) + ENDS[end]
    with paused_unit(running):
        status, said = _program(text, running.cluster)
    is_killed = interrupts and end in ("with", "with-exit", "async-with", "async-unclosed")
    assert status == (-signal.SIGINT if is_killed else 1), said
    assert said.count("2 submitted records are not confirmed") == 1, said
    assert said.endswith("an earlier exit handler has run\n")
    assert "never retrieved" not in said
    assert "Exception ignored" not in said


@pytest.mark.parametrize(
    ("end", "status"),
    [
        ("try: blocking()\nexcept corfu.AppendError: pass", 0),
        ("submit(corfu.sync.connect())\nfor each in kept: each.exception()", 0),
        ("try: blocking(lambda: 1 / 0)\nexcept ZeroDivisionError: pass", 1),
        ("blocking(lambda: sys.exit(3))", 3),
        ("log = corfu.sync.connect()\natexit.register(log.close)\nsubmit(log)", 1),
    ],
    ids=["caught", "checked", "other-error", "own-status", "closed-at-exit"],
)
def test_exit_status_is_replaced_only_for_unobserved_failures(running, end, status):
    with paused_unit(running):
        found, said = _program(ENDINGS.format(timeout=0.5, interrupts=False) + end, running.cluster)
    assert (found, "not confirmed" in said) == (status, status != 0), said


def test_close_in_an_exit_handler_raises_and_fails_the_exit_status(running):
    end = (
        "log = corfu.sync.connect()\n@atexit.register\ndef close():\n"
        "    try: log.close()\n    except corfu.AppendError: print('raised', file=sys.stderr)\n"
        "submit(log)"
    )
    with paused_unit(running):
        found, said = _program(ENDINGS.format(timeout=0.5, interrupts=False) + end, running.cluster)
    assert (found, "raised\n" in said) == (1, True), said


def test_interrupted_append_command_counts_its_unconfirmed_records(running):
    pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen(command("append"), env=environment(running.cluster), **pipes) as client:
        before = _count(running)
        client.stdin.write(b"stored\n")
        eventually(lambda: _count(running) > before)
        tail = output_of(running, "tail")
        with paused_unit(running):
            client.stdin.write(b"a\nb\n")
            eventually(lambda: output_of(running, "tail") != tail)
            client.send_signal(signal.SIGINT)
            assert client.wait(15) == 130
        (line,) = client.stderr.read().decode().splitlines()
    assert line.startswith("interrupted; 1 record is certainly in the log")
    assert line.endswith("; 2 later records are not confirmed")


ASYNC = """
import asyncio, os, corfu
async def main():
    log = await corfu.connect(os.environ["CORFU_CLUSTER"])
"""


@pytest.mark.parametrize("fast_path", ["on", "off"])
@pytest.mark.parametrize(
    "text",
    [
        "    async for record in log.follow(0): break",
        "    global records\n    records = log.scan(0)\n    await anext(records)",
        f"    for _ in range({RECORDS}): log.submit(b'x')",
    ],
    ids=["follow", "scan", "submit"],
)
def test_program_with_an_unclosed_async_log_exits_silently_and_loses_nothing(
    running: Dev, text: str, fast_path: str
) -> None:
    before = _count(running)
    assert _program(f"{ASYNC}{text}\nasyncio.run(main())", running.cluster, fast_path) == (0, "")
    assert _count(running) - before == (RECORDS if "submit" in text else 0)


LOOP_OF_ITS_OWN = """
import asyncio, os, corfu
async def main(submitted):
    log = await corfu.connect(os.environ["CORFU_CLUSTER"])
    await log.append(b"x")
    for _ in range(submitted): log.submit(b"x")
    return log
loop = asyncio.new_event_loop()
"""


@pytest.mark.parametrize("fast_path", ["on", "off"])
def test_log_whose_loop_just_stops_is_closed_with_the_program(running: Dev, fast_path: str) -> None:
    before = _count(running)
    text = LOOP_OF_ITS_OWN + "log = loop.run_until_complete(main(9))"
    assert _program(text, running.cluster, fast_path) == (0, "")
    assert _count(running) - before == 10


def test_loop_in_an_abandoned_thread_appends_its_pending_records(running: Dev) -> None:
    before = _count(running)
    text = """
import threading
threading.Thread(target=loop.run_forever, daemon=True).start()
log = asyncio.run_coroutine_threadsafe(main(9), loop).result()
"""
    assert _program(LOOP_OF_ITS_OWN + text, running.cluster) == (0, "")
    assert _count(running) - before == 10


@pytest.mark.parametrize("fast_path", ["on", "off"])
@pytest.mark.parametrize("end", ["", "\ndel log"])
def test_records_of_a_log_whose_loop_is_closed_are_reported_as_lost(
    running: Dev, end: str, fast_path: str
) -> None:
    text = LOOP_OF_ITS_OWN + "log = loop.run_until_complete(main({}))\nloop.close()" + end
    assert _program(text.format(0), running.cluster, fast_path) == (0, "")
    # Python itself also reports the fallback's task for the lost records, which never started.
    ignore = "import warnings\nwarnings.filterwarnings('ignore', '.*_append_entry. was never')\n"
    status, said = _program(ignore + text.format(9), running.cluster, fast_path)
    (line,) = said.splitlines()
    assert status == 1
    assert line.startswith("corfu: a log was not closed, and records that were still in flight")
