"""Kafka consumer groups: both protocols, commits, admin requests and coordinator changes."""

import asyncio
import struct

import pytest

from corfu.errors import UnavailableError
from corfu.formats.batches import make_batch
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.monitor import group_statuses
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.handlers import group_admin
from corfu.gateway.kafka.rebalance import base
from corfu.gateway.kafka.rebalance.classic_encoding import read_assignment, write_assignment
from corfu.gateway.kafka.state.commands import UpdateGroup
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.state.groups import CommittedOffset, OffsetsCommitted
from tests.sim.gateways import scenario_test

READS_T = struct.pack(">hih1si", 0, 1, 1, b"t", -1)
Beat = m.ConsumerGroupHeartbeatRequest


class Program:
    """A member of the group g. It looks up the coordinator again for each request."""

    def __init__(self, scenario, instance=None, *, id_="", protocols=("range",), kind="consumer"):
        self.scenario, self.instance, self.protocols, self.kind = (
            scenario,
            instance,
            protocols,
            kind,
        )
        self.id, self.epoch, self.line = id_, -1, None

    async def ask(self, request, version=None):
        line = self.line or (await self.scenario.coordinator("g")).connect()
        return await line.ask(request, version)

    async def join(self, version=None, session_ms=6000, metadata=READS_T):
        protocols = [m.JoinGroupRequest.Protocol(name, metadata) for name in self.protocols]
        fields = "g", session_ms, 9000, self.id, self.instance, self.kind, protocols
        reply = await self.ask(m.JoinGroupRequest(*fields), version)
        self.id, self.epoch = reply.member_id, reply.generation_id
        if reply.error_code is Code.MEMBER_ID_REQUIRED:
            return await self.join(version, session_ms, metadata)
        return reply

    async def sync(self, plan=None):
        plan = [m.SyncGroupRequest.Assignment(*each) for each in (plan or {}).items()]
        request = m.SyncGroupRequest("g", self.epoch, self.id, self.instance, assignments=plan)
        reply = await self.ask(request)
        return reply.error_code or reply.assignment

    async def heartbeat(self):
        reply = await self.ask(m.HeartbeatRequest("g", self.epoch, self.id, self.instance))
        return reply.error_code

    async def stay(self, seconds):
        for _ in range(seconds):
            await asyncio.sleep(1)
            code = await self.heartbeat()
        return code

    async def leave(self):
        request = m.LeaveGroupRequest("g", [m.LeaveGroupRequest.Member(self.id, self.instance)])
        return (await self.ask(request)).members[0].error_code

    async def commit(self, offset, topic="t", partition=0, metadata=None, version=None):
        partitions = [m.OffsetCommitRequest.Partition(partition, offset, -1, metadata)]
        topics = [m.OffsetCommitRequest.Topic(topic, partitions)]
        request = m.OffsetCommitRequest("g", self.epoch, self.id, self.instance, topics)
        return (await self.ask(request, version)).topics[0].partitions[0].error_code

    async def enter(self, **fields):
        self.epoch = 0
        first = {"rebalance_timeout_ms": 3000, "subscribed_topic_names": ["t"]}
        return await self.beat({}, **first | fields)

    async def beat(self, owned=None, **fields):
        """Return the error, or the assignment if there is one."""
        listed = None if owned is None else [Beat.Topic(*each) for each in owned.items()]
        request = Beat("g", self.id, self.epoch, self.instance, topic_partitions=listed, **fields)
        reply = await self.ask(request)
        if reply.error_code:
            return reply.error_code
        self.epoch, given = reply.member_epoch, reply.assignment
        return given and {each.topic_id: each.partitions for each in given.topic_partitions}


async def begun(call):
    """Start a request that has to wait."""
    task = asyncio.create_task(call)
    await asyncio.sleep(0.2)
    assert not task.done()
    return task


async def pair(scenario, *instances):
    """Return leader and follower of a stable classic group."""
    a, b = (Program(scenario, each) for each in instances or (None, None))
    await a.join()
    joining = await begun(b.join())
    assert {each.member_id for each in (await a.join()).members} == {
        a.id,
        (await joining).member_id,
    }
    syncing = await begun(b.sync())
    assert (await a.sync({a.id: b"A", b.id: b"B"}), await syncing) == (b"A", b"B")
    return a, b


