"""Consumer groups on three replicas in virtual time, with members that only send heartbeats."""

import random
from itertools import pairwise

import pytest

from corfu.journal.format import JournalSettings
from corfu.messages import (
    Accept,
    FindStreams,
    GetGroup,
    GroupDone,
    GroupHeartbeat,
    GroupHeartbeatReply,
    GroupHeartbeatWanted,
    GroupRefusal,
    InProgressRecord,
    ListGroups,
    NotLeader,
    OpenGroup,
    RangeCursor,
    RemoveGroup,
    ResetGroup,
)
from corfu.messages.overloads import first_heartbeat_number
from corfu.sequencer.handlers.target_assignment import TargetAssignment
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state import groups
from corfu.sequencer.state.groups import ChangeRanges, OwnedRange, RangeTable
from corfu.sequencer.state.model import decode
from corfu.types import Position
from tests.unit.sequencer.replica_bench import ReplicaCluster

SETTINGS = SequencerSettings(journal=JournalSettings(file_bytes=256 << 10))


def run(first, end, fence, offset):
    return RangeCursor(first, end, fence, Position(offset, 0))


class Bench(ReplicaCluster):
    """A cluster with the streams a and b, and the group g, which reads a."""

    def __init__(self, replicas=3):
        super().__init__(1, replicas, settings=SETTINGS)
        self.start()
        self.run_until(self.granting)
        for _ in range(2):
            self.ask(FindStreams, ("a", "b"), True)
            self.run(0.1)
        self.group = self.ask(OpenGroup, "g", ("a",), None).group
        self.last = {}

    def replies(self, message):
        return [reply for _, _, reply in self.to_client if reply.request == message.request]

    def answer(self, message):
        self.run_until(lambda: self.replies(message))
        return self.replies(message)[0]

    def ask(self, kind, *fields):
        message = kind(self.request(), *fields)
        self.deliver(self.leader(), message)
        return self.answer(message)

    def send(self, member, cursors=(), released=(), in_progress=(), leaving=False):
        request = self.request()
        number = first_heartbeat_number(0) + request.sequence
        self.last[member] = heartbeat = GroupHeartbeat(
            request, "g", self.group, member, number, f"w{member}",
            tuple(cursors), tuple(released), tuple(in_progress), leaving,
        )  # fmt: skip
        self.deliver(self.leader(), heartbeat)
        return heartbeat

    def send_heartbeat(self, member, **what):
        return self.answer(self.send(member, **what))

    def is_called(self, member):
        return any(
            isinstance(each, GroupHeartbeatWanted) for each in self.replies(self.last[member])
        )

    def halves(self):
        """Give members 1 and 2 half of the slots each."""
        self.send_heartbeat(1)
        self.send_heartbeat(2)
        self.send_heartbeat(1, released=[run(512, 1024, 1, 0)])
        self.send_heartbeat(2)

    def live(self, member, seconds):
        for _ in range(seconds):
            self.send_heartbeat(member)
            self.run(1)

    def runs(self):
        return RangeTable.load(self.core(self.leader()).directory, self.group).ranges

    def owners(self):
        return {each.member for each in self.runs()}

    def commands(self, since):
        """Return when each `ChangeRanges` was first proposed, and its length."""
        found = {}
        for at, _, sent in self.sent:
            if isinstance(sent, Accept) and isinstance(decode(sent.value), ChangeRanges):
                found.setdefault(sent.slot, (at, len(sent.value)))
        return [each for each in found.values() if each[0] >= since]


@pytest.fixture
def bench():
    return Bench()


@pytest.mark.parametrize("replicas", [1, 3])
def test_hand_over_waits_for_no_timer(replicas):
    bench = Bench(replicas)
    first = bench.send_heartbeat(1)
    assert (first.ranges, first.lease_ms, first.next_heartbeat_ms) == (
        (run(0, 1024, 1, 0),),
        7000,
        1000,
    )
    bench.send_heartbeat(1, cursors=[run(0, 1024, 1, 3)])
    began = bench.now
    joined = bench.send_heartbeat(2)
    assert (joined.ranges, joined.target) == ((), (512, 1024))
    assert bench.is_called(1)
    assert bench.send_heartbeat(1).target == (0, 512)
    kept = bench.send_heartbeat(1, released=[run(512, 600, 1, 8), run(601, 1024, 1, 8)]).ranges
    assert kept == (run(0, 512, 1, 3), run(600, 601, 1, 3))
    assert bench.is_called(2)
    assert bench.send_heartbeat(2).ranges == (run(512, 600, 2, 8), run(601, 1024, 2, 8))
    assert bench.now - began < 0.03


