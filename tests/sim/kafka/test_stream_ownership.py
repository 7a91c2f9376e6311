"""Ownership, retention, deletion and quotas across the four interfaces, in simulation."""

import asyncio
import itertools
from pathlib import Path

import pytest

from corfu.cluster.rights import Operation, ResourceType, Rule
from corfu.errors import UnavailableError
from corfu.gateway.core.chunks import CACHE_S
from corfu.gateway.kafka.messages import CreateTopicsRequest
from corfu.gateway.kafka.state.commands import ConfigureTopic
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.pulsar.protocol.names import parse_topic
from corfu.keys import Role
from corfu.messages import PolicyOwner, StreamChange, StreamPolicy, TopicPolicy
from corfu.tools.cli.lifecycle.retention_archived import _without_own_policy
from tests.sim import kafka_admin
from tests.sim.interfaces import HOUR_S, INTERFACES, PROTOCOLS, site_test

pytestmark = pytest.mark.more

PAGE = Path(__file__).parents[3] / "docs/clients/sharing-streams.md"
OWN = Rule(ResourceType.TOPIC, "shop-", True, Operation.ALL)
READ = Rule(ResourceType.TOPIC, "*", False, Operation.READ)
GATEWAY_OWNERS = "Kinesis", "Pulsar"

OPERATIONS = {
    "retain": ((48,), "retention", 48),
    "resize": ((6,), "partitions", 6),
    "trim": ((), "has_records", False),
    "delete": ((), "has_records", False),
}
"""The arguments of each operation, the call that shows its effect, and that call's new result."""

ROW_TITLES = dict(zip(OPERATIONS, ("Set retention", "Repartition", "Trim", "Delete"), strict=True))


def documented(operation):
    """Return the effects in the page's table, by actor and creator."""
    lines = PAGE.read_text().splitlines()
    rows = [line.strip("| ").split(" | ") for line in lines if line.startswith("| ")]
    return {
        (row[1], creator.removesuffix(" owner")): effect
        for row in rows
        if row[0] == ROW_TITLES[operation]
        for creator, effect in zip(rows[0][3:], row[3:], strict=True)
    }


async def retentions(site, name):
    return set((await site.ask_all("retention", name, PROTOCOLS)).values())


async def retention_off(site, name):
    old = await site.admin["native"].state(name)
    change = StreamChange(old.stream, old.version, *await _without_own_policy(site.log, name, old))
    await site.log.archive.change_stream(change, site.scenario.deadline())


@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize("role", [Role.WRITER, Role.ADMIN])
def test_each_actor_has_the_documented_effect_on_the_streams_of_each_creator(operation, role):
    @site_test(gateway_role=role)
    async def test_body(site):
        arguments, call, result = OPERATIONS[operation]
        actors = [each for each in INTERFACES if hasattr(site.admin[each], operation)]
        names = {pair: "-".join(pair) for pair in itertools.product(actors, INTERFACES)}
        before, is_accepted, effects = {}, {}, {}
        for (actor, creator), name in names.items():
            assert await site.admin[creator].create(name)
            await site.log.stream(name).append(b"record", key="k")
            assert await retentions(site, name) == {24 if creator == "Kinesis" else None}
            before[name] = await site.ask_all(call, name)
            assert result not in before[name].values()
            is_accepted[name] = await getattr(site.admin[actor], operation)(name, *arguments)
        await site.scenario.run_archive(site.log)
        await asyncio.sleep(2 * CACHE_S)
        for (actor, creator), name in names.items():
            await site.pulsar.unload(parse_topic(name))
            outcome = is_accepted[name], await site.ask_all(call, name)
            known = {
                "all clients": (True, dict.fromkeys(INTERFACES, result)),
                f"only {actor} clients": (True, before[name] | {actor: result}),
                "refused": (False, before[name]),
            }
            effects[actor, creator] = next((e for e in known if known[e] == outcome), outcome)
        assert effects == documented(operation)

    test_body()


@site_test()
async def test_inherited_retention_is_reported_and_configs_only_extend_a_native_one(site):
    kafka = site.admin["Kafka"]
    await site.log.directory.set_retention(100 * HOUR_S, 0, site.scenario.deadline())
    for creator in ("native", "Kafka", "Pulsar"):
        await site.admin[creator].create(creator)
        assert await retentions(site, creator) == {100}
    assert [await kafka.retain("native", hours) for hours in (50, 200)] == [False, True]
    assert await retentions(site, "native") == {200}
    assert await kafka.configure("Kafka", "retention.bytes", "1000")
    assert await retentions(site, "Kafka") == {None}
    await site.log.directory.set_retention(0, 0, site.scenario.deadline())
    assert await retentions(site, "native") == {None}


