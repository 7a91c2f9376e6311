"""The data-path thread of a server with a real socket and disk, in the test's own event loop.

A blocking receive blocks that loop too, so only the thread can reply to it.
"""

import asyncio
import contextlib
import os
import random
import socket
import time

import pytest
from msgspec.structs import replace

from corfu.codec import encode, encode_whole
from corfu.fastpath import native
from corfu.keys import ClusterKey, Role
from corfu.link import Link
from corfu.messages import FindEmpty, GetToken, Ping, Probed, Sealed, Written, WrongEpoch
from corfu.runtime.disk import FileDisk
from corfu.runtime.disk_worker import ThreadDiskWorker
from corfu.runtime.endpoint import client_driver, fast_path_endpoint, open_endpoint
from corfu.runtime.udp import bind_udp
from corfu.sequencer.settings import SequencerSettings
from corfu.storage_units.process import UnitProcess, format_unit
from corfu.storage_units.settings import UnitSettings
from corfu.types import Address, Incarnation, SyncMode, UnitId
from tests.unit.storage_units.unit_bench import (
    CLUSTER,
    LEADER,
    Bench,
    layout,
    read,
    request,
    unit_value,
    write,
)

pytestmark = [pytest.mark.more, pytest.mark.skipif(native() is None, reason="needs the fast path")]

SETTINGS = UnitSettings(journal_file_bytes=1 << 20)
DEADLINE_S = 60


class Client:
    """Writes consecutive offsets, and records the replies."""

    def __init__(self, sock, to):
        self._sock, self._to = sock, to
        session = Incarnation(bytes(16))
        self._link = Link(
            cluster=CLUSTER, session=session, settings=SETTINGS.link, rng=random.Random(1)
        )
        self.sent = 0
        self.replies = {}

    def send(self, epoch=1):
        message = replace(write(self.sent, self.sent + 1, epoch), window_end=self.sent + 1)
        self._link.send(self._to, message, 0.0)
        for datagram, to in self._link.outgoing():
            self._sock.sendto(datagram, to)
        self.sent += 1

    def is_answered(self, within_s):
        """Block until all writes have a reply, but at most this long for each."""
        self._sock.settimeout(within_s)
        with contextlib.suppress(TimeoutError, BlockingIOError):
            while len(self.replies) < self.sent:
                for message, _ in self._link.receive(self._sock.recv(65536), self._to, 0.0):
                    self.replies[message.offset] = message
        return len(self.replies) == self.sent

    async def wait(self):
        while not self.is_answered(0):  # noqa: ASYNC110 - the loop must not read this socket
            await asyncio.sleep(0)


class Running:
    def __init__(self, process, driver, client):
        self.process, self._driver, self.client = process, driver, client
        self.thread = process.driver._data_path.thread

    async def ask(self, message):
        message = replace(message, request=self._driver.new_request())
        return await self._driver.ask(self.process.driver.address, message, DEADLINE_S)

    def seal_message(self, epoch):
        return replace(Bench(1).seal_message(epoch), session=self.process.core.session)

    async def start_thread(self):
        while not self.thread.is_running:
            self.client.send()
            await self.client.wait()

    async def repeat_until(self, holds):
        """Repeat an experiment, because the thread also stops if the machine stalls this test."""
        while True:
            await self.start_thread()
            if holds():
                return
            await self.client.wait()
            await asyncio.sleep(0)


