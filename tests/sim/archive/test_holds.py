"""One list of holds limits trims of the log, trims of streams and retention alike."""

import asyncio

import pytest

import corfu
from corfu.admin.holds import release_holds, without_idle_subscriptions
from corfu.client.directory.holds import read_holds
from corfu.cluster.holds import hold_text
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.pulsar.protocol.names import parse_topic
from corfu.gateway.pulsar.protocol.wire import Command
from corfu.messages import (
    GetHolds,
    HoldForMirror,
    HoldKind,
    HoldsAre,
    PulsarCounters,
    PulsarGatewaysAre,
    PulsarGatewayStatus,
    ReportPulsarGateway,
)
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.directory import Kind
from corfu.sequencer.state.holds import forget_holds
from corfu.tools.mirror.state import MirrorSpec, MirrorStoppedError
from corfu.types import OFFSET_MAX
from tests.sim.archive.cluster import ArchiveScenario, archive_test, read
from tests.sim.archived_topics import produce
from tests.sim.mirrors import catch_up, data_of, mirror_test, opened, play_both, promote, running
from tests.sim.parity import on_both
from tests.sim.pulsar_clients import Gateway, id_fields

pytestmark = pytest.mark.rule("holds-limit-deletions")

FAST = {"sequencer": SequencerSettings(sample_s=0.5), "archiver": {"policy_s": 2}}
CARTS = MirrorSpec(("carts",), (), "")


async def kept(place, *streams):
    return [each.data for each in await read(await place.log(), *streams)]


async def status(log):
    message = GetHolds(log.endpoint.new_request())
    reply = await log.directory.expect(HoldsAre, message, log.internals.deadline(None), "")
    reply = await without_idle_subscriptions(log, reply, 10)
    assert reply.total == len(reply.holds)
    return "; ".join(map(hold_text, reply.holds))


async def holds(log, kind):
    return (await read_holds(log, OFFSET_MAX, log.internals.deadline(None), kinds=[kind])).holds


async def fill_kept_streams(log):
    for name in ("ledger", "prices", "clicks"):
        await log.stream(name).append(name, key="k")
    await log.stream("ledger").retain(forever=True)
    await log.stream("prices").retain(compact=True)


# Policies.


@on_both
async def test_trim_of_the_log_skips_forever_and_compacted_streams_unless_forced(place, log):
    await fill_kept_streams(log)
    await log.trim(corfu.LATEST)
    assert await kept(place, "ledger", "prices", "clicks") == [b"ledger", b"prices"]
    await (await place.log()).trim(corfu.LATEST, force=True)
    assert await kept(place, "ledger", "prices") == []


@on_both
async def test_trim_of_a_held_stream_fails_unless_forced_but_a_drop_names_it(place, log):
    await fill_kept_streams(log)
    async with log.queue("q", streams=["clicks"]):
        pass
    for name, holder in (
        ("ledger", "kept forever"),
        ("prices", "compacted"),
        ("clicks", "queue q"),
    ):
        with pytest.raises(corfu.TrimHeldError, match=rf"nothing was deleted.*{holder}.*--force"):
            await log.stream(name).trim(corfu.LATEST, timeout=60)
        assert await kept(place, name) == [name.encode()]
        log = await place.log()
    await log.stream("ledger").delete(timeout=60)
    for name in ("prices", "clicks"):
        await log.stream(name).trim(corfu.LATEST, force=True, timeout=60)
    await log.append(b"other")
    await log.stream("prices").trim(corfu.LATEST, timeout=60)
    assert await kept(place, "ledger", "prices", "clicks") == []


