"""Clients log in to a gateway with the cluster's keys, and get their roles."""

import asyncio
import random

import pytest

from corfu.errors import AccessError
from corfu.formats.batches import make_batch
from corfu.gateway.core.access import POLL_EVERY_S
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.state.errors import Code
from corfu.keys import Role, ScramHash
from corfu.messages import GATEWAYS_GROUP, FindLogins, GroupHeartbeat
from corfu.messages.overloads import first_heartbeat_number
from corfu.sequencer.state.groups import find_group
from corfu.tools.cli.gateways.gateway import MECHANISMS
from corfu.tools.lab.sim.gateway.kafka_hosts import GatewayHost
from tests.sim.cluster import keyed_test
from tests.sim.kafka_logins import FAILED, challenged, handshaken, is_served, log_in, say
from tests.size import sized

pytestmark = pytest.mark.sized


async def started(world):
    host = GatewayHost(world, "gateway")
    host.start()
    await asyncio.sleep(1)
    return host


@keyed_test(replicas=1)
async def test_only_a_keys_own_name_and_text_log_in(world):
    host, shop, other = (
        await started(world),
        await world.create("shop"),
        await world.create("other"),
    )
    forged = type(shop)(shop.cluster, bytes(32), shop.name)
    for mechanism in MECHANISMS:
        line = await log_in(host, "shop", shop.text(), mechanism)
        assert line.connection.session.role is Role.WRITER
        for user, password in (
            ("shop", other.text()),
            ("shop", forged.text()),
            ("shop", "secret"),
            ("nobody", shop.text()),
            ("admin", world.first.text()),
        ):
            assert await log_in(host, user, password, mechanism) is None
    assert await log_in(host, shop.text(), "shop") is None
    assert await log_in(host, "shop", shop.text() + "\n")


@keyed_test(replicas=1)
async def test_reordered_steps_and_modified_messages_fail_to_log_in(world):
    host, text = await started(world), (await world.create("shop")).text()
    assert not await is_served(host.connect(role=None))
    assert not await is_served((await challenged(host, "shop", text))[0])
    assert (
        await say(host.connect(role=None), f"\0shop\0{text}")
    ).error_code == Code.ILLEGAL_SASL_STATE
    assert (await say(await handshaken(host, "PLAIN"), f"admin\0shop\0{text}")).error_code == FAILED
    reply = await host.connect(role=None).ask(m.SaslHandshakeRequest("GSSAPI"))
    assert (reply.error_code, *reply.mechanisms) == (Code.UNSUPPORTED_SASL_MECHANISM, *MECHANISMS)
    guest = await handshaken(host, "PLAIN", Role.READER)
    assert (await say(guest, "")).error_code == FAILED
    assert not await is_served(guest)

    line, client = await challenged(host, "shop", text)
    recorded = client.get_client_final()
    assert not (await say(line, recorded)).error_code
    assert (await say(line, recorded)).error_code == Code.ILLEGAL_SASL_STATE
    assert (await line.ask(m.SaslHandshakeRequest("PLAIN"))).error_code == Code.ILLEGAL_SASL_STATE
    assert (await say((await challenged(host, "shop", text))[0], recorded)).error_code == FAILED
    rng = random.Random(1)
    for _ in range(sized(10, 40, 1000)):
        line, client = await challenged(host, "shop", text)
        final = client.get_client_final()
        at = rng.randrange(len(final) - 2)
        changed = final[:at] + rng.choice(("", *(odd + final[at:] for odd in "\0,\xffA")))
        assert (await say(line, changed)).error_code == FAILED, changed


