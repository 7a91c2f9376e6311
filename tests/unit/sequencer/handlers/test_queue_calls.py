"""The leader's relay of calls between a queue's workers and its dispatcher."""

from itertools import count

import pytest

from corfu.core.timers import Timers
from corfu.messages import CALL_BYTES_MAX, CallBody, CallDispatcher, CallState, PollCalls
from corfu.sequencer.handlers.queue_calls import QueueCallHandler

PENDING, ANSWERED, APPOINTED = CallState


class Leader:
    """Stands for `LeaderRequests`. A worker's address is its id."""

    def __init__(self):
        self.now, self.timers, self.last, self._numbers = 0.0, Timers(), {}, count(1)
        self.leads = True
        self.handler = QueueCallHandler(self, self.timers, lambda: self.leads)

    def wait(self, seconds):
        self.now += seconds
        self.timers.run_due(self.now)

    def take_appointed(self):
        found = [to for to, last in self.last.items() if getattr(last, "state", 0) is APPOINTED]
        self.last.clear()
        return found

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
def test_few_workers_are_appointed_while_none_polls_and_the_first_to_poll_stays():
    leader, appointed = Leader(), []
    for worker in range(1, 33):
        leader.call(worker)
        appointed += [(each, leader.now) for each in leader.take_appointed()]
        leader.now += 0.125
    assert appointed == [(1, 0), (4, 0.5), (12, 1.5), (28, 3.5)]
    assert leader.poll(4).is_dispatcher
    assert not leader.poll(28).is_dispatcher
    leader.wait(0.5)
    assert leader.take_appointed() == [32]


@pytest.mark.rule("queue-dispatcher-is-replaced")
def test_loading_dispatcher_stays_while_it_polls_and_yields_only_to_a_loaded_one():
    leader = Leader()
    assert leader.call(1).state is APPOINTED
    for _ in range(50):
        leader.wait(0.25)
        assert leader.poll(1, status=b"").is_dispatcher
        assert leader.call(2).state is PENDING
        assert not leader.poll(3, status=b"").is_dispatcher
    assert leader.poll(3).is_dispatcher
    assert not leader.poll(1).is_dispatcher


@pytest.mark.rule("queue-dispatcher-is-replaced")
def test_poll_that_arrives_after_its_workers_resignation_does_not_displace_the_successor():
    leader = Leader()
    leader.poll(1)
    leader.call(2)
    leader.handle(1, PollCalls(None, "q", 1, 3, False, 0, b"status", (), ()))
    assert leader.take_appointed() == [2]
    assert leader.poll(1) is None
    assert leader.poll(2).is_dispatcher


def test_former_leader_appoints_nobody():
    leader = Leader()
    leader.poll(1)
    leader.call(2)
    leader.leads = False
    leader.wait(1)
    assert leader.take_appointed() == []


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
