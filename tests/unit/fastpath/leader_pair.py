"""Test helpers: sends the same token requests to a Python and a Rust leader."""

from __future__ import annotations

import random
import struct
from collections import Counter

from msgspec.structs import astuple

from corfu.formats.conditions import PLAIN_READ_TAG, stream_hashes
from corfu.messages import (
    CONDITION_HASHES_MAX,
    GetStreamToken,
    GetStreamTokenIf,
    GetToken,
    GetTokenIf,
    Rejected,
)
from corfu.sequencer.handlers import grants as fallback
from corfu.sequencer.handlers.tokens import TokenHandler
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.units.planner import NO_OUTAGE, Outage
from corfu.types import Address, Epoch, RequestId
from tests.unit.fastpath.client_bench import SESSION
from tests.unit.sequencer.fast_path_front import FastPathFront

EPOCH = Epoch(3)

SENDER = Address("10.9.9.9", 7)


SETTINGS = SequencerSettings(window_offsets_min=16, written_hashes_max=4)

FIRST = 10

HASHES = [*range(12), PLAIN_READ_TAG << 32, stream_hashes(0)[0], *stream_hashes(1)]
"""Those of some rows, of the plain stream 0 and of the guarded stream 1."""


def new_handler(implementation):
    reports, times = implementation.WriteReports(), implementation.GrantTimes()
    grants = implementation.Grants(EPOCH, FIRST, FIRST + 16, SETTINGS, reports, times)
    return TokenHandler(grants, SETTINGS)


def random_request(rng, sequence, tail, *, is_large):
    """Return a plain, a conditional or, rarely, a malformed request."""
    request = RequestId(SESSION, sequence)
    if rng.random() < 0.2:
        return GetToken(request, EPOCH, 1, 0, 0, 0, 0)
    reads, writes = (rng.choices(HASHES, k=rng.randrange(3)) for _ in range(2))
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
        if sequence % 3:
            named = GetStreamTokenIf if isinstance(sent[-1], GetTokenIf) else GetStreamToken
            sent[-1] = named(*astuple(sent[-1]), tuple(range(sequence // 6 % 3)))
        request = rng.choice(sent) if rng.random() < 0.1 else sent[-1]
        # During an outage, Python grants the tokens, from the marks that the fast path has made.
        one.outage = other.outage = Outage(frozenset({1}), 3) if rng.random() < 0.1 else NO_OUTAGE
        if sequence % 40 == 39:
            for each in (one, other):
                each.grants.watch_locked([sequence // 40 + 1], [sequence // 40])
                each.expect_plain_writers([1])
        answered = front.plain
        replies = front.ask(other, request, SENDER, now)
        assert replies == one.handle(request, SENDER, now, paused=False), seed
        if isinstance(request, GetTokenIf) and replies:
            reply = replies[0].message
            name = reply.reason.name if isinstance(reply, Rejected) else type(reply).__name__
            outcomes[name, front.plain > answered] += 1
        assert one.grants.write_marks(HASHES) == other.grants.write_marks(HASHES), seed
        wanted = one.reserve(now)
        assert other.reserve(now) == wanted, seed
        until = wanted or until
        if until is not None and rng.random() < 0.2:
            assert one.reserved(until, now) == other.reserved(until, now), seed
            until = None
    for start in (0, one.next - 9):
        assert one.grants.open_tokens(start, 99) == other.grants.open_tokens(start, 99), seed
        for each in (one, other):
            each.grants.forget_below(one.next - 5)
    return outcomes