async def offsets(scenario):
    reply = await Program(scenario).ask(m.OffsetFetchRequest([m.OffsetFetchRequest.Group("g")]))
    assert not reply.groups[0].error_code
    return {t.name: [p.committed_offset for p in t.partitions] for t in reply.groups[0].topics}


async def listed(scenario, **filters):
    reply = await Program(scenario).ask(m.ListGroupsRequest(**filters))
    return [(each.group_type, each.group_state) for each in reply.groups]


async def fail_over(scenario, how="kill"):
    getattr(await scenario.coordinator("g"), how)()
    await scenario.settled()


async def configure(scenario, name, value):
    kind = m.IncrementalAlterConfigsRequest
    reply = await scenario.ask(
        kind([kind.Resource(32, "g", [kind.Config(name, not value, value)])])
    )
    return reply.responses[0].error_code


# The classic protocol.


@scenario_test()
async def test_stable_group_is_described_and_its_heartbeats_append_nothing(scenario):
    a, b = await pair(scenario)
    (group,) = (await a.ask(m.DescribeGroupsRequest(["g"]))).groups
    assert (group.group_state, group.protocol_data) == ("Stable", "range")
    assert {e.member_id: e.member_assignment for e in group.members} == {a.id: b"A", b.id: b"B"}
    assert await listed(scenario, states_filter=["stable"]) == [("classic", "Stable")]
    assert await listed(scenario, types_filter=["Consumer"]) == []
    applied = []
    scenario.gateways[0].gateway.broker.on_replayed.append(applied.append)
    assert (await b.join()).generation_id == a.epoch
    assert [await b.sync(), await a.heartbeat(), applied] == [b"B", Code.NONE, []]


@pytest.mark.more
@pytest.mark.parametrize("instance", [None, "A"])
@scenario_test()
async def test_members_that_start_together_share_the_first_rebalance(scenario, instance):
    first = asyncio.create_task(Program(scenario, instance).join())
    await asyncio.sleep(0.05)
    assert (await Program(scenario).join()).generation_id == (await first).generation_id == 1


@scenario_test()
async def test_group_can_be_deleted_the_moment_its_last_session_ends(scenario):
    a = Program(scenario)
    await a.join()
    await asyncio.sleep(0.1)
    await a.heartbeat()
    await asyncio.sleep(6)
    assert not (await scenario.ask(m.DeleteGroupsRequest(["g"]))).results[0].error_code


@pytest.mark.more
@scenario_test()
async def test_silent_member_is_dropped_when_its_session_ends(scenario):
    a, b = await pair(scenario)
    assert await a.stay(5) is Code.NONE
    assert await a.stay(2) is Code.REBALANCE_IN_PROGRESS
    assert len((await a.join()).members) == 1
    assert await b.heartbeat() is Code.UNKNOWN_MEMBER_ID


@pytest.mark.more
@pytest.mark.parametrize(("instance", "members"), [(None, 1), ("B", 2)])
@scenario_test()
async def test_member_that_does_not_join_in_time_is_dropped_unless_static(
    scenario, instance, members
):
    a, b = await pair(scenario, None, instance)
    joining = await begun(a.join())
    assert await b.stay(8) is Code.REBALANCE_IN_PROGRESS
    assert not joining.done()
    assert len((await joining).members) == members


@pytest.mark.more
@scenario_test()
async def test_leader_that_never_assigns_is_dropped(scenario):
    a, b = await pair(scenario)
    await asyncio.gather(await begun(a.join()), b.join())
    syncing = await begun(b.sync())
    assert await a.stay(10) is Code.UNKNOWN_MEMBER_ID
    assert await syncing is Code.REBALANCE_IN_PROGRESS
    assert (await b.join()).leader == b.id


