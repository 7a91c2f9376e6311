"""Only marked keys and archivers can make the leader delete; an unmarked gateway keeps serving."""

import asyncio

import pytest

from corfu.client.directory.keys import KeyAdmin
from corfu.errors import NotMarkedError
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.state.errors import Code
from corfu.keys import Role, parse_key
from corfu.messages import (
    AbandonArchiveFile,
    ArchiverHeartbeat,
    CommitManifest,
    CopyArchiveFiles,
    NamedStream,
    RunArchive,
    SetArchive,
    SetRetention,
    SetStreamPolicy,
    StreamPolicy,
    TopicPolicy,
    Trim,
    TrimTo,
    UpdateStreams,
    UseArchive,
)
from corfu.messages.kinds import ROLES
from corfu.ports import DeniedError
from tests.sim.archive.cluster import archive_test
from tests.sim.archived_topics import consume, produce
from tests.sim.kafka_admin import SET, alter, streams

HOUR = StreamPolicy(inherits=False, time_s=3600)
KEEP_NONE = BrokerSettings(deleted_streams_kept=0, maintenance_s=2)


async def admin_of(scenario):
    cluster, _ = scenario.admin()
    await cluster.open(20)
    return KeyAdmin(cluster)


async def restart_with_writer_key(scenario):
    """Give the gateway a new, unmarked key named `gateway`, and return a client with that key."""
    made = await (await admin_of(scenario)).create(Role.WRITER, "gateway", scenario.deadline())
    scenario.client_key = lambda _: parse_key(made.key)
    scenario.gateways[0].kill()
    scenario.gateways[0].start()
    await scenario.settled()
    log = await scenario.log()
    del scenario.client_key
    return log


async def mark(scenario):
    await (await admin_of(scenario)).tenants.mark_gateway("gateway", scenario.deadline())


async def create(scenario, name, **configs):
    given = [m.CreateTopicsRequest.Config(k.replace("_", "."), v) for k, v in configs.items()]
    topic = m.CreateTopicsRequest.Topic(name, 1, -1, configs=given)
    return (await scenario.ask(m.CreateTopicsRequest([topic]))).topics[0]


async def delete(scenario, name):
    request = m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic(name)])
    return (await scenario.ask(request)).responses[0]


@pytest.mark.more
@pytest.mark.rule("mark-is-checked")
@archive_test(gateways=1, keys="on")
async def test_unmarked_gateway_serves_but_changes_no_policy_of_a_managed_stream(scenario):
    await scenario.create("before", configs={"retention.ms": "5000"})
    log = await scenario.archive_on()
    await scenario.create("kept", configs={"retention.ms": "3600000"})
    writer, deadline = await restart_with_writer_key(scenario), scenario.deadline(1000)

    async def policy(name):
        (stream,) = await log.directory.stream_ids([name], deadline, create=False)
        return (await log.archive.state_of(stream, deadline)).policy

    assert await policy("kept") == HOUR
    await scenario.create("t")
    await produce(scenario, (b"k", b"v", 1))
    assert await consume(scenario) == {0: (b"k", b"v")}
    assert await policy("t") == StreamPolicy()
    line = scenario.gateways[0].connect()
    assert not await alter(line, "kept", ("max.message.bytes", SET, "5000"))
    assert not await alter(line, "before", ("retention.ms", SET, "3600000"))
    assert await policy("before") == HOUR
    assert await alter(line, "kept", ("retention.ms", SET, "1")) == Code.POLICY_VIOLATION
    for refused in (await create(scenario, "u", retention_ms="1"), await delete(scenario, "kept")):
        assert refused.error_code == Code.POLICY_VIOLATION
        assert "corfu key gateway add" in refused.error_message
    assert sorted(scenario.gateways[0].gateway.broker.state.names) == ["before", "kept", "t"]

    kept, brief = log.directory.known["kept"], StreamPolicy(inherits=False, time_s=1)
    for forged in (
        TopicPolicy(kept, 10**9, brief),
        TopicPolicy(kept, 0, StreamPolicy()),
        TopicPolicy(kept, 10**9, HOUR, start=1),
    ):
        with pytest.raises(NotMarkedError, match="corfu key gateway add gateway"):
            await writer.archive.set_topic_policies([forged], deadline)
    weak = TopicPolicy(kept, 10**9, brief, start=1, protects_only=True)
    (state,) = await writer.archive.set_topic_policies([weak], deadline)
    assert (state.policy, state.start) == (HOUR, 0)

    await mark(scenario)
    assert not (await create(scenario, "u", retention_ms="3600000")).error_code
    assert await policy("u") == HOUR
    assert not (await delete(scenario, "kept")).error_code
    assert (await log.archive.state_of(kept, deadline)).start


