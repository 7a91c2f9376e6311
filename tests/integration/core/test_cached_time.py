"""The time that the fast path's `submit` caches, which expires by the kernel's clock."""

from __future__ import annotations

import asyncio

import pytest

from tests.unit.fastpath.client_bench import World

pytestmark = pytest.mark.more


async def test_cached_time_shortens_no_timeout():
    world = World(pytest.importorskip("corfu.fastpath._native"), is_real_time=True)
    world.client.submit(b"first")
    world.now = 1.0
    world.client.submit(b"another timeout", timeout=5)
    world.now = 2.0
    await asyncio.sleep(0.1)
    world.client.submit(b"later", timeout=5)
    world.client.hand_over_calls()
    _, calls = world.client.handed_over()
    assert [(began, deadline) for _, deadline, _, began in calls] == [(0, 30), (1, 6), (2, 7)]
