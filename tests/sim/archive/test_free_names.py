"""A deleted name is free for any use, on a simulated cluster."""

import asyncio
from dataclasses import replace

import pytest

from corfu.client.appends.write import Writer
from corfu.client.directory import guarded as guarded_directory
from corfu.client.directory import id_expiry
from corfu.errors import NotAppendedError, UsageError
from corfu.formats.batches import make_batch
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.topics import discover_topics
from corfu.gateway.kafka.state.errors import Code
from corfu.tools.lab.sim.fault.client_processes import connect_without_token_streams
from tests.sim.archive.cluster import archive_test
from tests.sim.interfaces import PROTOCOLS, site_test
from tests.sim.name_uses import NATIVE_USES, delete, read, write

pytestmark = [pytest.mark.more, pytest.mark.rule("table-gets-new-id")]

USES = *NATIVE_USES, *PROTOCOLS


@pytest.mark.parametrize("old", USES)
@site_test()
async def test_deleted_name_is_free_for_each_use_of_a_client_with_the_old_id(site, old):
    scenario = site.scenario
    log = await scenario.gateway_log(scenario.cluster_keys[0].first_admin()).open()

    async def use(kind, name, data):
        if kind in PROTOCOLS:
            # Every stream has a Kafka topic, which outlasts the stream's deletion.
            assert await site.admin[kind].create(name) or kind == "Kafka"
        await write(log, kind, name, data)

    for name in USES:
        await use(old, name, b"old")
    for protocol in PROTOCOLS:
        assert await site.admin[protocol].has_records(protocol)
    if old in PROTOCOLS:
        assert all([await site.admin[old].delete(name) for name in USES])
        await scenario.run_archive(site.log)
    else:
        await asyncio.gather(*(delete(site.log, old, name) for name in USES))
    assert await log.table("table").get(b"old") is None
    for new in USES:
        await use(new, new, b"new")
        assert await read(log, new) == [b"new"], new
    assert await site.log.table("table").get(b"new") == b"new"
    await site.admin["Kafka"].create("discovers")
    topics = {name: scenario.gateways[0].gateway.broker.state.topic(name) for name in USES}
    assert all(topics[name].stream == log.directory.known[name] for name in ("table", "Kafka"))


@site_test()
async def test_name_of_a_topic_that_was_created_again_is_not_free(site):
    kafka = site.admin["Kafka"]
    assert [await kafka.create("t"), await kafka.delete("t"), await kafka.create("t")] == [True] * 3
    with pytest.raises(UsageError, match="stream"):
        await site.log.table("t").create()


@pytest.mark.parametrize("use", ["stream", "guarded"])
@archive_test()
async def test_token_without_streams_writes_no_row_and_loses_nothing(scenario, use, monkeypatch):
    for module in (id_expiry, guarded_directory):
        monkeypatch.setattr(module, "ID_VALID_S", 30)
    admin = await scenario.archive_on()
    writer = await connect_without_token_streams(scenario, ordered=False)
    for name in ("used", "s"):
        await write(writer, use, name, b"old")
        await delete(admin, use, name)
    old_id = writer.directory.known["s"]
    await write(writer, use, "used", b"again")
    with pytest.raises(UsageError, match="stream"):
        await admin.table("used").create()
    await admin.table("s").put("key", b"row")
    if use == "guarded":
        await writer.transact(lambda tx: tx.append("s", b"late", key="key"))
    else:
        await writer.stream("s").append(b"late", key="key")
    await scenario.run_archive(admin)
    assert await read(admin, "s") == [b"row"]
    assert f"s.deleted-{old_id}" in await (await scenario.log()).streams()
    assert await read(admin, f"s.deleted-{old_id}") == [b"late"]
    await asyncio.sleep(30)
    with pytest.raises(UsageError, match="table"):
        await write(writer, use, "s", b"refused")
    assert await read(writer, "s") == [b"row"]


REFUSAL = r"the stream s \(id \d+\) was deleted, and a table has taken its name"

APPENDS = {
    "plain": lambda log: log.stream("s").append(b"late"),
    "submit": lambda log: log.stream("s").submit(b"late"),
    "large": lambda log: log.stream("s").append(bytes(1_100_000)),
    "guarded": lambda log: log.stream("s").append(b"late", key="new", unchanged_since=0),
    "transaction": lambda log: log.transact(lambda tx: tx.append("s", b"late")),
}


async def replace_with_table(admin):
    await delete(admin, "stream", "s")
    await admin.table("s").put("key", b"row")


@pytest.mark.rule("release-outwaits-reads")
@archive_test()
async def test_only_a_read_of_a_known_range_uses_an_unchecked_id(scenario):
    admin, reader = await scenario.archive_on(), await scenario.log()
    await reader.stream("s").create()
    await replace_with_table(admin)
    end = (await reader.stream("other").append(b"kept")).offset + 1
    await reader.tail()
    for replica in scenario.replicas:
        replica.kill()
    assert [each.data async for each in reader.stream("other").scan(end - 1, end)] == [b"kept"]
    last = asyncio.ensure_future(reader.stream("s").last())
    await asyncio.sleep(3)
    for replica in scenario.replicas:
        replica.start()
    assert (await last).data == b"row"


