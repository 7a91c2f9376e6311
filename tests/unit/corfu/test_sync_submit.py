"""The blocking `submit`: its batches in virtual time, and its futures with real threads."""

from __future__ import annotations

import asyncio
import concurrent.futures
import gc
import threading
from datetime import UTC, datetime

import pytest

import corfu.sync
from corfu.client.appends.unobserved import UnobservedFailures
from corfu.errors import NotAppendedError, UsageError
from corfu.messages import GetToken, Write
from corfu.sync.futures import SubmittedBatch
from corfu.types import Position
from tests.submitting import Submitting
from tests.unit.corfu.client_world import DROP, NATIVE, records_written, run

each_way = pytest.mark.usefixtures("each_way")


def submitting(log):
    return Submitting(log, NATIVE.get())


def written(cluster):
    return [record for entry in records_written(cluster) for record in entry]


def hold(cluster, kind):
    """Drop all requests of a kind until the returned event is set."""
    released = asyncio.Event()

    async def script(_to, message):
        return DROP if isinstance(message, kind) and not released.is_set() else None

    cluster.script = script
    return released


async def outcomes(futures):
    return await asyncio.gather(*map(asyncio.wrap_future, futures), return_exceptions=True)


@each_way
def test_many_records_cost_a_few_calls_and_no_future_gets_its_own_state():
    async def test(cluster, log):
        await log.stream("a").append(b"")
        sync = submitting(log)
        submit = sync.to("a")
        futures = [submit(b"%d" % n, key=b"k", headers={"h": b"1"}) for n in range(3000)]
        await outcomes(futures[-1:])
        positions = [future.result(0) for future in futures]
        assert positions == sorted(set(positions))
        assert all(type(each) is Position for each in positions)
        assert not any(map(vars, futures[:-1]))
        assert len(records_written(cluster)) <= 4
        assert sync.python_calls <= (3000 if NATIVE.get() is None else 3)

    run(test, ordered=True)


@each_way
def test_every_kind_of_argument_is_stored_as_the_async_append_stores_it():
    arguments = [
        (b"plain", {}),
        (None, {"key": b""}),
        (bytearray(b"changed"), {"key": memoryview(b"k")}),
        (b"", {"headers": [("a", None), ("a", b"1")], "time": 5}),
        (b"x", {"headers": {"é": bytearray(b"v")}, "time": datetime(2020, 1, 1, tzinfo=UTC)}),
        (b"y", {"time": -1.5, "timeout": 3}),
        (bytes(70_000), {"key": b"large"}),
    ]

    async def test(_cluster, log):
        for data, options in arguments:
            await log.stream("async").append(data, **{"time": 1, **options})
        submit = submitting(log).to("sync")
        futures = [submit(data, **{"time": 1, **options}) for data, options in arguments * 2]
        arguments[2][0][:] = b"later"
        positions = await outcomes(futures)
        wanted, found = [[each async for each in log.stream(n).scan()] for n in ("async", "sync")]
        assert [each.position for each in found] == positions
        fields = [(each.data, each.key, each.headers, each.time) for each in wanted + found]
        assert fields == fields[: len(wanted)] * 3

    run(test)


@each_way
@pytest.mark.parametrize("is_queued", [False, True])
@pytest.mark.parametrize("cancelled", [(0,), (1, 3), (0, 1, 2, 3, 4)])
def test_cancelled_record_is_withdrawn_until_it_is_in_an_entry(is_queued, cancelled):
    async def test(cluster, log):
        submit, released = submitting(log).to(None), hold(cluster, Write)
        first = submit(b"first")
        await asyncio.sleep(0.01)
        futures = [submit(b"%d" % number) for number in range(5)]
        for number in cancelled:
            if is_queued:
                await asyncio.sleep(0.01)
            assert futures[number].cancel()
            assert futures[number].cancel()
        assert not first.cancel()
        assert concurrent.futures.wait([first, futures[cancelled[0]]], 0).not_done == {first}
        last = submit(b"last")
        await asyncio.sleep(0.01)
        released.set()
        await outcomes([last])
        kept = [number for number in range(5) if number not in cancelled]
        stored = [record async for record in log.scan()]
        assert [each.data for each in stored] == [b"first", *(b"%d" % n for n in kept), b"last"]
        assert [futures[n].result(0) for n in kept] == [each.position for each in stored[1:-1]]
        assert first.result(0) == stored[0].position
        for number in cancelled:
            with pytest.raises(concurrent.futures.CancelledError):
                futures[number].result(0)

    run(test, entries_in_flight_max=1)


