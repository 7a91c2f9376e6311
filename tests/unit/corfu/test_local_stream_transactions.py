"""Conditions and transactions on the streams of an embedded log."""

import asyncio

import pytest

import corfu
from corfu.errors import ChangedError
from tests.stream_transactions import (
    CHECKS,
    DELETION_CHECKS,
    append_count,
    count_conflicts,
    history,
)

SMALL = {"file_bytes": 4 << 20}


@pytest.mark.parametrize("check", CHECKS + DELETION_CHECKS)
async def test_embedded_log(tmp_path, check):
    async with corfu.local(tmp_path, **SMALL) as log:
        await check(log, log)


async def test_commands_on_one_key_take_turns(tmp_path):
    async with corfu.local(tmp_path, **SMALL) as log:
        assert await count_conflicts([log], tasks=16, commands=32) < 100


async def test_queued_plain_append_never_comes_between_a_check_and_its_entry(tmp_path):
    async with corfu.local(tmp_path, **SMALL) as log:
        orders = log.stream("orders")
        await orders.create()
        for key in "abcd":
            results = await asyncio.gather(
                orders.append(b"plain", key=key),
                orders.append(b"first", key=key, unchanged_since=0),
                return_exceptions=True,
            )
            first = [] if isinstance(results[1], ChangedError) else [b"first"]
            assert await history(log, key=key) == [*first, b"plain"]


def test_blocking_calls_take_conditions(tmp_path):
    with corfu.sync.local(tmp_path, **SMALL) as log:
        orders = log.stream("orders")

        def pay(tx):
            tx.append(orders, b"paid", key="a", unchanged_since=0)
            return [each.data for each in tx.scan(orders, key="a")]

        assert log.transact(pay) == [b"paid"]
        for call in (
            lambda: log.transact(pay),
            lambda: orders.append(b"x", unchanged_since=0),
            lambda: orders.append_many([b"x"], unchanged_since=0),
            lambda: log.append_many([orders.record(b"x")], unchanged_since=0),
        ):
            with pytest.raises(ChangedError):
                call()


@pytest.mark.more
async def test_commands_count_the_large_appends_that_precede_them(tmp_path):
    async with corfu.local(tmp_path, **SMALL) as log:

        async def write():
            for name in ("orders", "other") * 2:
                await log.stream(name).append(bytes(5 << 20), key="a")

        writing = asyncio.ensure_future(write())
        while not writing.done():
            await log.transact(append_count)
        await writing
        assert {int(data) - n for n, data in enumerate(await history(log)) if len(data) < 9} == {0}


@pytest.mark.more
@pytest.mark.parametrize("is_trimmed_first", [True, False])
async def test_history_keeps_its_bounds_after_a_restart(tmp_path, is_trimmed_first):
    async with corfu.local(tmp_path, **SMALL) as log:
        await log.stream("old").append(b"x", key="a")
        if is_trimmed_first:
            await log.trim(1)
            await log.stream("orders").append(b"0", key="a")
        else:
            await log.transact(append_count)
            await log.trim(1)
        await log.stream("old").delete()
    async with corfu.local(tmp_path, **SMALL) as log:
        assert (await history(log), await history(log, "old")) == ([b"0"], [])
    (tmp_path / "streams").unlink()
    async with corfu.local(tmp_path, **SMALL) as log:
        assert await history(log) == [b"0"]
