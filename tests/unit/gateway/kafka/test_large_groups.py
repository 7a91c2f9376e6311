"""The requests of a large group's members do not visit the other members."""

import random

import pytest

from corfu.core.steps import finish
from corfu.gateway.kafka.messages import ConsumerGroupHeartbeatRequest as Heartbeat
from corfu.gateway.kafka.messages import SyncGroupRequest
from corfu.gateway.kafka.rebalance import consumer
from corfu.gateway.kafka.rebalance.base import MEMBERS_MAX, JoinAttempt
from corfu.gateway.kafka.rebalance.members import IndexedMembers
from corfu.gateway.kafka.rebalance.rebalancer import GroupRebalancer
from corfu.gateway.kafka.rebalance.subscriptions import TopicInfo, assignment_of
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.groups import KafkaMember, Roster

TOPICS = {"t": TopicInfo(b"t", 24), "u": TopicInfo(b"u", 7)}


@pytest.fixture
def scans(monkeypatch):
    """The size of the group at each iteration over its members."""
    sizes = []
    monkeypatch.setattr(IndexedMembers, "values", lambda m: sizes.append(len(m)) or dict.values(m))
    return sizes


def beat(group, id_, epoch, now, topics=("t",), owned=()):
    group.catalog.refresh(TOPICS, ())
    listed = [Heartbeat.Topic(*each) for each in assignment_of(owned).items()]
    request = Heartbeat("g", id_, epoch, None, None, 60_000, topics, None, None, listed)
    heartbeat = consumer.ConsumerHeartbeat(request, "", "", 45_000, 5000)
    reply = finish(group.consumer_heartbeat(heartbeat, now))
    given = reply.assignment.topic_partitions
    return reply.member_epoch, {(each.topic_id, n) for each in given for n in each.partitions}


@pytest.mark.more
def test_classic_group_of_the_largest_size_rebalances_and_expires(scans):
    group, replies, ids = GroupRebalancer(Roster(), 0), [], [f"m{n}" for n in range(MEMBERS_MAX)]

    def join(id_):
        member = KafkaMember(id_, id_, "", "", 9000, 6000, (("range", b""),))
        finish(group.join(JoinAttempt(member, "consumer", True, 9, 1), replies.append, 0))

    for id_ in ids:
        join(id_)
        assert list(group.take_change().roster.members) == [id_]
    with pytest.raises(RefusedError) as refusal:
        join("extra")
    assert refusal.value.code is Code.GROUP_MAX_SIZE_REACHED
    group.protocol.tick(1)
    for id_ in ids:
        group.protocol.sync(SyncGroupRequest("g", 1, id_, id_), replies.append, 1)
    assert [each.error_code for each in replies] == [Code.NONE] * 2 * MEMBERS_MAX
    assert not any(group.heartbeat(id_, id_, 1, 5) for id_ in ids[1:])
    group.protocol.tick(8)
    assert group.take_change().left == ("m0",)
    assert len(scans) < 10


@pytest.mark.more
def test_consumers_that_join_together_share_assignments(scans):
    group = GroupRebalancer(Roster(), 0)
    for number in range(MEMBERS_MAX):
        beat(group, f"m{number}", 0, number / 1000)
    assert sum(scans) < 10 * MEMBERS_MAX


@pytest.mark.parametrize("seed", range(3))
def test_delayed_assignments_give_each_partition_one_subscriber(seed, monkeypatch):
    monkeypatch.setattr(consumer, "_LARGE_GROUP_MEMBERS", 2)
    monkeypatch.setattr(consumer, "_ASSIGNMENT_INTERVAL_S_PER_MEMBER", 1)
    rng, stored, clients = random.Random(seed), Roster(), {}
    group = GroupRebalancer(stored, 0)
    for now in range(400):
        id_, is_changing = f"m{rng.randrange(8)}", now < 300
        epoch, owned, topics = clients.pop(id_, (0, set(), ("t", "u")))
        if is_changing and epoch and rng.random() < 0.1:
            group.protocol.leave(id_, None, now)
        else:
            if is_changing and rng.random() < 0.1:
                topics = rng.choice([("t",), ("t", "u")])
            new_epoch, owned = beat(group, id_, epoch, now, topics, owned)
            assert new_epoch >= max(epoch, 1)
            assert {topic.decode() for topic, _ in owned} <= set(topics)
            clients[id_] = new_epoch, owned, topics
        held = [partition for _, each, _ in clients.values() for partition in each]
        assert len(held) == len(set(held))
        stored = group.take_change().apply_to(stored)
        assert stored == group.protocol.roster.snapshot(group.protocol.roster.members)
        assert stored.is_stable == group.protocol.roster.is_stable
        if is_changing and rng.random() < 0.02:
            group = GroupRebalancer(stored, now)
    assert (stored.state, len(held)) == ("Stable", 31)
