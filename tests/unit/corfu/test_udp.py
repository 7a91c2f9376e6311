"""Tests of real UDP sockets on loopback, with asyncio's event loop and with uvloop."""

from __future__ import annotations

import asyncio
import errno
import os
import random
import socket
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from types import SimpleNamespace

import pytest
import uvloop

from corfu.config import LOOPBACK_DATAGRAM_BYTES_MAX, LinkSettings
from corfu.core.effects import Effect, Send
from corfu.fastpath import native
from corfu.keys import ClusterKey, Role
from corfu.link import KeyPolicy, Link
from corfu.messages import Message, Ping, Pong, Write, Written
from corfu.runtime.direct_udp import DirectDatagrams
from corfu.runtime.driver import Driver
from corfu.runtime.endpoint import open_endpoint
from corfu.runtime.portability import is_linux
from corfu.runtime.serving import reporting_drops
from corfu.runtime.udp import DATAGRAM_BYTES_MAX, BoundDatagrams
from corfu.runtime.udp import bind_udp as bind
from corfu.types import Address, ClusterId, EntryId, Epoch, Incarnation, Offset, UnitId

HOST = "127.0.0.1"
SO_NO_CHECK = 11
"""From asm-generic/socket.h; the socket module does not name it."""

Run = Callable[[Coroutine[object, object, None]], None]
Bind = Callable[..., Awaitable[BoundDatagrams]]


