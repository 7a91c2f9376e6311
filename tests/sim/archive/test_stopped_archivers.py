"""Advice about stopped servers that may still have data, and what happens when they return."""

import asyncio

import pytest
from msgspec.structs import replace

from corfu.admin.erasures import ErasureClient
from corfu.admin.placement import absent_folder_warnings, retire_archivers, set_retiring
from corfu.admin.waiting import Waiter
from corfu.archiver.rebuild import ManifestRebuild
from corfu.archiver.stores.store import StoreError
from corfu.errors import UnavailableError
from corfu.tools.cli.lifecycle.archive_members import retirement_warnings, unconfirmed_warnings
from corfu.tools.cli.lifecycle.deletion_progress import warn_of_skipped_archivers
from corfu.tools.cli.streams.stream_erasure import _count_present
from corfu.tools.lab.sim.archive.archivers import archiver_host
from corfu.tools.lab.sim.operators.advice import advised_arguments
from tests.health import texts
from tests.sim.archive.cluster import SETTINGS, archive_test, read
from tests.sim.archive.erasure import purge, write_both
from tests.sim.archive.placement import (
    GRACE_S,
    SMALL_FILES,
    copies_of,
    health_of,
    placed_archive,
    placed_test,
)
from tests.sim.backup import ignore

pytestmark = pytest.mark.more


async def replace_only_archiver(scenario):
    (old := scenario.archivers[0]).kill()
    for number in (2, 3):
        scenario.archivers.append(
            archiver_host(scenario, number, replace(SETTINGS, **SMALL_FILES), {})
        )
        scenario.archivers[-1].start()
    await asyncio.sleep(8)
    return old


@pytest.mark.parametrize("is_retired", [False, True])
@placed_test(archivers=1, units_per_chain=2)
async def test_archiver_with_the_only_copy_is_named_until_it_returns(scenario, is_retired):
    log, records = await placed_archive(scenario, 1)
    old = await replace_only_archiver(scenario)
    advice = f"{old.address} is down, and may have the only copy"
    problems = texts((await health_of(scenario, log)).problems)
    assert advice in problems[0]
    assert advised_arguments(problems, "archive retire") == [[str(old.address)]]
    if is_retired:
        reply = await log.archive.report_members(scenario.deadline())
        assert [advice in each for each in retirement_warnings(reply, [old.address])] == [True]
        with pytest.raises(UnavailableError, match=advice):
            await retire_archivers(log, [old.address], 5)
    await asyncio.sleep(GRACE_S)
    assert advice in texts((await health_of(scenario, log)).problems)[0]
    assert advice in (await absent_folder_warnings(log, scenario.deadline()))[0]
    old.start()
    await asyncio.sleep(12)
    assert await read(log, "a") == records
    assert not (await health_of(scenario, log)).problems


@placed_test(archivers=1, units_per_chain=2)
async def test_archiver_that_returns_after_a_rebuild_names_the_files_that_it_deletes(scenario):
    log, _ = await placed_archive(scenario, 3)
    first, *others = sorted(scenario.data_files())
    old = await replace_only_archiver(scenario)
    data = old.disk.read(first, 0, old.disk.size(first))
    await scenario.archivers[1].process.archive.copies.store.put(first, data, frees_space=False)
    rebuild = ManifestRebuild(log, None, ignore)
    await rebuild.apply(await rebuild.plan())
    old.start()
    await asyncio.sleep(5)
    warnings = "".join(line for line in old.log if "declared lost" in line)
    assert others[-1] in warnings
    assert first not in warnings
    assert await _count_present(log, "a", [b"k0", b"k2"]) == 1


@placed_test(archivers=3, units_per_chain=2)
async def test_warnings_about_a_retired_folder_and_about_wrong_wiped_names(scenario):
    log, _ = await placed_archive(scenario, 1)
    (stopped := scenario.archivers[2]).kill()
    await asyncio.sleep(7)
    reply = await log.archive.report_members(scenario.deadline())
    assert "purges skip it" in retirement_warnings(reply, [stopped.address])[0]
    assert not retirement_warnings(reply, [scenario.archivers[0].address])
    client = ErasureClient(log.archive, Waiter(log.endpoint.now, scenario.deadline()))
    assert await client.wiped_warnings(["1", "99", str(stopped.address)]) == [
        "--wiped 1 names a running server, so the purge asks it",
        "--wiped 99 names no server that a purge waits for",
    ]


