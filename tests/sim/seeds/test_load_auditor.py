"""The check `load-bound` measures a Copy by the lengths of its entries."""

from types import SimpleNamespace

import pytest

from corfu.config import ENTRY_BYTES_MAX
from corfu.messages import Copy
from corfu.storage_units.handlers import reads
from corfu.storage_units.settings import UnitSettings
from corfu.tools.lab.sim.checks.load_auditor import audited_loads
from tests.unit.storage_units.unit_bench import LEADER, Bench, layout, request, write


@pytest.mark.parametrize(("excess", "count", "passes"), [(0, 7, True), (100_000, 8, False)])
def test_copy_fails_the_check_only_if_its_entries_exceed_the_limit(
    monkeypatch, excess, count, passes
):
    settings = UnitSettings(journal_file_bytes=4 << 20, cache_bytes_max=0)
    bench, offsets, problems = Bench.serving(1, layout(1, [1]), settings), tuple(range(9)), []
    for offset in offsets:
        bench.give(write(offset, offset + 1, entry=bytes(132_000)))
    bench.give(bench.probe_message(closed_until=len(offsets)), LEADER)
    assert sum(map(bench.unit.store.length_bound, offsets[:7])) > ENTRY_BYTES_MAX
    monkeypatch.setattr(reads, "ENTRY_BYTES_MAX", ENTRY_BYTES_MAX + excess)
    world = SimpleNamespace(fail=problems.append, options=SimpleNamespace(unit=settings))
    with audited_loads(world):
        (reply,) = bench.give(Copy(request(), 1, 0, (*offsets, 9)))
    assert len(reply.message.entries) == count
    assert (not problems) is passes