@pytest.mark.more
@pytest.mark.parametrize("configs", [{"retention.ms": "-1"}, {"cleanup.policy": "compact"}])
@pytest.mark.parametrize("archive", ["on", "idle", "off"])
def test_trim_of_the_log_keeps_a_topic_without_limits(configs, archive):
    async def run(scenario):
        log = await (scenario.archive_on() if archive == "on" else scenario.log())
        await scenario.create("schemas", 1, configs)
        await produce(scenario, (b"k", b"kept", 0), topic="schemas")
        await log.stream("clicks").append(b"old")
        if archive == "off":
            with pytest.raises(corfu.TrimHeldError, match=r"stream schemas is .*--force"):
                await log.trim(corfu.LATEST)
            assert "stream schemas is" in await status(log)
        else:
            await log.trim(corfu.LATEST)
            await scenario.run_archive(log)
            assert (await kept(scenario, "clicks"), await status(log)) == ([], "")
        assert await kept(scenario, "schemas") == [b"kept"]
        await log.trim(corfu.LATEST, force=True)
        assert await kept(scenario, "schemas") == []

    ArchiveScenario(1, archivers=int(archive != "off"), idle_archive=archive == "idle").play(run)


@pytest.mark.more
@archive_test(1, archivers=0)
async def test_trim_keeps_more_unlimited_topics_than_their_summary_lists(scenario):
    log = await scenario.log()
    for number in range(8):
        await scenario.create(f"t{number}", 1, {"retention.ms": "-1"})
    assert len(await holds(log, HoldKind.FOREVER)) == 8


# Mirrors.


@pytest.mark.more
@mirror_test(east_archivers=1)
async def test_stopped_mirror_holds_only_its_streams_until_it_is_released(east, west):
    log = await east.archive_on()
    await log.stream("carts").append(b"copied")
    await catch_up(east, west, CARTS)
    await log.stream("carts").append(b"waits")
    await log.stream("clicks").append(b"old")
    await log.trim(corfu.LATEST)
    assert (await kept(east, "carts"))[-1:] + await kept(east, "clicks") == [b"waits"]
    await log.stream("carts").retain(time=1)
    await asyncio.sleep(25)
    await east.run_archive(log)
    (hold,) = await holds(log, HoldKind.MIRROR)
    assert f"corfu retention release --mirror {hold.holder}" in await status(log)
    await catch_up(east, west)
    assert await data_of(await west.log(), "carts") == [b"copied", b"waits"]

    await log.stream("carts").append(b"abandoned")
    await asyncio.sleep(25)
    assert await release_holds(log, hold.holder, None)
    await east.run_archive(log)
    assert (await kept(east, "carts"), await status(log)) == ([], "")
    assert not await release_holds(log, hold.holder, None)


@archive_test(archivers=0)
async def test_mirror_is_released_although_its_streams_no_longer_exist(scenario):
    log = await scenario.log()
    await log.append(b"old")
    message = HoldForMirror(log.endpoint.new_request(), b"secret", "m", ("removed",), 0)
    await log.directory.expect(HoldsAre, message, scenario.deadline(), "")
    await log.trim(corfu.LATEST)
    await asyncio.sleep(11)
    assert await release_holds(log, "m", None)
    assert not scenario.leaders()[0].process.core.directory.entries(Kind.MIRROR_HOLD)


@mirror_test()
async def test_new_mirror_holds_a_log_without_an_archive_and_no_other_client_ends_that(east, west):
    log = await east.log()
    await log.stream("carts").append(b"0")
    await catch_up(east, west, CARTS)
    await log.stream("carts").append(b"1")
    (hold,) = await holds(log, HoldKind.MIRROR)
    for streams in (("carts",), ()):
        message = HoldForMirror(log.endpoint.new_request(), b"", hold.holder, streams, OFFSET_MAX)
        await log.directory.expect(HoldsAre, message, east.deadline(), "")
    await asyncio.sleep(11)
    with pytest.raises(corfu.TrimHeldError, match=r"mirror east\..*retention release.*--force"):
        await log.trim(corfu.LATEST)
    assert (await kept(east, "carts"))[-1:] == [b"1"]
    await log.trim(corfu.LATEST, force=True)
    assert await kept(east, "carts") == []


