"""Tail units push entries to stream followers, which handle whatever the network does to them."""

from __future__ import annotations

import asyncio

import pytest

from corfu.client.reads.filtered import _SegmentScan
from corfu.errors import UsageError
from corfu.fastpath import native
from corfu.messages import Entries, ReadFiltered
from corfu.scans.direct import DirectDelivery
from corfu.storage_units.handlers.reads import FilteredReadHandler
from tests.planted.planting import edit, plant
from tests.sim.filtered_reads import run

BOTH_PATHS = pytest.mark.parametrize("native_share", [0.0, 1.0])


class Follower:
    """Follows a stream, counts its Reads, and can hold back the replies."""

    def __init__(self, writer, reader):
        self.sent, self.received, self.held = [], [], []
        self.reads = self.replies = self.to_hold = self.pause_s = 0
        self._stream, self._reader = writer.stream("s"), reader
        self.release, self._ask = reader.endpoint._deliver, reader.endpoint.ask
        reader.endpoint._deliver, reader.endpoint.ask = self._deliver, self._count

    async def start(self):
        await self._stream.create()
        self.records = self._reader.stream("s").follow(0)
        self.task = asyncio.create_task(self._follow())
        self.task.add_done_callback(lambda task: task.cancelled() or task.exception())
        await asyncio.sleep(0.15)
        await self.append(2)
        self.reads = self.replies = 0
        return self

    async def append(self, count=1, size=0):
        for _ in range(count):
            self.sent.append(b"%d" % len(self.sent) + bytes(size))
            await self._stream.append(self.sent[-1])
            await asyncio.sleep(0.002)

    async def expect_all(self, within_s=0):
        await asyncio.sleep(within_s)
        assert self.received == self.sent

    async def _follow(self):
        async for record in self.records:
            self.received.append(record.data)
            if self.pause_s:
                await asyncio.sleep(self.pause_s)

    def _count(self, to, message, budget_s):
        self.reads += isinstance(message, ReadFiltered)
        return self._ask(to, message, budget_s)

    def _deliver(self, message, *rest):
        self.replies += isinstance(message, Entries)
        if isinstance(message, Entries) and self.to_hold:
            self.to_hold -= 1
            self.held.append((message, *rest))
        else:
            self.release(message, *rest)


def follow(steps, native_share=1.0, chains=1):
    async def started(_world, writer, reader):
        await steps(await Follower(writer, reader).start(), writer, reader)

    run(started, chains=chains, native_share=native_share)


@pytest.mark.more
@BOTH_PATHS
@pytest.mark.parametrize("chains", [1, 2])
def test_follower_sends_no_requests_and_gets_nothing_of_other_streams(native_share, chains):
    async def steps(follower, writer, reader):
        await follower.append(10)
        for _ in range(5):
            await writer.stream("other").append(b"")
        await follower.expect_all()
        assert (follower.reads, follower.replies) == (0, 10)
        assert reader.internals.reads.records == len(follower.sent)

    follow(steps, native_share, chains)


async def lose_and_repeat_a_push(follower, *_):
    follower.to_hold = 1
    await follower.append(2)
    await follower.expect_all()
    for _ in range(2):
        follower.release(*follower.held[0])
        await follower.append(2)
    await follower.expect_all()
    assert follower.reads == 1


@pytest.mark.more
@BOTH_PATHS
@pytest.mark.parametrize("chains", [1, 2])
@pytest.mark.rule("pushes-are-contiguous")
def test_lost_push_costs_one_read_and_is_ignored_if_it_arrives_later(native_share, chains):
    follow(lose_and_repeat_a_push, native_share, chains)


@pytest.mark.more
@BOTH_PATHS
def test_pushes_in_reverse_order_and_a_lost_last_push_are_delivered(native_share):
    async def steps(follower, *_):
        follower.to_hold = 4
        await follower.append(4)
        for held in reversed(follower.held[:3]):
            follower.release(*held)
        await asyncio.sleep(1e-6)
        assert follower.received == follower.sent[:-1]
        await follower.expect_all(within_s=0.51)

    follow(steps, native_share)


