"""Tenants' rights on Pulsar subscriptions and Kinesis consumers, and their retry topics."""

import asyncio

import pytest

from corfu.cluster.rights import Operation, ResourceType, Rule
from corfu.gateway.pulsar.admin.routes import ROUTES
from corfu.gateway.pulsar.protocol.errors import ServerError
from corfu.gateway.pulsar.protocol.wire import Command, SubType
from corfu.keys import Role
from tests.sim import kinesis_requests, pulsar_site
from tests.sim.kinesis.site import RefusedError, arn, kinesis_test
from tests.sim.pulsar_clients import refusal
from tests.sim.tenants import own

pytestmark = pytest.mark.more

DENIED, KINESIS_DENIED = ServerError.AUTHORIZATION_ERROR, "AccessDeniedException"
STREAM = "shop.prices"
TOPICS = "admin/v2/persistent/public/default"
TOPIC = f"{TOPICS}/{STREAM}"
READ = Rule(ResourceType.TOPIC, STREAM, False, Operation.READ)
RULES = {"shop": tuple(own("shop.")), "ads": (*own("ads."), READ), "news": (READ,)}


def group(pattern):
    return (Rule.of_pattern(ResourceType.GROUP, pattern, Operation.READ),)


class Tenants(pulsar_site.Site):
    """The tenants of `RULES`, and a topic of two partitions."""

    @classmethod
    async def open(cls, scenario):
        site = await super().open(scenario, has_keys=True)
        site.tokens = {"reader": await site.token("reader", Role.READER)}
        for label, rules in RULES.items():
            site.tokens[label] = await site.token(label)
            await site.change(label, rules)
        assert await site.status("shop", "PUT", "partitions", 2) == 204
        return site

    async def status(self, label, method, path, body=None):
        return (await self.rest(self.tokens[label], method, f"{TOPIC}/{path}", body))[0]

    async def get(self, label, path):
        return (await self.rest(self.tokens[label], "GET", f"{TOPIC}/{path}"))[1]

    async def subscribe(self, label, name, partition=0, **fields):
        client, topic = await self.connect(self.tokens[label]), f"{STREAM}-partition-{partition}"
        fields |= {"topic": topic, "subscription": name, "sub_type": SubType.SHARED}
        await client.request(Command.SUBSCRIBE, consumer_id=1, **fields)
        return client

    async def unload(self):
        assert await self.status("shop", "PUT", "unload") == 204


@kinesis_test(keys="on")
async def test_reader_of_a_topic_cannot_use_or_see_the_subscriptions_of_other_keys(scenario):
    site = await Tenants.open(scenario)
    names = {"billing": "shop", "shop.audit": "shop", "daily": "news", "native": "reader"}
    for name, label in (names | {"reports": "ads"}).items():
        await site.subscribe(label, name)
    await site.unload()
    await site.subscribe("shop", "reader-1", durable=False)
    path = {"tenant": "public", "namespace": "default", "topic": STREAM, "time": 0, "count": 1}
    for name in (*names, "reader-1", "shop.missing"):
        for partition, durable in ((0, True), (0, False), (1, True), (1, False)):
            assert await refusal(site.subscribe("ads", name, partition, durable=durable)) is DENIED
        for route in (each for each in ROUTES if "{subscription}" in each):
            request = route.format(subscription=name, **path).split()
            status, _ = await site.rest(site.tokens["ads"], *request, {"ledgerId": 0, "entryId": 0})
            assert status == 403, request
    assert await site.get("ads", "subscriptions") == ["reports"]
    assert list((await site.get("ads", "partitioned-stats"))["subscriptions"]) == ["reports"]
    for label in ("shop", "reader"):
        assert await site.get(label, "subscriptions") == sorted([*names, "reports", "reader-1"])


@kinesis_test(keys="on")
async def test_owner_needs_no_group_rule_and_keeps_new_partitions_until_the_deletion(scenario):
    site = await Tenants.open(scenario)
    assert await site.status("news", "PUT", "subscription/daily") == 204
    assert await site.status("shop", "POST", "partitions", 3) == 204
    for partition in (0, 1):
        client = await site.subscribe("news", "daily", partition)
        await client.request(Command.UNSUBSCRIBE, consumer_id=1)
    await site.unload()
    assert await refusal(site.subscribe("ads", "daily", 2)) is DENIED
    await site.change("reader", group("daily"))
    await site.subscribe("reader", "daily", 2)
    assert await site.status("news", "POST", "subscription/daily/skip_all") == 204
    assert await site.status("news", "DELETE", "subscription/daily?force=true") == 204
    assert [dict(each.rows) for each in site.service.loaded_topics()] == [{}]
    await site.subscribe("ads", "daily")
    assert await refusal(site.subscribe("news", "daily")) is DENIED


@kinesis_test(keys="on")
async def test_group_rule_shares_a_subscription_without_deletion_until_it_is_removed(scenario):
    site = await Tenants.open(scenario)
    await site.subscribe("shop", "billing")
    await site.change("ads", group("billing"))
    shared, other = [await site.subscribe("ads", name) for name in ("billing", "reports")]
    assert await site.status("ads", "POST", "subscription/billing/skip_all") == 204
    assert await site.status("ads", "DELETE", "subscription/billing?force=true") == 403
    assert await refusal(shared.request(Command.UNSUBSCRIBE, consumer_id=1, force=True)) is DENIED
    await site.change("ads", (), group("billing"))
    assert (shared.is_closing(), other.is_closing()) == (True, False)