@pytest.mark.rule("released-id-is-refused")
@pytest.mark.parametrize(("use", "fails_over"), [*((e, False) for e in APPENDS), ("plain", True)])
@archive_test(replicas=3)
async def test_append_with_the_old_id_is_refused(scenario, use, fails_over):
    admin, writer = await scenario.archive_on(), await scenario.log()
    await write(writer, use, "s", b"old")
    assert await read(writer, "s") == [b"old"]
    old_id = writer.directory.known["s"]
    await replace_with_table(admin)
    if fails_over:
        next(each for each in scenario.replicas if each.process.core.leads).kill()
    with pytest.raises(UsageError, match="table"):
        await APPENDS[use](writer)
    assert await read(writer, "s") == [b"row"]
    assert await read(admin, f"s.deleted-{old_id}") == []


@pytest.mark.rule("released-id-is-refused")
@pytest.mark.parametrize("use", APPENDS)
@pytest.mark.parametrize("native_share", [0, 1])
@archive_test()
async def test_append_with_the_old_id_reaches_the_next_stream(scenario, use, native_share):
    scenario.options = replace(scenario.options, native_share=native_share)
    admin, writer = await scenario.archive_on(), await scenario.log()
    await write(writer, use, "s", b"old")
    await replace_with_table(admin)
    await admin.table("s").drop()
    await APPENDS[use](writer)
    assert len(await read(admin, "s")) == 1


@pytest.mark.rule("released-id-is-refused")
@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("size", [1, 5000], ids=["one entry", "several entries"])
@pytest.mark.parametrize("native_share", [0, 1])
@archive_test()
async def test_refusal_fails_later_appends_only_if_ordered(scenario, ordered, size, native_share):
    scenario.options = replace(scenario.options, native_share=native_share)
    admin, writer = await scenario.archive_on(), await scenario.client(ordered=ordered)[0].open()
    for name in "sab":
        await writer.stream(name).create()
    await replace_with_table(admin)
    appends = [writer.stream(name).append(name * size) for name in "sab"]
    results = await asyncio.gather(*appends, return_exceptions=True)
    assert isinstance(results[0], NotAppendedError | UsageError)
    assert [isinstance(each, NotAppendedError) for each in results[1:]] == [ordered, ordered]
    for name, position in zip("ab", results[1:], strict=True):
        found = [(e.position, e.data.decode()) async for e in admin.stream(name).scan()]
        assert found == ([] if ordered else [(position, name * size)])


@pytest.mark.rule("token-names-streams")
@archive_test()
async def test_entry_that_loses_a_call_never_writes_a_newer_stream(scenario, monkeypatch):
    scenario.options = replace(scenario.options, native_share=0)
    writer, attempt = await scenario.client()[0].open(), Writer._attempt
    for name in ("s", "a", "newer"):
        await writer.stream(name).create()
    appends = [asyncio.ensure_future(writer.stream(name).append(name)) for name in "saa"]

    async def attempt_later(*args):
        appends[-1].cancel()
        writer.directory.known["s"] = writer.directory.known["newer"]
        return await attempt(*args)

    monkeypatch.setattr(Writer, "_attempt", attempt_later)
    with pytest.raises(NotAppendedError, match="stream s was deleted"):
        await appends[0]
    await appends[1]
    assert [await read(writer, name) for name in ("a", "newer")] == [[b"a"], []]


@archive_test()
async def test_call_that_fails_for_a_newer_stream_fails_later_ordered_calls(scenario, monkeypatch):
    scenario.options = replace(scenario.options, native_share=0)
    writer, attempt = await scenario.client(ordered=True)[0].open(), Writer._attempt
    for name in ("s", "a", "newer"):
        await writer.stream(name).create()
    appends = [asyncio.ensure_future(writer.stream(name).append(name)) for name in "asaa"]
    cancelled = appends.pop()

    async def attempt_later(*args):
        if cancelled.cancel():
            appends.append(writer.stream("a").submit("queued"))
        writer.directory.known["s"] = writer.directory.known["newer"]
        return await attempt(*args)

    monkeypatch.setattr(Writer, "_attempt", attempt_later)
    await appends[0]
    for each, text in zip(appends[1:], ("was deleted", "earlier", "earlier"), strict=True):
        with pytest.raises(NotAppendedError, match=text):
            await each
    assert await read(writer, "a") == [b"a"]


@pytest.mark.rule("released-id-is-refused")
@archive_test(gateways=1)
async def test_kafka_gateway_refuses_only_the_batches_of_the_old_topic(scenario):
    async def produce():
        kind = m.ProduceRequest
        parts = [kind.Partition(0, memoryview(make_batch([(None, b"x", (), 0)])))]
        reply = await scenario.ask(kind(None, -1, 30_000, [kind.Topic(e, parts) for e in "sa"]))
        return [each.partition_responses[0].error_code for each in reply.responses]

    admin = await scenario.archive_on()
    for name in "sa":
        await admin.stream(name).create()
    await discover_topics(scenario.gateways[0].gateway.broker)
    assert await produce() == [Code.NONE, Code.NONE]
    await replace_with_table(admin)
    async with asyncio.timeout(1):
        assert await produce() == [Code.UNKNOWN_TOPIC_OR_PARTITION, Code.NONE]
    await scenario.run_archive(admin)
    assert [await read(admin, name) for name in "sa"] == [[b"row"], [b"x", b"x"]]