@pytest.mark.more
@pytest.mark.parametrize("version", [5, 9])
@scenario_test()
async def test_static_leader_restarts_unnoticed_and_fences_its_last_process(scenario, version):
    old, b = await pair(scenario, "A", "B")
    new = Program(scenario, "A")
    reply = await new.join(version)
    assert reply.skip_assignment == (reply.leader == new.id) == (version == 9)
    assert [await new.sync(), await b.heartbeat()] == [b"A", Code.NONE]
    assert await old.heartbeat() is (await old.join()).error_code is Code.FENCED_INSTANCE_ID
    assert await Program(scenario, "A").leave() is Code.NONE
    assert await b.heartbeat() is Code.REBALANCE_IN_PROGRESS


@scenario_test()
async def test_join_needs_a_common_protocol_and_room_in_the_group(scenario, monkeypatch):
    a = Program(scenario, protocols=("new", "old"), kind="connect")
    assert (await a.join(0)).protocol_name == "new"
    for odd in (Program(scenario, kind="connect"), Program(scenario, protocols=("old",))):
        assert (await odd.join()).error_code is Code.INCONSISTENT_GROUP_PROTOCOL
    assert await Program(scenario, id_="x").enter() is Code.GROUP_ID_NOT_FOUND
    b, c = (Program(scenario, protocols=("old",), kind="connect") for _ in range(2))
    assert (await b.join(session_ms=5999)).error_code is Code.INVALID_SESSION_TIMEOUT
    monkeypatch.setattr(base, "MEMBERS_MAX", 2)
    reply = await asyncio.gather(await begun(b.join()), a.join())
    assert [each.protocol_name for each in reply] == ["old", "old"]
    assert (await c.join()).error_code is Code.GROUP_MAX_SIZE_REACHED


@scenario_test(settings=BrokerSettings(part_bytes=2000))
async def test_metadata_larger_than_an_entry_is_kept(scenario):
    large = bytes(5000)
    assert (await Program(scenario).join(metadata=large)).members[0].metadata == large


# Changes of coordinator.


@pytest.mark.more
@scenario_test(gateways=2)
async def test_new_coordinator_continues_without_a_rebalance(scenario):
    await scenario.create("t")
    a, b = await pair(scenario)
    assert await a.commit(7) is Code.NONE
    await fail_over(scenario)
    assert [await a.heartbeat(), await b.sync()] == [Code.NONE, b"B"]
    assert await offsets(scenario) == {"t": [7]}


@pytest.mark.more
@scenario_test(gateways=2)
async def test_new_coordinator_expires_sessions_without_a_request(scenario):
    await pair(scenario)
    await fail_over(scenario, "stop")
    await asyncio.sleep(7)
    assert await listed(scenario) == [("classic", "Empty")]


@pytest.mark.more
@scenario_test(gateways=2)
async def test_rebalance_continues_at_the_next_coordinator(scenario):
    a, b = await pair(scenario)
    joining = await begun(a.join())
    await fail_over(scenario, "stop")
    assert (await joining).error_code is Code.NOT_COORDINATOR
    assert await b.heartbeat() is Code.REBALANCE_IN_PROGRESS
    await asyncio.gather(a.join(), b.join())
    assert a.epoch == b.epoch == 3


@pytest.mark.more
@scenario_test(gateways=2)
async def test_commit_at_a_coordinator_that_was_frozen_does_not_count(scenario):
    await scenario.create("t")
    old, late = await scenario.coordinator("g"), Program(scenario)
    late.line = old.connect()
    await fail_over(scenario, "pause")
    committing = await begun(late.commit(1))
    assert await Program(scenario).commit(2) is Code.NONE
    old.resume()
    assert await committing is Code.NOT_COORDINATOR
    await scenario.settled()
    assert await offsets(scenario) == {"t": [2]}


@pytest.mark.more
@scenario_test()
async def test_isolated_coordinator_redirects_members_and_drops_none(scenario):
    a, _ = await pair(scenario)
    (host,) = scenario.gateways
    a.line = host.connect()
    scenario.network.isolate(host.address)
    assert await a.stay(8) is Code.NOT_COORDINATOR
    reply = await scenario.ask(m.FindCoordinatorRequest(coordinator_keys=["g"]))
    assert reply.coordinators[0].error_code is Code.COORDINATOR_NOT_AVAILABLE
    scenario.network.rejoin(host.address)
    assert await a.stay(3) is Code.NONE


