"""Blocking appends that their callers send and receive, in a cluster with keys."""

import asyncio
import os
import random
import signal
import sys
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

import corfu.sync
from corfu.errors import AppendUnknownError, CorfuError, NotAppendedError, UsageError
from corfu.fastpath import native
from tests.integration.running import DEADLINE_S, background, eventually, frozen, small_cluster

pytestmark = [
    pytest.mark.processes,
    pytest.mark.more,
    pytest.mark.rule("caller-owns-idle-client"),
    pytest.mark.skipif(native() is None, reason="needs the fast path"),
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("keys") / "log"
    with small_cluster(folder, "--require-keys", "--sync", "os", replicas=2) as running:
        yield running


def connect(cluster):
    return corfu.sync.connect(cluster.cluster, key=cluster.key_file("admin"))


@pytest.fixture
def log(cluster):
    with connect(cluster) as log:
        yield log


@pytest.fixture
def stream(log):
    stream = log.stream(f"s{random.getrandbits(64)}")
    stream.create()
    return stream


def give_to_callers(log):
    """Append until the next append begins in its caller."""
    give_up = time.monotonic() + DEADLINE_S
    while not log._appender._is_given:
        assert time.monotonic() < give_up
        log.append(b"filler")


def data_of(stream):
    return [record.data for record in stream.scan()]


def stopped(cluster, role):
    return frozen(next(each["pid"] for each in cluster.processes if each["role"] == role))


def without_the_loop(log, append):
    """Return the result of an append that has ended while the event loop was blocked."""

    def attempt():
        is_blocked, is_done, has_waited = threading.Event(), threading.Event(), threading.Event()

        def block():
            is_blocked.set()
            if not is_done.wait(0.2):
                has_waited.set()

        give_to_callers(log)
        log._thread.loop.call_soon_threadsafe(block)
        assert is_blocked.wait(DEADLINE_S)
        position = append()
        is_done.set()
        return None if has_waited.is_set() else position

    return eventually(attempt)


def test_appends_need_no_event_loop_and_store_their_labels(log, stream):
    position = without_the_loop(log, lambda: log.append("é"))
    assert log.read(position).data == "é".encode()
    labels = {"key": b"k", "headers": {"h": b"1"}, "time": 5}
    record = stream.read(without_the_loop(log, lambda: stream.append(None, **labels)))
    assert (record.data, record.key, record.headers, record.time) == (None, b"k", (("h", b"1"),), 5)


def test_long_series_is_counted_and_known_to_later_calls(log, stream):
    sent = [b"%d" % number for number in range(2500)]
    positions = [stream.append(data) for data in sent]
    assert log.stats.records_appended == len(sent)

    async def known_tail():
        return log._log.connection.tail

    assert log._thread.call(known_tail()) == positions[-1].offset + 1
    assert [(each.position, each.data) for each in stream.scan()] == [
        *zip(positions, sent, strict=True)
    ]


def test_unusual_appends_keep_their_results(log, stream):
    def append_in_function(_tx):
        give_to_callers_from_another_thread(log)
        stream.append(b"refused")

    for call in (
        lambda: log.append(None),
        lambda: log.append(b"", timeout=-1),
        lambda: stream.append(b"", key=1),
        lambda: log.transact(append_in_function),
    ):
        give_to_callers(log)
        with pytest.raises(UsageError):
            call()
    give_to_callers(log)
    assert log.read(log.append(bytes(100_000))).data == bytes(100_000)
    give_to_callers(log)
    new = log.stream(stream.name + "-new")
    assert new.read(new.append(b"first")).data == b"first"
    assert data_of(stream) == []


def give_to_callers_from_another_thread(log):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(give_to_callers, log).result()


def test_reader_key_is_refused_in_a_series_too(cluster):
    cluster.create_key("reader", "viewer")
    with corfu.sync.connect(cluster.cluster, key=cluster.key_file("viewer")) as reader:
        for _ in range(20):
            with pytest.raises(corfu.AccessError, match="appending takes a writer's key"):
                reader.append(b"no")


def test_append_follows_submitted_records(log, stream):
    for _ in range(50):
        give_to_callers(log)
        submitted = stream.submit(b"earlier")
        position = stream.append(b"later")
        assert submitted.result() < position


@pytest.mark.parametrize(
    ("role", "error"), [("sequencer", NotAppendedError), ("storage", AppendUnknownError)]
)
def test_timeout_raises_the_error_of_its_step(cluster, log, stream, role, error):
    give_to_callers(log)
    with stopped(cluster, role), pytest.raises(error):
        stream.append(b"late", timeout=0.5)
    stream.append(b"next")
    assert data_of(stream) in ([b"next"], [b"late", b"next"])[: 1 + (error is AppendUnknownError)]


def test_event_loop_completes_an_append_that_takes_long(cluster, log, stream):
    give_to_callers(log)
    before = log.stats.retransmissions
    with ThreadPoolExecutor(1) as pool:
        with stopped(cluster, "storage"):
            append = pool.submit(stream.append, b"slow")
            eventually(lambda: log.stats.retransmissions > before)
        assert stream.read(append.result()).data == b"slow"


@contextmanager
def ctrl_c_timer():
    """Let `signal.setitimer(signal.ITIMER_REAL, …)` raise KeyboardInterrupt."""
    handler = signal.signal(signal.SIGALRM, signal.default_int_handler)
    timer = signal.setitimer(signal.ITIMER_REAL, 0)
    try:
        yield
    finally:
        signal.signal(signal.SIGALRM, handler)
        signal.setitimer(signal.ITIMER_REAL, *timer)


@pytest.mark.parametrize("delay_s", [0.002, 0.1], ids=["in_the_caller", "in_the_loop"])
def test_ctrl_c_withdraws_an_append_without_a_token(cluster, log, stream, delay_s):
    give_to_callers(log)
    with stopped(cluster, "sequencer"), ctrl_c_timer():
        with suppress(KeyboardInterrupt):
            signal.setitimer(signal.ITIMER_REAL, delay_s)
            stream.append(b"interrupted")
            pytest.fail("the append has ended without a token")
        # The event loop runs this call after the withdrawal.
        log._thread.call(asyncio.sleep(0))
    stream.append(b"next")
    assert data_of(stream) == [b"next"]


@pytest.mark.filterwarnings("ignore:coroutine .*append' was never awaited")
def test_ctrl_c_at_any_moment_keeps_the_order(log, stream):
    """Python warns if Ctrl-C arrives just after a coroutine was created."""
    rng, confirmed, number = random.Random(1), [], 0
    with ctrl_c_timer():
        for _ in range(200):
            with suppress(KeyboardInterrupt):
                signal.setitimer(signal.ITIMER_REAL, rng.uniform(0.0001, 0.008))
                while True:
                    number += 1
                    stream.append(b"%d" % number)
                    confirmed.append(number)
    stored = [*map(int, data_of(stream))]
    assert stored == sorted(set(stored))
    assert set(confirmed) <= set(stored)
    without_the_loop(log, lambda: log.append(b"still in the caller"))


def test_interrupted_call_is_not_overtaken(log, stream):
    """The loop has not even started the large append when the small one is called."""
    give_to_callers(log)
    may_continue = threading.Event()
    log._thread.loop.call_soon_threadsafe(may_continue.wait, DEADLINE_S)
    with ctrl_c_timer(), suppress(KeyboardInterrupt):
        signal.setitimer(signal.ITIMER_REAL, 0.1)
        stream.append(bytes(100_000))
    try:
        assert log._appender.try_append(stream.name, b"small", None, None, None, None) is None
    finally:
        may_continue.set()
    without_the_loop(log, lambda: log.append(b"later"))


def test_threads_share_a_log(log, stream):
    def append_with_pauses(name):
        rng, positions = random.Random(name), {}
        for number in range(200):
            data = b"%d.%d" % (name, number)
            positions[stream.append(data)] = data
            time.sleep(rng.uniform(0, 0.005))
            assert log.stats.records_appended > number
        assert list(positions) == sorted(positions)
        return positions.items()

    with ThreadPoolExecutor(4) as pool:
        appended = sorted(each for part in pool.map(append_with_pauses, range(4)) for each in part)
    assert [(each.position, each.data) for each in stream.scan()] == appended


@pytest.mark.parametrize("is_appending", [True, False])
def test_follower_of_the_same_log_continues(cluster, log, stream, is_appending):
    follower = stream.follow()
    with ThreadPoolExecutor(1) as pool, connect(cluster) as other:
        for number in range(5):
            read = pool.submit(next, follower)
            without_the_loop(log, lambda: log.append(b"filler"))
            other.stream(stream.name).append(b"%d" % number)
            give_up = time.monotonic() + DEADLINE_S
            while is_appending and not read.done() and time.monotonic() < give_up:
                log.append(b"filler")
            assert read.result(0 if is_appending else DEADLINE_S).data == b"%d" % number


def test_timers_run_during_a_series(log):
    give_to_callers(log)
    fired, loop = threading.Event(), log._thread.loop
    loop.call_soon_threadsafe(loop.call_later, 0.05, fired.set)
    give_up = time.monotonic() + DEADLINE_S
    while not fired.is_set():
        assert time.monotonic() < give_up
        log.append(b"filler")


def test_close_from_another_thread_leaves_exact_outcomes_and_no_descriptor(cluster, log, stream):
    confirmed, rng = [], random.Random(1)

    def append_until_closed(own):
        with suppress(UsageError, NotAppendedError):
            while True:
                confirmed.append(own.append(b"x"))

    descriptors = len(os.listdir("/proc/self/fd"))
    for _ in range(10):
        with ThreadPoolExecutor(1) as pool, connect(cluster) as closed:
            give_to_callers(closed)
            appending = pool.submit(append_until_closed, closed.stream(stream.name))
            time.sleep(rng.uniform(0.01, 0.03))
        appending.result()
    assert [each.position for each in stream.scan()] == confirmed
    assert len(os.listdir("/proc/self/fd")) <= descriptors


def test_forked_child_is_refused_while_a_thread_of_its_parent_appends(log):
    is_done = threading.Event()

    def append_until_done():
        while not is_done.is_set():
            log.append(bytes(4000))

    with ThreadPoolExecutor(1) as pool:
        appending = pool.submit(append_until_done)
        try:
            for _ in range(40):
                eventually(lambda: log._appender._is_given)
                assert exit_status(fork_and_append(log)) == 0
        finally:
            is_done.set()
        appending.result()


def test_forked_child_is_refused_while_its_parent_submits(log):
    lock = log._appender._submitter._lock
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lock.acquire).result()
        child = fork_and_append(log)
        pool.submit(lock.release).result()
    assert exit_status(child) == 0


