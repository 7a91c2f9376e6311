"""Refusals with a code, from the sequencer to the caller."""

import pytest

from corfu.refusals import RetentionSetError
from tests.sim.cluster import cluster_test


@cluster_test()
async def test_table_in_a_log_with_retention_is_refused_without_showing_the_code(world):
    log = await world.log()
    await log.directory.set_retention(60, 0, world.within())
    with pytest.raises(RetentionSetError, match=r"\(corfu retention off\)$"):
        await log.table("t").put("k", "v")