@pytest.mark.more
@scenario_test(gateways=2)
async def test_offset_fetch_never_gets_an_error_after_which_librdkafka_hangs(scenario):
    await scenario.create("t")
    assert await Program(scenario).commit(7) is Code.NONE
    request = m.OffsetFetchRequest(groups=[m.OffsetFetchRequest.Group("g", topics=None)])
    for host in scenario.gateways:
        line = host.connect()
        (group,) = (await line.ask(request)).groups
        assert group.topics[0].partitions[0].committed_offset == 7
    scenario.network.isolate(host.address)
    (group,) = (await line.ask(request)).groups
    assert group.error_code is Code.COORDINATOR_LOAD_IN_PROGRESS
    await asyncio.sleep(0.1)
    assert line.is_closing()


@scenario_test()
async def test_failed_command_rolls_back_later_decisions(scenario):
    a, b = await pair(scenario)
    broker = scenario.gateways[0].gateway.broker

    async def fail(note, slot):
        del broker.write
        await asyncio.sleep(0.6)
        raise UnavailableError("no leader")

    broker.write = fail
    first, second = await begun(a.join()), await begun(b.join())
    assert (await first).error_code is (await second).error_code is Code.NOT_COORDINATOR
    assert (await b.join()).generation_id == 2
    assert await b.sync() == b"B"


@pytest.mark.more
@scenario_test()
async def test_sessions_do_not_end_while_members_wait_for_the_log(scenario):
    await scenario.create("t")
    a, b = await pair(scenario)
    broker = scenario.gateways[0].gateway.broker

    async def stall(note, slot):
        del broker.write
        await asyncio.sleep(8)
        await broker.write(note, slot)

    broker.write = stall
    assert await asyncio.gather(await begun(a.commit(1)), b.commit(2)) == [Code.NONE] * 2
    assert await a.stay(1) is await b.heartbeat() is Code.NONE
    assert await offsets(scenario) == {"t": [2]}


# Commits and admin.


@scenario_test()
async def test_commit_counts_only_from_a_member_of_this_generation(scenario):
    await scenario.create("t")
    a, b = await pair(scenario)
    assert await Program(scenario).commit(1) is Code.UNKNOWN_MEMBER_ID
    joining = await begun(a.join())
    assert await b.commit(2) is Code.NONE
    await asyncio.gather(joining, b.join())
    assert await b.commit(3) is Code.REBALANCE_IN_PROGRESS
    await a.sync()
    b.epoch -= 1
    assert await b.commit(4) is Code.ILLEGAL_GENERATION
    assert await a.commit(5, metadata="x" * 4097) is Code.OFFSET_METADATA_TOO_LARGE
    assert await a.commit(6, "u") is await a.commit(6, "t", 1) is Code.UNKNOWN_TOPIC_OR_PARTITION
    assert await offsets(scenario) == {"t": [2]}


@scenario_test()
async def test_recreated_topic_has_no_commits(scenario):
    await scenario.create("t", 2)
    await Program(scenario).commit(5, metadata="é", version=2)
    request = m.OffsetFetchRequest(group_id="g", topics=[m.OffsetFetchRequest.Topic("t", [0, 1])])
    reply = (await scenario.ask(request)).groups[0].topics[0].partitions
    assert [(each.committed_offset, each.metadata) for each in reply] == [(5, "é"), (-1, "")]
    await scenario.ask(m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic(name="t")]))
    await scenario.create("t", 2)
    assert await offsets(scenario) == {}


