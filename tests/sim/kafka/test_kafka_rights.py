"""A tenant neither sees nor changes the resources of others, in any request and version."""

import asyncio
import copy

import pytest
from msgspec import structs

from corfu.cluster.rights import Operation as Op
from corfu.cluster.rights import Rule, RuleSet
from corfu.gateway.core.access import CONFIRMED_FOR_S, POLL_EVERY_S
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.authorization import DENIED
from corfu.gateway.kafka.broker.monitor import GatewaySnapshot, take_snapshot
from corfu.gateway.kafka.broker.usage_report import REPORT_EVERY_S
from corfu.gateway.kafka.rebalance.classic_encoding import read_assignment
from corfu.gateway.kafka.required_rights import REQUIRED_RIGHTS
from corfu.gateway.kafka.state.errors import Code
from corfu.keys import Role
from corfu.sequencer.state.mixed_writers import with_plain_writers
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from tests.kafka import tenant_requests as r
from tests.kafka.tenant_requests import CLUSTER, DENIALS, TOPIC, codes
from tests.sim.cluster import keyed_test
from tests.sim.kafka_logins import is_served
from tests.sim.tenants import Site, own

LOGIN_REQUESTS = {m.SaslHandshakeRequest, m.SaslAuthenticateRequest}
TOPIC_DENIED = {Code.TOPIC_AUTHORIZATION_FAILED}


def contents(state):
    fields = state.topics, state.groups, state.transactions, state.broker_configs
    return copy.deepcopy(fields)


@pytest.mark.more
@keyed_test(replicas=1)
async def test_every_request_declares_its_rights_and_any_other_is_denied(world):
    site = await Site.start(world)
    offered = set(site.host.gateway.connections.offered.values())
    assert offered == set(REQUIRED_RIGHTS) == set(m.RESPONSES)
    assert offered == {each.kind for each in r.SAMPLES} | LOGIN_REQUESTS
    unrestricted = {kind for kind, checks in REQUIRED_RIGHTS.items() if not checks}
    assert unrestricted == {m.ApiVersionsRequest, m.DescribeClusterRequest, *LOGIN_REQUESTS}
    for kind in offered - unrestricted:
        sampled = {v for each in r.SAMPLES if each.kind is kind for v in each.versions}
        assert sampled == set(range(kind.versions[0], kind.versions[1] + 1)), kind

    shop = await site.add_key("shop", own("shop."))
    with pytest.MonkeyPatch.context() as patch:
        patch.delitem(REQUIRED_RIGHTS, m.CreateTopicsRequest)
        assert codes(await shop.ask(r.create("shop.t"))) == {Code.CLUSTER_AUTHORIZATION_FAILED}
    assert not site.state.topics


@pytest.mark.more
@keyed_test(replicas=1)
async def test_no_request_or_version_reveals_or_changes_the_resources_of_another(world):
    site = await Site.start(world)
    shop = await site.add_key("shop", own("shop."))
    bank = await r.populate(site.admin, "bank")
    missing = r.Names("none.topic", "none.group", "none.txn", producer=bank.producer + 1)
    before, rights = contents(site.state), await site.tenants.rights(world.within())
    for sample in r.SAMPLES:
        for version in sample.versions:
            request = sample.build(bank)
            response = await shop.ask(request, version)
            where = sample.title, version, response
            assert bool(codes(response)) == bool(sample.needs), where
            assert codes(response) <= {DENIED[kind] for kind in sample.needs}, where
            assert "secret" not in repr(response), where
            assert "bank" in repr(request) or "bank" not in repr(response), where
            if sample.needs and sample.variant != "by id":
                other = await shop.ask(sample.build(missing), version)
                assert repr(other).replace("none.", "bank.") == repr(response), where
    assert contents(site.state) == before
    assert await site.tenants.rights(world.within()) == rights


@pytest.mark.more
@keyed_test(replicas=1)
async def test_each_request_needs_exactly_the_operation_that_kafka_requires(world):
    site = await Site.start(world)
    tenant, rules = await site.add_key("probe", r.PROBE_RULES), RuleSet(r.PROBE_RULES)
    async for sample, version, kind, op, found in r.probe(site.admin, tenant):
        is_allowed = kind not in sample.needs or rules.allows(sample.needs[kind], kind, f"{op}.")
        expected = set() if is_allowed else {DENIED[kind]}
        assert found & DENIALS == expected, (sample.title, version, kind, op, found)


