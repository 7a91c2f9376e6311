"""The link's limit on reads in flight to one server."""

import pytest

from corfu.core.scheduler import CLIENT_REQUESTS_MAX
from corfu.messages import Entries, Read
from tests.unit.corfu.link_world import A, B, Faults, World, ping

pytestmark = pytest.mark.rule("reads-fit-the-queue")


def ask_reads(host, count, wait_ms=0):
    reads = [Read(host.link.new_request(), 1, n, n + 1, 1, wait_ms) for n in range(count)]
    for read in reads:
        assert host.ask(B, read, 0.5 + wait_ms / 1000)
    return reads


def reply(host, read, sender):
    host.send(sender, Entries(read.request, 1, read.offset, read.end, 0, ()))


def test_reads_beyond_the_window_wait_but_other_requests_do_not():
    world = World(1)
    client = world.host(A)
    reads = ask_reads(client, 500)
    assert world.datagrams == 48
    client.ask(B, ping(client))
    assert world.datagrams == 49
    for read in (reads[100], reads[0]):
        client.link.cancel(read.request, world.now)
    world.flush(client)
    assert world.datagrams == 50


def test_waiting_reads_to_a_silent_server_expire_together():
    world = World(1)
    client, _ = world.host(A), world.host(B)
    ask_reads(client, 500)
    world.run(lambda: len(client.expired) == 500)
    assert world.now == pytest.approx(0.5, abs=0.01)
    assert client.link.window_usage(B, world.now)[0] == 0


def test_parked_reads_are_paced_and_sent_once():
    world = World(1)
    client, server = world.host(A), world.host(B)
    reads = ask_reads(client, 500, wait_ms=1000)
    assert world.datagrams == CLIENT_REQUESTS_MAX
    world.run(lambda: len(server.received) == 500)
    assert set(server.received) == set(reads)
    assert world.now < 0.15


@pytest.mark.more
def test_window_grows_on_a_long_path():
    world = World(1, Faults(delay_s=(0.025, 0.026)))
    client, _ = world.host(A), world.host(B, handler=reply)
    ask_reads(client, 3000)
    world.run(lambda: len(client.answered) == 3000)
    # A constant window would need 63 round trips.
    assert world.now < 15 * 0.05


@pytest.mark.more
def test_lost_reads_do_not_fill_the_window():
    world = World(1, Faults(loss=0.15))
    client, _ = world.host(A), world.host(B, handler=reply)
    ask_reads(client, 2000)
    world.run(lambda: not client.link.pending_count)
    assert len(client.answered) > 1980
    assert world.now < 2