@scenario_test()
async def test_only_what_no_member_uses_can_be_deleted(scenario):
    a, b = await pair(scenario)
    for name in "tu":
        await scenario.create(name)
        await a.commit(1, name)
    kind = m.OffsetDeleteRequest
    reply = await a.ask(kind("g", [kind.Topic(name, [kind.Partition(0)]) for name in "tuv"]))
    codes = [Code.GROUP_SUBSCRIBED_TO_TOPIC, Code.NONE, Code.UNKNOWN_TOPIC_OR_PARTITION]
    assert [each.partitions[0].error_code for each in reply.topics] == codes
    assert await offsets(scenario) == {"t": [1]}
    for leaving, code in ((a, Code.NON_EMPTY_GROUP), (b, Code.NONE), (b, Code.GROUP_ID_NOT_FOUND)):
        await leaving.leave()
        assert (await a.ask(m.DeleteGroupsRequest(["g"]))).results[0].error_code is code
    assert (await offsets(scenario), await listed(scenario)) == ({}, [])
    for version, code in ((5, Code.NONE), (6, Code.GROUP_ID_NOT_FOUND)):
        (group,) = (await a.ask(m.DescribeGroupsRequest(["g"]), version)).groups
        assert (group.error_code, group.group_state) == (code, "Dead")


@pytest.fixture
def _fast_sweeps(monkeypatch):
    monkeypatch.setattr(group_admin, "SWEEP_INTERVAL_S", 1)


@pytest.mark.usefixtures("_fast_sweeps")
@scenario_test()
async def test_group_has_lag_and_is_forgotten_once_its_place_is_gone(scenario):
    await scenario.create("t")
    batch = m.ProduceRequest.Partition(0, make_batch([(None, b"x", (), 0)] * 5))
    await scenario.ask(m.ProduceRequest(acks=-1, topic_data=[m.ProduceRequest.Topic("t", [batch])]))
    await Program(scenario).commit(2)
    kind = m.DeleteRecordsRequest
    for start, lags in ((2, [{("t", 0): 3}]), (3, [])):
        await scenario.ask(kind([kind.Topic("t", [kind.Partition(0, start)])]))
        await asyncio.sleep(3)
        assert [
            each.lag for each in group_statuses(scenario.gateways[0].gateway.broker.state)
        ] == lags


# group.protocol=consumer. tests/exhaustive covers all orders of events.


@pytest.mark.more
@scenario_test(gateways=2)
async def test_partition_moves_once_it_is_released_also_across_coordinators(scenario):
    t = await scenario.create("t", 2)
    a, b = Program(scenario, id_="a"), Program(scenario, id_="b")
    assert [await a.enter(), await b.enter(), await a.beat()] == [{t: [0, 1]}, {}, {t: [0]}]
    await fail_over(scenario, "stop")
    assert await b.beat() is None
    assert await listed(scenario) == [("consumer", "Reconciling")]
    assert await a.commit(9, partition=1) is Code.NONE
    assert [await a.beat({t: [0]}), await b.beat()] == [None, {t: [1]}]
    (group,) = (await a.ask(m.ConsumerGroupDescribeRequest(["g"]))).groups
    assert (group.group_state, group.group_epoch, group.assignor_name) == ("Stable", 2, "uniform")
    assert [e.assignment.topic_partitions[0].partitions for e in group.members] == [[0], [1]]
    a.epoch = 1
    assert await a.commit(3, partition=1) is Code.STALE_MEMBER_EPOCH
    assert await a.beat({t: [0, 1]}) is Code.FENCED_MEMBER_EPOCH


@scenario_test()
async def test_member_that_does_not_release_in_time_is_dropped(scenario):
    t = await scenario.create("t", 2)
    a, b = Program(scenario, id_="a"), Program(scenario, id_="b")
    await a.enter()
    await b.enter()
    for _ in range(2):
        await a.beat({t: [0, 1]})
        await asyncio.sleep(2)
    assert [await a.beat(), await b.beat()] == [Code.UNKNOWN_MEMBER_ID, {t: [0, 1]}]