@each_way
def test_cancelled_large_record_is_withdrawn_from_the_queue():
    async def test(cluster, log):
        await log.stream("a").create()
        submit, released = submitting(log).to("a"), hold(cluster, Write)
        first = submit(b"first")
        await asyncio.sleep(0.01)
        assert submit(bytes(2 << 20)).cancel()
        released.set()
        await outcomes([first, submit(b"last")])
        assert [each.data async for each in log.stream("a").scan()] == [b"first", b"last"]

    run(test)


@each_way
def test_futures_are_resolved_in_order():
    async def test(_cluster, log):
        submit, seen = submitting(log).to(None), []
        futures = [submit(b"x") for _ in range(5)]

        def note(_future):
            seen.append([each.done() for each in futures])

        futures[3].add_done_callback(note)
        futures[1].add_done_callback(note)
        await outcomes(futures[-1:])
        assert seen == [[True] * 2 + [False] * 3, [True] * 4 + [False]]

    run(test)


@each_way
def test_records_with_different_timeouts_expire_separately():
    async def test(cluster, log):
        submit, released = submitting(log).to(None), hold(cluster, GetToken)
        short = [submit(b"short", timeout=1.0) for _ in range(2)]
        invalid, long = submit(b"invalid", timeout=True), submit(b"long")
        one, other, refused = await outcomes([*short, invalid])
        assert isinstance(one, NotAppendedError)
        assert isinstance(other, NotAppendedError)
        assert one is not other
        assert isinstance(refused, UsageError)
        released.set()
        await outcomes([long])
        assert written(cluster) == [b"long"]

    run(test)


@each_way
def test_ordered_failure_fails_the_records_behind_it_but_not_a_retry():
    async def test(cluster, log):
        submit, released = submitting(log).to(None), hold(cluster, GetToken)
        futures, retries = [submit(b"first", timeout=0.1)], []

        def retry(_future):
            released.set()
            retries.append(submit(b"retry"))

        futures[0].add_done_callback(retry)
        while not futures[0].done():
            # The last of these are still in an open batch when the first one fails.
            futures.append(submit(b"behind"))
            await asyncio.sleep(0.0003)
        assert {type(each) for each in await outcomes(futures)} == {NotAppendedError}
        await outcomes(retries)
        assert written(cluster) == [b"retry"]

    run(test, ordered=True)


@each_way
@pytest.mark.parametrize(("ordered", "streams"), [(True, 3), (False, 3), (False, 40)])
def test_interleaved_streams_share_calls_and_keep_their_order(ordered, streams):
    async def test(cluster, log):
        sync, names = submitting(log), [f"s{number}" for number in range(streams)]
        for name in names:
            await log.stream(name).create()
        submits = [sync.to(name) for name in names]
        futures = [submits[number % streams](bytes(20)) for number in range(1200)]
        assert len({future._batch for future in futures}) < 30
        positions = await outcomes(futures)
        for first in range(streams):
            assert positions[first::streams] == sorted(positions[first::streams])
        assert (positions == sorted(positions)) == ordered or streams > 16

    run(test, ordered=ordered, entry_bytes_target=8000)


@each_way
def test_room_counts_waiting_and_unfinished_records():
    async def test(cluster, log):
        sync, released = submitting(log), hold(cluster, Write)
        submit = sync.to(None)
        futures = [submit(bytes(1000))]
        await asyncio.sleep(0.01)
        assert sync.submitter.has_room()
        futures.append(submit(bytes(1000)))
        assert not sync.submitter.has_room()
        released.set()
        await outcomes(futures)
        assert sync.submitter.has_room()

    run(test, queue_bytes_max=1500)