@pytest.mark.more
@mirror_test()
async def test_trim_waits_for_a_running_mirror_whose_promotion_ends_its_hold(east, west):
    log = await east.log()
    await log.stream("carts").append(b"0")
    mirror = asyncio.create_task((await opened(east, west, CARTS)).run())
    await asyncio.sleep(3)
    await log.stream("clicks").append(b"old")
    await log.trim(corfu.LATEST, timeout=10)
    (hold,) = await holds(log, HoldKind.MIRROR)
    with pytest.raises(corfu.UsageError, match="is running"):
        await release_holds(log, hold.holder, None)
    await promote(west)
    await log.stream("carts").append(b"1")
    with pytest.raises(MirrorStoppedError, match="promoted"):
        await mirror
    assert await holds(log, HoldKind.MIRROR) == ()
    assert await data_of(await west.log(), "carts") == [b"0"]


@pytest.mark.more
@pytest.mark.parametrize("is_idle", [False, True])
def test_kafka_deletes_a_topic_only_once_its_mirror_has_copied_it(is_idle):
    async def run(east, west):
        log, spec = await (east.log() if is_idle else east.archive_on()), MirrorSpec(("t",), (), "")

        async def delete():
            reply = await east.ask(m.DeleteTopicsRequest(topic_names=["t"]), 5)
            return reply.responses[0].error_code, reply.responses[0].error_message

        await east.create("t")
        await catch_up(east, west, spec)
        await produce(east, (b"k", b"waits", 0), topic="t")
        await asyncio.sleep(11)
        code, text = await delete()
        assert (code, "retention release --mirror east." in text) == (Code.POLICY_VIOLATION, True)
        assert await kept(east, "t") == [b"waits"]
        async with running(east, west, spec):
            await produce(east, (b"k", b"last", 0), topic="t")
            assert (await delete())[0] is Code.NONE
            assert await data_of(await west.log(), "t") == [b"waits", b"last"]
        await east.create("t")
        await produce(east, (b"k", b"forced", 0), topic="t")
        await log.stream("t").delete(force=True, timeout=60)
        assert (await delete())[0] is Code.NONE

    play_both(run, gateways=(1, 0), east_archivers=1, idle_archive=is_idle)


@pytest.mark.more
@mirror_test(east_archivers=1)
async def test_kinesis_refuses_to_delete_a_stream_that_a_stopped_mirror_holds(east, west):
    log, kinesis = await east.archive_on(), await east.kinesis()
    await kinesis.create(name="carts")
    await catch_up(east, west, CARTS)
    await log.stream("carts").append(b"waits")
    await asyncio.sleep(11)
    assert await kinesis.error("DeleteStream", StreamName="carts") == "ResourceInUseException"
    assert await kept(east, "carts") == [b"waits"]


# Pulsar subscriptions.


@pytest.mark.more
@archive_test(archivers=0, sequencer=SequencerSettings(enable_all_features=False))
async def test_pulsar_gateway_that_reports_no_holds_delays_the_upgrade(scenario):
    log = await scenario.log()

    async def report(version):
        status = PulsarGatewayStatus("pulsar://old:6650", version, 0, 0, 0, 0, PulsarCounters())
        message = ReportPulsarGateway(log.endpoint.new_request(), status, False)
        await log.directory.expect(PulsarGatewaysAre, message, scenario.deadline(), "")

    await report("0.6.0")
    with pytest.raises(corfu.UnavailableError, match="first upgrade the Pulsar gateway pulsar://"):
        await log.directory.enable_features(scenario.deadline(1))
    await report("0.7.0")
    await log.directory.enable_features(scenario.deadline(1))


async def with_backlog(scenario):
    """Send three messages, and acknowledge the first."""
    log, pulsar = await scenario.archive_on(), Gateway(scenario)
    await pulsar.restart()
    consumer = await pulsar.subscribe()
    assert [each.holder for each in await holds(log, HoldKind.SUBSCRIPTION)] == ["s"]
    ids = [(await pulsar.send(b"%d" % number))[0] for number in range(3)]
    await consumer.deliveries()
    await consumer.ack(ids[0])
    await asyncio.sleep(3)
    return log, pulsar, consumer, ids