@pytest.mark.more
@scenario_test()
async def test_static_member_keeps_its_partitions_for_the_session_that_is_set(scenario):
    t = await scenario.create("t")
    assert (
        await configure(scenario, "consumer.session.timeout.ms", "1800001") is Code.INVALID_CONFIG
    )
    assert await configure(scenario, "consumer.session.timeout.ms", "6000") is Code.NONE
    old, new, b = (
        Program(scenario, "A", id_="1"),
        Program(scenario, "A", id_="2"),
        Program(scenario, id_="b"),
    )
    assert [await old.enter(), await new.enter()] == [{t: [0]}, Code.UNRELEASED_INSTANCE_ID]
    old.epoch = -2
    await old.beat()
    assert [await b.enter(), await new.enter()] == [{}, {t: [0]}]
    for expected in (None, {t: [0]}):
        await asyncio.sleep(4)
        assert await b.beat() == expected
    describe = m.DescribeConfigsRequest([m.DescribeConfigsRequest.Resource(32, "g")])
    for value in ("6000", "45000"):
        assert (await scenario.ask(describe)).results[0].configs[0].value == value
        await configure(scenario, "consumer.session.timeout.ms", None)


@pytest.mark.more
@scenario_test()
async def test_regex_follows_the_topics_that_match_it_whole(scenario):
    first, a = await scenario.create("t1"), Program(scenario, id_="a")
    await scenario.create("t1x")
    assert [await a.enter(subscribed_topic_regex=r"t\d"), await a.beat()] == [{}, {first: [0]}]
    second = await scenario.create("t2")
    assert await a.beat() == {first: [0], second: [0]}
    await scenario.ask(m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic(name="t1")]))
    assert await a.beat() == {second: [0]}
    assert await a.beat({second: [0]}, subscribed_topic_regex="") == {}


@scenario_test()
async def test_new_subscription_is_answered_only_after_a_burst_of_calls_would_be_over(scenario):
    await scenario.create("t")
    a = Program(scenario, id_="a")
    await a.enter()
    began = scenario.loop.now
    assert await a.beat(subscribed_topic_names=["u"]) == {}
    assert 0.1 < scenario.loop.now - began < 0.2


@scenario_test()
async def test_refused_heartbeat_makes_no_group(scenario):
    a = Program(scenario, id_="a")
    assert await a.enter(subscribed_topic_regex="(") is Code.INVALID_REGULAR_EXPRESSION
    assert await a.enter(server_assignor="sticky") is Code.UNSUPPORTED_ASSIGNOR
    assert await a.enter(subscribed_topic_names=None) is Code.INVALID_REQUEST
    a.epoch = 4
    assert await a.beat() is Code.UNKNOWN_MEMBER_ID
    assert await listed(scenario) == []


@scenario_test()
async def test_running_group_moves_to_the_new_protocol_and_back(scenario):
    t = await scenario.create("t", 2)
    old, new = Program(scenario), Program(scenario, id_="new")
    await old.join()
    await old.sync({old.id: write_assignment({"t": [0, 1]})})
    assert await new.enter() == {}
    assert [await old.heartbeat(), await old.commit(4)] == [Code.REBALANCE_IN_PROGRESS, Code.NONE]
    assert (await old.join()).leader == ""
    assert read_assignment(await old.sync()) == ({"t": [0]}, b"")
    assert await new.beat() == {t: [1]}
    new.epoch = -1
    await new.beat()
    while await old.heartbeat():
        await old.join()
        await old.sync()
    assert (await listed(scenario), await offsets(scenario)) == (
        [("classic", "Stable")],
        {"t": [4]},
    )


@scenario_test()
async def test_unchanged_commit_writes_nothing_but_follows_an_unapplied_one(scenario):
    await scenario.create("t")
    a, b, log = Program(scenario), Program(scenario), await scenario.log()
    await a.commit(5)
    tail = await log.tail()
    assert (await a.commit(5), await log.tail()) == (Code.NONE, tail)
    assert not any(await asyncio.gather(a.commit(6), b.commit(5)))
    assert await offsets(scenario) == {"t": [5]}
    tail = await log.tail()
    assert (await a.commit(5, metadata="new"), await log.tail()) == (Code.NONE, tail + 1)