@each_way
def test_failure_is_reported_unless_every_future_was_checked(caplog):
    async def test(cluster, log):
        submit = submitting(log).to(None)
        hold(cluster, GetToken)
        for checked in (2, 1):
            futures = [submit(b"x", timeout=0.1) for _ in range(2)]
            await asyncio.sleep(1)
            assert all(future.exception(0) for future in futures[:checked])
            del futures
            gc.collect(1)
            assert ("has not checked" in caplog.text) == (checked == 1)
        with pytest.raises(NotAppendedError, match="1 submitted record is not confirmed"):
            await log.close()

    run(test)


def test_futures_work_with_the_standard_library(tmp_path):
    with corfu.sync.local(tmp_path) as log:
        futures, called = [log.submit(b"%d" % number) for number in range(40)], threading.Event()
        assert isinstance(futures[0], concurrent.futures.Future)
        futures[9].add_done_callback(lambda _: called.set())
        assert set(concurrent.futures.as_completed(futures[:20], 30)) == set(futures[:20])
        assert not concurrent.futures.wait(futures, 30).not_done
        assert called.wait(30)
        late = [log.submit(b"late") for _ in range(3)]
        after = log.append(b"after")
        # Their first use comes after they are done.
        assert "finished" in repr(late[0])
        assert not late[1].cancel()
        assert asyncio.run(outcomes(late[2:]))[0] < after


def batch_of(count):
    batch = SubmittedBatch(None, None, lambda *_: False, UnobservedFailures(lambda: 0.0))
    batch.count = count
    return batch, [batch.future(index) for index in range(count)]


def test_future_has_every_attribute_of_a_standard_one():
    for name in vars(concurrent.futures.Future()):
        assert hasattr(batch_of(1)[1][0], name)


def test_wait_creates_no_result_and_no_list_of_callbacks():
    batch, futures = batch_of(4)
    assert not concurrent.futures.wait(futures[:2], 0).done
    batch.complete(Position(7, 1))
    assert not concurrent.futures.wait(futures, 0).not_done
    assert all(vars(each).keys() == {"_condition", "_state", "_waiters"} for each in futures)
    assert list(map(concurrent.futures.Future.result, futures)) == [(7, n) for n in range(1, 5)]


@pytest.mark.parametrize("outcome", [Position(7, 0), NotAppendedError("refused")])
def test_every_waiting_thread_is_woken_by_any_outcome(outcome):
    batch, futures = batch_of(50)
    with pytest.raises(TimeoutError):
        futures[3].result(0)
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        results = [pool.submit(futures[3].result, 30) for _ in range(2)]
        waits = [pool.submit(concurrent.futures.wait, futures[n:], 30) for n in range(2)]
        batch.complete(outcome)
        assert [len(each.result(10).done) for each in waits] == [50, 49]
        found = {type(each.exception(10) or each.result()) for each in results}
    assert found == {type(outcome)}
    assert {type(each.exception(0) or each.result()) for each in futures} == found


@pytest.mark.more
def test_threads_keep_their_order_and_close_resolves_every_future(tmp_path):
    futures, started = [[] for _ in range(4)], threading.Semaphore(0)

    def produce(number):
        stream = log.stream(f"s{number % 2}")
        with pytest.raises(UsageError, match="closed"):  # noqa: PT012
            while True:
                futures[number].append(stream.submit(b"%d %d" % (number, len(futures[number]))))
                if len(futures[number]) % 300 == 0:
                    started.release()
                    futures[number][-100].result()

    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        log = corfu.sync.local(tmp_path)
        producers = [pool.submit(produce, number) for number in range(4)]
        for _ in range(8):
            assert started.acquire(timeout=30)
        log.close(timeout=30)
    assert [each.result() for each in producers] == [None] * 4
    with corfu.sync.local(tmp_path) as log:
        stored = {record.position: record.data for record in log.scan()}
    assert len(stored) == sum(map(len, futures))
    for number, own in enumerate(futures):
        positions = [future.result(0) for future in own]
        assert positions == sorted(positions)
        assert [stored[at] for at in positions] == [b"%d %d" % (number, n) for n in range(len(own))]
