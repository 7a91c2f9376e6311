"""The final check of a run covers the junk before and after a skipped range."""

from dataclasses import replace

import pytest

from corfu.tools.lab.workload.final_log import FinalLogError, compare_units, read_final_log
from corfu.tools.lab.workload.records import make_record
from corfu.types import Range
from tests.sim.backup import Restored, Source
from tests.sim.cluster import leave_hole


async def append(log, number):
    return (await log.append(make_record("c1", number, 30)[1])).offset


async def back_up_with_junk_at_the_end(source):
    log = await source.log()
    await append(log, 0)
    hole = leave_hole(source, log)
    await source.back_up()
    return hole


def test_final_log_with_junk_around_a_skipped_range_matches_the_units():
    source = Source(archivers=0)
    before = source.play(back_up_with_junk_at_the_end)

    async def check(restored):
        log, driver, _group = restored.client()
        await log.open()
        await log.tail()
        after = leave_hole(restored, log)
        last = await append(log, 1)
        layout = restored.leaders()[0].process.core.state.active
        assert layout.skipped == (Range(before + 1, after),)

        final = await read_final_log(log)
        await compare_units(driver, layout, final)
        assert final.skipped == layout.skipped
        assert {before, after} <= final.junk

        # The bounds of an evicted range are estimated. The units are compared within them too.
        estimated = replace(final, junk=frozenset(), skipped=(Range(before, last),))
        await compare_units(driver, layout, estimated)
        wrong = replace(estimated, skipped=(Range(before, last + 1),))
        with pytest.raises(FinalLogError, match=f"has DATA at {last}, not JUNK"):
            await compare_units(driver, layout, wrong)

    Restored(source, archivers=0).play(check)
