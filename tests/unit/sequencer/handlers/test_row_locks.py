"""The leader's row locks: order, leases, delayed writes and invalid requests."""

from itertools import count

import pytest

from corfu.formats.conditions import RowHashes
from corfu.messages import GetTokenIf, LockRows, LockState, MayHaveChanged
from corfu.sequencer.handlers import grants
from corfu.sequencer.handlers.row_locks import RowLocks
from corfu.sequencer.settings import SequencerSettings
from corfu.types import RequestId

NONE, WAITING, HELD = LockState
UPDATE, READ = RowHashes({1}, {1}).encode(), RowHashes({1}, set()).encode()


class Leader:
    def __init__(self):
        self.locks = RowLocks(grants.Grants(1, 0, 100, SequencerSettings(), None, None))
        self.now, self.resumed, self._numbers = 0, [], count()

    def lock(self, client, rows=UPDATE, lease_ms=500):
        request = RequestId(client, next(self._numbers))
        self.locks.handle(LockRows(request, 0, lease_ms, *rows), client, self.now)
        return self.wait(0)

    def delays(self, client):
        request = GetTokenIf(RequestId(client, next(self._numbers)), 1, 1, *[0] * 5, *UPDATE)
        return self.locks.delays(request, client, self.now)

    def wait(self, seconds):
        self.now += seconds
        replies = self.locks.serve(
            self.now, lambda _, client, __: self.resumed.append(client), None
        )
        return {client: getattr(reply, "state", type(reply)) for client, reply in replies}


@pytest.fixture
def leader():
    return Leader()


def test_dead_holder_and_dead_waiters_cost_one_lease_together(leader):
    assert [leader.lock(each) for each in "abcd"] == [{"a": HELD}, {}, {}, {}]
    assert leader.wait(0.21) == dict.fromkeys("bcd", WAITING)
    leader.lock("d")
    assert leader.wait(0.21) == {"d": WAITING}
    leader.lock("d")
    assert leader.wait(0.1) == {"d": HELD}


def test_lease_is_limited_and_can_be_renewed(leader):
    for _ in range(2):
        assert leader.lock("a", lease_ms=10**9) == {"a": HELD}
        leader.wait(0.9)
    assert (leader.delays("a"), leader.delays("b")) == (False, True)
    leader.wait(0.11)
    assert leader.resumed == ["b"]


@pytest.mark.rule("lock-delays-writes")
def test_delayed_write_goes_before_a_later_reader(leader):
    leader.lock("a", READ)
    assert leader.delays("w")
    assert leader.lock("b", READ) == {}
    assert leader.lock("a", lease_ms=0) == {"a": NONE, "b": HELD}
    assert leader.resumed == ["w"]


def test_write_that_must_be_repeated_still_goes_before_a_later_reader(leader):
    leader.lock("a", READ)
    leader.delays("w")
    leader.wait(0.1)
    leader.lock("b", READ)
    assert leader.wait(0.11) == {"w": MayHaveChanged}
    assert leader.delays("w")
    assert leader.lock("a", lease_ms=0) == {"a": NONE, "b": HELD}


def test_two_readers_that_both_write_do_not_wait_for_each_other(leader):
    assert leader.lock("a", READ) | leader.lock("b", READ) == {"a": HELD, "b": HELD}
    assert (leader.delays("a"), leader.delays("b")) == (True, False)


def test_late_duplicate_and_malformed_requests_lock_nothing(leader):
    leader.lock("a", lease_ms=0)
    assert leader.lock("a") == {"a": NONE}
    for rows in ((2, bytes(8)), (0, bytes(7)), (0, bytes(8 * 4097))):
        assert leader.lock("b", rows) == {"b": NONE}
    assert not leader.delays("c")
