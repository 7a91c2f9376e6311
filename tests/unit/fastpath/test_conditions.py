"""Conditional tokens on the fast path: the leader's checks, and the client's requests."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from corfu.formats.conditions import Condition
from corfu.formats.entry import encode_entry
from corfu.messages import (
    GetStreamToken,
    GetStreamTokenIf,
    Grant,
    MayHaveChanged,
    RelayAppendIf,
    Write,
    Written,
)
from corfu.types import Position
from tests.unit.fastpath.client_bench import HEAD, LEADER, World
from tests.unit.fastpath.leader_pair import compare_leaders


@pytest.mark.rule("checked-at-grant")
@pytest.mark.rule("floor-covers-forgotten")
def test_leader_gives_the_same_replies_with_and_without_the_fast_path(fast_path):
    outcomes = sum((compare_leaders(fast_path, seed) for seed in range(8)), Counter())
    refusals = {("MayHaveChanged", False), ("MALFORMED", False)}
    assert set(outcomes) >= {("Grant", True), ("Grant", False), *refusals}


def test_leader_has_the_same_budget_with_and_without_the_fast_path(fast_path):
    outcomes = compare_leaders(fast_path, 0, is_large=True)
    assert set(outcomes) >= {("Grant", True), ("BUSY", False)}


BODY = encode_entry([b"record"], 0)


def put(world, *, is_conditional=True):
    """Add an entry to the client, and return its future and its condition."""
    future = asyncio.get_running_loop().create_future()
    condition = Condition(5, {1: [b"read"]}, {1: [b"written"]}, None) if is_conditional else None
    world.client.put_entry(bytes(16), BODY, (1, 6), 30.0, future, condition)
    return future, condition


async def test_conditional_entry_is_appended_without_python(fast_path):
    world = World(fast_path)
    future, condition = put(world)
    ((to, asked),) = world.pump()
    own = (5, 2, condition.hashes)
    assert (to, asked) == (LEADER, GetStreamTokenIf(asked.request, 1, 1, 1, 0, 0, 0, *own, ()))
    assert world.answer(Grant(asked.request, 1, 7, 1, 99, 0, 0))
    ((to, write),) = world.outgoing()
    assert (to, write) == (HEAD, Write(write.request, 1, 7, bytes(16), 99, BODY))
    assert world.answer(Written(write.request, 1, 7, write.entry_id))
    world.client.resolve_completed()
    assert future.result() == Position(7, 0)


@pytest.mark.rule("every-token-checked")
async def test_conditional_entry_shares_no_token_request(fast_path):
    world = World(fast_path)
    for is_conditional in (False, False, True, True, False):
        put(world, is_conditional=is_conditional)
    found = [(type(asked), asked.count) for _, asked in world.pump()]
    assert found == [(GetStreamToken, 2), *[(GetStreamTokenIf, 1)] * 2, (GetStreamToken, 1)]


@pytest.mark.rule("every-token-checked")
@pytest.mark.parametrize("is_stalling", [False, True])
async def test_conditional_entry_is_relayed_with_its_condition(fast_path, is_stalling):
    world = World(fast_path)
    world.client.start_relaying(1, [[1, 2]], 0.01, True, is_stalling)
    world.client.observe_tail(0, 0.0, 1.0)
    _, condition = put(world)
    ((_, asked),) = world.pump()
    assert (type(asked), asked.snapshot, asked.reads) == (RelayAppendIf, 5, 2)
    assert b"".join(each.to_bytes(8) for each in asked.hashes) == condition.hashes


@pytest.mark.parametrize("is_conditional", [False, True])
@pytest.mark.parametrize(("is_supported", "tail_seen_at"), [(False, 0.0), (True, -2.0)])
async def test_entry_that_cannot_be_relayed_is_handed_over_for_a_fan_out_write(
    fast_path, is_conditional, is_supported, tail_seen_at
):
    world = World(fast_path)
    world.client.start_relaying(1, [[1, 2]], 0.01, is_supported, False)
    world.client.observe_tail(0, tail_seen_at, 1.0)
    _, condition = put(world, is_conditional=is_conditional)
    assert not world.client.pump(0.0, 5, None)
    ((_, request, token, _, relayed, _, (entry,)),), _ = world.client.handed_over()
    assert (request, token, relayed) == (None, None, None)
    assert entry[-1] is condition


@pytest.mark.rule("every-token-checked")
async def test_request_keeps_its_condition_if_its_entry_is_handed_over_first(fast_path):
    world = World(fast_path)
    put(world)
    world.client.pump(0.0, 5, None)
    world.client.tick(10.0)
    world.endpoint.release(world.handler, 10.0)
    assert [type(asked) for _, asked in world.outgoing()] == [GetStreamTokenIf]


@pytest.mark.rule("every-token-checked")
@pytest.mark.parametrize("reply", ["none", "refusal", "grant"])
async def test_entry_is_handed_over_with_its_condition(fast_path, reply):
    world = World(fast_path)
    _, condition = put(world)
    ((_, asked),) = world.pump()
    expected = (asked.request.sequence, None, None)
    if reply == "refusal":
        assert world.answer(MayHaveChanged(asked.request, 1, 8))
        expected = (None, None, 8)
    elif reply == "grant":
        assert world.answer(Grant(asked.request, 1, 7, 1, 99, 0, 0))
        expected = (world.outgoing()[0][1].request.sequence, (7, 99), None)
    world.client.tick(10.0)
    ((_, request, token, _, _, refused_until, (entry,)),), _ = world.client.handed_over()
    assert (request, token, refused_until) == expected
    assert entry[-1] is condition
    assert world.client.load() == (0, 0, 0)
