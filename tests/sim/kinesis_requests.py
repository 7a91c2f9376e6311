"""Test helpers: a Kinesis gateway in a cluster with keys, and a sample of each request."""

import asyncio

from corfu.client.directory.keys import KeyAdmin
from corfu.cluster.rights import RightsChange
from corfu.keys import Role, parse_key
from tests.sim.kinesis.site import HALF, Client, arn, shard


class Site:
    """A gateway with a marked writer's key, and an admin who creates its clients."""

    @classmethod
    async def open(cls, scenario):
        site = cls()
        site.scenario = scenario
        site.log = await scenario.gateway_log(scenario.cluster_keys[0].first_admin()).open()
        site.keys = KeyAdmin(site.log.internals.backend.cluster)
        key = await site.key("gateway", Role.WRITER)
        await site.log.tenants.mark_gateway("gateway", scenario.deadline())
        site.gateway_key = key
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
        "DisableEnhancedMonitoring": (stream | {"ShardLevelMetrics": ["ALL"]}, top),
        "StopStreamEncryption": (stream | {"EncryptionType": "KMS", "KeyId": "k"}, top),
        "UpdateStreamWarmThroughput": (stream | {"WarmThroughputMiBps": 10}, top),
        "MergeShards": (stream | {"ShardToMerge": shard(0), "AdjacentShardToMerge": shard(1)}, top),
        "SplitShard": (stream | {"ShardToSplit": shard(2), "NewStartingHashKey": HALF}, top),
        "UpdateShardCount": (
            stream | {"TargetShardCount": 1, "ScalingType": "UNIFORM_SCALING"},
            top,
        ),
        "DeleteStream": (stream | {"EnforceConsumerDeletion": True}, top),
    }
