"""Commands and console views on a simulated cluster whose units have evicted offsets."""

import asyncio
from dataclasses import replace

import pytest

import corfu
from corfu.admin.admin_client import AdminClient
from corfu.admin.archive_status import read_archive, read_loss
from corfu.admin.group_client import GroupClient
from corfu.admin.stream_stats import UNLIMITED, StreamMeter
from corfu.health.checks import checked
from corfu.health.problems import ProblemCode
from corfu.scans.scanner import ScanOptions
from corfu.tools.cli.cluster.entry import as_json, inspect_offset
from corfu.tools.cli.data.reading import last_place
from corfu.tools.cli.reports.group_listing import list_groups
from corfu.tools.cli.reports.status_archive import read_sizes
from corfu.tools.console.records import record_value, records_json
from corfu.types import Position
from tests.health import texts
from tests.sim.archive.cluster import archive_test
from tests.sim.inspection import all_pages


def admin(log):
    """Return an admin client on the log's endpoint, and the cluster string."""
    replicas = log.internals.backend.cluster.layout.replicas
    return AdminClient(log.endpoint), ",".join(str(each.address) for each in replicas)


async def entry(log, offset):
    client, cluster = admin(log)
    return as_json(await inspect_offset(client, cluster, offset, 2.0))


async def health_of(log):
    client, cluster = admin(log)
    health = await client.health(cluster, 2.0)
    return checked(
        replace(health, archive=await read_loss(client, await read_archive(client, health)))
    )


async def append_pairs(log):
    """Append entries with a record of the streams a and b each, and return their offsets."""
    a, b = log.stream("a"), log.stream("b")
    pairs = [[a.record(b"a%d" % n), b.record(b"b%d" % n)] for n in range(4)]
    return [(await log.append_many(pair))[0].offset for pair in pairs]


@pytest.mark.more
@archive_test()
async def test_entry_shows_an_evicted_offset_as_archived(scenario):
    log = await scenario.archive_on(hot_s=3600)
    first, second, *_ = await append_pairs(log)
    deleted = (await log.stream("a").append(b"alone")).offset
    assert (await entry(log, first))["archive"] is None
    await scenario.run_archive(log, purges=False)
    found = await entry(log, first)
    assert found["archive"] == {"state": "data", "evicted": False}
    assert "from the tail unit" in found["readers_get"]

    await scenario.run_archive(log)
    found = await entry(log, first)
    assert {each["state"] for each in found["units"]} == {"evicted"}
    assert found["readers_get"] == "the entry, from the archive"
    assert [each["name"] for each in found["entry"]["streams"]] == ["a", "b"]

    await log.stream("a").trim(deleted + 1)
    found = await entry(log, first)
    assert [each["name"] for each in found["entry"]["streams"]] == ["b"]
    assert "that policies have kept" in found["readers_get"]
    assert "a policy has deleted" in (await entry(log, deleted))["readers_get"]
    await log.trim(second)
    assert "is trimmed" in (await entry(log, first))["readers_get"]
    scenario.archivers[0].kill()
    assert "it is archived, but no archiver" in (await entry(log, second))["readers_get"]


@pytest.mark.more
@archive_test(archivers=2)
async def test_status_reports_sizes_missing_archivers_and_abandoned_files(scenario):
    log = await scenario.archive_on()
    offsets = await append_pairs(log)
    await log.stream("b").append(bytes(500))
    await scenario.run_archive(log)
    client, health = admin(log)[0], await health_of(log)
    assert health.problems == ()
    sizes = await read_sizes(client, health)
    assert [each.name for each in sizes.streams] == ["b", "a"]

    for name in scenario.data_files():
        for host in scenario.archivers:
            host.disk.remove(name)
        await log.archive.abandon(name, scenario.deadline())
    assert await log.archive.wait_for(lambda status: not status.abandoned, scenario.deadline())
    await asyncio.sleep(5)
    health = await health_of(log)
    (lost,) = health.texts(ProblemCode.OFFSETS_LOST)
    assert lost.startswith("lost in the archive: offsets")
    assert lost.endswith(f"to {offsets[-1] + 1}")
    assert lost in texts(health.problems)
    assert "recorded it as lost" in (await entry(log, offsets[1]))["readers_get"]
    reader = await scenario.log()
    with pytest.raises(corfu.LostError):
        await reader.read(offsets[1])
    with pytest.raises(corfu.LostError):
        await anext(reader.scan(offsets[1], offsets[2], streams=["a"]))
    assert [each async for each in reader.scan(offsets[1], offsets[2], on_lost="skip")] == []

    scenario.archivers[1].kill()
    await asyncio.sleep(10)
    assert "only 1 of 2 archivers is running" in texts((await health_of(log)).problems)[0]


@pytest.mark.more
@archive_test()
async def test_browser_and_sizes_skip_what_streams_have_deleted(scenario):
    log = await scenario.archive_on()
    offsets = await append_pairs(log)
    await log.stream("a").trim(offsets[2])
    kept = [b"b0", b"b1", b"a2", b"b2", b"a3", b"b3"]
    for backwards in (False, True):
        assert (await all_pages(log, {"count": "2"}, backwards=backwards))[0] == kept
        assert (await all_pages(log, {"stream": "a"}, backwards=backwards))[0] == [b"a2", b"a3"]
    assert "error" not in await records_json(log, {"stream": "a", "from": "oldest"})
    assert await record_value(log, {"position": f"{offsets[0]}.1"}) == b"b0"
    report = await StreamMeter(log, lambda: 0.0).measure(UNLIMITED)
    assert [(each.name, each.records) for each in report.streams] == [("a", 2), ("b", 4)]

    # As in `corfu read --last`.
    place = await last_place(log, 5, "raise", ["a", "b"])
    scan = log.internals.scanner.stream_records(["a", "b"], ScanOptions(place, accepts_starts=True))
    assert [each.data async for each in scan] == kept[1:]


@pytest.mark.more
@archive_test()
async def test_group_is_trimmed_only_if_a_stream_deletes_what_it_has_not_read(scenario):
    log = await scenario.archive_on()
    offsets = await append_pairs(log)
    for name, stream in (("behind", "a"), ("other", "b")):
        async with log.group(name, streams=[stream], start=corfu.EARLIEST):
            pass

    async def trimmed():
        return [each["name"] for each in (await list_groups(log)).as_json() if each["trimmed"]]

    await scenario.run_archive(log)
    assert await trimmed() == []
    await log.stream("a").trim(offsets[2])
    async with log.group("later", streams=["a"], start=corfu.EARLIEST):
        pass
    assert await trimmed() == ["behind"]
    groups = GroupClient(log)
    await groups.reset(await groups.one("behind"), Position(offsets[0], 0))
    assert await trimmed() == []
