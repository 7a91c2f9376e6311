"""Tail units push entries to followers, which handle whatever the network does to them."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from corfu.client.reads.filtered import _SegmentScan
from corfu.client.reads.follow import _TailFollower
from corfu.errors import ConflictError, UsageError
from corfu.fastpath import native
from corfu.formats.labels import Label, encode_headers
from corfu.formats.large import LargeAppend
from corfu.messages import Entries, ReadFiltered
from corfu.scans.direct import DirectDelivery
from corfu.scans.scanned_parts import ScannedParts
from corfu.scans.scanner import Scanner
from corfu.storage_units.handlers.reads import FilteredReadHandler
from tests.planted.planting import edit, plant
from tests.sim.filtered_reads import run

BOTH_PATHS = pytest.mark.parametrize("native_share", [0.0, 1.0])


class Follower:
    """Follows a stream or the whole log, counts its Reads, and can hold back the replies."""

    def __init__(self, writer, reader, whole_log):
        self.sent, self.received, self.held = [], [], []
        self.reads = self.replies = self.to_hold = self.pause_s = 0
        self._stream = writer.stream("s")
        self._target = writer if whole_log else self._stream
        self._source = reader if whole_log else reader.stream("s")
        self.release, self._ask = reader.endpoint._deliver, reader.endpoint.ask
        reader.endpoint._deliver, reader.endpoint.ask = self._deliver, self._count

    async def start(self):
        await self._stream.create()
        self.records = self._source.follow(0)
        self.task = asyncio.create_task(self._follow())
        self.task.add_done_callback(lambda task: task.cancelled() or task.exception())
        await asyncio.sleep(0.15)
        await self.append(2)
        self.reads = self.replies = 0
        return self

    async def append(self, count=1, size=0):
        for _ in range(count):
            self.sent.append(b"%d" % len(self.sent) + bytes(size))
            # Only the records of a stream may exceed an entry.
            await (self._stream if size else self._target).append(self.sent[-1])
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


def follow(steps, native_share=1.0, chains=1, whole_log=False):
    async def started(_world, writer, reader):
        await steps(await Follower(writer, reader, whole_log).start(), writer, reader)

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


async def continue_after_a_refusal(follower, _writer, reader):
    follower.to_hold = 1
    await follower.append()
    message, *rest = follower.held[0]
    follower.release(replace(message, epoch=message.epoch + 1), *rest)
    await follower.append(2)
    await follower.expect_all(within_s=1)
    assert reader.internals.reads.records == len(follower.sent)


async def receive_in_reverse_order(follower, *_):
    follower.to_hold = 3
    await follower.append(3)
    for held in reversed(follower.held):
        follower.release(*held)
        await asyncio.sleep(1e-6)
    await follower.expect_all()


async def receive_large_append(follower, *_):
    await follower.append(size=1_100_000)
    await follower.append()
    await follower.expect_all(within_s=0.1)


async def stop_at_a_main_entry_that_lists_another_entry(follower, writer, reader):
    follower.to_hold = 2
    large = LargeAppend([b"data"], encode_headers([Label(key=b"key")]), 0)
    await writer.append_entry(large.main_entry([await writer.tail() + 1]))
    await writer.append(b"no part")
    await reader.tail()
    for held in follower.held:
        follower.release(*held)
        await asyncio.sleep(1e-6)
    await follower.expect_all(within_s=1)
    assert isinstance(follower.task.exception(), ConflictError)


@pytest.mark.more
@BOTH_PATHS
@pytest.mark.parametrize("chains", [1, 2])
@pytest.mark.parametrize(
    "steps",
    [
        receive_in_one_turn,
        receive_in_reverse_order,
        receive_large_append,
        continue_after_a_refusal,
        stop_at_a_main_entry_that_lists_another_entry,
    ],
)
@pytest.mark.rule("direct-keeps-order")
def test_follower_of_the_whole_log_gets_each_record_once_and_in_order(steps, chains, native_share):
    follow(steps, native_share, chains, whole_log=True)


PLANTED = {
    "direct-before-missing-entry": (
        edit(_TailFollower, "_deliver_directly", ("value.offset == self._next", "planted(True)")),
        (receive_in_reverse_order, 1.0, 1, True),
    ),
    "direct-progress-is-not-reported": (
        edit(_TailFollower, "values", ("self._yielded_until < self._next", "planted(False)")),
        (continue_after_a_refusal, 1.0, 1, True),
    ),
    "direct-with-labels": (
        edit(Scanner, "_select_pushed", ("value.headers", "planted(False)")),
        (stop_at_a_main_entry_that_lists_another_entry, 1.0, 1, True),
    ),
    "direct-during-look-ahead": (
        edit(ScannedParts, "_advance", ("= looks_ahead", "= planted(False)")),
        (stop_at_a_main_entry_that_lists_another_entry, 1.0, 1, True),
    ),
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
