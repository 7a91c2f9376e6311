"""The maximum compaction lag of tables and native streams, in a simulated cluster."""

import asyncio
from datetime import timedelta

import pytest

from corfu.errors import UsageError
from tests.sim.archive.cluster import archive_test, read

pytestmark = pytest.mark.more

LAG_S, SLACK_S = 20, 100


@archive_test()
async def test_deleted_values_leave_the_files_after_the_lag_despite_a_long_hot_time(scenario):
    log = await scenario.archive_on(hot_s=86_400)
    tables = log.table("users"), log.table("without-lag")
    stream, trimmed = log.stream("prices"), log.stream("trimmed")
    for table in tables:
        await table.put("ada", f"secret of {table.name}")
        await table.put("other", b"x" * 5000)
    for each in (stream, trimmed):
        first = await each.append(f"secret of {each.name}".encode(), key="ada")
        await each.append(b"x" * 5000, key="other")
        await each.retain(compact=True, max_compaction_lag=LAG_S)
        await scenario.run_archive(log)
    await tables[0].retain(max_compaction_lag=timedelta(seconds=LAG_S))
    await trimmed.trim(first.offset + 1, force=True, timeout=60)
    for table in tables:
        await table.delete("ada")
    await stream.append(b"new", key="ada")
    assert scenario.stored_bytes().count(b"secret of") == 4
    await asyncio.sleep(LAG_S + SLACK_S)
    stored = scenario.stored_bytes()
    assert stored.count(b"secret of") == 1
    assert b"secret of without-lag" in stored
    assert await (await scenario.log()).table("users").items() == [(b"other", b"x" * 5000)]
    assert [record.data for record in await read(log, "prices")] == [b"x" * 5000, b"new"]


@pytest.mark.rule("whole-or-error")
@archive_test()
async def test_table_accepts_only_a_lag(scenario):
    log = await scenario.archive_on()
    table = log.table("users")
    await table.put("ada", "0")
    (id_,) = await log.directory.stream_ids(["users"], scenario.deadline(), create=False)
    for lag_s in (60, None):
        await table.retain(max_compaction_lag=lag_s)
        state = await log.archive.state_of(id_, scenario.deadline())
        assert state.policy.lag_s_max == (lag_s or 0)
    await table.put("ada", "1")
    for more in ({"time": 5}, {"size": 5}, {"tombstones": 5}):
        with pytest.raises(UsageError, match="is a table"):
            await log.stream("users").retain(compact=True, max_compaction_lag=60, **more)
    with pytest.raises(UsageError, match="is a table"):
        await log.stream("users").trim(1)


@archive_test()
async def test_invalid_lags_are_refused(scenario):
    log = await scenario.archive_on()
    with pytest.raises(UsageError, match="compact=True"):
        await log.stream("a").retain(max_compaction_lag=60)
    for lag in (0, -1, "1d", float("inf")):
        with pytest.raises(UsageError, match="max_compaction_lag"):
            await log.table("users").retain(max_compaction_lag=lag)