@pytest.mark.more
@keyed_test(replicas=1)
async def test_request_with_own_and_foreign_items_serves_only_the_own(world):
    site = await Site.start(world)
    shop = await site.add_key("shop", own("shop."))
    mine, bank = await r.populate(shop, "shop"), await r.populate(site.admin, "bank")
    denied, served = (await shop.ask(r.fetch(bank.topic, mine.topic))).responses
    assert (served.topic, bool(served.partitions[0].records)) == (mine.topic, True)
    assert (codes(denied), denied.partitions[0].records) == (TOPIC_DENIED, [])

    both = r.produce(bank.topic)
    both.topic_data += r.produce(mine.topic).topic_data
    assert [codes(each) for each in (await shop.ask(both)).responses] == [TOPIC_DENIED, set()]
    await shop.ask(r.create("shop.second"))
    adding = r.add_partitions(mine._replace(topic="shop.second"))
    adding.v3_and_below_topics += r.add_partitions(bank).v3_and_below_topics
    assert codes(await shop.ask(adding)) == {Code.OPERATION_NOT_ATTEMPTED, *TOPIC_DENIED}
    assert list(site.state.transactions.open[mine.transaction].topics) == [mine.topic]

    # An admin puts a foreign topic into the tenant's own group and transaction.
    mixed = mine._replace(topic=bank.topic)
    await r.succeed(site.admin, r.commit(mixed))
    await r.succeed(await site.log_in("admin"), r.add_partitions(mixed))
    for listing in (
        m.MetadataRequest(),
        m.ListGroupsRequest(),
        m.ListTransactionsRequest(),
        m.DescribeTransactionsRequest([mine.transaction]),
        r.offset_fetch(mine, is_named=False),
    ):
        shown, whole = repr(await shop.ask(listing)), repr(await site.admin.ask(listing))
        assert ("shop." in shown, "bank." in shown, "bank." in whole) == (True, False, True)
    (group,) = (await shop.ask(r.offset_fetch(mixed))).groups
    assert (codes(group), group.topics[0].partitions[0].committed_offset) == (TOPIC_DENIED, -1)
    await r.succeed(site.admin, r.heartbeat(mine.group, names=[bank.topic]))
    described = await shop.ask(m.ConsumerGroupDescribeRequest([mine.group]))
    assert (codes(described), described.groups[0].members) == (TOPIC_DENIED, [])


@pytest.mark.more
@keyed_test(replicas=1)
async def test_topic_ids_and_auto_creation_need_the_rights_to_the_name(world):
    site = await Site.start(world)
    shop = await site.add_key("shop", [*own("shop."), Rule(TOPIC, "prices", True, Op.READ)])
    bank = await r.populate(site.admin, "bank")
    for disguise in (None, "shop.t"):
        (topic,) = (await shop.ask(r.metadata(disguise, bank.topic_id))).topics
        assert (codes(topic), topic.name, topic.partitions) == (TOPIC_DENIED, None, [])
    deletion = m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic(None, bank.topic_id)])
    (result,) = (await shop.ask(deletion)).responses
    assert (codes(result), result.name) == (TOPIC_DENIED, None)
    for name, expected in (("bank.new", TOPIC_DENIED), ("prices", TOPIC_DENIED), ("shop.t", set())):
        assert codes(await shop.ask(r.metadata(name, creates=True))) == expected
    assert set(site.state.names) == {bank.topic, "shop.t"}

    await site.admin.ask(r.create("prices"))
    (topic,) = (await shop.ask(r.metadata("prices"))).topics
    assert topic.topic_authorized_operations == 1 << Op.READ | 1 << Op.DESCRIBE


@pytest.mark.more
@keyed_test(replicas=1)
async def test_coordinator_assigns_a_tenant_only_the_topics_that_it_may_describe(world):
    async def assigned(line, member, epoch=0):
        reply = await line.ask(r.heartbeat("shop.g", member, epoch, regex=".*"))
        assert not reply.error_code, reply
        ids = (each.topic_id for each in reply.assignment.topic_partitions)
        return {site.state.topic_by_id(each).name for each in ids}, reply.member_epoch

    site, prices = await Site.start(world), Rule(TOPIC, "prices", False, Op.READ)
    shop = await site.add_key("shop", own("shop."))
    for name in ("shop.t", "bank.t", "prices"):
        await site.admin.ask(r.create(name))
    names, epoch = await assigned(shop, "a")
    assert names == {"shop.t"}
    await site.change("shop", [prices])
    names, epoch = await assigned(shop, "a", epoch)
    assert names == {"shop.t", "prices"}
    await site.change("shop", remove=[prices])
    assert (await assigned(shop, "a", epoch))[0] == {"shop.t"}

    # A member of the classic protocol names its topics in an encoded subscription.
    subscription = b"\0\0\0\0\0\1\0\6bank.t\0\0\0\0"
    protocols = [m.JoinGroupRequest.Protocol("range", subscription)]
    joined = await shop.ask(
        m.JoinGroupRequest("shop.g", 6000, 6000, "", None, "consumer", protocols), 3
    )
    synced = await r.succeed(
        shop, m.SyncGroupRequest("shop.g", joined.generation_id, joined.member_id)
    )
    assert read_assignment(synced.assignment)[0] == {}


