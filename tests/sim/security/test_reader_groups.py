"""A reader key uses its own groups, and no group of another key, natively and at the gateways."""

import asyncio

import pytest

from corfu.cluster.group_keys import PROMOTION_MEMBER
from corfu.cluster.rights import Operation, ResourceType, RightsChange, Rule
from corfu.errors import AccessError, UsageError
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.pulsar.protocol.errors import ServerError
from corfu.gateway.pulsar.protocol.wire import Command, SubType
from corfu.keys import Role
from corfu.messages import (
    GROUP_SLOTS,
    EnableFeatures,
    GetGroup,
    GroupHeartbeat,
    GroupRefused,
    OpenGroup,
    RangeCursor,
    ResetGroup,
)
from corfu.messages.overloads import first_heartbeat_number
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.directory import Kind
from corfu.types import Position
from tests.kafka import tenant_requests as r
from tests.sim import pulsar_site
from tests.sim.cluster import keyed_test
from tests.sim.kinesis.site import kinesis_test
from tests.sim.pulsar_clients import refusal
from tests.sim.tenants import Site

pytestmark = pytest.mark.rule("group-belongs-to-key")

SHARED = (Rule(ResourceType.GROUP, "billing", False, Operation.READ),)
ROLES = {"shop": Role.WRITER, "reports": Role.READER, "guest": Role.READER}


async def log_of(world, key):
    world.client_key = lambda _role: key
    try:
        return await world.log()
    finally:
        del world.client_key


async def logs_of(world):
    """Return the logs of the admin and of `ROLES`. The stream `orders` has 100 records."""
    admin = await log_of(world, world.first.first_admin())
    await admin.stream("orders").append_many([b"%d" % number for number in range(100)])
    return admin, *[await log_of(world, await world.create(*each)) for each in ROLES.items()]


async def consume(log, group, streams=("orders",), **options):
    """Finish at least one record as a member, and return the first."""
    seen = []

    async def handle(record):
        seen.append(int(record.data))
        member.stop()

    async with log.group(group, streams=streams, **options) as member:
        await member.run(handle)
    return seen[0]


async def refused(log, group, owner, streams=("orders",)):
    with pytest.raises(AccessError, match=f"belongs to the key {owner}.*--group {group}`$"):
        await consume(log, group, streams)


async def ask(log, kind, *fields):
    message = kind(log.endpoint.new_request(), *fields)
    return await log.directory.ask(message, log.internals.deadline(None), "test")


async def reset(admin, name):
    group = await ask(admin, GetGroup, name)
    to = RangeCursor(0, GROUP_SLOTS, group.fence, Position(0, 0))
    await ask(admin, ResetGroup, name, group.summary.group, to, False, group.fence + 1)


@keyed_test()
async def test_reader_cannot_use_the_group_of_another_key_also_after_a_failover(world):
    admin, shop, reports, guest = await logs_of(world)
    await admin.stream("other").append(b"0")
    for label, log in {"admin": admin, "shop": shop, "reports": reports}.items():
        assert await consume(log, label) == 0
    world.leader.kill()
    for label in ("admin", "shop", "reports"):
        before = (await ask(admin, GetGroup, label)).summary
        await refused(guest, label, label)
        await refused(guest, label, label, ("orders", "other"))
        after = (await ask(admin, GetGroup, label)).summary
        assert (after.cursor, after.streams) == (before.cursor, before.streams)

    # A heartbeat names its group twice.
    await consume(guest, "own")
    fields = after.group, 7, first_heartbeat_number(0), "", (), (), (), False
    assert isinstance(await ask(guest, GroupHeartbeat, "own", *fields), GroupRefused)


@keyed_test(replicas=1)
async def test_group_keeps_the_key_of_its_first_member_through_resets_and_other_members(world):
    admin, shop, reports, guest = await logs_of(world)
    async with admin.group("idle", streams=("orders",)):
        await refused(guest, "idle", "admin")
    await consume(admin, "stopped")
    await reset(admin, "stopped")
    await refused(guest, "stopped", "admin")
    async with admin.group("tried", streams=("orders",), name=PROMOTION_MEMBER):
        pass
    await reset(admin, "tried")
    assert await consume(reports, "tried") == 0
    await consume(shop, "tried")
    await consume(admin, "tried")
    await reset(admin, "tried")
    await refused(guest, "tried", "reports")
    assert await consume(reports, "tried") == 0


