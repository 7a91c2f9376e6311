"""Conditions beside plain tokens: marks and pauses, in both implementations of the leader."""

from itertools import count

import pytest

from corfu import messages as m
from corfu.formats.conditions import Condition
from corfu.sequencer.handlers.tokens import TokenHandler
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.deleted_streams import RenameDeleted
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.policies import store_state
from corfu.types import Address, RequestId
from tests.unit.sequencer.fast_path_front import FastPathFront

STREAM, OTHER, GUARDED, TABLE = 1, 2, 3, 4
SENDER = Address("10.9.9.9", 7)


def update(stream=STREAM, key=b"k"):
    """Return the fields of a condition that reads and writes one key."""
    condition = Condition(0, {stream: [key]}, {stream: [key]}, None, (STREAM, OTHER))
    return condition.reads, condition.hashes


class Leader:
    """Clients are letters. Each method returns those that get a token or a lock, in order."""

    def __init__(self, implementation):
        settings = SequencerSettings(written_hashes_max=20)
        parts = implementation.WriteReports(), implementation.GrantTimes()
        self.tokens = TokenHandler(implementation.Grants(1, 0, 1 << 20, settings, *parts), settings)
        self._front = FastPathFront(implementation if self.tokens.active_handler() else None)
        self.now, self._numbers = 0.0, count()

    def plain(self, *streams, tokens=1):
        fields = self._request("p"), 1, tokens, 0, 0, 0, 0
        return self._ask(m.GetStreamToken(*fields, streams) if streams else m.GetToken(*fields))

    def both_forms(self, stream):
        fields = self._request("p"), 1, 1, 0, 0, 0, 0
        return self._ask(m.GetStreamToken(*fields, (stream,))) + self._ask(m.GetToken(*fields))

    def commit(self, client, snapshot, stream=STREAM, key=b"k", also=()):
        fields = self._request(client), 1, 1, 0, 0, 0, 0, snapshot, *update(stream, key)
        return self._ask(m.GetStreamTokenIf(*fields, (stream, *also)))

    def lock(self, client, stream=STREAM, key=b"k", lease_ms=250):
        request = m.LockRows(self._request(client), 0, lease_ms, *update(stream, key))
        self.tokens.locks.handle(request, SENDER, self.now)
        return self._granted(self.tokens.serve_locks(self.now, paused=False))

    def wait(self, seconds):
        self.now += seconds
        is_due = self.tokens.locks.deadline <= self.now
        return self._granted(self.tokens.serve_locks(self.now, paused=False) if is_due else [])

    def _request(self, client):
        return RequestId(client.encode() * 16, next(self._numbers))

    def _ask(self, request):
        return self._granted(self._front.ask(self.tokens, request, SENDER, self.now)) + self.wait(0)

    def _granted(self, replies):
        return "".join(
            chr(each.request.client[0])
            for each in (reply.message for reply in replies)
            if isinstance(each, m.Grant) or getattr(each, "state", None) is m.LockState.HELD
        )


@pytest.fixture
def leader(implementation):
    return Leader(implementation)


@pytest.mark.rule("plain-token-marks-streams")
def test_plain_tokens_refuse_only_the_conditions_on_their_streams(leader):
    leader.plain(STREAM, tokens=3)
    assert leader.commit("a", 2) == ""
    assert leader.commit("a", 0, OTHER) + leader.commit("a", 3) == "aa"
    assert leader.commit("b", 3, key=b"another") == "b"


def test_conditional_token_is_a_plain_write_of_the_streams_that_it_only_names(leader):
    assert leader.commit("a", 0, TABLE, also=[STREAM]) == "a"
    assert [leader.commit("b", snapshot) for snapshot in (0, 1)] == ["", "b"]


@pytest.mark.rule("unnamed-token-marks-all", "plain-writers-recorded")
@pytest.mark.parametrize("streams", [(), (STREAM, GUARDED), (STREAM, GUARDED, *range(9, 99))])
def test_plain_token_refuses_conditions_only_where_plain_writers_may_be(leader, streams):
    leader.plain(*streams)
    assert [leader.commit("a", 0, each) for each in (STREAM, GUARDED, TABLE)] == ["", "a", "a"]
    leader.tokens.expect_plain_writers([GUARDED])
    assert [leader.commit("a", at, GUARDED, b"another") for at in (0, 1)] == ["", "a"]