@pytest.mark.more
@keyed_test(replicas=1)
async def test_new_coordinator_adds_no_topic_to_a_member_whose_rights_it_does_not_know(world):
    site = await Site.start(world)
    shop = await site.add_key("shop", own("shop."))
    for name in ("shop.t", "bank.t"):
        await site.admin.ask(r.create(name, 2))
    await shop.ask(r.heartbeat("shop.g", "a", regex=".*"))
    epoch = (await shop.ask(r.heartbeat("shop.g", "b", regex=".*"))).member_epoch
    site.host.kill()
    site.host.start()
    await asyncio.sleep(8)
    reply = await (await site.log_in("shop")).ask(r.heartbeat("shop.g", "b", epoch, regex=".*"))
    members = site.state.groups.roster("shop.g").members.values()
    assert (reply.error_code, reply.member_epoch) == (Code.NONE, epoch)
    assert [list(each.target) for each in members] == [[site.state.topic("shop.t").id]] * 2


@pytest.mark.more
@keyed_test(replicas=1)
async def test_batch_with_a_foreign_producer_id_does_not_join_that_transaction(world):
    site = await Site.start(world)
    shop = await site.add_key("shop", own("shop."))
    mine, bank = await r.populate(shop, "shop"), await r.populate(site.admin, "bank")
    before = contents(site.state)
    for producer in (bank.producer, bank.producer + 1):
        forged = r.produce_in_transaction(mine._replace(producer=producer))
        assert codes(await shop.ask(forged)) == {Code.INVALID_PRODUCER_ID_MAPPING}
    assert contents(site.state) == before
    assert not codes(await shop.ask(r.produce_in_transaction(mine)))


@pytest.mark.more
@keyed_test(replicas=1)
async def test_removed_right_ends_a_waiting_fetch_and_an_idle_partitions_response(world):
    site, read = await Site.start(world), Rule(TOPIC, "prices", False, Op.READ)
    shop = await site.add_key("shop", [read, *own("shop.")])
    assert codes(await (await site.add_key("new")).ask(m.InitProducerIdRequest())) == {
        DENIED[CLUSTER]
    }
    names = ["prices", *(f"shop.{n}" for n in range(16))]
    await asyncio.gather(*(site.admin.ask(r.create(name)) for name in names))
    for _ in range(2):
        assert not codes(await shop.ask(r.fetch(*names)))
    waiting = shop.ask(r.fetch(*names, max_wait_ms=60_000, min_bytes=1))
    await site.change("shop", remove=[read])
    await site.admin.ask(r.produce("prices", b"secret"))
    for response in (await waiting, await shop.ask(r.fetch(*names))):
        assert sorted(each.topic for each in response.responses) == sorted(names)
        (prices,) = (each for each in response.responses if each.topic == "prices")
        assert (codes(prices), prices.partitions[0].records) == (TOPIC_DENIED, [])


@pytest.mark.more
@keyed_test(replicas=1)
async def test_removed_right_applies_to_a_partition_that_a_waiting_fetch_has_checked(world):
    site, read = await Site.start(world), Rule(TOPIC, "prices", False, Op.READ)
    shop = await site.add_key("shop", [read])
    await site.admin.ask(r.create("prices"))
    waiting = shop.ask(r.fetch("prices", max_wait_ms=60_000, min_bytes=1))
    await site.change("shop", remove=[read])
    await site.admin.ask(r.produce("prices", b"secret"))
    (prices,) = (await waiting).responses
    assert (codes(prices), prices.partitions[0].records) == (TOPIC_DENIED, [])


@pytest.mark.more
@keyed_test(replicas=1)
async def test_fetch_session_follows_the_rights_to_a_topic_that_requests_omit(world):
    site, read = await Site.start(world), Rule(TOPIC, "prices", False, Op.READ)
    shop = await site.add_key("shop", [read])
    (topic,) = (await site.admin.ask(r.create("prices"))).topics
    id_ = (await shop.ask(r.fetch(topic.topic_id, session_epoch=0))).session_id
    waiting = shop.ask(r.fetch(session_id=id_, session_epoch=1, max_wait_ms=60_000, min_bytes=1))
    await site.change("shop", remove=[read])
    await site.admin.ask(r.produce("prices", b"secret"))
    for response in (await waiting, await shop.ask(r.fetch(session_id=id_, session_epoch=2))):
        assert (codes(response), response.responses[0].partitions[0].records) == (TOPIC_DENIED, [])
    await site.change("shop", add=[read])
    response = await shop.ask(r.fetch(session_id=id_, session_epoch=3))
    assert response.responses[0].partitions[0].records