def test_member_that_left_has_its_cursor_stored_and_does_not_come_back(bench):
    bench.send_heartbeat(1)
    old = bench.last[1]
    assert bench.send_heartbeat(1, released=[run(0, 1024, 1, 9)], leaving=True).ranges == ()
    bench.deliver(bench.leader(), old)
    assert bench.ask(GetGroup, "g").members == ()
    bench.cut_power(1, 2, 3)
    bench.start()
    bench.run_until(bench.granting)
    assert bench.send_heartbeat(2).ranges == (run(0, 1024, 3, 9),)


def test_slots_released_for_a_departed_member_return_under_a_new_fence(bench):
    bench.send_heartbeat(1)
    bench.send_heartbeat(2)
    bench.send_heartbeat(2, leaving=True)
    assert bench.send_heartbeat(1, released=[run(512, 1024, 1, 4)]).ranges[1] == run(
        512, 1024, 2, 4
    )


@pytest.mark.rule("lease-ends-first")
def test_silent_member_loses_its_slots_after_ten_seconds(bench):
    bench.halves()
    began = bench.now
    bench.send_heartbeat(2, cursors=[run(512, 1024, 2, 6)])
    bench.live(1, 9)
    bench.run_until(lambda: bench.is_called(1))
    assert 10 < bench.now - began < 10.5
    assert bench.send_heartbeat(1).ranges == (run(0, 512, 1, 0), run(512, 1024, 3, 6))
    assert bench.send_heartbeat(2, cursors=[run(512, 1024, 2, 99)]).ranges == ()


@pytest.mark.rule("lease-ends-first", "leases-void-old-commands")
def test_new_leader_counts_silence_from_its_own_start(bench):
    bench.halves()
    bench.live(1, 8)
    bench.kill(bench.leader())
    bench.run_until(bench.leader)
    assert bench.send_heartbeat(1).target == (0, 512)
    core = bench.core(bench.leader())
    assert groups.leasing_ballot(core.directory) == core.ballot
    bench.live(1, 9)
    assert bench.owners() == {1, 2}
    bench.live(1, 2)
    assert bench.owners() == {1}


@pytest.mark.rule("lease-ends-first")
def test_paused_leader_expires_no_member():
    bench = Bench(1)
    bench.halves()
    bench.now += 60
    bench.send(1)
    assert bench.answer(bench.last[1]).target == (0, 512)


@pytest.mark.rule("word-needs-a-round")
def test_leader_that_is_cut_off_renews_no_lease(bench):
    bench.send_heartbeat(1)
    bench.cut_off.add(bench.leader())
    assert isinstance(bench.send_heartbeat(1), NotLeader)


@pytest.mark.rule("word-needs-a-round")
def test_heartbeat_during_reassignment_gets_no_slots(bench):
    bench.halves()
    bench.live(1, 9)
    bench.dropped = lambda source, to, message: isinstance(message, Accept)
    bench.live(1, 1)
    bench.run(0.5)
    late = bench.send(2)
    bench.run(0.5)
    assert (bench.owners(), bench.replies(late)) == ({1, 2}, [])
    bench.dropped = lambda source, to, message: False
    assert bench.answer(late).ranges == ()


@pytest.mark.rule("members-know-purges")
@pytest.mark.parametrize("leaving", [False, True])
@pytest.mark.parametrize("number", [1, 2**32, 2**44 + 2**32])
def test_heartbeat_without_bit_43_is_refused_and_takes_no_slots(bench, number, leaving):
    refused = bench.ask(GroupHeartbeat, "g", bench.group, 2, number, "old", (), (), (), leaving)
    assert refused.reason is GroupRefusal.MALFORMED
    assert refused.detail.endswith("upgrade corfu-log")
    assert bench.send_heartbeat(1).ranges == (run(0, 1024, 1, 0),)


def test_retransmitted_heartbeat_is_answered_again(bench):
    bench.send_heartbeat(1)
    bench.deliver(bench.leader(), bench.last[1])
    bench.run(0.1)
    assert [type(each) for each in bench.replies(bench.last[1])] == [
        GroupHeartbeatReply,
        GroupHeartbeatReply,
    ]