@pytest.mark.more
@pytest.mark.rule("mark-is-checked")
@archive_test(gateways=1, archivers=0, keys="on", settings=KEEP_NONE)
async def test_unmarked_gateway_deletes_topics_but_removes_no_stream(scenario, caplog):
    writer = await restart_with_writer_key(scenario)
    await scenario.create("first")
    assert not (await delete(scenario, "first")).error_code
    await scenario.create("t", configs={"cleanup.policy": "compact"})
    await asyncio.sleep(4)
    assert "lacks the gateway mark" in caplog.text
    (stream,) = await writer.directory.stream_ids(["t"], scenario.deadline(), create=False)
    with pytest.raises(NotMarkedError):
        await writer.directory.remove_streams([NamedStream("t", stream)], scenario.deadline())
    await scenario.create("first")
    assert not (await delete(scenario, "first")).error_code
    await mark(scenario)
    await asyncio.sleep(8)
    await scenario.create("second")
    assert not (await delete(scenario, "second")).error_code
    await asyncio.sleep(8)
    assert "second" not in streams(scenario)


def test_messages_that_lead_to_deletion_need_a_server_or_an_admin():
    of_servers = ArchiverHeartbeat, CommitManifest, UpdateStreams, CopyArchiveFiles
    assert {ROLES[kind] for kind in (*of_servers, UseArchive, TrimTo)} == {Role.SERVER}
    of_admins = SetArchive, SetStreamPolicy, RunArchive, AbandonArchiveFile, SetRetention, Trim
    assert {ROLES[kind] for kind in of_admins} == {Role.ADMIN}


@archive_test(keys="on")
async def test_leader_ignores_an_archiver_heartbeat_from_any_access_key(scenario):
    log = await scenario.archive_on()
    await asyncio.sleep(2)
    (replica,) = scenario.replicas
    handler = replica.process.core.archive_handler
    (real,) = handler.archivers(scenario.loop.time())
    posing = type(real)(bytes(16), *(getattr(real, name) for name in real.__struct_fields__[1:]))
    for role in (Role.READER, Role.WRITER, Role.ADMIN):
        driver = scenario.open_driver(None, scenario.client_key(role))
        driver.link.cluster = scenario.cluster
        # Skip the client's own check, as a modified client would.
        driver.handshaker.check = lambda _: None
        with pytest.raises(DeniedError, match="server's key"):
            await driver.ask(
                replica.address, ArchiverHeartbeat(driver.new_request(), posing, False), 1
            )
    assert [each.id for each in handler.archivers(scenario.loop.time())] == [real.id]
    assert await log.archive.is_on()


@pytest.mark.more
@pytest.mark.rule("mark-is-checked")
@archive_test(gateways=1, keys="on")
async def test_delete_records_is_refused_whole_until_the_gateway_has_the_mark(scenario):
    log, kind = await scenario.archive_on(hot_s=3600), m.DeleteRecordsRequest
    await restart_with_writer_key(scenario)
    await scenario.create("t")
    await produce(scenario, (None, b"deleted", 1), (None, b"kept", 1))

    async def delete_first():
        reply = await scenario.ask(kind([kind.Topic("t", [kind.Partition(0, 1)])]))
        return reply.topics[0].partitions[0].error_code

    assert await delete_first() is Code.POLICY_VIOLATION
    assert len(await consume(scenario)) == 2
    await mark(scenario)
    assert await delete_first() is Code.NONE
    assert [each.data async for each in log.scan(streams=["t"])] == [b"kept"]