async def consume_slowly(follower, *_):
    follower.pause_s = 0.9
    await follower.append(80)
    assert follower.replies < 70
    follower.pause_s = 0
    await follower.expect_all(within_s=1)


@BOTH_PATHS
@pytest.mark.more
@pytest.mark.rule("pushes-use-credit")
def test_slow_consumer_gets_a_bounded_number_of_pushes_and_misses_nothing(native_share):
    follow(consume_slowly, native_share)


async def receive_in_one_turn(follower, *_):
    follower.to_hold = 3
    await follower.append(3)
    for held in follower.held:
        follower.release(*held)
    await follower.expect_all(within_s=1e-6)


@pytest.mark.rule("direct-keeps-order")
def test_pushes_that_arrive_in_one_turn_are_all_delivered():
    follow(receive_in_one_turn)


async def follow_large_append(follower, *_):
    await follower.append(size=20_000)
    await follower.append(size=100_000)
    await asyncio.sleep(0.05)
    follower.to_hold = 2
    await follower.append(size=1_100_000)
    await follower.append()
    for held in follower.held:
        follower.release(*held)
        await asyncio.sleep(1e-6)
    await follower.expect_all(within_s=1)


@pytest.mark.more
@pytest.mark.rule("direct-keeps-order")
def test_small_entry_does_not_overtake_a_large_append_whose_parts_are_being_read():
    follow(follow_large_append)


@pytest.mark.more
@BOTH_PATHS
def test_follower_continues_after_a_trim_of_all_that_it_has_received(native_share):
    async def steps(follower, writer, _reader):
        await writer.stream("other").append(b"")
        await writer.trim(await writer.tail())
        await follower.append(2)
        await follower.expect_all(within_s=0.05)

    follow(steps, native_share)


@pytest.mark.more
@BOTH_PATHS
def test_closed_iterator_gets_no_further_pushes(native_share):
    async def steps(follower, *_):
        await follower.records.aclose()
        await follower.task
        await asyncio.sleep(0.01)
        before = follower.replies
        await follower.append(3)
        assert follower.replies == before

    follow(steps, native_share)


@pytest.mark.more
def test_closing_the_log_fails_a_waiting_follower_without_cancelling_its_task():
    async def steps(follower, _writer, reader):
        async def wait():
            with pytest.raises(UsageError, match="closed"):
                await anext(reader.internals.backend.scan(await reader.tail(), None, 1))
            await asyncio.sleep(0.01)
            return asyncio.current_task().cancelling()

        waiting = asyncio.create_task(wait())
        await asyncio.sleep(0.1)
        await reader.close()
        assert await waiting == 0
        assert isinstance(follower.task.exception(), UsageError)

    follow(steps)


PLANTED = {
    "direct-before-other-chain": (
        edit(_SegmentScan, "_deliver_directly", ("chain.reached < value.offset", "planted(False)")),
        (lose_and_repeat_a_push, 1.0, 2),
    ),
    "direct-while-scan-is-busy": (
        edit(_SegmentScan, "_deliver_directly", ("not self._is_waiting", "planted(False)")),
        (follow_large_append, 1.0),
    ),
    "direct-replaces-untaken-chunk": (
        edit(DirectDelivery, "deliver", ("fetcher.offered is not None", "planted(False)")),
        (receive_in_one_turn, 1.0),
    ),
    "push-uses-no-credit": (
        edit(
            FilteredReadHandler, "_park_rest", ("=credit)", "=planted(parked.message.bytes_max))")
        ),
        (consume_slowly, 0.0),
    ),
}


@pytest.mark.more
@pytest.mark.skipif(native() is None, reason="direct delivery needs the fast path")
@pytest.mark.parametrize("name", PLANTED)
def test_planted_bug_is_found(name):
    bug, scenario = PLANTED[name]
    with plant((bug,)), pytest.raises(AssertionError):
        follow(*scenario)