@kinesis_test(keys="on")
async def test_only_specific_rules_of_the_streams_readers_reserve_names(scenario):
    site = await Tenants.open(scenario)
    await site.token("bank")
    await site.change("bank", group("a*"))
    await site.change("ads", group("*"))
    await site.subscribe("news", "a1")
    await site.change("bank", (READ,))
    assert await refusal(site.subscribe("news", "a2")) is DENIED
    await site.subscribe("news", "a1")


@kinesis_test(keys="on")
async def test_owner_of_the_topic_takes_over_a_name_that_a_reader_has_used_first(scenario):
    site = await Tenants.open(scenario)
    early = await site.subscribe("ads", "billing", 1)
    await site.subscribe("shop", "billing", 0)
    await early.expect(Command.CLOSE_CONSUMER)
    await site.unload()
    assert await refusal(site.subscribe("ads", "billing", 1)) is DENIED


@kinesis_test(keys="on")
async def test_only_one_of_two_tenants_that_create_a_name_together_gets_it(scenario):
    site = await Tenants.open(scenario)
    both = site.subscribe("ads", "s", 0), site.subscribe("news", "s", 1)
    results = await asyncio.gather(*both, return_exceptions=True)
    assert [each.code for each in results if isinstance(each, Exception)] == [DENIED]


@kinesis_test(keys="on")
async def test_initial_subscription_of_a_producer_takes_no_name_from_another_key(scenario):
    site = await Tenants.open(scenario)
    await site.subscribe("news", "daily")
    await site.change("ads", (Rule(ResourceType.TOPIC, STREAM, False, Operation.WRITE),))
    client = await site.connect(site.tokens["ads"])

    async def produce(name):
        fields = {"topic": f"{STREAM}-partition-0", "initial_subscription_name": name}
        await client.request(Command.PRODUCER, producer_id=1, **fields)

    assert await refusal(produce("shop.new")) is DENIED
    await produce("daily")
    await produce("letters")
    listed = [await site.get(label, "subscriptions") for label in ("ads", "news")]
    assert listed == [["letters"], ["daily"]]


@kinesis_test(keys="on")
async def test_java_finds_a_shared_retry_topic_only_if_it_exists_for_the_tenant(scenario):
    site = await Tenants.open(scenario)
    client, token = site.dial(), site.tokens["ads"]
    flags = (await client.login(token)).feature_flags
    assert flags.supports_get_partitioned_metadata_without_auto_creation

    def ask(topic):
        type_ = Command.PARTITIONED_TOPIC_METADATA
        return client.request(type_, topic=topic, metadata_auto_creation_enabled=False)

    assert (await site.rest(site.tokens["shop"], "PUT", f"{TOPICS}/shop.s-RETRY"))[0] == 204
    for topic in ("ads.s-RETRY", "ads.s-DLQ", "s-RETRY", "shop.s-RETRY", "shop.s-DLQ"):
        assert await refusal(ask(topic)) is ServerError.TOPIC_NOT_FOUND
        path = f"{TOPICS}/{topic}/partitions?checkAllowAutoCreation=false"
        assert (await site.rest(token, "GET", path))[0] == 404
    assert await refusal(ask("shop.other")) is DENIED
    await client.produce("ads.s-RETRY")
    for topic in ("ads.s-RETRY", "ads.s-DLQ"):
        assert (await ask(topic)).partitions == 0


async def kinesis_tenants(scenario):
    site, clients = await kinesis_requests.Site.open(scenario), []
    for label, rules in RULES.items():
        clients.append(await site.client(label))
        await site.change(label, rules)
    await clients[0].create(STREAM)
    return site, *clients


@kinesis_test(keys="on")
async def test_reader_of_a_stream_cannot_use_or_see_the_kinesis_consumers_of_others(scenario):
    site, shop, ads, news = await kinesis_tenants(scenario)
    await site.change("ads", (Rule(ResourceType.TOPIC, STREAM, False, Operation.ALTER_CONFIGS),))
    stream, reports = {"StreamARN": arn(STREAM)}, await ads.register("reports", STREAM)
    for consumer in (await shop.register("billing", STREAM), await news.register("daily", STREAM)):
        for operation, fields in (
            ("DeregisterStreamConsumer", {"ConsumerARN": consumer}),
            ("DescribeStreamConsumer", {"ConsumerARN": consumer}),
            ("ListTagsForResource", {"ResourceARN": consumer}),
            ("TagResource", {"ResourceARN": consumer, "Tags": {"a": "b"}}),
        ):
            assert await ads.error(operation, **fields) == KINESIS_DENIED, operation
        with pytest.raises(RefusedError, match="denied read on group"):
            await ads.subscribe(consumer)
    with pytest.raises(RefusedError, match="denied read on group"):
        await ads.register("shop.new", STREAM)
    lists = [await client("ListStreamConsumers", **stream) for client in (ads, shop)]
    assert [len(each["Consumers"]) for each in lists] == [1, 3]
    await ads("DeregisterStreamConsumer", ConsumerARN=reports)
    await shop("DeregisterStreamConsumer", **stream, ConsumerName="daily")


@kinesis_test(keys="on")
async def test_kinesis_subscription_ends_with_its_group_rule_or_its_ownership(scenario):
    site, shop, ads, news = await kinesis_tenants(scenario)
    consumer = await news.register("daily", STREAM)
    await site.change("ads", group("daily"))
    subscriptions = [await client.subscribe(consumer) for client in (ads, news)]
    assert await ads.error("DeregisterStreamConsumer", ConsumerARN=consumer) == KINESIS_DENIED
    await site.change("ads", (), group("daily"))
    await asyncio.sleep(6)
    assert [each.is_over for each in subscriptions] == [True, False]
    await shop.subscribe(consumer)
    await asyncio.sleep(6)
    assert subscriptions[1].is_over