@placed_test(archivers=4, units_per_chain=2)
async def test_archiver_that_stops_during_its_retirement_is_named(scenario, capsys):
    log, _ = await placed_archive(scenario, 1)
    addresses = [each.address for each in scenario.archivers[2:]]
    (stopped := scenario.archivers[3]).kill()
    name = str(stopped.address)
    await retire_archivers(log, addresses, 10)
    reply = await log.archive.report_members(scenario.deadline())
    assert [name in each for each in unconfirmed_warnings(reply, addresses)] == [True]
    await asyncio.sleep(GRACE_S + 5)
    await log.stream("a").erase_key("k0", purge=True, timeout=60)
    assert await warn_of_skipped_archivers(log, ()) == [name]
    assert f"removed archivers: {name}" in capsys.readouterr().err
    assert not await warn_of_skipped_archivers(log, [name])
    stopped.start()
    await asyncio.sleep(3)
    assert not await warn_of_skipped_archivers(log, ())


@pytest.mark.rule("gone-stays-gone")
@pytest.mark.parametrize("is_dead", [False, True], ids=["stopped afterwards", "dead before"])
@archive_test(archivers=3, units_per_chain=2)
async def test_purge_skips_and_names_an_archiver_that_was_just_retired(scenario, is_dead):
    log, _ = await placed_archive(scenario, 1)
    host = scenario.archivers[2]
    if is_dead:
        host.kill()
    await retire_archivers(log, [host.address], 10)
    if not is_dead:
        assert not await warn_of_skipped_archivers(log, ())
        host.kill()
    await log.stream("a").erase_key("k0", purge=True, timeout=25)
    assert await warn_of_skipped_archivers(log, ()) == [str(host.address)]
    await set_retiring(log, [host.address], 10, undo=True)
    with pytest.raises(UnavailableError, match=f"{host.address} is down"):
        await purge(log)


@pytest.mark.rule("purge-asks-every-folder")
@archive_test(archivers=3, units_per_chain=2)
async def test_purge_asks_a_retired_archiver_that_the_leader_has_not_heard(scenario, monkeypatch):
    log, _ = await placed_archive(scenario, 1)
    host, report_members = scenario.archivers[2], log.archive.report_members
    await retire_archivers(log, [host.address], 10)

    async def report_others(deadline):
        reply = await report_members(deadline)
        others = tuple(each for each in reply.archivers if each.address != host.address)
        return replace(reply, archivers=others)

    async def fail_to_list():
        raise StoreError("the folder is unreadable")

    monkeypatch.setattr(log.archive, "report_members", report_others)
    monkeypatch.setattr(copies_of(host), "list_files", fail_to_list)
    with pytest.raises(UnavailableError, match=f"{host.address} reports: .*unreadable"):
        await log.stream("a").erase_key("k0", purge=True, timeout=12)


@pytest.mark.rule("purge-asks-every-folder")
@pytest.mark.parametrize("unit", [1, 3], ids=["member", "spare"])
@archive_test(units_per_chain=2, spares=1)
async def test_purge_waits_for_a_wiped_unit_that_has_returned_and_left_again(scenario, unit):
    log, host, other = await scenario.archive_on(), scenario.units[unit - 1], scenario.units[1]
    host.kill()
    await asyncio.sleep(15)
    await purge(log, str(unit))
    host.start()
    other.kill()
    await asyncio.sleep(15)
    await write_both(log)
    other.start()
    host.kill()
    await asyncio.sleep(15)
    with pytest.raises(UnavailableError, match=f"unit {unit} has left the cluster"):
        await log.stream("a").erase_key("ann", purge=True, timeout=15)