@contextlib.asynccontextmanager
async def running(folder, sync):
    own, loop, failures = unit_value(1), asyncio.get_running_loop(), []
    disk = FileDisk(folder)
    format_unit(
        disk,
        cluster=CLUSTER,
        unit=own.id,
        incarnation=own.incarnation,
        sync=sync,
        settings=SETTINGS,
    )
    worker = ThreadDiskWorker(disk, loop.call_soon_threadsafe, failures.append)
    datagrams = await bind_udp("127.0.0.1", 0, native=native())
    process = UnitProcess(
        disk=disk,
        worker=worker,
        datagrams=datagrams,
        loop=loop,
        rng=random.Random(1),
        entropy=os.urandom,
        settings=SETTINGS,
        boot_id="boot",
        log=print,
        on_fatal=failures.append,
        native=native(),
    )
    process.start()
    try:
        async with (
            asyncio.timeout(DEADLINE_S),
            client_driver((datagrams.address,), CLUSTER) as driver,
        ):
            with socket.socket(type=socket.SOCK_DGRAM) as sock:
                unit = Running(process, driver, Client(sock, Address(*datagrams.address)))
                assert isinstance(await unit.ask(unit.seal_message(1)), Sealed)
                await unit.ask(Bench(1).install_message(replace(layout(1, [1]), sync=sync)))
                yield unit
    finally:
        process.kill()
        worker.close()
        disk.close()
    assert not failures


@pytest.fixture(params=list(SyncMode), ids=lambda mode: mode.value)
def opened(request, tmp_path):
    return running(tmp_path, request.param)


async def test_writes_are_committed_and_answered_while_python_is_blocked(opened):
    async with opened as unit:

        def answers_alone():
            return all(unit.client.send() or unit.client.is_answered(1) for _ in range(10))

        await unit.repeat_until(answers_alone)
        assert {type(each) for each in unit.client.replies.values()} == {Written}


@pytest.mark.rule("one-owner-at-a-time")
async def test_any_use_of_the_state_pauses_the_thread_until_the_callback_ends(opened):
    async with opened as unit:
        await unit.start_thread()
        store = unit.process.core.store
        tail = store.local_tail
        unit.client.send()
        assert not unit.client.is_answered(0.02)
        assert (store.local_tail, unit.thread.is_running) == (tail, False)
        await unit.client.wait()
        assert store.local_tail == tail + 1


@pytest.mark.rule("one-owner-at-a-time")
async def test_use_of_the_stream_index_buffer_pauses_the_thread(opened):
    async with opened as unit:
        await unit.start_thread()
        unit.process.core.stream_index.buffer.count(0, unit.client.sent)
        assert not unit.thread.is_running


@pytest.mark.rule("one-owner-at-a-time")
async def test_seal_among_writes_reports_exactly_the_acknowledged_ones(opened):
    async with opened as unit:
        await unit.start_thread()
        sealing = asyncio.ensure_future(unit.ask(unit.seal_message(2)))
        while not sealing.done():
            await unit.client.wait()
            for _ in range(20):
                unit.client.send()
            await asyncio.sleep(0)
        unit.client.send()
        await unit.client.wait()
        tail = sealing.result().local_tail
        kinds = [type(unit.client.replies[offset]) for offset in range(unit.client.sent)]
        assert kinds == [Written] * tail + [WrongEpoch] * (unit.client.sent - tail)
        assert kinds[-1] is WrongEpoch


@pytest.mark.rule("declined-request-is-not-overtaken")
async def test_write_waits_behind_one_that_needs_python(opened):
    async with opened as unit:
        await unit.start_thread()
        unit.client.send(epoch=2)
        unit.client.send()
        assert not unit.client.is_answered(0.05)
        assert len(unit.client.replies) == unit.client.sent - 2
        await unit.client.wait()
        assert type(unit.client.replies[unit.client.sent - 1]) is Written


@pytest.mark.rule("probes-run-concurrently")
async def test_probes_and_pings_do_not_pause_the_thread(opened):
    async with opened as unit:
        core = unit.process.core

        def continues():
            now = unit.process.driver.now()
            probe = Bench(1).probe_message(closed_until=unit.client.sent)
            effects = core.handle(probe, LEADER, now)
            effects += core.handle(Ping(request(), UnitId(2)), LEADER, now)
            effects += core.handle(FindEmpty(request(), 1, 0, unit.client.sent), LEADER, now)
            assert effects[-1].message.offsets == ()
            probed = effects[0].message
            assert (probed.local_tail, probed.closed_until) == (unit.client.sent,) * 2
            return unit.thread.is_running

        await unit.repeat_until(continues)