@pytest.mark.more
@archive_test(**FAST)
async def test_subscription_holds_its_backlog_without_a_gateway_until_it_is_released(scenario):
    log, pulsar, _, _ = await with_backlog(scenario)
    pulsar.host.kill()
    await log.trim(corfu.LATEST)
    assert await kept(scenario, "t") == [b"1", b"2"]
    await log.stream("t").retain(time=1)
    await asyncio.sleep(8)
    await scenario.run_archive(log)
    assert await kept(scenario, "t") == [b"1", b"2"]
    assert "the Pulsar subscription s holds stream t" in await status(log)
    assert await release_holds(log, None, "t")
    await scenario.run_archive(log)
    assert (await kept(scenario, "t"), await status(log)) == ([], "")


@pytest.mark.more
@archive_test(**FAST)
async def test_status_after_a_trim_names_only_a_subscription_with_a_backlog(scenario):
    log, pulsar, consumer, _ = await with_backlog(scenario)
    await consumer.request(Command.CLOSE_CONSUMER)
    await log.trim(corfu.LATEST)
    assert "the Pulsar subscription s holds stream t" in await status(log)
    await pulsar.admin("skip", "s", None)
    await asyncio.sleep(3)
    pulsar.host.kill()
    await log.append(b"other")
    await log.trim(corfu.LATEST)
    assert (await holds(log, HoldKind.SUBSCRIPTION))[0].offset < await log.tail()
    assert await status(log) == ""


@pytest.mark.more
@archive_test(**FAST)
async def test_seek_holds_at_once_and_deleted_subscription_holds_nothing(scenario):
    log, pulsar, consumer, ids = await with_backlog(scenario)
    await consumer.seek(message_id=id_fields(ids[0]))
    assert (await holds(log, HoldKind.SUBSCRIPTION))[0].offset <= ids[0][0]
    await pulsar.admin("delete", "s", force=True)
    await log.trim(corfu.LATEST)
    assert await kept(scenario, "t") == []


@pytest.mark.more
@archive_test(**FAST)
async def test_only_a_backlog_refuses_a_deletion_and_pulsar_still_deletes_its_topic(scenario):
    log, pulsar, consumer, ids = await with_backlog(scenario)
    await consumer.request(Command.CLOSE_CONSUMER)
    await asyncio.sleep(3)
    for deletion in (log.stream("t").trim(corfu.LATEST), log.stream("t").delete()):
        with pytest.raises(corfu.TrimHeldError, match="the Pulsar subscription s"):
            await deletion
    await log.stream("t").trim(ids[0][0] + 1, timeout=60)
    await pulsar.admin("skip", "s", None)
    await asyncio.sleep(3)
    await log.append(b"other")
    await log.stream("t").trim(corfu.LATEST, timeout=60)
    await pulsar.send(b"3")
    await pulsar.call(lambda service: service.delete_topic(parse_topic("t"), force=True))
    await scenario.run_archive(log)
    assert await kept(scenario, "t") == []


@pytest.mark.more
@archive_test(replicas=1, **FAST)
async def test_topic_without_a_reported_hold_keeps_all_until_an_archiver_has_read_it(scenario):
    log, pulsar, _, ids = await with_backlog(scenario)
    pulsar.host.kill()
    forget_holds(scenario.leaders()[0].process.core.directory, Kind.SUBSCRIPTION_HOLD)
    assert len(await holds(log, HoldKind.UNKNOWN_SUBSCRIPTIONS)) == 1
    await scenario.run_archive(log)
    assert await holds(log, HoldKind.UNKNOWN_SUBSCRIPTIONS) == ()
    assert (await holds(log, HoldKind.SUBSCRIPTION))[0].offset in range(ids[0][0], ids[1][0] + 1)


@pytest.mark.more
@archive_test(1, **FAST)
async def test_size_limit_of_a_kafka_partition_keeps_a_subscriptions_backlog(scenario):
    log, pulsar = await scenario.archive_on(), Gateway(scenario)
    await scenario.create("t", 1, {"retention.bytes": "4000"})
    await pulsar.restart()
    await pulsar.subscribe(permits=0)
    for number in range(4):
        await produce(scenario, (b"k", b"%d" % number + b" " * 5000, 0), topic="t")
    await scenario.run_archive(log)
    assert len(await kept(scenario, "t")) == 4
    await pulsar.admin("delete", "s", force=True)
    await scenario.run_archive(log)
    assert len(await kept(scenario, "t")) == 1
