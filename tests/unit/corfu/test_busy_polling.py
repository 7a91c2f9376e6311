"""When a `BusyPoller` polls, and when it stops, on a clock that the tests advance."""

import asyncio

import pytest

from corfu.runtime.busy_polling import GAP_S_MAX, PAUSE_S, POLL_S_MAX, BusyPoller

TURN_S = 0.101 * POLL_S_MAX


@pytest.fixture
def polls_of(monkeypatch):
    """Return a function that serves one request, and returns the number of its polls."""
    now, polls = 0.0, []
    poller = BusyPoller(lambda: now)
    monkeypatch.setattr("os.sched_yield", lambda: polls.append(now))

    async def serve(client="a", *, turns=3, gap_s=0.0):
        nonlocal now
        now += gap_s
        polls.clear()
        poller.on_request(client, reply := asyncio.Future())
        for _ in range(turns):
            await asyncio.sleep(0)
            now += TURN_S
        reply.set_result(None)
        await asyncio.sleep(0)
        return len(polls)

    return serve


async def test_only_a_lone_serial_client_is_polled_for(polls_of):
    assert [await polls_of() for _ in range(4)] == [0, 0, 3, 3]
    assert await polls_of(gap_s=2 * GAP_S_MAX) == 0
    assert [await polls_of(client) for client in "baba"] == [0, 0, 0, 0]


async def test_slow_replies_pause_the_polling(polls_of):
    assert [await polls_of(turns=30) for _ in range(8)] == [0, 0, 10, 10, 10, 10, 0, 0]
    assert [await polls_of(), await polls_of(gap_s=PAUSE_S), await polls_of()] == [0, 0, 3]


async def test_occasional_slow_replies_do_not_pause_the_polling(polls_of):
    polls = [await polls_of(turns=3 if number % 10 else 30) for number in range(100)]
    assert all(polls[2:])
