"""Placement of archive files on a simulated cluster: moves, outages, repairs and restores."""

import asyncio

import pytest
from msgspec.structs import replace

from corfu.admin.goal_client import set_goal
from corfu.admin.placement import (
    retire_archivers,
    set_retiring,
    start_placement,
    wait_until_placed,
)
from corfu.archiver.copies.copies import Copies
from corfu.archiver.files.placement import FilePlacement
from corfu.archiver.rebuild import ManifestRebuild
from corfu.archiver.stores.store import BadFileError
from corfu.cluster.goals import GoalKind
from corfu.errors import UnavailableError, UsageError
from corfu.messages import DEFAULT_ARCHIVE
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.cli.common.connections import new_goal
from corfu.tools.lab.sim.archive.archivers import archiver_host
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.tools.lab.sim.operators.disasters import RecoveryOperator
from tests.health import texts
from tests.sim.archive.cluster import SETTINGS, archive_test, read
from tests.sim.archive.placement import (
    GRACE_S,
    SHAPE,
    SMALL_FILES,
    copies_of,
    copy_counts,
    health_of,
    placed_archive,
    placed_test,
    read_through,
    shares,
    write,
)
from tests.sim.backup import Restored, Source


@pytest.mark.more
@placed_test(archivers=6, units_per_chain=3)
async def test_adding_restarting_retiring_and_losing_an_archiver_move_only_its_share(scenario):
    log, records = await placed_archive(scenario, 40)
    hosts, six = scenario.archivers, shares(scenario)
    assert copy_counts(six) == {3}
    assert not any(copies_of(host).repaired for host in hosts)

    hosts[1].kill()
    assert await read_through(log, hosts[0]) == records
    await asyncio.sleep(GRACE_S / 2)
    hosts[1].start()
    await wait_until_placed(log, 10)
    assert shares(scenario) == six

    hosts.append(archiver_host(scenario, 7, replace(SETTINGS, **SMALL_FILES), {}))
    hosts[6].start()
    await asyncio.sleep(2)
    await wait_until_placed(log, 10)
    assert copy_counts(shares(scenario)) == {3}
    assert [bool(copies_of(host).repaired) for host in hosts] == [False] * 6 + [True]

    await retire_archivers(log, [hosts[6].address], 10)
    assert shares(scenario) == [*six, set()]

    hosts[0].kill()
    await asyncio.sleep(GRACE_S + 12)
    assert copy_counts(shares(scenario)[1:]) == {3}
    assert all(old <= new <= old | six[0] for old, new in zip(six, shares(scenario), strict=False))
    assert await read_through(log, hosts[6]) == records
    assert not (await health_of(scenario, log)).problems
    await asyncio.sleep(70)
    assert (await log.archive.usage(scenario.deadline())).unindexed_files == 0


@pytest.mark.more
@placed_test(archivers=3)
async def test_existing_archive_keeps_all_copies_until_it_is_rebalanced(scenario):
    log = await scenario.archive_on()
    records = await write(scenario, log, 8)
    await scenario.run_archive(log)
    assert copy_counts(shares(scenario)) == {3}
    with pytest.raises(UsageError, match="corfu archive rebalance"):
        await retire_archivers(log, [scenario.archivers[0].address], 10)
    await start_placement(log, 10)
    await wait_until_placed(log, 10)
    assert copy_counts(shares(scenario)) == {1}
    for host in scenario.archivers:
        assert await read_through(log, host) == records
        assert await read_through(log, host, key="k3") == [records[3]]
        assert not host.process.archive.key_cache.scanned_files


@pytest.mark.more
@pytest.mark.rule("evict-when-replicated")
@placed_test(archivers=3, units_per_chain=3)
async def test_outage_holds_eviction_back_and_a_deletion_overrides_that_with_a_warning(scenario):
    log, _ = await placed_archive(scenario, 1)
    scenario.archivers[2].kill()
    last = (await write(scenario, log, 1))[-1].position.offset
    await asyncio.sleep(GRACE_S + 10)
    status = await log.archive.status(scenario.deadline())
    assert status.trim_mark <= last < status.archived
    assert any(
        "is down, so its files" in e for e in texts((await health_of(scenario, log)).problems)
    )
    await scenario.run_archive(log)
    assert any("may lack archived copies" in line for line in scenario.replicas[0].log)
    last = (await write(scenario, log, 1))[-1].position.offset
    scenario.archivers[2].start()
    assert await log.archive.wait_for(lambda s: s.trim_mark > last, scenario.deadline())
    assert copy_counts(shares(scenario)) == {3}