@scenario_test(2)
async def test_commit_that_equals_only_a_stale_offset_is_not_acknowledged(scenario):
    await scenario.create("t")
    a, old = Program(scenario), await scenario.coordinator("g")
    await a.commit(5)
    scenario.network.block([scenario.units[0].address], [old.address])
    broker = next(each for each in scenario.gateways if each is not old).gateway.broker
    await broker.catch_up()
    commit = CommittedOffset(broker.state.topic("t").generation, 0, 6)
    await broker.write(UpdateGroup("g", (OffsetsCommitted((commit,)),)))
    committing = await begun(a.commit(5))
    scenario.network.heal()
    assert await committing is Code.COORDINATOR_LOAD_IN_PROGRESS
    assert (await a.commit(5), await offsets(scenario)) == (Code.NONE, {"t": [5]})


@pytest.mark.more
@scenario_test()
async def test_requests_of_lost_connections_do_not_accumulate_in_an_outage(scenario):
    await scenario.create("t")
    (a, _), host = await pair(scenario), scenario.gateways[0]
    group = host.gateway._routes[m.JoinGroupRequest][0].__self__._open["g"]
    scenario.network.block([host.address], [scenario.units[0].address])
    for offset in range(6):
        a.line = host.connect()
        waiting = await begun(a.heartbeat() if offset % 2 else a.commit(offset))
        a.line.close()
        with pytest.raises(ConnectionResetError):
            await waiting
    await asyncio.sleep(0.1)
    assert (group.requests, group.busy) == (0, True)
    scenario.network.heal()
    a.line = None
    assert (await a.heartbeat(), await offsets(scenario)) == (Code.NONE, {"t": [4]})


@pytest.mark.more
@scenario_test(2, settings=BrokerSettings(offsets_retention_s=20))
async def test_unused_group_expires_on_time_despite_a_failover(scenario):
    await scenario.create("t")
    await Program(scenario).commit(5)
    await asyncio.sleep(15)
    await fail_over(scenario, "stop")
    assert await offsets(scenario) == {"t": [5]}
    await asyncio.sleep(11)
    assert await offsets(scenario) == {}
    assert not scenario.awake()[0].gateway.broker.state.groups.configs


@pytest.mark.more
@pytest.mark.parametrize(
    "use", ["same commit", "transaction", "member", "commit of an old gateway"]
)
@scenario_test(settings=BrokerSettings(offsets_retention_s=10))
async def test_use_of_a_group_restarts_its_expiry(scenario, use):
    await scenario.create("t")
    a, broker = Program(scenario), scenario.gateways[0].gateway.broker
    await a.commit(5)
    await asyncio.sleep(8)
    if use == "same commit":
        await a.commit(5)
    elif use == "transaction":
        given, kind = (
            await scenario.ask(m.InitProducerIdRequest("x", 60_000)),
            m.TxnOffsetCommitRequest,
        )
        by, topics = (
            (given.producer_id, given.producer_epoch),
            [kind.Topic("t", [kind.Partition(0, 5)])],
        )
        before = repr(broker.state.groups.named["g"].commits)
        await scenario.ask(kind("x", "g", *by, topics=topics))
        assert not (await scenario.ask(m.EndTxnRequest("x", *by, True))).error_code
        assert repr(broker.state.groups.named["g"].commits) == before
    elif use == "member":
        await a.join()
        await a.sync()
        await a.stay(15)
        await a.leave()
    else:
        commit = CommittedOffset(broker.state.topic("t").generation, 0, 6)
        await broker.write(UpdateGroup("g", (OffsetsCommitted((commit,)),)))
    await asyncio.sleep(9.5)
    assert await offsets(scenario)
    await asyncio.sleep(5)
    assert not await offsets(scenario)


@pytest.mark.more
@scenario_test()
async def test_session_does_not_expire_while_an_unchanged_commit_waits_for_the_log(scenario):
    await scenario.create("t")
    (a, _), stream = await pair(scenario), (await scenario.log()).stream("t")
    await a.commit(5)
    scenario.network.block([scenario.units[0].address], [scenario.gateways[0].address])
    await stream.append(b"x")
    committing = await begun(a.commit(5))
    await asyncio.sleep(7)
    scenario.network.heal()
    assert (await committing, await a.heartbeat()) == (Code.NONE, Code.NONE)
