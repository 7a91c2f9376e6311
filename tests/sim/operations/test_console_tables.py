"""The console's loader of tables, in a simulated cluster."""

import asyncio
import base64

import pytest

import corfu
from corfu.tools.console.tables import TableBrowser
from tests.sim.archive.cluster import archive_test


async def rows(browser, log, **query):
    while "loaded" in (page := await browser.rows_json(log, {"name": "t", **query})):
        pass
    return {base64.b64decode(e["key"]): base64.b64decode(e["data"]) for e in page["rows"]}


@pytest.mark.more
@archive_test(archivers=0)
async def test_table_is_shown_whole_or_not_at_all(scenario):
    log, browser = await scenario.log(), TableBrowser(bytes_max=2000)
    table = log.table("t")
    for key in "cab":
        await table.put(key, key.upper())
    assert await rows(browser, log, count="2", skip="2") == {b"c": b"C"}
    await table.delete("c")
    assert await rows(browser, log, count="2", skip="2") == {b"a": b"A", b"b": b"B"}
    await table.put("large", bytes(2000))
    for _ in range(2):
        with pytest.raises(ValueError, match="use corfu table get t"):
            await rows(browser, log)
    found = [await rows(browser, log, key=key) for key in ("a", "0x62", "c")]
    assert found == [{b"a": b"A"}, {b"b": b"B"}, {}]
    await table.delete("large")
    await log.trim(corfu.LATEST, force=True)
    await asyncio.sleep(121)
    with pytest.raises(corfu.TrimmedError, match="--skip-lost"):
        await rows(browser, log)


@pytest.mark.more
@pytest.mark.rule("history-is-no-snapshot")
@pytest.mark.parametrize("is_loaded", [False, True])
@archive_test()
async def test_table_compacted_during_a_read_is_shown_as_it_existed(scenario, is_loaded):
    writer, log, browser = await scenario.archive_on(), await scenario.log(), TableBrowser()
    table, confirmed_tail = writer.table("t"), log.tail
    await table.put("a", "0")
    if is_loaded:
        assert await rows(browser, log) == {b"a": b"0"}
    await table.put("a", "1")
    await table.put("b", "1")

    async def tail_then_compaction():
        tail = await confirmed_tail()
        await table.put("a", "2")
        await scenario.run_archive(writer)
        return tail

    log.tail = tail_then_compaction
    assert await rows(browser, log) == {b"a": b"2", b"b": b"1"}