@pytest.mark.more
@placed_test(archivers=2, spares=2)
async def test_copies_follow_the_chains_and_a_shortfall_is_reported(scenario):
    log, _ = await placed_archive(scenario, 4)
    assert copy_counts(shares(scenario)) == {1}
    goal = new_goal(GoalKind.SET_COPIES, parameters=(3, 2))
    plan = await set_goal(log.archive._cluster, goal, 10, dry_run=True)
    assert "the wanted copies of each archive file change from 1 to 3" in plan.steps
    assert (await set_goal(log.archive._cluster, goal, 10)).accepted
    await asyncio.sleep(8)
    assert copy_counts(shares(scenario)) == {2}
    assert any(
        "only 2 of the 3 copies" in e for e in texts((await health_of(scenario, log)).remarks)
    )
    first, second = (host.address for host in scenario.archivers)
    with pytest.raises(UsageError, match="only 1 of its 3 copies"):
        await retire_archivers(log, [first], 10)
    await retire_archivers(log, [first], 10, force=True)
    with pytest.raises(UsageError, match="last archiver"):
        await retire_archivers(log, [second], 10, force=True)
    await write(scenario, log, 2)
    await scenario.run_archive(log)
    assert not scenario.data_files(0)


@pytest.mark.more
@placed_test(archivers=2, units_per_chain=2, idle_archive=True)
async def test_expecting_fewer_archivers_removes_one_that_is_stopped(scenario):
    log = await scenario.archive_on()
    await wait_until_placed(log, 10)
    config = (await log.archive.status(scenario.deadline())).config
    await log.archive.configure(replace(config, revision=2, copies=1), scenario.deadline())
    scenario.archivers[1].kill()
    await write(scenario, log, 2)
    await scenario.run_archive(log)


@pytest.mark.more
@pytest.mark.rule("owners-confirm")
@placed_test(archivers=2, units_per_chain=2)
async def test_archivers_that_each_take_the_other_for_the_owner_delete_nothing(scenario):
    await placed_archive(scenario, 2)
    before = shares(scenario)
    for host in scenario.archivers:
        state, own = copies_of(host).placement.state, copies_of(host).own_id
        members = tuple(replace(each, is_retiring=each.id == own) for each in state.members)
        host.process._follower.on_change = lambda: None
        copies_of(host).local.set_placement(FilePlacement(replace(state, members=members)))
        assert copies_of(host).local.surplus
    await asyncio.sleep(5)
    assert shares(scenario) == before


@pytest.mark.more
@pytest.mark.rule("owners-confirm")
@placed_test(archivers=2)
async def test_confirmation_from_an_earlier_placement_deletes_nothing(scenario):
    log, records = await placed_archive(scenario)
    host, before, released = scenario.archivers[0], shares(scenario), asyncio.Event()
    handover, delayed = host.process.archive.handover, asyncio.Event()
    confirm = handover._owners_confirm

    async def confirm_late(*arguments):
        if is_confirmed := await confirm(*arguments):
            delayed.set()
            await released.wait()
        return is_confirmed

    handover._owners_confirm = confirm_late
    await set_retiring(log, [host.address], 10)
    await delayed.wait()
    await set_retiring(log, [host.address], 10, undo=True)
    await asyncio.sleep(8)
    assert shares(scenario) == before
    released.set()
    await wait_until_placed(log, 10)
    assert await read(log, "a") == records


@pytest.mark.more
@placed_test(archivers=2, units_per_chain=2)
async def test_retirement_waits_until_the_remaining_copy_is_repaired(scenario):
    log, records = await placed_archive(scenario, 2)
    (leaving, staying), name = scenario.archivers, scenario.data_files()[0]
    staying.disk.flip(name, 100, 1)
    staying.disk.capacity_bytes = staying.disk.used_bytes
    with pytest.raises(UnavailableError, match=r"the disk needs .* more free space"):
        await retire_archivers(log, [leaving.address], 10, force=True)
    assert name in scenario.data_files(0)
    staying.disk.capacity_bytes = None
    await retire_archivers(log, [leaving.address], 10)
    leaving.kill()
    assert await read(log, "a") == records