@keyed_test(replicas=1)
async def test_group_passes_to_another_reader_by_a_rule_a_revocation_or_its_removal(world):
    admin, _, reports, guest = await logs_of(world)
    for name in ("billing", "dropped", "audit"):
        await consume(reports, name)
    await admin.tenants.change([RightsChange("guest", SHARED)], world.within())
    await consume(guest, "billing")
    await admin.tenants.change([RightsChange("guest", remove=SHARED)], world.within())
    await refused(guest, "billing", "reports")
    await admin.drop_group("dropped")
    assert len(world.agreed().entries(Kind.GROUP_KEY)) == 2
    await world.order("revoke", "reports")
    assert await consume(guest, "audit") > 0
    await refused(await log_of(world, await world.create("reports", Role.READER)), "audit", "guest")


@keyed_test(replicas=1)
async def test_reader_keeps_its_group_through_a_rotation_of_the_cluster_key(world):
    _, _, reports, _ = await logs_of(world)
    await consume(reports, "billing")
    for host in world.hosts:
        await world.restart(host, world.first, world.second)
    await asyncio.sleep(3)
    admin = world.second.first_admin()
    new, guest = [await world.create(n, Role.READER, by=admin) for n in ("reports", "guest")]
    await consume(await log_of(world, new), "billing")
    await consume(reports, "billing")
    await world.order("revoke", world.first.id.hex(), by=admin)
    await refused(await log_of(world, guest), "billing", "reports")
    await consume(await log_of(world, new), "billing")


@keyed_test(replicas=1, sequencer=SequencerSettings(enable_all_features=False))
async def test_running_member_takes_its_older_group_at_the_upgrade(world):
    admin, _, reports, guest = await logs_of(world)
    await consume(admin, "billing")
    with pytest.raises(UsageError, match="corfu sequencer upgrade"):
        await admin.tenants.change([RightsChange("guest", SHARED)], world.within())
    async with reports.group("billing", streams=("orders",)):
        assert not world.agreed().entries(Kind.GROUP_KEY)
        await ask(admin, EnableFeatures)
        await asyncio.sleep(5)
    await refused(guest, "billing", "reports")
    await consume(reports, "billing")


@keyed_test(replicas=1)
async def test_reader_cannot_set_the_cursors_of_a_queue(world):
    _, shop, _, guest = await logs_of(world)
    async with shop.queue("mail", streams=("orders",)):
        pass
    with pytest.raises(AccessError, match="takes a writer's key"):
        await consume(guest, "mail.queue")


@keyed_test(replicas=1)
async def test_reader_cannot_set_the_cursors_of_a_future_queue(world):
    _, shop, _, guest = await logs_of(world)
    with pytest.raises(AccessError, match="name of a queue's group"):
        await consume(guest, "mail.queue")
    async with shop.queue("mail", streams=("orders",)) as queue:
        job = await anext(aiter(queue))
        job.ack()
    assert job.data == b"0"


@keyed_test(replicas=1)
async def test_process_does_not_begin_at_the_cursors_of_a_reader(world):
    admin, shop, _, guest = await logs_of(world)
    seen = []

    async def process():
        async def handle(_tx, record):
            seen.append(int(record.data))
            member.stop()

        async with shop.group("billing", streams=("orders",)) as member:
            await member.process(handle)

    await consume(guest, "billing")
    with pytest.raises(UsageError, match="belongs to the reader key guest"):
        await process()
    assert not seen
    assert await consume(guest, "billing") > 0
    await admin.drop_group("billing")
    await process()
    assert seen[0] == 0


@keyed_test(replicas=1)
async def test_reader_cannot_release_the_group_of_a_mirror(world):
    _, _, mirror, guest = await logs_of(world)
    name = "east.1.mirror"
    await ask(mirror, OpenGroup, name, ("orders",), None)
    with pytest.raises(AccessError, match="holds records for a mirror"):
        await consume(guest, name)
    assert await consume(mirror, name, name="mirror") == 0
    with pytest.raises(AccessError, match="belongs to the key reports"):
        await consume(guest, name, name="mirror")