def fork_and_append(log):
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        child = os.fork()
    if child == 0:
        try:
            log.append(b"child")
        except UsageError:
            os._exit(0)
        finally:
            os._exit(1)
    return child


def exit_status(child):
    try:
        return eventually(lambda: os.waitpid(child, os.WNOHANG), lambda ended: ended[0])[1]
    except AssertionError:
        os.kill(child, signal.SIGKILL)
        raise


FREEZES = """
import logging, sys
import corfu.sync

logging.basicConfig(level=logging.INFO, stream=sys.stdout, format="%(message)s")
with corfu.sync.connect(sys.argv[1], key=sys.argv[2]) as log:
    while not log._appender._is_given:
        log.append(b"filler")
    print("given", flush=True)
    while True:
        log.append(b"filler")
"""


def test_frozen_caller_is_detected_as_stalling(cluster, tmp_path):
    output = tmp_path / "output"

    def freeze():
        with frozen(program.pid):
            time.sleep(0.08)
        return output.read_text()

    argv = [sys.executable, "-c", FREEZES, cluster.cluster, cluster.key_file("admin")]
    with background(argv, output) as program:
        eventually(output.read_text, lambda text: "given" in text)
        eventually(freeze, lambda text: "keeps stalling" in text)


def test_failure_of_the_log_ends_an_append_in_its_caller(cluster):
    with connect(cluster) as log, ThreadPoolExecutor(1) as pool:
        log._thread.loop.set_exception_handler(lambda *_: None)
        give_to_callers(log)
        with stopped(cluster, "storage"):
            append = pool.submit(log.append, b"x")
            while not log._log.appending:
                assert not append.done()
            log._thread.loop.call_soon_threadsafe(log._log.fail, RuntimeError("planted"))
            with pytest.raises(CorfuError, match="planted"):
                append.result(DEADLINE_S)
        with pytest.raises(UsageError, match="planted"):
            log.append(b"y")
