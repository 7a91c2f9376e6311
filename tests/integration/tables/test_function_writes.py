"""Writes to a real cluster, through the fast path, from the function of a transaction."""

import pytest

import corfu
from tests.function_writes import (
    CHECKS,
    REFUSED,
    check_blocking_calls,
    data_of,
    unrelated,
    writes_of,
)

pytestmark = [pytest.mark.processes, pytest.mark.more]


@pytest.mark.parametrize("check", CHECKS)
async def test_async_calls(shared_cluster, check):
    async with corfu.connect(shared_cluster.cluster) as log:
        await check(log)


def test_blocking_calls(shared_cluster):
    with corfu.sync.connect(shared_cluster.cluster) as log:
        check_blocking_calls(log)


async def test_other_connection_to_the_cluster_is_refused_too(shared_cluster):
    cluster = shared_cluster.cluster
    async with corfu.connect(cluster) as log, corfu.connect(cluster) as other:
        stream, table = other.stream("second"), other.table("second.rows")
        await stream.submit(b"before")

        async def function(tx):
            for write in writes_of(other, stream, table):
                with pytest.raises(corfu.UsageError, match=REFUSED):
                    await write()
            await unrelated(stream.append(b"unrelated"))
            tx.append("second", b"committed")

        await log.transact(function)
        assert await data_of(stream) == [b"before", b"unrelated", b"committed"]


def test_connection_that_a_blocking_function_opens_is_refused(shared_cluster):
    def function(_tx):
        with corfu.sync.connect(shared_cluster.cluster) as other:
            other.append(b"x")

    with (
        corfu.sync.connect(shared_cluster.cluster) as log,
        pytest.raises(corfu.UsageError, match=REFUSED),
    ):
        log.transact(function)