@keyed_test(replicas=1)
async def test_kafka_group_belongs_to_the_first_key_that_joins(world):
    site, denied = await Site.start(world), {Code.GROUP_AUTHORIZATION_FAILED}
    shop, reports, guest = [await site.add_key(label, role=role) for label, role in ROLES.items()]
    billing = await r.populate(site.admin, "bank")
    group = billing.group
    assert not r.codes(await reports.ask(r.heartbeat(group, names=[billing.topic])))
    assert not r.codes(await reports.ask(r.heartbeat(group, epoch=-1)))
    anonymous = site.host.connect(role=Role.READER)
    assert r.codes(await anonymous.ask(r.commit(billing))) == denied
    assert not r.codes(await anonymous.ask(r.commit(billing._replace(group="public"))))
    for client in (site.admin, shop, reports):
        assert not r.codes(await client.ask(r.commit(billing)))
    for sample in r.SAMPLES:
        if sample.needs.get(r.GROUP) is Operation.READ and r.TXN not in sample.needs:
            assert r.codes(await guest.ask(sample.build(billing))) == denied, sample.title
    assert not r.codes(await guest.ask(r.offset_fetch(billing)))

    rule = (Rule(ResourceType.GROUP, "bank.", True, Operation.READ),)
    await site.change("guest", rule)
    assert not r.codes(await guest.ask(r.commit(billing)))
    await site.change("guest", remove=rule)
    assert r.codes(await guest.ask(r.commit(billing))) == denied
    await world.order("revoke", "reports")
    await asyncio.sleep(2)
    assert not r.codes(await guest.ask(r.commit(billing)))
    assert site.state.groups.configs == {group: {"corfu.key.guest": 1}}
    assert not r.codes(await site.admin.ask(m.DeleteGroupsRequest([group])))
    assert not site.state.groups.configs

    assert not r.codes(await site.admin.ask(r.heartbeat(group, names=[billing.topic])))
    await site.admin.ask(r.heartbeat(group, epoch=-1))
    assert r.codes(await guest.ask(r.commit(billing))) == denied
    assert not r.codes(await site.admin.ask(r.commit(billing)))
    assert r.codes(await guest.ask(r.commit(billing))) == denied


@keyed_test(replicas=1)
async def test_kafka_consumer_without_a_membership_takes_its_group(world):
    site = await Site.start(world)
    guest = await site.add_key("guest", role=Role.READER)
    plain = await r.populate(site.admin, "bank")
    later = r.commit(plain)
    later.topics[0].partitions[0].committed_offset += 1
    assert not r.codes(await site.admin.ask(later))

    in_transaction = plain._replace(group="transactional")
    for kind in (m.AddOffsetsToTxnRequest, m.TxnOffsetCommitRequest):
        sample = next(each for each in r.SAMPLES if each.kind is kind)
        await r.succeed(site.admin, sample.build(in_transaction))
    for names in (plain, in_transaction):
        assert r.codes(await guest.ask(r.commit(names))) == {Code.GROUP_AUTHORIZATION_FAILED}


@keyed_test(replicas=1)
async def test_only_one_of_two_readers_gets_a_kafka_group_that_they_take_at_once(world):
    site = await Site.start(world)
    readers = [await site.add_key(label, role=Role.READER) for label in ("reports", "guest")]
    names = await r.populate(site.admin, "bank")
    replies = await asyncio.gather(*(each.ask(r.commit(names)) for each in readers))
    assert sorted(len(r.codes(each)) for each in replies) == [0, 1]


@kinesis_test(keys="on")
async def test_pulsar_subscription_belongs_to_the_first_key_that_joins(scenario):
    site = await pulsar_site.Site.open(scenario, has_keys=True)
    tokens = {label: await site.token(label, role) for label, role in ROLES.items()}
    tokens["admin"] = scenario.cluster_keys[0].first_admin().text()

    async def status(label, method, path):
        target = f"admin/v2/persistent/public/default/orders{path}"
        return (await site.rest(tokens[label], method, target))[0]

    async def subscribe(label, name):
        client, fields = await site.connect(tokens[label]), {"sub_type": SubType.SHARED}
        await client.request(
            Command.SUBSCRIBE, consumer_id=1, topic="orders", subscription=name, **fields
        )
        return client

    async def is_denied(label, name):
        return await refusal(subscribe(label, name)) is ServerError.AUTHORIZATION_ERROR

    assert await status("admin", "PUT", "") == 204
    assert await status("admin", "PUT", "/subscription/billing") == 204
    for label in ("reports", "admin", "shop"):
        await subscribe(label, "billing")
    assert await status("admin", "POST", "/subscription/billing/skip_all") == 204
    assert await status("admin", "PUT", "/unload") == 204
    assert await is_denied("guest", "billing")
    for action in ("skip_all", "skip/1", "resetcursor/0"):
        assert await status("guest", "POST", f"/subscription/billing/{action}") == 403
    assert await status("guest", "DELETE", "/subscription/billing?force=true") == 403
    assert await status("reports", "POST", "/subscription/billing/skip_all") == 204
    await site.change("guest", SHARED)
    own, shared = await subscribe("reports", "billing"), await subscribe("guest", "billing")
    await site.change("guest", (), SHARED)
    assert (own.is_closing(), shared.is_closing()) == (False, True)

    await subscribe("admin", "audit")
    assert await is_denied("guest", "audit")
    assert await status("admin", "POST", "/subscription/audit/resetcursor/0") == 204
    assert await is_denied("guest", "audit")
