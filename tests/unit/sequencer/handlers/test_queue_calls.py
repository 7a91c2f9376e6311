"""The leader's relay of calls between a queue's workers and its dispatcher."""

from itertools import count

import pytest

from corfu.core.timers import Timers
from corfu.messages import CALL_BYTES_MAX, CallBody, CallDispatcher, CallState, PollCalls
from corfu.sequencer.handlers.queue_calls import QueueCallHandler

PENDING, ANSWERED, APPOINTED = CallState


class Leader:
    """Stands for the directory handler. A worker's address is its id."""

    def __init__(self):
        self.now, self.timers, self.last, self._numbers = 0.0, Timers(), {}, count(1)
        self.handler = QueueCallHandler(self, self.timers)

    def admits(self, *_, **__):
        return True

    def send(self, to, message):
        self.last[to] = message

    def refuse(self, _message, to, text):
        self.last[to] = text

    def handle(self, worker, message):
        self.timers.run_due(self.now)
        self.last[worker] = None
        self.handler.handlers[type(message)](message, worker, self.now)
        return self.last[worker]

    def call(self, worker, number=1, body=b"request", queue="q"):
        return self.handle(worker, CallDispatcher(None, queue, CallBody(worker, number, body)))

    def poll(self, worker, received=(), replies=(), *, is_first=False, status=b"status"):
        fields = next(self._numbers), is_first, 500, status, received, replies
        return self.handle(worker, PollCalls(None, "q", worker, *fields))


def test_call_and_reply_are_kept_until_they_are_received():
    leader, call = Leader(), CallBody(2, 5, b"request")
    leader.poll(1)
    assert leader.call(2, 5).body == b"status"
    assert leader.last[1].calls == leader.poll(1).calls == (call,)
    assert leader.poll(1, [(2, 5)]).calls == ()
    assert leader.poll(1, is_first=True).calls == (call,)
    assert leader.call(2, 4) is None
    leader.poll(1, replies=[CallBody(2, 4, b"outdated"), CallBody(2, 5, b"reply")])
    assert leader.last[2].body == leader.call(2, 5).body == b"reply"


@pytest.mark.rule("queue-dispatcher-is-replaced")
def test_few_workers_are_appointed_while_a_table_loads_and_the_first_to_poll_stays():
    leader, appointed = Leader(), []
    for worker in range(1, 33):
        if leader.call(worker).state is APPOINTED:
            appointed.append((worker, leader.now))
        leader.now += 0.125
    assert appointed == [(1, 0), (5, 0.5), (13, 1.5), (29, 3.5)]
    assert leader.poll(5).is_dispatcher
    assert not leader.poll(29).is_dispatcher
    leader.now += 0.5
    assert leader.call(32).state is APPOINTED


def test_full_relay_returns_calls_to_their_workers_until_silent_ones_are_forgotten():
    leader, body = Leader(), bytes(CALL_BYTES_MAX)
    leader.poll(1)
    states = [leader.call(worker, body=body).state for worker in range(2, 102)]
    assert states == [PENDING] * 85 + [ANSWERED] * 15
    assert len(leader.poll(1).calls) == 1
    leader.now += 3
    assert not leader.poll(1).has_callers
    assert leader.call(101, body=body).state is PENDING
    assert leader.call(102, body=body + b".").state is ANSWERED


def test_invalid_name_and_long_status_are_refused():
    assert "name" in Leader().call(1, queue="q" * 1000)
    assert "1,024 bytes" in Leader().poll(1, status=bytes(2000))