@pytest.mark.more
@keyed_test(replicas=1)
async def test_anonymous_clients_are_refused_exactly_while_tenants_exist(world):
    site = await Site.start(world)
    early = site.host.connect()
    assert await is_served(early)
    shop = await site.add_key("shop")
    await asyncio.sleep(POLL_EVERY_S + 0.1)
    assert early.is_closing()
    second = await site.add_gateway("second")
    assert not await is_served(site.host.connect())
    assert not await is_served(second.connect())
    await world.order("revoke", "shop")
    await asyncio.sleep(POLL_EVERY_S + 0.1)
    assert shop.is_closing()
    assert await is_served(site.host.connect())


@pytest.mark.more
@keyed_test(replicas=1)
async def test_only_tenants_are_disconnected_when_the_leader_does_not_answer(world):
    site, replica = await Site.start(world), world.leader
    shop = await site.add_key("shop", own("shop."))
    await asyncio.sleep(3 * CONFIRMED_FOR_S)
    replica.kill()
    await asyncio.sleep(CONFIRMED_FOR_S - POLL_EVERY_S - 0.1)
    assert not shop.is_closing()
    await asyncio.sleep(POLL_EVERY_S + 0.2)
    assert (shop.is_closing(), site.admin.is_closing()) == (True, False)
    replica.start()
    await asyncio.sleep(5)
    await r.succeed(await site.log_in("shop"), r.create("shop.t"))


@pytest.mark.more
@keyed_test(replicas=1)
async def test_denials_are_all_counted_and_logged_at_a_bounded_rate(world):
    site, lines = await Site.start(world), []
    shop = await site.add_key("shop", own("shop."))
    reader = await site.add_key("reader", role=Role.READER)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            "corfu.gateway.core.access.LOG.warning", lambda text, *a: lines.append(text % a)
        )
        for _ in range(20):
            await shop.ask(r.produce("bank\n"))
        await reader.ask(r.create("t"))
        await asyncio.sleep(1)
        await shop.ask(m.HeartbeatRequest("bank"))
    assert lines == [
        "key shop was denied write on topic 'bank\\n'",
        "key reader was denied CreateTopicsRequest, which needs the role writer",
        "key shop was denied read on group 'bank' (19 earlier denials were not logged)",
    ]
    await shop.ask(r.create("shop.t"))
    await shop.ask(r.produce("shop.t", bytes(5000)))
    (fetched,) = (await shop.ask(r.fetch("shop.t"))).responses[0].partitions[0].records
    await asyncio.sleep(REPORT_EVERY_S + 1)
    (shown,) = take_snapshot(site.state, (), 1, GatewaySnapshot()).as_json()["keys"]
    assert shown == {"name": "shop", **structs.asdict(site.state.usage["shop"])}
    assert (shown["denials"], shown["fetched_bytes"]) == (21, len(fetched))
    assert 5000 < shown["produced_bytes"] < 9000


@pytest.mark.more
@keyed_test(replicas=1)
async def test_tenant_writes_only_the_guarded_streams_that_its_rules_allow(world):
    site = await Site.start(world)
    world.clients_key = world.first
    log = await world.log()
    for name in ("shop.s", "bank.s", "readable"):
        await guarded_stream(log, name)
    for name in ("shop.t", "bank.t"):
        await log.table(name).create()
    await site.admin.ask(m.MetadataRequest(None))
    shop = await site.add_key("shop", [*own("shop."), Rule(TOPIC, "readable", False, Op.READ)])
    for name in ("bank.s", "bank.t", "readable"):
        assert codes(await shop.ask(r.produce(name))) == TOPIC_DENIED
    assert not list(with_plain_writers(world.leader.process.core.directory))
    assert codes(await shop.ask(r.produce("shop.t"))) == {Code.POLICY_VIOLATION}
    assert not codes(await shop.ask(r.produce("shop.s")))
    assert not codes(await site.admin.ask(r.produce("bank.s")))
    await site.change("shop", remove=own("shop."))
    for name in ("bank.s", "shop.s"):
        assert codes(await shop.ask(r.produce(name))) == TOPIC_DENIED
        assert len([each async for each in log.stream(name).scan()]) == 1