@keyed_test(replicas=1)
async def test_roles_limit_what_a_client_may_do(world):
    host = await started(world)
    reader = await log_in(host, "r", (await world.create("r", Role.READER)).text())
    writer = await log_in(host, "w", (await world.create("w")).text())
    admin = await log_in(host, "admin", world.first.first_admin().text())
    use = m.MetadataRequest([m.MetadataRequest.Topic(name="t")], True)
    batch = m.ProduceRequest.Partition(0, make_batch([(None, b"x", (), 1)]))
    produce = m.ProduceRequest(acks=-1, topic_data=[m.ProduceRequest.Topic("t", [batch])])
    delete = m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic("t")])
    assert (await reader.ask(use)).topics[0].error_code
    assert not host.gateway.broker.state.topics
    await writer.ask(use)
    produced = [
        (await each.ask(produce)).responses[0].partition_responses[0] for each in (reader, writer)
    ]
    deleted = [(await each.ask(delete)).responses[0] for each in (writer, admin)]
    for answers in (produced, deleted):
        assert [each.error_code for each in answers] == [Code.TOPIC_AUTHORIZATION_FAILED, Code.NONE]


@keyed_test()
async def test_revoked_key_loses_its_connections_even_one_that_was_logging_in(world):
    host, shop, other = (
        await started(world),
        await world.create("shop"),
        await world.create("other"),
    )
    early, stays = (
        await log_in(host, "shop", shop.text()),
        await log_in(host, "other", other.text()),
    )
    late, client = await challenged(host, "shop", shop.text())
    await world.order("revoke", "shop")
    assert await log_in(host, "shop", shop.text()) is None
    again = await log_in(host, "shop", (await world.create("shop")).text())
    await asyncio.sleep(POLL_EVERY_S + 0.1)
    assert early.is_closing()
    assert (await say(late, client.get_client_final())).error_code == FAILED
    world.leader.kill()
    await asyncio.sleep(3)
    assert [await is_served(each) for each in (late, stays, again)] == [False, True, True]


@keyed_test(replicas=1)
async def test_login_without_a_leader_is_not_reported_as_a_refusal(world):
    host, shop, replica = await started(world), await world.create("shop"), world.leader
    inside = await log_in(host, "shop", shop.text())
    replica.kill()
    with pytest.raises(ConnectionResetError):
        await log_in(host, "shop", shop.text())
    await asyncio.sleep(2)
    replica.start()
    assert await log_in(host, "shop", shop.text())
    assert not inside.is_closing()


@keyed_test(replicas=1)
async def test_both_keys_of_a_name_log_in_until_the_old_cluster_key_is_revoked(world):
    old, admin = await world.create("shop"), world.second.first_admin()
    for server in world.hosts:
        await world.restart(server, world.first, world.second)
    await asyncio.sleep(3)
    new, world.clients_key = await world.create("shop", by=admin), world.second
    host = await started(world)
    lines = [await log_in(host, "shop", key.text(), "SCRAM-SHA-512") for key in (old, new)]
    await world.order("revoke", world.first.id.hex(), by=admin)
    await asyncio.sleep(POLL_EVERY_S + 0.1)
    assert [await is_served(each) for each in lines] == [False, True]


@keyed_test("open", replicas=1)
async def test_only_a_writer_key_gets_verifiers_or_gateway_membership(world):
    reader, writer = await world.create("r", Role.READER), await world.create("w")

    async def is_denied(kind, *fields):
        driver = world.asking(reader)
        driver.handshaker.check = lambda _: None  # The refusal must come from the server.
        with pytest.raises(AccessError, match="takes a writer's key"):
            await driver.ask(world.leader.address, kind(driver.new_request(), *fields), 1)

    ask = FindLogins, "admin", None, ScramHash.SHA256
    assert (await world.answers(world.leader, None, *ask)).logins == ()
    await world.order("require")
    await is_denied(*ask)
    assert len((await world.answers(world.leader, writer, *ask)).logins) == 1
    await started(world)
    group, _ = find_group(world.agreed(), GATEWAYS_GROUP)
    number = first_heartbeat_number(0)
    heartbeat = GroupHeartbeat, GATEWAYS_GROUP, group, 7, number, "", (), (), (), False
    await is_denied(*heartbeat)
    assert (await world.answers(world.leader, writer, *heartbeat)).lease_ms == 2100
