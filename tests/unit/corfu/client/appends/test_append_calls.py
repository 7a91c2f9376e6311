"""Outcomes of append calls: timeouts, cancellation, order, closing and large calls."""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import weakref

import pytest

from corfu.client.log_client import LogClient
from corfu.errors import AppendError, AppendUnknownError, NotAppendedError, UsageError
from corfu.messages import (
    Fill,
    GetToken,
    Message,
    Rejected,
    Rejection,
    Write,
)
from corfu.types import Address, Epoch, Offset, Position
from tests.unit.corfu.client_world import (
    DROP,
    REPLICAS,
    Drop,
    FakeCluster,
    junk_at,
    records_written,
    run,
)

pytestmark = pytest.mark.usefixtures("each_way")


def test_append_timeout_without_token_is_certainly_not_appended() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        async def no_chains(to: Address, message: Message) -> Message | Drop | None:
            if isinstance(message, GetToken):
                return Rejected(message.request, Epoch(1), Rejection.NO_CHAINS, "chain 0 of 1")
            return None

        cluster.script = no_chains
        with pytest.raises(NotAppendedError, match="NO_CHAINS chain 0 of 1") as caught:
            await log.append(b"x", timeout=2)
        assert caught.value.outcome == "not_applied"
        assert 2 <= cluster.now() < 2.1

    run(test)


@pytest.mark.rule("settled-before-next")
def test_append_timeout_while_unsettled_is_unknown() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        async def silent(to: Address, message: Message) -> Message | Drop | None:
            return DROP if isinstance(message, Write | Fill) else None

        cluster.script = silent
        with pytest.raises(AppendUnknownError, match="offset 0") as caught:
            await log.append(b"x", timeout=3)
        assert caught.value.outcome == "unknown"

    run(test)


def test_append_timeout_after_everything_settled_is_certain_and_takes_no_new_token() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        async def always_late(to: Address, message: Message) -> Message | Drop | None:
            if isinstance(message, Write):
                cluster.store(junk_at(message.offset))
            return None

        cluster.script = always_late
        with pytest.raises(NotAppendedError, match="filled before"):
            await log.append(b"x", timeout=2)
        asked = len(cluster.requests(GetToken))
        await asyncio.sleep(5)
        assert len(cluster.requests(GetToken)) == asked
        assert records_written(cluster) == []

    run(test)


def test_append_short_timeout_is_withdrawn_before_first_write_and_others_go_on() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        async def slow(to: Address, message: Message) -> Message | Drop | None:
            if isinstance(message, GetToken):
                await asyncio.sleep(0.2)
            return None

        cluster.script = slow
        short = asyncio.create_task(log.append(b"short", timeout=0.1))
        long = asyncio.create_task(log.append(b"long"))
        with pytest.raises(NotAppendedError):
            await short
        assert await long == Position(Offset(0), 0)
        assert records_written(cluster) == [(b"long",)]

    run(test)


def test_append_withdrawn_after_a_lost_attempt_is_resent_under_another_id() -> None:
    """One id must never have two digests, so the rest of the entry is another entry."""

    async def test(cluster: FakeCluster, log: LogClient) -> None:
        async def fill_first(to: Address, message: Message) -> Message | Drop | None:
            if isinstance(message, Write) and message.offset == 0:
                cluster.store(junk_at(0))
            if isinstance(message, GetToken) and cluster.tail == 1:
                await asyncio.sleep(0.3)
            return None

        cluster.script = fill_first
        short = asyncio.create_task(log.append(b"short", timeout=0.2))
        long = asyncio.create_task(log.append(b"long"))
        with pytest.raises(NotAppendedError):
            await short
        await long
        # A retransmission is the same request.
        first, second = {message.request: message for message in cluster.requests(Write)}.values()
        assert first.entry_id != second.entry_id
        assert records_written(cluster) == [(b"long",)]

    run(test)


def test_append_cancelled_before_its_entry_is_complete_is_taken_out() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        first = asyncio.create_task(log.append(b"first"))
        await asyncio.sleep(0.0005)
        second = asyncio.create_task(log.append(b"second"))
        third = asyncio.create_task(log.append(b"third"))
        await asyncio.sleep(0)
        second.cancel()
        await first
        await third
        assert records_written(cluster) == [(b"first",), (b"third",)]
        with pytest.raises(asyncio.CancelledError):
            await second

    run(test)


