"""Signatures, rights and quotas at Kinesis gateways, in a simulated cluster with keys."""

import asyncio

import pytest

from corfu.client.keys import KeyAdmin
from corfu.errors import NotMarkedError
from corfu.gateway.kinesis.router import ROUTES
from corfu.keys import Role, parse_key
from corfu.rights import Operation, QuotaChange, QuotaKind, ResourceType, RightsChange, Rule
from tests.sim.kinesis import (
    HALF,
    Client,
    Exchange,
    arn,
    data_of,
    error_of,
    kinesis_test,
    shard,
)

DENIED, THROTTLED = "AccessDeniedException", "ProvisionedThroughputExceededException"
OWN = Rule(ResourceType.TOPIC, "shop.", True, Operation.ALL)

pytestmark = pytest.mark.more


class Site:
    """A gateway with a marked writer's key, and an admin who creates its clients."""

    @classmethod
    async def open(cls, scenario):
        site = cls()
        site.scenario = scenario
        site.log = await scenario.gateway_log(scenario.cluster_keys[0].first_admin()).open()
        site.keys = KeyAdmin(site.log._backend.cluster)
        key = await site.key("gateway", Role.WRITER)
        await site.log.tenants.mark_gateway("gateway", scenario.deadline())
        site.host = (await scenario.kinesis("kinesis", key)).host
        site.admin = await site.client("boss", Role.ADMIN)
        return site

    async def key(self, label, role):
        return parse_key((await self.keys.create(role, label, self.scenario.deadline())).key)

    async def client(self, label, role=Role.TENANT):
        return Client(self.host, credentials=(label, (await self.key(label, role)).text()))

    async def change(self, *change):
        await self.log.tenants.change([RightsChange(*change)], self.scenario.deadline())
        await asyncio.sleep(1.5)


@pytest.mark.rule("signing-needs-mark")
@pytest.mark.parametrize("keys", ["on", "open"])
def test_writer_without_the_mark_gets_no_signing_key(keys):
    @kinesis_test(keys=keys)
    async def test_body(scenario):
        site = await Site.open(scenario)
        starting = scenario.kinesis("unmarked", await site.key("plain", Role.WRITER))
        (outcome,) = await asyncio.gather(starting, return_exceptions=True)
        assert isinstance(outcome, NotMarkedError)
        assert "corfu key gateway add plain" in str(outcome)

    test_body()


@kinesis_test(keys="on")
async def test_only_a_complete_recent_signature_of_a_valid_key_is_accepted(scenario):
    site = await Site.open(scenario)
    client, host = await site.client("app", Role.WRITER), site.host
    label, secret = client.credentials
    await client.create()
    described = await client("DescribeStreamSummary", StreamName="s")
    assert ":eu-west-1:" in described["StreamDescriptionSummary"]["StreamARN"]
    for other, expected in (
        (Client(host), "MissingAuthenticationToken"),
        (Client(host, credentials=("nobody", secret)), "UnrecognizedClient"),
        (Client(host, credentials=(secret, secret)), "UnrecognizedClient"),
        (Client(host, credentials=("boss", secret)), "InvalidSignature"),
        (Client(host, credentials=(label, secret), skew_s=960), "InvalidSignature"),
        (Client(host, credentials=(label, secret), skew_s=-960), "InvalidSignature"),
    ):
        assert await other.error("ListStreams") == f"{expected}Exception"

    headers, body = client.prepare("DescribeStream", StreamName="s")
    target = {"x-amz-target": "Kinesis_20131202.ListShards"}
    unsigned_target = client.signed({"host": "gateway", "content-type": client.content_type}, body)
    for sent, sent_body, expected in (
        (headers, body + b" ", "InvalidSignature"),
        (headers | target, body, "InvalidSignature"),
        (unsigned_target | target, body, "IncompleteSignature"),
        (headers | {"authorization": "Basic eDp5"}, body, "IncompleteSignature"),
        (
            headers | {"x-amz-date": headers["x-amz-date"][:9] + "999999Z"},
            body,
            "IncompleteSignature",
        ),
    ):
        assert await error_of(Exchange(host, sent, [sent_body])) == f"{expected}Exception"

    subscription = await client.subscribe(await client.register())
    await subscription.event()
    await site.keys.revoke(label, scenario.deadline())
    await asyncio.sleep(1.5)
    assert await client.error("ListStreams") == "UnrecognizedClientException"
    await site.admin.put(b"not for the revoked key")
    assert await subscription.event() is None