@pytest.mark.rule("cursors-are-paced")
def test_many_cursors_go_in_few_small_commands_and_none_is_left_behind(bench):
    bench.send_heartbeat(1)
    began = bench.now
    for step in range(1, 21):
        cursors = [run(slot, slot + 1, 1, 2 * step + slot % 2) for slot in range(1024)]
        bench.send_heartbeat(1, cursors=cursors)
        bench.run(0.1)
    commands = bench.commands(began)
    assert 8 <= len(commands) <= 1 + 4 * (bench.now - began)
    assert 15_000 < max(size for _, size in commands) <= 16_000
    assert min(each.cursor.offset for each in bench.runs()) > 20
    bench.run(1)
    began = bench.now
    assert list(bench.send_heartbeat(1, cursors=cursors).ranges) == cursors
    bench.run(1)
    assert bench.commands(began) == []
    assert bench.send_heartbeat(1, released=cursors, leaving=True).ranges == ()


def test_skip_calls_only_the_owner(bench):
    bench.halves()
    bench.send_heartbeat(1)
    assert isinstance(
        bench.ask(ResetGroup, "g", bench.group, run(600, 601, 2, 5), True, 1), GroupDone
    )
    assert (bench.is_called(1), bench.is_called(2)) == (False, True)
    assert run(600, 601, 3, 5) in bench.send_heartbeat(2).ranges


def test_refusals_give_their_reason(bench, monkeypatch):
    other = bench.ask(OpenGroup, "g", ("b", "a"), None)
    assert "reads ['a'], not ['a', 'b']" in other.detail
    assert bench.ask(OpenGroup, "h", ("c",), None).reason is GroupRefusal.NO_STREAM
    assert bench.ask(OpenGroup, "h", (), None).reason is GroupRefusal.MALFORMED
    assert bench.send_heartbeat(1, cursors=[run(0, 2000, 1, 0)]).reason is GroupRefusal.MALFORMED
    bench.send_heartbeat(1)
    assert bench.ask(RemoveGroup, "g", bench.group).reason is GroupRefusal.HAS_MEMBERS
    monkeypatch.setattr(groups, "SLOT_RANGES_MAX", 1)
    assert bench.send_heartbeat(2).reason is GroupRefusal.TOO_MANY_RUNS
    bench.run(11)
    assert isinstance(bench.ask(RemoveGroup, "g", bench.group), GroupDone)
    assert bench.send_heartbeat(1).reason is GroupRefusal.NO_GROUP


def test_concurrent_creation_with_other_streams_is_refused(bench):
    first = OpenGroup(bench.request(), "h", ("a",), None)
    bench.deliver(bench.leader(), first)
    assert bench.ask(OpenGroup, "h", ("b",), None).reason is GroupRefusal.OTHER_STREAMS
    assert isinstance(bench.answer(first), GroupDone)


def test_group_of_1024_has_slower_heartbeats_and_admits_no_more(bench):
    for member in range(1, 1025):
        bench.send(member)
    assert bench.send_heartbeat(1).next_heartbeat_ms == 3000
    assert bench.send_heartbeat(1025).reason is GroupRefusal.TOO_MANY_MEMBERS


def test_lag_is_reported_with_and_without_members(bench):
    bench.ask_token(bench.leader(), 7)
    bench.run(20)
    (reported,) = bench.ask(ListGroups, "").groups
    assert (reported.streams, reported.members, reported.lag_offsets) == (("a",), 0, 7)
    assert 19_000 <= reported.lag_ms <= 20_300
    bench.send_heartbeat(1)
    held = InProgressRecord(0, Position(2, 0), 4000)
    bench.send_heartbeat(1, cursors=[run(0, 1, 1, 2), run(1, 1024, 1, 7)], in_progress=[held])
    bench.run(0.3)
    shown = bench.ask(GetGroup, "g")
    assert [(each.lag_offsets, each.lag_ms > 0) for each in shown.ranges] == [(5, True), (0, False)]
    assert [(each.label, each.in_progress) for each in shown.members] == [("w1", (held,))]


def test_assignment_puts_a_new_member_between_its_donors():
    targets = TargetAssignment([])
    assert [targets.join(member) for member in (1, 2, 3)] == [[], [1], [1, 2]]
    assert [targets.of(n) for n in (1, 3, 2)] == [(0, 341), (341, 682), (682, 1024)]
    assert targets.leave(3) == []
    new_owners = [
        (new_owner, piece[:2]) for new_owner, piece in targets.split_by_owner(run(341, 682, 1, 0))
    ]
    assert new_owners == [(1, (341, 512)), (2, (512, 682))]


