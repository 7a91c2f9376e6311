"""Crashes at each disk operation of an embedded log's cleaner, and bugs that they must reveal."""

import re

import pytest

from corfu.embedded import catalog, rewriter
from corfu.ports import Sync, SyncFolder
from tests.crash.campaign import Campaign, Limits
from tests.crash.cleaner_subject import CleanerSubject

pytestmark = pytest.mark.more

# Few states per operation, so that they cover whole traces.
LIMITS = Limits(point=2, problems=1)


def test_crash_during_cleaning_keeps_all_records_and_deletions():
    tally = Campaign(CleanerSubject(), "crash", LIMITS).run(1, 500)
    assert not tally.problems, tally.problems[0]
    assert min(tally.states["segment", "crash"], tally.states["manifest", "crash"]) >= 10


@pytest.mark.parametrize(
    ("module", "skipped"), [(rewriter, Sync), (catalog, Sync), (catalog, SyncFolder)]
)
def test_missing_sync_is_found(monkeypatch, module, skipped):
    execute = module.execute

    async def without_sync(worker, *operations):
        if kept := [each for each in operations if not isinstance(each, skipped)]:
            await execute(worker, *kept)

    monkeypatch.setattr(module, "execute", without_sync)
    (problem,) = Campaign(CleanerSubject(), "crash", LIMITS).run(1, 2000).problems
    assert re.search("is lost|is back|CorruptionError|a purge has left", problem.text)
