"""Writes to an embedded log from the function of a transaction."""

import asyncio

import pytest

import corfu
from corfu.errors import UsageError
from tests.function_writes import CHECKS, REFUSED, check_blocking_calls, data_of

SMALL = {"file_bytes": 4 << 20}


@pytest.mark.parametrize("check", CHECKS)
async def test_async_calls(tmp_path, check):
    async with corfu.local(tmp_path, **SMALL) as log:
        await check(log)


def test_blocking_calls(tmp_path):
    with corfu.sync.local(tmp_path, **SMALL) as log:
        check_blocking_calls(log)


async def test_function_may_write_another_log_but_not_that_of_an_outer_function(tmp_path):
    async with (
        corfu.local(tmp_path / "a", **SMALL) as log,
        corfu.local(tmp_path / "b", **SMALL) as other,
    ):

        async def inner(tx):
            with pytest.raises(UsageError, match=REFUSED):
                await log.append(b"x")
            tx.append("s", b"inner")

        async def outer(_tx):
            await other.stream("s").append(b"outer")
            await other.transact(inner)

        await log.transact(outer)
        assert await data_of(other.stream("s")) == [b"outer", b"inner"]


async def test_blocking_write_in_a_thread_of_the_function_is_refused(tmp_path):
    def function(_tx):
        asyncio.run(asyncio.to_thread(log.append, b"x"))

    with (
        corfu.sync.local(tmp_path, **SMALL) as log,
        pytest.raises(UsageError, match=REFUSED),
    ):
        await asyncio.to_thread(log.transact, function)
