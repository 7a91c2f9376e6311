"""A deleted name is free for any use, on a simulated cluster."""

import asyncio

import pytest

from corfu.client import guarded_directory, id_expiry
from corfu.errors import UsageError
from tests.sim.archive import archive_test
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
async def test_append_with_the_old_id_is_no_row_and_is_not_lost(scenario, use, monkeypatch):
    for module in (id_expiry, guarded_directory):
        monkeypatch.setattr(module, "ID_VALID_S", 30)
    admin, writer = await scenario.archive_on(), await scenario.log()
    for name in ("used", "s"):
        await write(writer, use, name, b"old")
        await delete(admin, use, name)
    old_id = writer.directory.known["s"]
    await write(writer, use, "used", b"again")
    with pytest.raises(UsageError, match="stream"):
        await admin.table("used").create()
    await admin.table("s").put("key", b"row")
    await writer.stream("s", guarded=use == "guarded").append(b"late", key="key")
    await scenario.run_archive(admin)
    assert await read(admin, "s") == [b"row"]
    assert f"s.deleted-{old_id}" in await (await scenario.log()).streams()
    assert await read(admin, f"s.deleted-{old_id}") == [b"late"]
    await asyncio.sleep(30)
    with pytest.raises(UsageError, match="table"):
        await write(writer, use, "s", b"refused")
    assert await read(writer, "s") == [b"row"]
