"""Randomized runs with backups, and planted bugs that their checks must find."""

import pytest

from corfu.tools.backup import cleanup, selection, writer
from corfu.tools.backup.archive_builder import ArchiveBuilder
from corfu.tools.backup.erasures import LaterErasures
from corfu.tools.lab.sim.seed import simulate
from corfu.tools.lab.sim.simulate_command import SeedChoices
from tests.sim.harness import passing_run
from tests.sim.pinned_seeds import UNSTRESSED
from tests.size import sized

pytestmark = [pytest.mark.more, pytest.mark.sized]

CALM = (
    *("replicas=1", "chains=1", "units_per_chain=1", "spares=0", "machines=0", "zones=0"),
    *("goals=[]", "only_faults=[]", "archivers=1", "clients=0", "members=0", "seconds=4"),
    *("hot_s=0", "backup_gap_s=1.5", "wrong_clock_share=0.5", "object_store=false"),
    "archive_table=false",
    'archive_steps=["request_run", "trim_stream"]',
    *UNSTRESSED,
)


def options_of(seed, *features, sets=()):
    return SeedChoices("safety", sets, frozenset((*features, "backup"))).options(seed)


@pytest.mark.parametrize("seed", range(sized(1, 2, 100)))
@pytest.mark.parametrize("features", [(), ("archive",)], ids=["units", "archive"])
def test_seed_with_a_backup_breaks_no_rule(seed, features):
    assert passing_run(seed, options_of(seed, *features)).faults["restores"]


ERASING = (*CALM, 'archive_steps=["request_run", "erase_key"]')


@pytest.mark.parametrize("seed", range(sized(1, 2, 100)))
def test_seed_with_a_backup_and_erasures_breaks_no_rule(seed):
    assert passing_run(seed, options_of(seed, "archive", sets=ERASING)).faults["restores"]


@pytest.mark.long
def test_restore_that_repeats_no_erasure_is_found(monkeypatch):
    read = LaterErasures.read
    monkeypatch.setattr(LaterErasures, "read", lambda store, point, _: read(store, point, point))
    runs = (simulate(seed, options_of(seed, "archive", sets=ERASING)) for seed in range(20))
    assert "restore-erased" in next((run.problem for run in runs if run.problem), "")


async def add_nothing(*_):
    pass


async def previous_point(self, number, end, target):
    return await self.to_offset(self._points[max(0, number - 1)].end)


def elapsed_by_wall_clock(earlier, later):
    return later.time_ms - earlier.time_ms


BUGS = {
    "restore-prefix": (ArchiveBuilder, "_add_entries", add_nothing),
    "restore-time": (selection.Selector, "_before_point", previous_point),
    "backup-gap": (writer, "stream_gaps", lambda *_: []),
    "backup-point": (cleanup, "elapsed_ms", elapsed_by_wall_clock),
}


@pytest.mark.long
@pytest.mark.parametrize("rule", BUGS)
def test_planted_bug_is_found(monkeypatch, rule):
    monkeypatch.setattr(*BUGS[rule])
    runs = (simulate(seed, options_of(seed, "archive", sets=CALM)) for seed in range(20))
    assert rule in next((run.problem for run in runs if run.problem), "")
