"""During a temporary failure, each Kinesis request succeeds or gets an error that SDKs retry."""

import pytest

from corfu.cluster.rights import QuotaChange, QuotaKind
from corfu.gateway.core.access import CONFIRMED_FOR_S
from corfu.gateway.kinesis.router import ROUTES
from tests.sim.kinesis.site import RefusedError, shard
from tests.sim.kinesis_requests import Site, requests_for
from tests.sim.outages import (
    DELAYS_S,
    OUTAGES,
    lose_next_policy_change,
    outage_test,
    results_during,
)
from tests.sim.tenants import own

pytestmark = pytest.mark.more

RETRIED_STATUSES = {500, 502, 503, 504}
"""From botocore's `_retry.json`, Java's `SdkDefaultRetrySetting` and Go's `retry/standard.go`."""


async def status_of(client, operation, fields):
    try:
        reply = await client(operation, **fields)
    except RefusedError as error:
        return 200 if error.type == "DryRunOperationException" else error.status
    assert not reply.get("FailedRecordCount")
    return 200


async def tenant_of(site, label="shop"):
    client = await site.client(label)
    await site.change(label, tuple(own("shop.")))
    return client


@pytest.mark.parametrize("outage", OUTAGES)
@outage_test()
async def test_every_request_succeeds_or_is_retried(scenario, outage):
    site, log = await Site.open(scenario), await scenario.archive_on()
    shop, requests = await tenant_of(site), {}
    for delay_s, client in zip(DELAYS_S, (shop, shop, site.admin), strict=True):
        for operation in ROUTES:
            samples = await requests_for(client, f"shop.{operation}{delay_s}")
            samples["SplitShard"][0].update(ShardToSplit=shard(0), NewStartingHashKey="9")
            fields = samples[operation][0] if operation in samples else {}
            requests[operation, delay_s] = status_of(client, operation, fields)
    requests["first login", 0] = status_of(await tenant_of(site, "new"), "ListStreams", {})
    results = await results_during(await outage(scenario, log), requests)
    failed = {key: status for key, status in results.items() if status != 200}
    assert failed
    assert not {key: status for key, status in failed.items() if status not in RETRIED_STATUSES}


@pytest.mark.parametrize("operation", ["ListStreams", "CreateStream"])
@outage_test()
async def test_rights_that_expire_during_a_request_empty_no_listing_or_quota(scenario, operation):
    site = await Site.open(scenario)
    shop, fields = await tenant_of(site), {"StreamName": "shop.more", "ShardCount": 1}
    await site.change("shop", (), (), (QuotaChange(QuotaKind.PARTITIONS, 1),))
    await shop.create("shop.s")
    scenario.replicas[0].kill()
    requests = {(operation, CONFIRMED_FOR_S - 2): status_of(shop, operation, fields)}
    results = await results_during(scenario.replicas[0].start, requests, CONFIRMED_FOR_S + 1)
    assert list(results.values()) == [500]
    assert (await shop("ListStreams"))["StreamNames"] == ["shop.s"]


@outage_test()
async def test_deletion_that_races_with_a_policy_change_is_retried(scenario):
    site, log = await Site.open(scenario), await scenario.archive_on()
    await site.admin.create()
    lose_next_policy_change(site.host.app.service.log)
    assert await status_of(site.admin, "DeleteStream", {"StreamName": "s"}) in RETRIED_STATUSES
    await site.admin("DeleteStream", StreamName="s")
    assert "s" not in await log.streams()
