"""Signatures, rights and quotas at Kinesis gateways, in a simulated cluster with keys."""

import asyncio

import pytest

from corfu.admin.services import read_services
from corfu.cluster.rights import Operation, QuotaChange, QuotaKind, ResourceType, Rule
from corfu.errors import CorfuError, NotMarkedError
from corfu.gateway.core.usage import KeyUsage
from corfu.gateway.kinesis.router import ROUTES
from corfu.keys import Role
from corfu.messages import (
    KEEP_FOREVER,
    REPORT_KEYS_MAX,
    ArchiveConfig,
    PolicyOwner,
    StreamChange,
    StreamPolicy,
    TopicPolicy,
)
from tests.health import gateway_metrics
from tests.sim.kinesis.site import (
    HALF,
    Client,
    Exchange,
    RefusedError,
    data_of,
    error_of,
    kinesis_test,
    shard,
)
from tests.sim.kinesis_requests import Site, requests_for

DENIED, THROTTLED = "AccessDeniedException", "ProvisionedThroughputExceededException"
OWN = Rule(ResourceType.TOPIC, "shop.", True, Operation.ALL)

pytestmark = pytest.mark.more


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
    with pytest.raises(RefusedError, match="20 min behind the gateway's clock"):
        await Client(host, credentials=(label, secret), skew_s=-1230)("ListStreams")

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
    # The quota does not count the deleted stream.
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


@kinesis_test(keys="on")
async def test_metrics_have_the_bytes_throttling_and_denials_of_recently_active_keys(scenario):
    site = await Site.open(scenario)
    site.host.app._usage.update({f"{n:0249}": KeyUsage(*[2**62] * 5) for n in range(200)})
    shop = await site.client("shop")
    await site.change("shop", (OWN,), (), (QuotaChange(QuotaKind.PRODUCE, 5000),))
    await shop.create("shop.s", 1)
    await shop.put(bytes(15_000), name="shop.s")
    await shop.read(await shop.iterator(name="shop.s"))
    assert await shop.error("ListShards", StreamName="bank") == DENIED
    await asyncio.sleep(5)
    (service,) = await read_services(site.log)
    gateway = service.report.kinesis
    assert len(gateway.keys) == REPORT_KEYS_MAX
    values = {
        (name.split("_")[3], labels.get("direction")): value
        for name, labels, value in gateway_metrics(kinesis=[gateway])
        if labels.get("key") == "shop"
    }
    sizes = {("bytes", "produce"): 15_000, ("bytes", "fetch"): 15_000}
    others = {("throttled", "produce"): 2, ("throttled", "fetch"): 0, ("denials", None): 1}
    assert values == pytest.approx(sizes | others, rel=0.02)


DAY = StreamPolicy(inherits=False, time_s=24 * 3600)


class ArchivedSite(Site):
    @classmethod
    async def open(cls, scenario):
        site = await super().open(scenario)
        await site.admin.create("older")
        await site.log.archive.configure(ArchiveConfig(1, "", 0, 0, 1), scenario.deadline())
        await site.admin.put(b"kept", name="older")
        await site.log.stream("native").append(b"kept")
        site.marked = await scenario.gateway_log(site.gateway_key).open()
        return site

    async def state(self, name):
        deadline = self.scenario.deadline()
        (id_,) = await self.log.internals.backend.stream_ids((name,), deadline, create=False)
        return await self.log.archive.state_of(id_, deadline)

    async def stored(self, *names):
        await self.scenario.run_archive(self.log)
        return [record.stream async for record in self.log.scan(streams=names)]


@kinesis_test(archivers=1, keys="on")
async def test_marked_gateway_expires_and_deletes_records_of_its_own_streams(scenario):
    site = await ArchivedSite.open(scenario)
    client, names = site.admin, ("older", "native", "s", "admins")
    for name in names[2:]:
        await client.create(name)
        await client.put(b"record", name=name)
    state = await site.state("s")
    assert (state.owner, state.policy) == (PolicyOwner.GATEWAY, DAY)
    await site.log.stream("admins").retain(time=3600)
    longer = "IncreaseStreamRetentionPeriod"
    errors = [await client.error(longer, StreamName=n, RetentionPeriodHours=48) for n in names]
    assert errors == [None, "InvalidArgumentException"] * 2
    assert [(await site.state(n)).policy.time_s for n in names] == [0, 0, 48 * 3600, 3600]

    # Simulating a day would take too long, so this sends the gateway's message with 20 seconds.
    state = await site.state("s")
    change = StreamChange(state.stream, state.version, state.owner, StreamPolicy(False, 20))
    await site.marked.archive.change_stream(change, scenario.deadline(), as_admin=False)
    assert await site.stored(*names) == [*names]
    await asyncio.sleep(30)
    assert await site.stored(*names) == ["older", "native", "admins"]

    for _ in range(2):
        await client.put(b"deleted")
        await client("DeleteStream", StreamName="s")
        assert (await site.stored("s"), "s" in await site.log.streams()) == ([], False)
        await client.create()
        assert ((await site.state("s")).policy, "s" in await site.log.streams()) == (DAY, True)
    for name in names:
        await client("DeleteStream", StreamName=name)
    assert await site.stored(*names) == ["older", "native", "admins"]

    native = await scenario.gateway_log(await site.key("native", Role.WRITER)).open()
    await native.stream("s").append(b"of a new native stream")
    await client.create()
    state = await site.state("s")
    assert (state.owner, state.policy) == (PolicyOwner.NOBODY, StreamPolicy())


@pytest.mark.rule("mark-is-checked")
@kinesis_test(archivers=1, keys="on")
async def test_leader_lets_only_marked_keys_change_only_kinesis_streams(scenario):
    async def change(log, name, owner=PolicyOwner.GATEWAY, policy=DAY):
        old = await site.state(name)
        deletion = StreamChange(old.stream, old.version, owner, policy, 1, hides=True)
        await log.archive.change_stream(deletion, scenario.deadline(), as_admin=False)

    site = await ArchivedSite.open(scenario)
    names = "older", "native", "admins", "s"
    for name in names[2:]:
        await site.admin.create(name)
    await site.log.stream("admins").retain(time=24 * 3600)
    before = [await site.state(name) for name in names]
    plain = await scenario.gateway_log(await site.key("plain", Role.WRITER)).open()
    with pytest.raises(NotMarkedError):
        await plain.archive.create_gateway_stream("new", scenario.deadline())
    with pytest.raises(NotMarkedError):
        await change(plain, "s")
    for name in names[:3]:
        await site.marked.archive.create_gateway_stream(name, scenario.deadline())
        with pytest.raises(CorfuError, match="only an admin"):
            await change(site.marked, name)
    with pytest.raises(CorfuError, match="only an admin"):
        await change(site.marked, "s", PolicyOwner.ADMIN)
    with pytest.raises(CorfuError, match="only be a time limit"):
        await change(site.marked, "s", policy=StreamPolicy(False, compacts=True))
    topic = TopicPolicy(before[-1].stream, 1, KEEP_FOREVER)
    await site.marked.archive.set_topic_policies([topic], scenario.deadline())
    assert [await site.state(name) for name in names] == before
