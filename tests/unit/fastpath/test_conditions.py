"""Conditional tokens on the fast path: the leader's checks, and the client's requests."""

from __future__ import annotations

import asyncio
import random
import struct
from collections import Counter

import pytest

from corfu.formats.conditions import Condition
from corfu.formats.entry import encode_entry
from corfu.messages import (
    CONDITION_HASHES_MAX,
    GetToken,
    GetTokenIf,
    Grant,
    MayHaveChanged,
    Rejected,
    Write,
    Written,
)
from corfu.sequencer.handlers import grants as fallback
from corfu.sequencer.handlers.tokens import TokenHandler
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.units.planner import NO_OUTAGE, Outage
from corfu.types import Position, RequestId
from tests.unit.fastpath.test_client import HEAD, LEADER, SESSION, World
from tests.unit.fastpath.test_grants import EPOCH, SENDER
from tests.unit.sequencer.fast_path_front import FastPathFront

SETTINGS = SequencerSettings(window_offsets_min=16, written_hashes_max=4)
FIRST = 10


def new_handler(implementation):
    reports, times = implementation.WriteReports(), implementation.GrantTimes()
    grants = implementation.Grants(EPOCH, FIRST, FIRST + 16, SETTINGS, reports, times)
    return TokenHandler(grants, SETTINGS)


def random_request(rng, sequence, tail, *, is_large):
    """Return a plain, a conditional or, rarely, a malformed request."""
    request = RequestId(SESSION, sequence)
    if rng.random() < 0.2:
        return GetToken(request, EPOCH, 1, 0, 0, 0, 0)
    reads, writes = (rng.choices(range(12), k=rng.randrange(3)) for _ in range(2))
    if is_large:
        writes += [99] * (CONDITION_HASHES_MAX - 3)
    hashes = struct.pack(f">{len(reads + writes)}Q", *reads, *writes)
    count, read_count, rest = rng.choices(
        [(1, len(reads), b""), (2, len(reads), b""), (1, 5000, b""), (1, len(reads), b"x")],
        (40, 1, 1, 1),
    )[0]
    snapshot = tail + 1 - rng.randrange(9)
    return GetTokenIf(request, EPOCH, count, 0, 0, 0, 0, snapshot, read_count, hashes + rest)


def compare_leaders(fast_path, seed, *, is_large=False):
    """Send the same requests to both implementations, and return the number of each outcome."""
    rng, front = random.Random(seed), FastPathFront(fast_path)
    one, other = new_handler(fallback), new_handler(fast_path)
    now, until, sent, outcomes = 0.0, None, [], Counter()
    for sequence in range(80 if is_large else 200):
        now += rng.choice((0.0, 0.001) if is_large else (0.0, 0.001, 0.3))
        sent.append(random_request(rng, sequence, one.next, is_large=is_large))
        request = rng.choice(sent) if rng.random() < 0.1 else sent[-1]
        # During an outage, Python grants the tokens, from the marks that the fast path has made.
        one.outage = other.outage = Outage(frozenset({1}), 3) if rng.random() < 0.1 else NO_OUTAGE
        answered = front.plain
        replies = front.ask(other, request, SENDER, now)
        assert replies == one.handle(request, SENDER, now, paused=False), seed
        if isinstance(request, GetTokenIf) and replies:
            reply = replies[0].message
            name = reply.reason.name if isinstance(reply, Rejected) else type(reply).__name__
            outcomes[name, front.plain > answered] += 1
        wanted = one.reserve(now)
        assert other.reserve(now) == wanted, seed
        until = wanted or until
        if until is not None and rng.random() < 0.2:
            assert one.reserved(until, now) == other.reserved(until, now), seed
            until = None
    return outcomes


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
    assert (to, asked) == (LEADER, GetTokenIf(asked.request, 1, 1, 1, 0, 0, 0, *own))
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
    assert found == [(GetToken, 2), (GetTokenIf, 1), (GetTokenIf, 1), (GetToken, 1)]


@pytest.mark.rule("every-token-checked")
@pytest.mark.parametrize(("is_conditional", "name"), [(False, "RelayAppend"), (True, "GetTokenIf")])
async def test_only_a_plain_entry_is_relayed(fast_path, is_conditional, name):
    world = World(fast_path)
    world.client.start_relaying(1, [[1, 2]], 0.01)
    put(world, is_conditional=is_conditional)
    assert [type(asked).__name__ for _, asked in world.pump()] == [name]


@pytest.mark.rule("every-token-checked")
async def test_request_keeps_its_condition_if_its_entry_is_handed_over_first(fast_path):
    world = World(fast_path)
    put(world)
    world.client.pump(0.0, 5, 1000, None)
    world.client.tick(10.0)
    world.endpoint.release(world.handler, 10.0)
    assert [type(asked) for _, asked in world.outgoing()] == [GetTokenIf]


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
    ((_, request, token, _, refused_until, (entry,)),), _ = world.client.handed_over()
    assert (request, token, refused_until) == expected
    assert entry[-1] is condition
    assert world.client.load() == (0, 0, 0)
