"""The audit of the archive's copies finds planted bugs, and does not change a run."""

from dataclasses import replace

import pytest

from corfu.health import archive
from corfu.sequencer.leader.archive_members import ArchiveMembers
from corfu.sequencer.leader.eviction_verifier import EvictionVerifier
from corfu.tools.lab.sim import draw
from corfu.tools.lab.sim.archive import redundancy
from corfu.tools.lab.sim.archive.redundancy import RedundancyAuditor
from corfu.tools.lab.sim.seed import simulate
from corfu.tools.lab.sim.simulate_command import SeedChoices
from corfu.types import OFFSET_MAX
from tests.planted.archive import archive_options
from tests.sim.harness import passing_run

pytestmark = pytest.mark.more

FEW_ARCHIVERS = archive_options(
    units_per_chain=2, accept_few_archivers=False, idle_archive=True, archive_late=True,
    archive_append_gap_s=0.5, archive_read_gap_s=3.0, seconds=3.0,
)  # fmt: skip


def test_audit_only_observes(monkeypatch):
    audited = passing_run(0, FEW_ARCHIVERS)
    monkeypatch.setattr(RedundancyAuditor, "check_health", lambda _: None)
    assert audited.trace_hash == passing_run(0, FEW_ARCHIVERS).trace_hash


def test_audit_finds_an_eviction_with_too_few_copies(monkeypatch):
    monkeypatch.setattr(ArchiveMembers, "replicated_until", lambda _: OFFSET_MAX)
    monkeypatch.setattr(EvictionVerifier, "_mark_of", lambda *_: OFFSET_MAX)
    assert "has 1 of 2 copies in the archive" in simulate(0, FEW_ARCHIVERS).problem


@pytest.mark.long
def test_audit_finds_a_status_that_overlooks_too_few_archivers(monkeypatch):
    monkeypatch.setattr(archive, "member_problems", lambda _: ())
    options = replace(FEW_ARCHIVERS, seconds=2 * redundancy.NOTICE_S)
    assert "false-health" in simulate(0, options).problem


@pytest.mark.long
@pytest.mark.rule("stored-before-named")
def test_commit_is_repeated_if_min_copies_rises_during_a_change_of_leader(monkeypatch):
    # This seed failed without its chain outages.
    monkeypatch.setattr(draw, "OUTAGE_SHARE", 0)
    seed = 16200026
    passing_run(seed, SeedChoices("both", (), mixed=True).options(seed))