@pytest.mark.rule("background-work-runs-concurrently")
async def test_indexes_are_built_without_pausing_the_thread(opened, monkeypatch):
    async with opened as unit:
        core, driver, pausing_tasks = unit.process.core, unit.process.driver, set()

        def on_pause():
            task = asyncio.current_task()
            pausing_tasks.add(task and task.get_name())

        monkeypatch.setattr(driver, "_loop", NotingCalls(driver._loop, on_pause, driver._guarded))
        # Housekeeping pauses it for a finished file, which shows that the test notices pauses.
        while not (
            core.store.files.indexed and core.stream_index.files and "housekeeping" in pausing_tasks
        ):
            for _ in range(50):
                for _ in range(20):
                    unit.client.send()
                await unit.client.wait()
            await unit.ask(Bench(1).probe_message(closed_until=unit.client.sent))
        assert not pausing_tasks & {"index", "stream index", "disk check"}


class NotingCalls:
    """An event loop that reports each `call_soon` of one callback."""

    def __init__(self, loop, report, callback):
        self._loop, self._report, self._callback = loop, report, callback

    def __getattr__(self, name):
        return getattr(self._loop, name)

    def call_soon(self, callback, *arguments):
        if callback == self._callback:
            self._report()
        return self._loop.call_soon(callback, *arguments)


@pytest.mark.rule("background-work-runs-concurrently")
async def test_housekeeping_without_work_does_not_pause_the_thread(opened):
    async with opened as unit:

        def continues():
            core, now = unit.process.core, unit.process.driver.now()
            return core.maintain(now) == [] and unit.thread.is_running

        await unit.repeat_until(continues)


@pytest.mark.rule("background-work-runs-concurrently")
async def test_paging_out_pauses_the_thread_in_a_concurrent_section_too(opened):
    async with opened as unit:
        await unit.start_thread()
        with unit.process.core.concurrently:
            unit.process.core.store.index.page_out(0)
        assert not unit.thread.is_running


async def test_probe_that_waits_for_a_commit_of_the_thread_is_answered(opened):
    async with opened as unit:
        for _ in range(20):
            await unit.start_thread()
            probing = asyncio.ensure_future(unit.ask(Bench(1).probe_message()))
            while not probing.done():
                unit.client.send()
                await unit.client.wait()
                await asyncio.sleep(0)
            assert isinstance(probing.result(), Probed)


async def read_until(unit, holds):
    """Keep the thread running with reads alone."""
    while True:
        await unit.ask(read(unit.client.sent - 1))
        with unit.process.core.concurrently:
            if holds():
                return


async def test_last_batch_gets_its_mark_while_only_reads_arrive(opened):
    async with opened as unit:
        journal = unit.process.core.store.journal
        await unit.start_thread()
        unit.client.send()
        await unit.client.wait()
        await read_until(unit, lambda: not (journal.mark_wanted or journal.committing))


async def test_files_released_during_a_commit_are_freed_while_only_reads_arrive(opened):
    async with opened as unit:
        core, driver, journal = unit.process.core, unit.process.driver, unit.process.core.journal
        for offset in range(150):
            message = replace(write(offset, offset + 1, 1, bytes(20_000)), window_end=offset + 1)
            unit.client.replies[offset] = await unit.ask(message)
        unit.client.sent = 150
        await read_until(unit, lambda: core.idle and unit.thread.is_running)
        probe = replace(Bench(1).probe_message(140), trim_mark=140)
        driver.run(core.handle(probe, LEADER, driver.now()))
        driver.flush()
        # With fsync, the trim mark's commit is still in flight.
        driver.run(core.tick(driver.now()))
        driver.flush()
        probing = asyncio.ensure_future(unit.ask(probe))
        await read_until(unit, lambda: probing.done() and journal.freed_files >= 2)


async def test_timer_that_stops_the_server_does_not_watch_its_closed_socket(opened, monkeypatch):
    async with opened as unit:
        await unit.start_thread()
        monkeypatch.setattr(type(unit.process.core), "deadline", 0.0)
        monkeypatch.setattr(unit.process.core, "tick", lambda _: unit.process.kill() or [])
        monkeypatch.setattr(unit.process.core, "active_handler", lambda: None)
        unit.process.driver._timer_fired()
        assert not unit.thread.is_running