@site_test()
async def test_kafka_configs_never_take_the_policy_of_a_pulsar_topic(site):
    kafka, pulsar = site.admin["Kafka"], site.admin["Pulsar"]
    await pulsar.create("t")
    state = await site.admin["native"].state("t")
    assert await kafka.configure("t", "retention.ms", "-1")
    assert await kafka.configure("t", "max.message.bytes", "5000")
    assert not await kafka.configure("t", "cleanup.policy", "compact")
    assert await kafka.delete("t")
    assert not await kafka.create("t", configs=[("retention.ms", "1000")])
    assert await kafka.create("t", configs=[("retention.ms", "-1")])
    assert await site.admin["native"].state("t") == state
    assert await pulsar.retain("t", 30)
    assert await retentions(site, "t") == {30}


@site_test()
async def test_configs_that_an_earlier_release_accepted_are_not_reported_and_can_be_deleted(site):
    kafka, pulsar = site.admin["Kafka"], site.admin["Pulsar"]
    await pulsar.create("t")
    await kafka.partitions("t")
    host = site.scenario.gateways[0]
    topic = host.gateway.broker.state.topic("t")
    command = ConfigureTopic(topic.generation, {"retention.ms": "1000"}, False)
    await host.group.run(site.scenario.loop.create_task, host.gateway.broker.write(command))
    policy = TopicPolicy(topic.stream, 1, StreamPolicy(False, 1))
    await site.log.archive.set_topic_policies([policy], site.scenario.deadline())
    assert (await retentions(site, "t"), await pulsar.retain("t", 30)) == ({None}, False)
    assert await kafka.configure("t", "retention.ms", None)
    await retention_off(site, "t")
    assert await pulsar.retain("t", 30)


@site_test(gateway_role=Role.ADMIN)
async def test_increase_never_shortens_and_a_tenant_never_overrides_an_admin(site):
    shop, kinesis = await site.tenant("shop", OWN), site.admin["Kinesis"]
    for creator in PROTOCOLS:
        await shop[creator].create(name := f"shop-{creator}")
        await site.log.stream(name).append(b"record")
        await site.admin["native"].retain(name, 9000)
        assert not await kinesis.change_period("Increase", name, 48)
        assert await kinesis.change_period("Increase", name, 8760)
        assert not await shop["Kafka"].retain(name, 48)
        assert not await shop["Pulsar"].retain(name, 48)
        assert not await shop["Kinesis"].change_period("Decrease", name, 48)
        assert await shop[creator].delete(name)
        state = await site.admin["native"].state(name)
        assert (state.policy.time_s, state.start) == (9000 * HOUR_S, 0)


@site_test(gateway_role=Role.ADMIN)
async def test_pulsar_size_limit_applies_to_each_partition_after_a_resize(site):
    pulsar = site.admin["Pulsar"]
    await pulsar.create("t", 2)
    assert await pulsar.retain("t", 1, size_mib=3)
    assert await pulsar.resize("t", 5)
    assert (await pulsar.rest("GET", "t/retention"))[1]["retentionSizeInMB"] == 3
    assert (await site.admin["native"].state("t")).policy.size_bytes == 15 << 20


@site_test()
async def test_deleted_name_belongs_to_its_next_creator(site):
    for first, second in itertools.product(GATEWAY_OWNERS, (*GATEWAY_OWNERS, "native")):
        await site.admin[first].create(name := f"{first}-{second}")
        assert await site.admin[first].delete(name)
        assert await site.admin[second].create(name)
        assert await site.admin[second].retain(name, 48)
        state = await site.admin["native"].state(name)
        assert (state.policy.time_s, state.is_hidden) == (48 * HOUR_S, False)
        if first != second:
            assert await site.admin[first].create(name)
            assert not await site.admin[first].retain(name, 72)
            assert await site.admin[first].delete(name)
            assert await site.admin["native"].state(name) == state