@pytest.mark.more
@placed_test(archivers=3, units_per_chain=2)
async def test_damaged_copy_at_a_peer_and_a_replaced_disk_are_repaired(scenario):
    log, records = await placed_archive(scenario)
    reader, before = scenario.archivers[2], shares(scenario)
    name = min(before[0] - before[2])
    owner = scenario.host_at[copies_of(reader).owners(name)[0]]
    owner.disk.flip(name, 100, 1)
    assert await read_through(log, reader) == records
    await asyncio.sleep(3)
    assert any(f"{name} was damaged, and is repaired" in line for line in owner.log)
    owner.kill()
    owner.disk = SimDisk()
    owner.start()
    await asyncio.sleep(60)
    assert shares(scenario) == before
    for host, share in zip(scenario.archivers, before, strict=True):
        assert sum(name.endswith(".keys") for name in host.disk.names()) == len(share)


@pytest.mark.more
@placed_test(archivers=3, units_per_chain=2)
async def test_lost_manifest_is_rebuilt_from_the_shares_and_a_purge_empties_them(scenario):
    log, records = await placed_archive(scenario)
    manifest = (await log.archive.status(scenario.deadline())).manifest
    for host in scenario.archivers:
        host.kill()
        host.disk.remove(manifest.name)
        host.start()
    await asyncio.sleep(3)
    rebuild = ManifestRebuild(log, None, lambda _: None)
    plan = await rebuild.plan()
    assert plan.is_verified
    await rebuild.apply(plan)
    assert await read(log, "a") == records
    await log.stream("a").delete()
    await scenario.run_archive(log)
    assert not any(shares(scenario))


@pytest.mark.more
@placed_test(archivers=3, replicas=3)
async def test_survivor_that_missed_the_placement_recovers_a_spread_archive(scenario):
    await scenario.archive_on()
    log, operator, survivor = await scenario.log(), RecoveryOperator(scenario), scenario.replicas[0]
    await log.stream("a").append(b"first")
    await asyncio.sleep(1)
    survivor.kill()
    await start_placement(log, 10)
    await wait_until_placed(log, 10)
    records = await write(scenario, log, 12)
    await scenario.run_archive(log)
    for host in (*scenario.replicas, *scenario.archivers):
        host.kill()
    recovery = operator.replica_recovery(survivor, [*map(operator.folder_of, scenario.archivers)])
    await recovery.carry_out(await recovery.plan(), survivor.disk, ())
    for host in (survivor, *scenario.archivers):
        host.start()
    await wait_until_placed(log := await scenario.log(), 30)
    assert await read(log, "a") == records
    assert copy_counts(shares(scenario)) == {1}


@pytest.mark.more
def test_restore_gives_each_archiver_only_its_share():
    async def back_up(source):
        _, records = await placed_archive(source)
        await source.back_up()
        return records

    async def check(restored):
        await wait_until_placed(log := await restored.log(), 10)
        assert shares(restored) == before
        assert await read(log, "a") == records

    records = (source := Source(archivers=3, **SHAPE)).play(back_up)
    restored = Restored(source, archivers=4, units_per_chain=2, **SHAPE)
    assert copy_counts(before := shares(restored)) == {2}
    restored.play(check)


@pytest.mark.more
@archive_test(archiver={"machine": "m0"}, machines=1, zones=1)
async def test_archiver_without_a_zone_is_in_that_of_the_units_on_its_machine(scenario):
    await start_placement(log := await scenario.archive_on(), 10)
    await asyncio.sleep(3)
    assert [each.zone for each in (await wait_until_placed(log, 10)).members] == ["z0"]


@pytest.mark.more
@pytest.mark.rule("one-number-of-copies")
@placed_test(units_per_chain=3, accept_few_archivers=False)
async def test_one_archiver_gets_no_last_copy_until_an_operator_accepts_that(scenario):
    log = await scenario.archive_on()
    last = (await write(scenario, log, 2))[-1].position.offset
    await asyncio.sleep(10)
    status = await log.archive.status(scenario.deadline())
    assert status.trim_mark == 0 < last < status.archived
    (problem,) = texts((await health_of(scenario, log)).problems)
    assert "corfu archive rebalance --copies 1" in problem
    await log.archive.choose_copies(1, scenario.deadline())
    assert await log.archive.wait_for(lambda s: s.trim_mark > last, scenario.deadline(10))
    assert not (await health_of(scenario, log)).problems


