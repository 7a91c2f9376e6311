"""Quotas on rates and partitions, and Kafka's requests that manage rights and quotas."""

import asyncio
import os
import statistics

import pytest
from msgspec.structs import replace

from corfu.cluster.rights import CLUSTER_NAME, Quotas, Rule
from corfu.cluster.rights import Operation as Op
from corfu.formats.batches import Codec
from corfu.gateway.core.quotas import REQUEST_BYTES_MIN
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.usage_report import REPORT_EVERY_S
from corfu.gateway.kafka.state.errors import Code
from corfu.keys import Role
from tests.kafka import tenant_requests as r
from tests.kafka.tenant_requests import CLUSTER, GROUP, TOPIC, codes
from tests.sim import gateways
from tests.sim.cluster import keyed_test
from tests.sim.tenants import Site, own

pytestmark = pytest.mark.sized

RATE, SIZE = 20_000, 5000


async def with_topic(world, **quotas):
    site = await Site.start(world)
    shop = await site.add_key("shop", own("shop."), **quotas)
    await r.succeed(shop, r.create("shop.t"))
    return site, shop


async def repeat(lines, request, seconds):
    """Send a request in a loop on each connection. Return each one's responses."""

    async def loop(line, responses):
        while True:
            responses.append(await line.ask(request))

    responses = [[] for _ in lines]
    tasks = [asyncio.create_task(loop(*each)) for each in zip(lines, responses, strict=True)]
    await asyncio.sleep(seconds)
    for task in tasks:
        task.cancel()
    return responses


@pytest.mark.more
@keyed_test(replicas=1)
async def test_connections_of_a_key_share_its_produce_quota_in_turn(world):
    site, shop = await with_topic(world, produce=RATE)
    lines = [shop, await site.log_in("shop"), await site.log_in("shop")]
    responses = await repeat(lines, r.produce("shop.t", bytes(SIZE)), 15)
    assert SIZE * sum(map(len, responses)) == pytest.approx(16 * RATE, rel=0.05)
    assert max(map(len, responses)) - min(map(len, responses)) <= 2
    assert not codes(responses)
    delays_ms = [each.throttle_time_ms for each in responses[0]]
    assert statistics.median(delays_ms) == pytest.approx(1000 * SIZE / RATE, rel=0.1)
    assert site.state.usage["shop"].produce_throttled_ms > 9000
    assert (await site.admin.ask(r.produce("shop.t"))).throttle_time_ms == 0


@pytest.mark.more
@keyed_test(replicas=1)
async def test_fetch_quota_applies_to_any_key_and_limits_the_size_of_responses(world):
    site, shop = await with_topic(world)
    for _ in range(10):
        await shop.ask(r.produce("shop.t", bytes(SIZE)))
    lines = [
        await site.add_key("viewer", role=Role.READER, fetch=RATE),
        await site.log_in("viewer"),
    ]
    responses = [one for each in await repeat(lines, r.fetch("shop.t"), 30) for one in each]
    sizes = [len(each.responses[0].partitions[0].records[0]) for each in responses]
    assert sum(sizes) == pytest.approx(31 * RATE, rel=0.05)
    assert max(sizes) < 2 * SIZE
    assert responses[-1].throttle_time_ms > 100
    await asyncio.sleep(REPORT_EVERY_S)
    assert site.state.usage["viewer"].fetch_throttled_ms > 25_000


@keyed_test(replicas=1)
async def test_reconnecting_without_acks_gains_nothing_and_holds_no_shared_memory(world):
    site, shop = await with_topic(world, produce=RATE)
    partition = site.state.topic("shop.t").partitions[0]
    assert (await shop.ask(r.produce("shop.t", bytes(4 * RATE)))).throttle_time_ms > 2900
    large = shop.ask(r.produce("shop.t", bytes(200_000)))
    other = await site.log_in("shop")
    assert not codes(await other.ask(r.fetch("shop.t")))
    other.ask(r.produce("shop.t", acks=0))
    other.close()
    await asyncio.sleep(2)
    assert (partition.end, site.host.gateway.connections.reserved_bytes) == (1, 0)
    assert (await large).throttle_time_ms > 9000
    await site.change("shop", produce=None)
    await asyncio.sleep(0.6)
    assert partition.end == 3