async def requests_for(admin, name):
    """Return a valid request of each operation that names a stream, and the role that it needs."""
    await admin.create(name, 2)
    consumer, stream = await admin.register(name=name), {"StreamARN": arn(name)}
    record, tags = {"Data": b"x", "PartitionKey": "k"}, {"Tags": {"a": "b"}}
    resource, retention = {"ResourceARN": arn(name)}, stream | {"RetentionPeriodHours": 24}
    reader, writer, top = Role.READER, Role.WRITER, Role.ADMIN
    first = {"ShardId": shard(0)}
    return {
        "CreateStream": ({"StreamName": f"{name}.new"}, writer),
        "PutRecord": (stream | record, writer),
        "PutRecords": (stream | {"Records": [record]}, writer),
        "DescribeStream": (stream, reader),
        "DescribeStreamSummary": (stream, reader),
        "ListShards": (
            {"NextToken": (await admin("ListShards", **stream, MaxResults=1))["NextToken"]},
            reader,
        ),
        "GetShardIterator": (stream | first | {"ShardIteratorType": "LATEST"}, reader),
        "GetRecords": ({"ShardIterator": await admin.iterator(name=name)}, reader),
        "ListTagsForStream": (stream, reader),
        "ListTagsForResource": ({"ResourceARN": consumer}, reader),
        "RegisterStreamConsumer": (stream | {"ConsumerName": "new"}, reader),
        "DescribeStreamConsumer": ({"ConsumerARN": consumer}, reader),
        "ListStreamConsumers": (stream, reader),
        "SubscribeToShard": (
            first
            | {"ConsumerARN": consumer, "StartingPosition": {"Type": "LATEST"}, "DryRun": True},
            reader,
        ),
        "DeregisterStreamConsumer": ({"ConsumerARN": consumer}, reader),
        "AddTagsToStream": (stream | tags, top),
        "TagResource": (resource | tags, top),
        "RemoveTagsFromStream": (stream | {"TagKeys": ["a"]}, top),
        "UntagResource": (resource | {"TagKeys": ["a"]}, top),
        "IncreaseStreamRetentionPeriod": (retention, top),
        "DecreaseStreamRetentionPeriod": (retention, top),
        "UpdateMaxRecordSize": (stream | {"MaxRecordSizeInKiB": 2048}, top),
        "UpdateStreamMode": (stream | {"StreamModeDetails": {"StreamMode": "ON_DEMAND"}}, top),
        "MergeShards": (stream | {"ShardToMerge": shard(0), "AdjacentShardToMerge": shard(1)}, top),
        "SplitShard": (stream | {"ShardToSplit": shard(2), "NewStartingHashKey": HALF}, top),
        "UpdateShardCount": (
            stream | {"TargetShardCount": 1, "ScalingType": "UNIFORM_SCALING"},
            top,
        ),
        "DeleteStream": (stream | {"EnforceConsumerDeletion": True}, top),
    }


@kinesis_test(keys="on")
async def test_every_operation_checks_the_role_and_a_tenants_rules(scenario):
    site = await Site.open(scenario)
    shop = await site.client("shop")
    await site.change("shop", (OWN,))
    for name, client, role in (
        ("shop.orders", shop, Role.ADMIN),
        ("bank", shop, Role.TENANT),
        ("read", await site.client("reader", Role.READER), Role.READER),
        ("write", await site.client("writer", Role.WRITER), Role.WRITER),
    ):
        requests = await requests_for(site.admin, name)
        assert ROUTES.keys() - requests.keys() == {"ListStreams", "DescribeLimits"}
        for operation, (fields, needed) in requests.items():
            success = "DryRunOperationException" if "DryRun" in fields else None
            error = await client.error(operation, **fields)
            assert error == (success if role >= needed else DENIED), (name, operation)
    assert await shop.error("ListShards", StreamName="missing") == DENIED
    assert (await shop("ListStreams"))["StreamNames"] == ["shop.orders.new"]
    assert (await shop("DescribeLimits"))["OpenShardCount"] == 4


@kinesis_test(keys="on")
async def test_quotas_refuse_puts_and_reads_delay_events_and_limit_shards(scenario):
    site = await Site.open(scenario)
    shop, name = await site.client("shop"), "shop.s"
    limits = (QuotaKind.PRODUCE, 5000), (QuotaKind.FETCH, 5000), (QuotaKind.PARTITIONS, 3)
    await site.change("shop", (OWN,), (), tuple(QuotaChange(*each) for each in limits))
    await shop.create(name, 1)
    racing = [shop.error("CreateStream", StreamName=f"shop.{n}", ShardCount=2) for n in range(4)]
    assert (await asyncio.gather(*racing)).count("LimitExceededException") == 3
    assert (
        await shop.error("CreateStream", StreamName="shop.x", ShardCount=1)
        == "LimitExceededException"
    )
    split = {"StreamName": name, "ShardToSplit": shard(0), "NewStartingHashKey": HALF}
    assert await shop.error("SplitShard", **split) == "LimitExceededException"

    await shop.put(bytes(15_000), name=name)
    assert await shop.error("PutRecord", StreamName=name, Data=b"", PartitionKey="k") == THROTTLED
    await site.admin.put(b"other keys are not affected", name=name)
    iterator = await shop.iterator(name=name)
    assert len(await shop.read(iterator)) == 2
    began = scenario.loop.now
    assert await shop.error("GetRecords", ShardIterator=iterator) == THROTTLED
    subscription = await shop.subscribe(await shop.register(name=name))
    assert (await subscription.event()).value["Records"] == []
    assert len(data_of((await subscription.event()).value["Records"])) == 2
    assert scenario.loop.now - began == pytest.approx(2, abs=0.1)
    await shop.put(b"the debt is paid", name=name)
