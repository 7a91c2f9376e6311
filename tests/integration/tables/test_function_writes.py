"""Writes to a real cluster, through the fast path, from the function of a transaction."""

import pytest

import corfu
from tests.function_writes import CHECKS, check_blocking_calls

pytestmark = [pytest.mark.processes, pytest.mark.more]


@pytest.mark.parametrize("check", CHECKS)
async def test_async_calls(shared_cluster, check):
    async with corfu.connect(shared_cluster.cluster) as log:
        await check(log)


def test_blocking_calls(shared_cluster):
    with corfu.sync.connect(shared_cluster.cluster) as log:
        check_blocking_calls(log)