def test_assignment_is_even_after_each_join_and_moves_few_slots():
    targets, moved, needed = TargetAssignment([]), 0, 0
    targets.join(1)
    for count in range(2, 101):
        before = {member: set(range(*targets.of(member))) for member in range(1, count)}
        donors, average = targets.join(count), 1024 / count
        members = sorted(range(1, count + 1), key=targets.of)
        ranges = list(map(targets.of, members))
        assert all(a[1] == b[0] for a, b in pairwise([(0, 0), *ranges, (1024, 1024)]))
        assert all(abs(end - first - average) < average / 10 + 1 for first, end in ranges)
        lost = {m: slots - set(range(*targets.of(m))) for m, slots in before.items()}
        assert set(donors) == {member for member in lost if lost[member]}
        moved, needed = moved + sum(map(len, lost.values())), needed + average
        owned = [OwnedRange(*targets.of(m), m, 1, Position(0, 0)) for m in members]
        assert list(map(TargetAssignment(owned).of, members)) == ranges
    assert moved < 2 * needed


def test_even_assignment_stays_within_one_slot_after_joins_leaves_and_failovers():
    targets, members, rng = TargetAssignment([], is_even=True), [], random.Random(1)
    for new in range(1, 60):
        before = {member: set(range(*targets.of(member))) for member in members}
        if len(members) > 1 and rng.random() < 0.3:
            donors = targets.leave(members.pop(rng.randrange(len(members))))
        else:
            donors, before[new] = targets.join(new), set()
            members.append(new)
        members.sort(key=targets.of)
        ranges = list(map(targets.of, members))
        assert all(a[1] == b[0] for a, b in pairwise([(0, 0), *ranges, (1024, 1024)]))
        assert all(abs(end - first - 1024 / len(members)) < 1 for first, end in ranges)
        assert set(donors) == {m for m in members if before[m] - set(range(*targets.of(m)))}
        owned = [OwnedRange(*targets.of(m), m, 1, Position(0, 0)) for m in members]
        assert list(map(TargetAssignment(owned, is_even=True).of, members)) == ranges


def test_assignment_of_a_new_leader_finishes_a_hand_over():
    owned = [(0, 512, 1), (512, 700, 2), (700, 701, 1), (701, 1024, 2)]
    targets = TargetAssignment(OwnedRange(*each, 1, Position(0, 0)) for each in owned)
    assert (targets.of(1), targets.of(2)) == ((0, 512), (512, 1024))


@pytest.mark.parametrize("count", [3, 16, 100])
@pytest.mark.parametrize("leaves", ["last", "first", "any"])
def test_assignment_is_even_after_each_member_that_leaves(count, leaves):
    targets, members, rng = TargetAssignment([]), list(range(1, count + 1)), random.Random(count)
    for member in members:
        targets.join(member)
    members.sort(key=targets.of)
    while len(members) > 1:
        before = {member: set(range(*targets.of(member))) for member in members}
        index = {"last": -1, "first": 0, "any": rng.randrange(len(members))}[leaves]
        donors = targets.leave(members.pop(index))
        ranges, average = [targets.of(member) for member in members], 1024 / len(members)
        assert all(a[1] == b[0] for a, b in pairwise([(0, 0), *ranges, (1024, 1024)]))
        assert all(abs(end - first - average) < average / 10 + 1 for first, end in ranges)
        assert set(donors) == {m for m in members if before[m] - set(range(*targets.of(m)))}


def test_assignment_of_a_new_leader_evens_out_only_a_skew_beyond_the_tolerance():
    def sizes(*borders):
        owned = [(*each, member) for member, each in enumerate(pairwise(borders), 1)]
        targets = TargetAssignment(OwnedRange(*each, 1, Position(0, 0)) for each in owned)
        return [len(range(*targets.of(member))) for _, _, member in owned]

    assert sizes(0, 320, 660, 1024) == [320, 340, 364]
    assert max(sizes(0, 64, 128, 192, 1024)) <= 282


def test_member_that_must_give_up_slots_after_a_leave_is_prompted(bench):
    for member in (1, 2, 3, 4, 5, 1, 2, 3, 4, 5):
        bench.send_heartbeat(member)
    assert bench.send_heartbeat(3).target == (192, 384)
    bench.send_heartbeat(4, leaving=True)
    assert bench.is_called(3)
    assert bench.send_heartbeat(3).target.first > 192


def test_heartbeats_of_many_members_share_rounds_that_start_after_them():
    bench = Bench()
    members = range(1, 61)
    for heartbeat in [bench.send(member) for member in members]:
        bench.answer(heartbeat)
    bench.run(0.5)
    paxos = dict(bench.cores())[bench.leader()].paxos
    first_round, sent = paxos.heartbeat_round, []
    for member in members:
        sent.append((paxos.heartbeat_round, bench.send(member)))
        bench.run(0.002)
        assert all(paxos.confirmed_round > at for at, each in sent if bench.replies(each))
    assert all(isinstance(bench.answer(each), GroupHeartbeatReply) for _, each in sent)
    assert paxos.heartbeat_round - first_round < 15