@pytest.mark.more
@keyed_test(replicas=1)
async def test_lost_connections_that_wait_for_a_quota_are_bounded(world):
    site, shop = await with_topic(world, produce=RATE)
    lines = [await site.log_in("shop") for _ in range(5)]
    await shop.ask(r.produce("shop.t", bytes(2 * RATE)))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("corfu.gateway.kafka.connection._THROTTLED_MAX", 2)
        for line in lines:
            line.ask(r.produce("shop.t", acks=0))
            line.close()
        await asyncio.sleep(3)
    assert site.state.topic("shop.t").partitions[0].end == 1 + 2


@pytest.mark.more
@keyed_test(replicas=1)
async def test_small_requests_and_highly_compressed_batches_are_charged_for_their_work(world):
    site, shop = await with_topic(world, produce=RATE, fetch=5 * REQUEST_BYTES_MIN)
    for request, rate in ((r.fetch(), 5), (r.produce("other"), RATE / REQUEST_BYTES_MIN)):
        (responses,) = await repeat([await site.log_in("shop")], request, 2)
        assert len(responses) == pytest.approx(3 * rate, abs=2)
    await asyncio.sleep(2)
    bomb = r.produce("shop.t", bytes(3 * RATE), codec=Codec.GZIP)
    assert (await shop.ask(bomb)).throttle_time_ms == pytest.approx(2000, rel=0.05)
    await asyncio.sleep(4)
    plain = r.produce("shop.t", os.urandom(RATE // 2), codec=Codec.GZIP)
    assert (await shop.ask(plain)).throttle_time_ms == 0


@keyed_test(replicas=1)
async def test_partition_quota_counts_every_way_of_creating_but_no_deleted_topic(world):
    async def is_refused(request, line=None):
        found = codes(await (line or shop).ask(request))
        assert found <= {Code.POLICY_VIOLATION}
        return bool(found)

    def grow(name, count):
        return m.CreatePartitionsRequest([m.CreatePartitionsRequest.Topic(name, count)])

    site, shop = await with_topic(world, partitions=6)
    await site.admin.ask(r.create("bank.t", 10))
    other = await site.log_in("shop")
    racing = is_refused(r.create("shop.a", 3)), is_refused(r.create("shop.b", 3), other)
    assert await asyncio.gather(*racing) == [False, True]
    assert await is_refused(r.metadata("shop.auto", creates=True))
    assert await is_refused(r.create("shop.b", 3, validate_only=True))
    assert [await is_refused(grow("shop.t", count)) for count in (4, 3)] == [True, False]
    await r.succeed(shop, m.DeleteTopicsRequest(topic_names=["shop.a"]))
    (refused,) = (await shop.ask(r.create("shop.b", 4))).topics
    assert "shop would have 7 partitions" in refused.error_message
    assert not await is_refused(r.create("shop.a", 3))
    await site.change("shop", partitions=10)
    assert not await is_refused(r.metadata("shop.auto", creates=True))


async def listed(line, **fields):
    response = await r.succeed(line, m.DescribeAclsRequest(**fields))
    return {(each.resource_name, acl.operation) for each in response.resources for acl in each.acls}


@keyed_test(replicas=1)
async def test_acls_are_stored_as_given_and_selected_by_kafkas_filters(world):
    site = await Site.start(world)
    assert codes(await site.admin.ask(m.DescribeAclsRequest())) == {Code.SECURITY_DISABLED}
    shop = await site.add_key("shop")
    rules = [
        Rule(TOPIC, "shop.", True, Op.ALL),
        Rule(TOPIC, "shop.", False, Op.READ),
        Rule(TOPIC, "*", False, Op.DESCRIBE),
        Rule(GROUP, "g", False, Op.READ),
        Rule(CLUSTER, CLUSTER_NAME, False, Op.IDEMPOTENT_WRITE),
    ]
    await r.succeed(site.admin, m.CreateAclsRequest([r.acl("shop", each) for each in rules]))
    assert not codes(await shop.ask(r.create("shop.t")))
    for fields, expected in (
        ({}, rules),
        ({"resource_name_filter": "shop."}, rules[:2]),
        ({"resource_name_filter": "shop.", "pattern_type_filter": 4}, rules[:1]),
        ({"resource_name_filter": "shop.t", "pattern_type_filter": 2}, rules[0:3:2]),
        ({"resource_type_filter": GROUP, "principal_filter": "User:shop"}, rules[3:4]),
        ({"operation": Op.READ, "host_filter": "*", "permission_type": 3}, rules[1:4:2]),
        ({"principal_filter": "User:bank"}, []),
        ({"permission_type": 2}, []),
    ):
        assert await listed(site.admin, **fields) == {(e.name, e.operation) for e in expected}
    filters = [m.AclFilter(TOPIC), m.AclFilter(operation=0)]
    deleted, invalid = (await site.admin.ask(m.DeleteAclsRequest(filters))).filter_results
    assert (len(deleted.matching_acls), codes(deleted)) == (3, set())
    assert invalid.error_code is Code.INVALID_REQUEST
    assert set((await site.tenants.rights(world.within()))["shop"].rules) == set(rules[3:])
    assert codes(await shop.ask(r.create("shop.u"))) == {Code.TOPIC_AUTHORIZATION_FAILED}


@pytest.mark.more
@keyed_test(replicas=1)
async def test_unsupported_acls_and_quotas_are_refused_with_the_reason(world):
    site = await Site.start(world)
    await site.add_key("shop")
    writer = await site.add_key("writer", role=Role.WRITER)
    valid = r.acl("shop", Rule(TOPIC, "t", False, Op.READ))
    reasons = {
        "only ALLOW": {"permission_type": 2},
        "host must be *": {"host": "10.0.0.1"},
        "must be User:NAME": {"principal": "Group:shop"},
        "not 'User:*'": {"principal": "User:*"},
        "writer": {"principal": "User:writer"},
        "nobody": {"principal": "User:nobody"},
        "LITERAL or PREFIXED": {"resource_pattern_type": 2},
        "a topic, a group": {"resource_type": 6},
        "no rights on the cluster": {"resource_type": 4, "resource_name": CLUSTER_NAME},
        "operation 13": {"operation": 13},
        "cannot name ''": {"resource_name": ""},
    }
    creations = [valid, *(replace(valid, **each) for each in reasons.values())]
    accepted, *refused = (await site.admin.ask(m.CreateAclsRequest(creations))).results
    assert not accepted.error_code
    for reason, request in {
        "not to client ids": r.set_quota("app", "producer_byte_rate", 1, "client-id"),
        "'request_percentage' is not": r.set_quota("shop", "request_percentage", 1),
        "whole number": r.set_quota("shop", "producer_byte_rate", float("nan")),
        "cannot be -1": r.set_quota("shop", "producer_byte_rate", -1),
        "absent": r.set_quota("absent", "producer_byte_rate", 1),
    }.items():
        reasons[reason] = request
        refused += (await site.admin.ask(request)).entries
    for reason, result in zip(reasons, refused, strict=True):
        assert (result.error_code, reason in result.error_message) == (
            Code.INVALID_REQUEST,
            True,
        ), result
    for sample in r.SAMPLES:
        if "Acls" in sample.title or "Quotas" in sample.title:
            assert codes(await writer.ask(sample.build(None))) == {
                Code.CLUSTER_AUTHORIZATION_FAILED
            }
    assert await listed(site.admin) == {("t", Op.READ)}


@pytest.mark.more
@keyed_test(replicas=1)
async def test_client_quotas_are_set_for_a_user_or_as_the_default(world):
    async def described(*component):
        components = [m.DescribeClientQuotasRequest.Component(*component)] if component else []
        response = await r.succeed(site.admin, m.DescribeClientQuotasRequest(components))
        return {
            e.entity[0].entity_name: [(v.key, v.value) for v in e.values] for e in response.entries
        }

    site, shop = await with_topic(world)
    await r.succeed(site.admin, r.set_quota("shop", "producer_byte_rate", 5000))
    await r.succeed(site.admin, r.set_quota(None, "consumer_byte_rate", 7000))
    await r.succeed(
        site.admin, replace(r.set_quota("shop", "consumer_byte_rate", 1), validate_only=True)
    )
    assert shop.connection.session.principal.quotas == Quotas(5000, 7000, 1000)
    named, default = (
        {"shop": [("producer_byte_rate", 5000)]},
        {None: [("consumer_byte_rate", 7000)]},
    )
    assert await described() == await described("user", 2) == named | default
    assert (await described("user", 0, "shop"), await described("user", 1)) == (named, default)
    assert await described("client-id", 2) == {}
    await r.succeed(site.admin, r.set_quota("shop", "producer_byte_rate", None))
    assert await described() == default


@gateways.scenario_test()
async def test_cluster_without_keys_has_no_acls_and_no_quotas(scenario):
    assert codes(await scenario.ask(m.DeleteAclsRequest([m.AclFilter()]))) == {
        Code.SECURITY_DISABLED
    }
    assert (await scenario.ask(m.DescribeClientQuotasRequest())).entries == []
    assert "corfu key init" in repr(await scenario.ask(r.set_quota(None, "producer_byte_rate", 1)))