def test_append_cancelled_after_its_write_was_sent_goes_on() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.0015):
                await log.append(b"x")
        await asyncio.sleep(1)
        assert records_written(cluster) == [(b"x",)]
        assert not cluster.requests(Fill)

    run(test)


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("others", [(), (b"other",)])
def test_append_cancelled_before_its_token_is_dropped_and_fails_no_other(ordered, others) -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        cancelled, *rest = [asyncio.create_task(log.append(each)) for each in (b"x", *others)]
        await asyncio.sleep(0.0005)
        cancelled.cancel()
        await asyncio.gather(log.append(b"later"), *rest)
        assert [each.data async for each in log.scan()] == [*others, b"later"]

    run(test, ordered=ordered)


def test_call_with_an_unknown_outcome_is_left_out_when_its_entry_is_retried() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        async def lose_first(to: Address, message: Message) -> Message | Drop | None:
            return DROP if isinstance(message, Write) and message.offset == 0 else None

        cluster.script = lose_first
        short = asyncio.create_task(log.append(b"short", timeout=0.01))
        other = asyncio.create_task(log.append(b"other"))
        with pytest.raises(AppendUnknownError):
            await short
        await log.append(b"later")
        assert (await other).index == 0
        assert [each.data async for each in log.scan()] == [b"other", b"later"]

    run(test)


def test_append_all_withdrawn_after_token_request_fills_the_token() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        async def slow(to: Address, message: Message) -> Message | Drop | None:
            if isinstance(message, GetToken):
                reply = cluster.answer_replica(to, message)
                await asyncio.sleep(0.3)
                return reply
            return None

        cluster.script = slow
        with pytest.raises(NotAppendedError):
            await log.append(b"x", timeout=0.1)
        await asyncio.sleep(1)
        assert [m.offset for m in cluster.requests(Fill)] == [0]
        assert not cluster.requests(Write)

    run(test)


def test_append_too_large_is_refused_before_packing_and_fails_nobody_else() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        good = asyncio.create_task(log.append(b"good"))
        with pytest.raises(UsageError, match="a record of"):
            await log.append(bytes(1 << 20))
        with pytest.raises(UsageError, match="bytes"):
            await log.append_many([b"fine", 7])  # type: ignore[list-item]
        await good
        assert records_written(cluster) == [(b"good",)]

    run(test)


def test_append_many_fitting_one_entry_is_one_entry() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        # More than the target, but one call is never split if it fits an entry.
        positions = await log.append_many([bytes(1000)] * 200)
        assert positions == [Position(Offset(0), i) for i in range(200)]
        assert await log.append_many([]) == []

    run(test)


def test_append_ordered_fails_those_queued_behind_a_failure() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        async def silent(to: Address, message: Message) -> Message | Drop | None:
            return DROP if isinstance(message, Write | Fill) and message.offset == 0 else None

        cluster.script = silent
        first = asyncio.create_task(log.append(b"first", timeout=3))
        await asyncio.sleep(0.01)
        behind = asyncio.create_task(log.append(b"behind"))
        with pytest.raises(AppendUnknownError):
            await first
        with pytest.raises(AppendError, match="an earlier append failed"):
            await behind
        await log.append(b"later")
        assert records_written(cluster) == [(b"later",)]

    run(test, ordered=True)


@pytest.mark.parametrize("ordered", [False, True])
def test_append_that_expires_just_before_sending_blocks_no_other(ordered: bool) -> None:
    """The entry's task is cancelled before its first step, so its cleanup never runs."""

    async def test(cluster: FakeCluster, log: LogClient) -> None:
        first = asyncio.create_task(log.append(b"first"))
        await asyncio.sleep(0.0625)
        first.cancel()
        with pytest.raises(NotAppendedError):
            await log.append(b"short", timeout=0.0625)
        # The previous entry's token may already have been requested.
        assert (await log.append(b"next", timeout=5)).offset <= 1
        assert records_written(cluster) == [(b"next",)]
        before = asyncio.get_running_loop().time()
        await log.close()
        assert asyncio.get_running_loop().time() - before < 1

    run(test, ordered=ordered, linger_s=0.125)


def test_append_close_settles_what_is_queued_and_in_flight() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        tasks = [asyncio.create_task(log.append(bytes(2000))) for _ in range(10)]
        await asyncio.sleep(0)
        await log.close()
        await asyncio.gather(*tasks)
        with pytest.raises(UsageError, match="closed"):
            await log.append(b"late")

    run(test, entry_bytes_target=2100, entries_in_flight_max=2)