@pytest.mark.more
@pytest.mark.rule("gone-stays-gone")
@placed_test(archivers=3, units_per_chain=2)
async def test_retired_archiver_that_starts_again_much_later_gets_no_file(scenario):
    log, _ = await placed_archive(scenario, 6)
    retired = scenario.archivers[2]
    await retire_archivers(log, [retired.address], 10)
    retired.kill()
    await asyncio.sleep(GRACE_S + 12)
    placement = (await log.archive.report_members(scenario.deadline())).members.placement
    assert len(placement.members) == 2
    retired.start()
    await asyncio.sleep(5)
    await write(scenario, log, 6)
    await scenario.run_archive(log)
    first, second, third = shares(scenario)
    assert (first, third) == (second, set())


@pytest.mark.more
@pytest.mark.rule("one-number-of-copies")
@placed_test(
    archivers=3,
    units_per_chain=3,
    accept_few_archivers=False,
    idle_archive=True,
    sequencer=SequencerSettings(),
)
async def test_archivers_that_are_down_at_the_activation_hold_eviction_back(scenario):
    for host in scenario.archivers[1:]:
        host.kill()
    log = await scenario.log()
    last = (await write(scenario, log, 2))[-1].position.offset
    await asyncio.sleep(2)
    await log.archive.configure(replace(DEFAULT_ARCHIVE, hot_s=0), scenario.deadline())
    await log.archive.activate(scenario.deadline())
    await asyncio.sleep(10)
    status = await log.archive.status(scenario.deadline())
    assert status.trim_mark == 0 < last < status.archived
    assert (await health_of(scenario, log)).problems
    for host in scenario.archivers[1:]:
        host.start()
    assert await log.archive.wait_for(lambda s: s.trim_mark > last, scenario.deadline())
    assert copy_counts(shares(scenario)) == {3}


@pytest.mark.more
@placed_test(archivers=2, units_per_chain=2)
async def test_evicted_files_that_vanish_from_an_archiver_are_copied_again_in_a_minute(scenario):
    await placed_archive(scenario, 4)
    await asyncio.sleep(5)
    for name in scenario.data_files(1):
        scenario.archivers[1].disk.remove(name)
    assert copy_counts(shares(scenario)) == {1}
    await asyncio.sleep(60)
    assert copy_counts(shares(scenario)) == {2}


@pytest.mark.more
@pytest.mark.rule("evict-when-replicated")
@pytest.mark.parametrize("is_placed", [False, True])
@placed_test(archivers=2, units_per_chain=2, accept_few_archivers=False)
async def test_commit_with_too_few_copies_is_reported_and_not_evicted(
    scenario, monkeypatch, is_placed
):
    log, read_own = await scenario.archive_on(), Copies.read_own

    async def read_no_data(self, name, position, length):
        if name.endswith(".data"):
            raise BadFileError(name, "is missing")
        return await read_own(self, name, position, length)

    if is_placed:
        await start_placement(log, 10)
        await wait_until_placed(log, 10)
    # The worker acts as if it had not heard that `min_copies` has risen.
    monkeypatch.setattr(Copies, "_require_copies", lambda *_: None)
    monkeypatch.setattr(Copies, "read_own", read_no_data)
    last = (await write(scenario, log, 1))[-1].position.offset
    await asyncio.sleep(6)
    status = await log.archive.status(scenario.deadline())
    assert copy_counts(shares(scenario)) == {1}
    assert status.trim_mark <= last < status.archived
    # The archivers keep cutting the file again, and no new one gets its second copy.
    for _ in range(20):
        problems = texts((await health_of(scenario, log)).problems)
        assert any("lacks 1 file" in each for each in problems)
        await asyncio.sleep(0.3)
    monkeypatch.undo()
    assert await log.archive.wait_for(lambda s: s.trim_mark > last, scenario.deadline())
    # A file that was cut again may not be deleted yet.
    listed = copies_of(scenario.archivers[0]).local.listed
    assert copy_counts(filter(listed, share) for share in shares(scenario)) == {2}