@pytest.fixture(params=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Run:
    factory = uvloop.new_event_loop if request.param == "uvloop" else asyncio.new_event_loop

    def run_in(main: Coroutine[object, object, None]) -> None:
        with asyncio.Runner(loop_factory=factory) as runner:
            runner.run(asyncio.wait_for(main, 20))

    return run_in


@pytest.fixture(params=["asyncio-dgram", "compiled"])
def bind_udp(request: pytest.FixtureRequest) -> Bind:
    """Bind a socket of either kind."""
    module = native() if request.param == "compiled" else None
    if module is None and request.param == "compiled":
        pytest.skip("the compiled path was not built, or is turned off")
    return partial(bind, native=module)


class Inbox:
    def __init__(self, datagrams: BoundDatagrams) -> None:
        self.received: list[tuple[bytes, Address]] = []
        self._event = asyncio.Event()
        datagrams.listen(self._receive)

    def _receive(self, data: bytes, sender: Address) -> None:
        self.received.append((data, sender))
        self._event.set()

    async def wait_for(self, count: int) -> None:
        while len(self.received) < count:
            self._event.clear()
            await self._event.wait()

    async def wait_for_bytes(self, count: int) -> None:
        while sum(len(data) for data, _ in self.received) < count:
            self._event.clear()
            await self._event.wait()


async def closed(*sockets: BoundDatagrams) -> None:
    for datagrams in sockets:
        datagrams.close()
        datagrams.close()
        await datagrams.wait_closed()


def test_datagrams_on_loopback_arrive_with_their_sender(run: Run, bind_udp: Bind) -> None:
    async def main() -> None:
        a, b = await bind_udp(HOST, 0), await bind_udp(HOST, 0)
        inbox = Inbox(b)
        sent = [(bytes([n]) * size, b.address) for n, size in enumerate((1, 9, 1200, 65507))]
        a.send(sent)
        await inbox.wait_for(4)
        assert sorted(inbox.received) == sorted((data, a.address) for data, _ in sent)
        assert a.counters.sent == b.counters.received == 4
        await closed(a, b)

    run(main())


def test_many_datagrams_in_one_turn_all_arrive(run: Run, bind_udp: Bind) -> None:
    async def main() -> None:
        a, b = await bind_udp(HOST, 0), await bind_udp(HOST, 0)
        inbox = Inbox(b)
        sent = [n.to_bytes(4) * 300 for n in range(1000)]
        a.send([(data, b.address) for data in sent])
        await inbox.wait_for_bytes(1000 * 1200)
        # The kernel may have coalesced consecutive datagrams; frames carry their own length.
        assert b"".join(data for data, _ in inbox.received) == b"".join(sent)
        assert b.drops() == 0
        assert a.counters.sent == 1000
        assert a.counters.calls < 50 if a.segments else a.counters.calls == 1000
        await closed(a, b)

    run(main())


def test_unsendable_datagrams_are_counted_and_do_not_affect_others(
    run: Run, bind_udp: Bind
) -> None:
    async def main() -> None:
        a, b = await bind_udp(HOST, 0), await bind_udp(HOST, 0)
        inbox = Inbox(b)
        bad = [
            (bytes(DATAGRAM_BYTES_MAX + 1), b.address),
            (b"x", Address("localhost", b.address.port)),
            (b"x", Address("::1", b.address.port)),
            (b"x", Address(HOST, 0)),
            (b"x", Address(HOST, 70_000)),
        ]
        for datagram in bad:
            a.send([datagram, (b"good", b.address)])
        await inbox.wait_for(len(bad))
        assert [data for data, _ in inbox.received] == [b"good"] * len(bad)
        assert (a.counters.oversize, a.counters.no_address) == (1, 4)
        await closed(a, b)

    run(main())


@pytest.mark.rule("full-buffer-queues")
def test_datagrams_wait_in_order_behind_a_full_buffer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Full(socket.socket):
        full = False

        def sendto(self, *arguments: object) -> int:
            if Full.full:
                raise BlockingIOError
            return super().sendto(*arguments)  # type: ignore[call-overload, no-any-return]

    async def main() -> None:
        monkeypatch.setattr("corfu.runtime.sockets.socket.socket", Full)
        a = await bind(HOST, 0)
        monkeypatch.undo()
        # A receiver without GRO.
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as peer:
            peer.bind((HOST, 0))
            peer.setblocking(False)
            to = Address(*peer.getsockname())
            Full.full = True
            a.send([(bytes(3000), to)])
            Full.full = False
            a.send([(bytes(1000), to)] * 3)
            loop = asyncio.get_running_loop()
            lengths = [len(await loop.sock_recv(peer, 9000)) for _ in range(4)]
            assert lengths == [3000, 1000, 1000, 1000]
        await closed(a)

    with asyncio.Runner() as runner:
        runner.run(asyncio.wait_for(main(), 20))


def test_failed_gso_batch_is_sent_one_by_one_and_does_not_affect_other_addresses(
    run: Run, bind_udp: Bind
) -> None:
    async def main() -> None:
        a, b, c = [await bind_udp(HOST, 0) for _ in range(3)]
        if not a.segments:
            pytest.skip("this system cuts nothing")
        inbox, other = Inbox(b), Inbox(c)
        # Without checksums the kernel rejects GSO (EINVAL).
        a.sock.setsockopt(socket.SOL_SOCKET, SO_NO_CHECK, 1)
        a.send([(bytes(1000), b.address)] * 3)
        a.sock.setsockopt(socket.SOL_SOCKET, SO_NO_CHECK, 0)
        await inbox.wait_for_bytes(3000)
        assert (a.counters.sent, a.counters.errors_out) == (3, 0)
        # The fast path passes separate datagrams to one system call.
        calls = 1 if isinstance(a, DirectDatagrams) else 3
        assert a.counters.calls == calls
        a.send([(bytes(1000), c.address)] * 3)
        await other.wait_for_bytes(3000)
        assert a.counters.calls == calls + 1
        # Only a segmented buffer arrives in one piece.
        assert (b.counters.received, c.counters.received) == (3, 1)
        await closed(a, b, c)

    run(main())


@pytest.mark.rule("segmentation-is-probed")
def test_only_probes_are_segmented_for_a_suspended_peer(run: Run, bind_udp: Bind) -> None:
    async def main() -> None:
        a, b = await bind_udp(HOST, 0), await bind_udp(HOST, 0)
        if not a.segments:
            pytest.skip("this system has no segmentation offload")
        inbox, pair = Inbox(b), [bytes(1000)] * 2
        a.set_segmentation(b.address, False)
        a.send([(data, b.address) for data in pair])
        a.send_probes(b.address, pair, b"x")
        a.set_segmentation(b.address, True)
        a.send([(data, b.address) for data in pair])
        for invalid in (Address("localhost", b.address.port), Address(HOST, 70_000)):
            a.send_probes(invalid, pair, b"x")
        # A probe that the kernel refuses to segment must be lost.
        a.sock.setsockopt(socket.SOL_SOCKET, SO_NO_CHECK, 1)
        a.send_probes(b.address, pair, b"yy")
        await inbox.wait_for(6)
        assert [len(data) for data, _ in inbox.received] == [1000, 1000, 2000, 1, 2000, 2]
        await closed(a, b)

    run(main())


def test_refusal_by_a_closed_port_is_no_error(run: Run, bind_udp: Bind) -> None:
    async def main() -> None:
        a, b, gone = await bind_udp(HOST, 0), await bind_udp(HOST, 0), await bind_udp(HOST, 0)
        address = gone.address
        await closed(gone)
        Inbox(a)
        inbox = Inbox(b)
        for _ in range(5):
            a.send([(b"x", address), (b"y", b.address)])
            await asyncio.sleep(0)
        await inbox.wait_for(5)
        await closed(a, b)

    run(main())


@pytest.mark.parametrize(("host", "other"), [(HOST, "::1"), ("::1", HOST)])
def test_socket_reports_the_payload_that_fits_the_path_mtu(
    run: Run, bind_udp: Bind, host: str, other: str
) -> None:
    async def main() -> None:
        try:
            a = await bind_udp(host, 0)
        except OSError:
            pytest.skip(f"cannot bind {host}")
        on_linux = {HOST: 65_535 - 28, "::1": 65_536 - 48}[host]
        assert a.unfragmented_bytes_max(a.address) == (on_linux if is_linux() else 0)
        assert a.unfragmented_bytes_max(a.address._replace(host=other)) == 0
        await closed(a)

    run(main())


def test_port_in_use_is_named_in_the_error(run: Run, bind_udp: Bind) -> None:
    async def main() -> None:
        a = await bind_udp(HOST, 0)
        with pytest.raises(OSError, match=f"UDP port {a.address.port} .* in use") as caught:
            await bind_udp(HOST, a.address.port)
        assert caught.value.errno == errno.EADDRINUSE
        await closed(a)
        again = await bind_udp(HOST, a.address.port)
        await closed(again)

    run(main())


def test_small_receive_buffer_is_warned_about(
    run: Run, bind_udp: Bind, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        warnings: list[str] = []
        a = await bind_udp(HOST, 0, warn=warnings.append)
        assert bool(warnings) == (a.recv_buffer_bytes < 4 << 20)
        await closed(a)
        monkeypatch.setattr("corfu.runtime.sockets.BUFFER_BYTES", 1 << 30)
        b = await bind_udp(HOST, 0, warn=warnings.append)
        assert "net.core.rmem_max" in warnings[-1]
        await closed(b)

    run(main())


def test_kernel_drops_are_read_for_this_socket(run: Run, bind_udp: Bind) -> None:
    async def main() -> None:
        a, b = await bind_udp(HOST, 0), await bind_udp(HOST, 0)
        # The reader task is not started, but the transport reads in every turn of the loop, so the
        # buffer must overflow within one turn.
        size = 60_000
        a.send([(bytes(size), b.address)] * (2 * b.recv_buffer_bytes // size))
        assert b.drops() > 0
        assert a.drops() == 0
        await closed(a, b)

    run(main())


@pytest.mark.parametrize("has_keys", [False, True])
def test_kernel_drops_are_logged_once(
    run: Run, bind_udp: Bind, monkeypatch: pytest.MonkeyPatch, has_keys: bool
) -> None:
    monkeypatch.setattr("corfu.runtime.serving.DROP_REPORT_INTERVAL_S", 0.001)

    async def main() -> None:
        a, b = await bind_udp(HOST, 0), await bind_udp(HOST, 0)
        lines: list[str] = []
        logged = asyncio.Event()

        def log(text: str) -> None:
            lines.append(text)
            logged.set()

        with reporting_drops(b, log, has_keys=has_keys):
            size = 60_000
            a.send([(bytes(size), b.address)] * (2 * b.recv_buffer_bytes // size))
            await logged.wait()
            assert f"dropped {b.drops()} datagrams" in lines[0]
            await asyncio.sleep(0.01)
        assert len(lines) == 1
        await closed(a, b)

    run(main())


@pytest.mark.skipif(not socket.has_ipv6, reason="no IPv6 here")
def test_drops_are_not_logged_while_no_buffer_was_full(run, monkeypatch):
    async def main():
        polls, lines = asyncio.Queue(), []
        monkeypatch.setattr("corfu.runtime.serving.DROP_REPORT_INTERVAL_S", 0)
        monkeypatch.setattr("corfu.runtime.serving.overflows", lambda: 7)
        with reporting_drops(
            SimpleNamespace(drops=lambda: polls.put_nowait(1) or 100), lines.append, has_keys=True
        ):
            await polls.get()
        assert lines == []

    run(main())


def test_ipv6_loopback_works(run: Run, bind_udp: Bind) -> None:
    async def main() -> None:
        try:
            a, b = await bind_udp("::1", 0), await bind_udp("::1", 0)
        except OSError:
            pytest.skip("no IPv6 address on loopback")
        inbox = Inbox(b)
        a.send([(b"x", b.address)])
        await inbox.wait_for(1)
        assert inbox.received == [(b"x", a.address)]
        assert b.drops() == 0
        await closed(a, b)

    run(main())


class Echo:
    """A core without a disk."""

    journal = None
    deadline = None

    def handle(self, message: Message, sender: Address, now: float) -> list[Effect]:
        match message:
            case Ping():
                return [Send(sender, Pong(message.request, message.unit))]
            case Write():
                fields = (message.epoch, message.offset, message.entry_id)
                return [Send(sender, Written(message.request, *fields))]
            case _:
                return []

    def tick(self, now: float) -> list[Effect]:
        raise AssertionError(now)


def test_drivers_over_real_sockets_ask_and_answer(run: Run, bind_udp: Bind) -> None:
    async def driver(core: Echo | None, seed: int) -> Driver:
        link = Link(
            cluster=ClusterId(b"testtest"),
            session=Incarnation(bytes([seed]) * 16),
            settings=LinkSettings(datagram_bytes_max=LOOPBACK_DATAGRAM_BYTES_MAX),
            rng=random.Random(seed),
        )
        loop = asyncio.get_running_loop()
        made = Driver(
            core=core, link=link, datagrams=await bind_udp(HOST, 0), worker=None, loop=loop
        )
        made.start()
        return made

    async def main() -> None:
        server, client = await driver(Echo(), 1), await driver(None, 2)

        async def ask(n: int) -> None:
            ping = Ping(client.new_request(), UnitId(n))
            assert await client.ask(server.address, ping, 10) == Pong(ping.request, UnitId(n))

        await asyncio.gather(*(ask(n) for n in range(500)))
        entry_id = EntryId(b"e" * 16)
        for size in (1000, 60_000, 1 << 20):
            request = client.new_request()
            write = Write(request, Epoch(1), Offset(0), entry_id, Offset(1), bytes(size))
            reply = await client.ask(server.address, write, 10)
            assert reply == Written(request, Epoch(1), Offset(0), entry_id)
        await client.drain()
        await server.drain()

    run(main())


def test_with_keys_a_burst_is_sent_in_one_call_and_the_kernel_drops_junk(run, bind_udp):
    key = ClusterKey.of(b"testtest", bytes(32))

    async def main():
        a, b = await bind_udp(HOST, 0), await bind_udp(HOST, 0)
        opened = partial(
            open_endpoint,
            cluster=key.cluster,
            settings=LinkSettings(),
            rng=random.Random(1),
            entropy=os.urandom,
            loop=asyncio.get_running_loop(),
            native=bind_udp.keywords["native"],
        )
        client = opened(a, key=key.key(Role.WRITER, 5))
        server = opened(b, key=KeyPolicy((key,), required=True), core=lambda _: Echo())
        a.send([(b"junk" * 50, b.address)])
        # The first request waits for a handshake cookie.
        for size in (1, 30_000):
            sent, calls = a.counters.sent, a.counters.calls
            write = Write(client.new_request(), 1, 0, b"e" * 16, 1, bytes(size))
            assert isinstance(await client.ask(b.address, write, 10), Written)
        if a.segments:
            assert a.counters.sent - sent > 20 * (a.counters.calls - calls)
        assert (b.drops(), server.handshaker.cipher.drops()) == (1, {})
        await client.drain()
        await server.drain()
        await closed(a, b)

    run(main())