@site_test(has_archive=False)
async def test_streams_from_before_the_archive_keep_their_owners(site):
    for creator in GATEWAY_OWNERS:
        await site.admin[creator].create(creator)
        assert not await site.admin["Kafka"].retain(creator, 48)
    assert await retentions(site, "Pulsar") == {None}
    await site.scenario.archive_on()
    await asyncio.sleep(6)
    assert not await site.admin["Pulsar"].retain("Pulsar", 48)
    assert not await site.admin["Kinesis"].change_period("Decrease", "Kinesis", 48)
    for creator in GATEWAY_OWNERS:
        assert await retentions(site, creator) == {None}
        await retention_off(site, creator)
        accepted = [each for each in PROTOCOLS if await site.admin[each].retain(creator, 48)]
        assert accepted[0] == creator
        assert await retentions(site, creator) == {48}
        await site.log.stream(creator).retain()
        assert (await site.admin["native"].state(creator)).owner is PolicyOwner.GATEWAY


@pytest.mark.parametrize("has_archive", [False, True])
def test_all_protocols_count_the_same_partitions_and_no_deleted_topic(has_archive):
    @site_test(has_archive=has_archive)
    async def test_body(site):
        async def check_used(used):
            assert (await shop["Kinesis"].client("DescribeLimits"))["OpenShardCount"] == used
            for each in shop.values():
                assert not await each.create("shop-large", 20 - used + 1)
            request = CreateTopicsRequest(
                [kafka_admin.New("shop-large", 20 - used, -1)], validate_only=True
            )
            assert not (await shop["Kafka"].line.ask(request)).topics[0].error_code

        shop = await site.tenant("shop", OWN, partitions=20)
        await site.admin["Kafka"].create("bank", 30)
        await site.admin["native"].create("shop-native")
        await shop["Kinesis"].client.register(name="shop-native")
        await check_used(used := 1)
        for protocol, client in shop.items():
            assert await client.create(name := f"shop-{protocol}", 3)
            await check_used(used + 3)
            assert not await client.resize(name, 20 - used + 1)
            assert await client.resize(name, 20 - used)
            assert await client.delete(name)
            await check_used(used)
            assert await client.create(name, 2)
            await check_used(used := used + 2)
        assert await shop["Kinesis"].resize("shop-Pulsar", 6)
        assert await shop["Kafka"].resize("shop-Pulsar", 5)
        await check_used(used + 4)

    test_body()


@site_test(has_archive=False)
async def test_kafka_clients_retry_while_the_catalogs_are_loading(site):
    async def time_out(_deadline):
        raise UnavailableError("the tables were still loading")

    line = (await site.tenant("shop", OWN))["Kafka"].line
    site.scenario.gateways[0].gateway.broker.registry.catalogs = time_out
    for request, code in (
        (kafka_admin.about("shop-a", make=True), Code.LEADER_NOT_AVAILABLE),
        (CreateTopicsRequest([kafka_admin.New("shop-a", 1, -1)]), Code.NOT_CONTROLLER),
    ):
        assert kafka_admin.codes((await line.ask(request)).topics) == [code]


@site_test()
async def test_reading_under_another_name_keeps_the_listed_name_and_both_work(site):
    reader, admin = (await site.tenant("ads", READ))["Pulsar"], site.admin["Pulsar"]
    await site.log.stream("shop.eu.orders").append(b"record")
    assert await reader.has_records("shop.eu.orders")
    assert (await admin.rest("GET", "", namespace="shop/eu"))[1] == ["persistent://shop/eu/orders"]
    assert (await admin.rest("GET", ""))[1] == []
    assert (await admin.rest("GET", "orders/lastMessageId", namespace="shop/eu"))[0]
    assert site.pulsar.counts["topics_loaded"] == 1


@site_test()
async def test_reads_create_no_stream_and_keep_no_deleted_name(site):
    async def read_all():
        for name in ("missing", "table", *GATEWAY_OWNERS):
            await readers["Kafka"].line.ask(kafka_admin.about(name, make=True))
            await site.admin["Pulsar"].rest("GET", f"{name}/retention")
            for client in readers.values():
                await client.has_records(name)

    readers = await site.tenant("ads", READ)
    await site.log.table("table").put("k", "v")
    for name in GATEWAY_OWNERS:
        await site.log.stream(name).append(b"record")
        await site.admin["Kinesis"].client.register(name=name)
    await read_all()
    await site.log.table("table").drop()
    for name in GATEWAY_OWNERS:
        await site.admin["native"].delete(name)
    assert (await site.admin["Pulsar"].rest("GET", ""))[1] == []
    await asyncio.sleep(3)
    await read_all()
    assert await site.log.streams() == []
    for name in GATEWAY_OWNERS:
        assert await site.admin[name].create(name, 3)
        assert await site.admin[name].partitions(name) == 3
