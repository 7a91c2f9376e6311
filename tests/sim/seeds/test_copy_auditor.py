"""The audit of copies finds planted bugs, and does not change a run."""

import asyncio
from dataclasses import replace

import pytest

from corfu.admin.goal_client import set_goal
from corfu.cluster.goals import GoalKind
from corfu.health import units
from corfu.sequencer.leader import abandonment
from corfu.storage_units.storage.journal_files import JournalFiles
from corfu.tools.cli.common.connections import new_goal
from corfu.tools.lab.sim.checks.copy_auditor import CopyAuditor
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.operators.advice import wait_for_advice
from corfu.tools.lab.sim.seed import simulate
from corfu.types import SyncMode
from tests.health import omit_checks
from tests.sim.harness import QUIET, passing_run
from tests.sim.unit_outages import scenario

pytestmark = pytest.mark.more

ABSENCE = replace(
    QUIET, units_per_chain=2, spares=1, kinds=("wipe",), only_faults=frozenset({1}),
    fault_gap_s=0.5, record_bytes_max=100, append_gap_s=0.1, change_gap_s=0.5,
)  # fmt: skip


def test_audit_only_observes():
    audited = passing_run(1, ABSENCE)
    assert audited.event_list == passing_run(1, replace(ABSENCE, audits_copies=False)).event_list


def test_audit_finds_the_deletion_of_a_file_with_live_entries(monkeypatch):
    def release_all(files):
        for serial in sorted(files._finished):
            files.release(serial)
        return 0

    monkeypatch.setattr(JournalFiles, "release_dead", release_all)
    assert "last-copy" in simulate(1, QUIET).problem


@scenario(replicas=1, spares=0, audits_copies=True, unit_journal_bytes=32 << 10)
async def release_live_files_on_one_unit(world):
    CopyAuditor(world).begin()
    await asyncio.sleep(1)
    files = world.units[0].process.core.store.files
    files.release(min(files._finished))
    await world.append()
    await asyncio.sleep(2)


def test_audit_finds_the_deletion_of_one_of_three_copies():
    with pytest.raises(RuleBroken, match="chain-copy"):
        release_live_files_on_one_unit()


@scenario(replicas=1, spares=0, audits_copies=True, parallel_persist=True)
async def test_copy_that_a_restart_makes_tentative_is_not_discarded(world):
    (auditor := CopyAuditor(world)).begin()
    await world.append()
    for host in world.units:
        host.kill()
    for host in reversed(world.units):
        host.start()
    await asyncio.sleep(5)
    auditor.finish()


@scenario(replicas=1, units_per_chain=1, spares=0, audits_copies=True)
async def test_entry_that_is_lost_before_its_commit_was_not_acknowledged(world):
    (auditor := CopyAuditor(world)).begin()
    (host,), log = world.units, world.writer
    store, offset = host.process.core.store, await log.tail()
    append = asyncio.ensure_future(log.append(b"lost"))
    while not store.memory.pending(offset):  # noqa: ASYNC110
        await asyncio.sleep(1e-6)
    host.kill()
    append.cancel()
    world.network.isolate(world.client_addresses[0])
    host.start()
    await asyncio.sleep(5)
    auditor.finish()


def test_audit_finds_a_status_that_overlooks_a_pending_rebuild(monkeypatch):
    options = replace(ABSENCE, change_gap_s=12.0)
    omit_checks(monkeypatch, units.layout_problems)
    assert "false-health" in simulate(1, options).problem


@scenario(replicas=1, spares=0, sync=SyncMode.OS, audits_copies=True)
async def abandon_beside_an_unverified_copy(world):
    """Unit 3 returns from a power cut with all its entries, after the two others are lost."""
    CopyAuditor(world).begin()
    await asyncio.sleep(1)
    *lost, third = world.units
    third.disk.unsynced_kept_share = 1.0
    third.cut_power()
    await world.until(lambda: 3 not in world.chains[-1])
    for host in lost:
        host.kill()
    third.start()
    await asyncio.sleep(10)
    named = await wait_for_advice(world, "chain abandon", lambda: True)
    await set_goal(world.operator, new_goal(GoalKind.ABANDON_CHAIN, *map(int, named)), 10)
    await asyncio.sleep(1)


def test_audit_finds_an_abandonment_that_inspects_no_unit(monkeypatch):
    abandon_beside_an_unverified_copy()
    monkeypatch.setattr(abandonment, "known_units", lambda _: ())
    with pytest.raises(RuleBroken, match="abandoned-copy"):
        abandon_beside_an_unverified_copy()