def test_append_close_deadline_ends_unsettled_as_unknown_and_queued_as_not_appended() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        async def silent(to: Address, message: Message) -> Message | Drop | None:
            return DROP if isinstance(message, Write | Fill) else None

        cluster.script = silent
        first = asyncio.create_task(log.append(b"first"))
        await asyncio.sleep(0.01)
        queued = asyncio.create_task(log.append(b"queued"))
        await asyncio.sleep(0)
        await log.close(timeout=2)
        with pytest.raises(AppendUnknownError):
            await first
        with pytest.raises(NotAppendedError):
            await queued

    run(test, entries_in_flight_max=1)


def _status(child: int) -> int:
    return os.waitpid(child, 0)[1]


def test_append_after_fork_is_refused() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        child = os.fork()
        if not child:
            refused = 0
            for call in (log.append, log.submit):
                try:
                    await call(b"x")
                except UsageError as error:
                    refused += "fork" in str(error)
            # No pytest here: the child exits at once and reports through its exit status.
            os._exit(0 if refused == 2 else 1)
        assert _status(child) == 0
        await log.append(b"y")

    run(test)


def test_append_lone_record_lingers_only_if_asked_to() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        first = asyncio.create_task(log.append(b"1"))
        await asyncio.sleep(0.01)
        second = asyncio.create_task(log.append(b"2"))
        assert [(await first).index, (await second).index] == [0, 1]
        assert 0.02 < cluster.now() < 0.03

    run(test, linger_s=0.02)


def test_cancelled_entry_is_removed_at_its_deadline() -> None:
    """Otherwise it would wait for a token forever and keep its place in flight."""

    async def test(cluster: FakeCluster, log: LogClient) -> None:
        async def silent(to: Address, message: Message) -> Message | Drop | None:
            return DROP if isinstance(message, GetToken) else None

        cluster.script = silent
        given_up = asyncio.ensure_future(log.append(b"1", timeout=1))
        await asyncio.sleep(0.1)
        given_up.cancel()
        await asyncio.sleep(3)

        async def sound(to: Address, message: Message) -> Message | Drop | None:
            return None

        cluster.script = sound
        await log.append(b"2", timeout=1)
        assert records_written(cluster) == [(b"2",)]

    for settings in ({"entries_in_flight_max": 1}, {"ordered": True}):
        run(test, **settings)


def test_failed_log_ends_appends_in_flight_as_unknown() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        async def silent(to: Address, message: Message) -> Message | Drop | None:
            return DROP if isinstance(message, Write) else None

        cluster.script = silent
        reported: list[object] = []
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: reported.append(context["exception"])
        )
        flying = asyncio.create_task(log.append(b"1"))
        await asyncio.sleep(0.01)
        submitted = log.submit(b"2")
        reading = asyncio.create_task(log.tail())
        await asyncio.sleep(0)
        error = RuntimeError("a bug")
        log.fail(error)
        log.fail(error)
        with pytest.raises(AppendUnknownError, match="a bug"):
            await flying
        with pytest.raises(AppendError, match="a bug"):
            await submitted
        for call in (log.append, log.submit):
            with pytest.raises(UsageError, match="a bug"):
                await call(b"3")
        with pytest.raises(UsageError, match="a bug"):
            await reading
        assert reported == [error]

    run(test)


def test_append_queued_when_the_leader_goes_silent_is_not_forgotten() -> None:
    """Another request discovers that the leader is silent, and who leads now."""

    async def test(cluster: FakeCluster, log: LogClient) -> None:
        await log.append(b"0")

        delays = iter([2.0])

        async def slow(to: Address, message: Message) -> Message | Drop | None:
            if isinstance(message, Write):
                await asyncio.sleep(next(delays, 0.0))
            return DROP if to == REPLICAS[0] else None

        cluster.script = slow
        flying = asyncio.create_task(log.append(b"1"))
        await asyncio.sleep(0.001)
        queued = asyncio.create_task(log.append(b"2"))
        await log.tail()
        began = cluster.now()
        await asyncio.gather(flying, queued)
        assert cluster.now() - began < 6

    run(test, entries_in_flight_max=1)


@pytest.mark.more
def test_closed_log_is_collected() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        await log.submit(b"1")
        await log.close()

    kept: list[weakref.ref[object]] = []

    async def noting(cluster: FakeCluster, log: LogClient) -> None:
        kept.append(weakref.ref(log))
        await test(cluster, log)

    run(noting)
    gc.collect()
    assert kept[0]() is None


@pytest.mark.parametrize("call", ["append", "submit"])
def test_record_that_was_appended_is_not_kept(call):
    async def test(cluster, log):
        record = bytes(100_000)
        before = sys.getrefcount(record)
        kept = getattr(log, call)(record)
        await kept
        await asyncio.sleep(0.01)
        assert sys.getrefcount(record) == before

    run(test)