async def test_idle_thread_returns_the_socket_to_the_event_loop(opened):
    async with opened as unit:
        await unit.start_thread()
        deadline = time.monotonic() + DEADLINE_S
        while unit.thread.is_running:
            assert time.monotonic() < deadline
            os.sched_yield()
        unit.client.send()
        await unit.client.wait()
        assert not unit.thread.is_running


def as_bytes(message):
    return encode_whole(encode(message), CLUSTER)


class Leader:
    """A leader's Rust handler on a data-path thread, without a driver."""

    def __init__(self, own, client):
        rust, self._client = native(), client
        self.times = rust.GrantTimes()
        grants = rust.Grants(1, 0, 1 << 20, SequencerSettings(), rust.WriteReports(), self.times)
        self.endpoint = fast_path_endpoint(rust, CLUSTER, SETTINGS.link)
        self.endpoint.handler = self._handler = grants.handler()
        self.endpoint.clock = time.monotonic
        wrapper = rust.Socket(own.fileno(), False, False)
        self.thread = rust.DataPathThread(wrapper, self.endpoint, None, lambda: None)

    def start_thread(self):
        self.thread.pause()
        while not self.thread.resume(self._handler):
            self.endpoint.receive(self._token_request(), LEADER)
            self.endpoint.process(time.monotonic(), lambda *_: pytest.fail("declined"))
            self.endpoint.outgoing()

    def deliver(self, datagram=None):
        """Send a datagram, by default a token request. Return False if the thread has stopped."""
        received = self.endpoint.counts()[0]
        self._client.send(datagram or self._token_request())
        while self.endpoint.counts()[0] == received and self.thread.is_running:
            os.sched_yield()
        return self.thread.is_running

    def _token_request(self):
        return as_bytes(GetToken(request(), 1, 1, 0, 0, 0, 0))


@pytest.fixture
def leader():
    with (
        socket.socket(type=socket.SOCK_DGRAM) as own,
        socket.socket(type=socket.SOCK_DGRAM) as client,
    ):
        own.bind(("127.0.0.1", 0))
        own.setblocking(False)
        client.connect(own.getsockname())
        with contextlib.closing((leader := Leader(own, client)).thread):
            yield leader


@pytest.mark.rule("follow-starts-at-call")
def test_thread_dates_no_grant_before_its_request(leader):
    lags_s = []
    while len(lags_s) < 200:
        leader.start_thread()
        sent_at = time.monotonic()
        if leader.deliver():
            lags_s.append(leader.times.past_tails()[-1][0] - sent_at)
    assert min(lags_s) >= 0


def test_flood_of_control_messages_does_not_keep_python_from_its_timers(leader):
    ping, handled = as_bytes(Ping(request(), UnitId(2))), []

    def handle(frames, *_):
        handled.append(frames)
        return len(handled) < 10 and leader.deliver(ping)

    while not leader.thread.is_running:
        leader.start_thread()
        handled.clear()
        leader.deliver(ping)
        leader.endpoint.process(time.monotonic(), handle)
    assert handled == [ping]


class FloodedCipher:
    """A cipher to which another thread adds an event whenever Python has taken them."""

    has_events = True
    rounds = 0

    def take_events(self):
        self.rounds += 1
        assert self.rounds < 100
        return []


async def test_flood_of_cipher_events_does_not_keep_a_flush_from_ending():
    driver = open_endpoint(
        await bind_udp("127.0.0.1", 0, native=native()),
        cluster=CLUSTER,
        settings=SETTINGS.link,
        rng=random.Random(1),
        entropy=os.urandom,
        loop=asyncio.get_running_loop(),
        native=native(),
        key=ClusterKey.new(CLUSTER, os.urandom).key(Role.SERVER),
    )
    cipher = FloodedCipher()
    with contextlib.ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        stack.callback(driver.stop)
        patch.setattr(driver.handshaker, "cipher", cipher)
        driver.flush()
    assert 0 < cipher.rounds < 10
