"""The console's view of tables in Chromium, on a running cluster."""

import pytest

from corfu import connect
from tests.integration.browser import CHROMIUM, browser
from tests.integration.consoles import MARKUP, click, console, enter, shows, texts
from tests.integration.running import local_cluster

pytestmark = [
    pytest.mark.processes,
    pytest.mark.more,
    pytest.mark.skipif(CHROMIUM is None, reason="needs a browser: install chromium"),
]


async def type_filter(page, match, text):
    await enter(page, "#rows-match", match)
    await enter(page, "#rows-filter", text, "input")


async def test_user_browses_filters_and_follows_a_table(tmp_path):
    async with (
        local_cluster(tmp_path / "log", sequencers=1, chains=1, replicas=1) as cluster,
        connect(cluster.cluster) as log,
        console(cluster.cluster) as url,
        browser(tmp_path / "profile") as page,
    ):
        stock, files = log.table("stock"), log.table("files")
        await log.transact(lambda tx: [tx.put(stock, f"k{n:02}", f"v{n}") for n in range(53)])
        await files.put(b"\x00\xff", b"\xfe" * 100_000)
        await files.put(MARKUP, MARKUP)
        await log.stream("plain").append(b"not a table")
        await page.open(f"{url}/#/tables")
        await shows(page, "#tables td:nth-child(-n + 2)", ["files", "2", "stock", "53"])

        await click(page, "#tables td a")
        await shows(page, "#rows td.key", ["0x00ff", MARKUP])
        assert await page.evaluate("document.querySelector('#rows b')") is None
        await click(page, "#rows button")
        await page.until(f"{texts('#rows pre')}[0].split('\\n').length == 100000 / 16")
        await type_filter(page, "prefix", "0x00")
        await shows(page, "#rows td.key", ["0x00ff"])

        await page.evaluate("location.hash = '/tables?name=stock'")
        await shows(page, "#rows-status", ["1 to 50 of 53 rows"])
        await click(page, "#rows-next")
        await shows(page, "#rows td.key", ["k50", "k51", "k52"])
        await log.transact(lambda tx: [tx.delete(stock, "k51"), tx.put(stock, "k52", "Sold out")])
        await shows(page, "#rows td.data", ["v50", "Sold out"])
        await type_filter(page, "text", "SOLD")
        await shows(page, "#rows td.key", ["k52"])

        for other in ("K5", "5"):
            await type_filter(page, "prefix", "k5")
            await shows(page, "#rows-status", ["1 to 2 of 2 matching rows"])
            await type_filter(page, "prefix", other)
            await shows(page, "#rows-status", ["No row matches the filter."])
        await type_filter(page, "prefix", "k5")
        await shows(page, "#rows td.key", ["k50", "k52"])
        await enter(page, "#rows-match", "key")
        await shows(page, "#rows-status", ["No row matches the filter."])
        await type_filter(page, "key", "k50")
        await shows(page, "#rows td.data", ["v50"])
        await stock.put("k50", "restocked")
        await shows(page, "#rows td.data", ["restocked"])
        await stock.delete("k50")
        await shows(page, "#rows td", [])
        await page.evaluate("location.hash = '/tables?name=files&key=0x00ff'")
        await shows(page, "#rows td.key", ["0x00ff"])

        await page.evaluate("location.hash = '/tables?name=stok'")
        await shows(page, "#rows-problems", ["there is no table 'stok'; did you mean 'stock'?"])
        await shows(page, "#rows td", [])