@pytest.mark.rule("lock-pauses-stream")
def test_lock_delays_the_plain_writes_of_its_stream_until_the_commit(leader):
    assert leader.lock("a") == "a"
    assert leader.plain(STREAM) + leader.plain() + leader.commit("t", 0, TABLE, also=[STREAM]) == ""
    assert len(leader.tokens.waiting()) == 3
    assert leader.plain(OTHER) + leader.commit("b", 0, key=b"another") == "pb"
    assert leader.commit("a", 0) == "appt"
    assert leader.plain(STREAM) == "p"


def test_lock_on_a_table_delays_no_plain_token(leader):
    assert leader.lock("a", TABLE) + leader.plain() == "ap"


@pytest.mark.rule("pause-is-bounded")
def test_pause_expires_despite_renewals_and_grows_only_after_refusals(leader):
    leader.lock("a")
    for length_s in (0.05, 0.1, 0.2, 0.3, 0.3):
        assert leader.plain(STREAM) + leader.wait(length_s / 2) == ""
        assert leader.lock("a") + leader.wait(length_s / 2 - 0.001) == "a"
        assert leader.lock("a") + leader.wait(0.002) + leader.plain(STREAM) == "app"
        assert leader.commit("a", 0) == ""


@pytest.mark.rule("delayed-tokens-go-first")
def test_delayed_token_precedes_later_locks_on_its_stream(leader):
    leader.lock("a")
    assert leader.plain(STREAM) + leader.lock("b", key=b"another") == ""
    assert leader.lock("c", OTHER) == "c"
    assert leader.lock("a", lease_ms=0) == "pb"
    assert leader.plain(STREAM) + leader.commit("b", 1, key=b"another") == "bp"


def test_earlier_of_two_holders_that_write_each_others_streams_commits(leader):
    assert leader.lock("a") + leader.lock("b", OTHER) == "ab"
    assert leader.commit("b", 0, OTHER, also=[STREAM]) == ""
    assert leader.commit("a", 0, also=[OTHER]) == "a"
    assert leader.commit("b", 1, OTHER, also=[STREAM]) == "b"


@pytest.mark.rule("creation-follows-tokens")
def test_new_stream_starts_at_the_first_open_token_that_could_write_it(leader):
    for number in range(100):
        leader.plain(STREAM + number % 2)
    leader.plain()
    leader.plain(STREAM, tokens=2)
    assert [leader.tokens.named_until(closed) for closed in (0, 100, 101)] == [100, 100, 103]


@pytest.mark.rule("creation-follows-tokens")
def test_new_stream_starts_at_a_token_that_the_leader_has_forgotten(leader):
    leader.plain(STREAM)
    leader.plain(OTHER)
    leader.tokens.grants.forget_below(1)
    assert leader.tokens.named_until(0) == 0


@pytest.mark.rule("creation-follows-tokens")
def test_new_stream_starts_above_the_offset_that_a_purge_has_skipped(leader):
    assert leader.tokens.raise_purge_fence(RequestId(bytes(16), 1), 0.0)
    leader.plain(STREAM)
    assert leader.tokens.named_until(0) == 2


@pytest.mark.rule("released-id-is-refused")
def test_released_stream_gets_no_token_in_either_form_of_a_request(leader):
    directory = Directory()
    directory.add_streams(["s", f"copy.deleted-{OTHER}"])
    store_state(directory, m.StreamState(STREAM, is_hidden=True))
    leader.tokens.refuse_streams(directory)
    assert leader.plain(STREAM) == "p"
    RenameDeleted(m.DeletedStream("s", STREAM, 1)).apply(directory)
    leader.tokens.refuse_streams(directory)
    assert leader.plain(STREAM, OTHER) + leader.commit("a", 1) + leader.both_forms(STREAM) == ""
    assert leader.plain(OTHER) + leader.plain() + leader.both_forms(OTHER) == "pppp"
