"""The requests of Terraform's AWS provider, in its order. tests/kinesis runs the real provider."""

import pytest

from tests.sim.kinesis.site import RefusedError, arn, kinesis_test

pytestmark = pytest.mark.more

NAME, ARN = {"StreamName": "s"}, {"StreamARN": arn("s")}
METRICS = {"ShardLevelMetrics": ["IncomingBytes", "OutgoingBytes"]}
NOT_FOUND = "ResourceNotFoundException"


async def change(client, operation, **fields):
    """Send a request, and return the summary for which the provider then waits."""
    await client(operation, **fields)
    summary = (await client("DescribeStreamSummary", **NAME))["StreamDescriptionSummary"]
    assert summary["StreamStatus"] == "ACTIVE"
    return summary


@pytest.mark.parametrize("has_archive", [True, False])
@kinesis_test(archivers=1)
async def test_provider_creates_updates_and_replaces_a_stream(scenario, has_archive):
    if has_archive:
        await scenario.archive_on()
    client = await scenario.kinesis()
    for hours in (48, 24):
        limits = await client("DescribeLimits")
        assert limits["OpenShardCount"] + 2 <= limits["ShardLimit"]
        await change(client, "CreateStream", **NAME, ShardCount=2, Tags={"a": "b"})
        created = await change(
            client, "IncreaseStreamRetentionPeriod", **NAME, RetentionPeriodHours=hours
        )
        assert created["RetentionPeriodHours"] == hours or not has_archive
        assert (await client("ListTagsForStream", **NAME))["Tags"] == [{"Key": "a", "Value": "b"}]
        consumer = {"ConsumerARN": await client.register()}
        described = (await client("DescribeStreamConsumer", **consumer))["ConsumerDescription"]
        assert (described["ConsumerStatus"], described["StreamARN"]) == ("ACTIVE", arn("s"))

        for mode in ("ON_DEMAND", "PROVISIONED"):
            await change(client, "UpdateStreamMode", **ARN, StreamModeDetails={"StreamMode": mode})
        for count in (2, 3):
            await client.scale(count)
        await change(client, "DecreaseStreamRetentionPeriod", **NAME, RetentionPeriodHours=24)
        await change(client, "DisableEnhancedMonitoring", **NAME, **METRICS)
        await change(client, "StopStreamEncryption", **NAME, EncryptionType="NONE", KeyId="")
        await change(client, "UpdateMaxRecordSize", **ARN, MaxRecordSizeInKiB=2048)
        updated = await change(client, "UpdateStreamWarmThroughput", **ARN, WarmThroughputMiBps=9)
        assert (updated["OpenShardCount"], updated["MaxRecordSizeInKiB"]) == (3, 2048)

        await client("DeregisterStreamConsumer", **consumer)
        assert await client.error("DescribeStreamConsumer", **consumer) == NOT_FOUND
        await client("DeleteStream", **NAME, EnforceConsumerDeletion=False)
        assert await client.error("DescribeStreamSummary", **NAME) == NOT_FOUND


@kinesis_test()
async def test_features_of_aws_are_never_reported_as_enabled(scenario):
    client, disable = await scenario.kinesis(), "DisableEnhancedMonitoring"
    assert await client.error(disable, **NAME, **METRICS) == NOT_FOUND
    await client.create()
    assert await client.error(disable, **NAME, ShardLevelMetrics=["x"]) == "ValidationException"
    refusal = await client.error("EnableEnhancedMonitoring", **NAME, **METRICS)
    assert refusal == "UnknownOperationException"
    with pytest.raises(RefusedError, match="use the encryption type NONE"):
        await client("StartStreamEncryption", **NAME, EncryptionType="KMS", KeyId="k")
    summary = await change(client, "UpdateStreamWarmThroughput", **ARN, WarmThroughputMiBps=9)
    assert summary["EnhancedMonitoring"] == [{"ShardLevelMetrics": []}]
    assert (summary["EncryptionType"], "WarmThroughput" in summary) == ("NONE", False)
