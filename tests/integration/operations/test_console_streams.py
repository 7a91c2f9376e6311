"""The console's stream browser in Chromium, and `corfu stream ls`, on a running cluster."""

import json
import re

import pytest

from corfu import connect
from tests.integration.browser import CHROMIUM, browser
from tests.integration.consoles import MARKUP, click, console, get, shows, texts
from tests.integration.running import attempt, local_cluster

pytestmark = [
    pytest.mark.processes,
    pytest.mark.more,
    pytest.mark.skipif(CHROMIUM is None, reason="needs a browser: install chromium"),
]

FRAGILE_JSON = (
    '{"id":1234567890123456789,"price":1.10,"huge":1e999,"zero":-0,"a":1,"a":2,"2":0,"1":0,'
    r'"text":"\u00e9\"}],:\\","empty":[{}],"long":"' + "x" * 20_000 + '"}'
)
"""`JSON.stringify(JSON.parse(text))` changes most of it. It is longer than a page's records."""


async def test_user_logs_in_and_browses_a_stream(tmp_path):
    async with (
        local_cluster(tmp_path / "log", sequencers=1, chains=1, replicas=1) as cluster,
        connect(cluster.cluster) as log,
        console(cluster.cluster, "--token", "secret") as url,
        browser(tmp_path / "profile") as page,
    ):
        clicks, orders = log.stream("clicks"), log.stream("orders")
        await log.append_many([clicks.record(b"%02d" % n, key=b"%d" % (n % 20)) for n in range(30)])
        await orders.append(FRAGILE_JSON.encode(), key=MARKUP.encode(), headers={MARKUP: b"\xff"})
        await page.open(f"{url}/?token=wrong#/streams")
        await shows(page, "#login-problem", ["Wrong token. Try again."])
        await page.evaluate("document.forms[0].token.value = 'secret'; document.forms[0].submit()")
        await shows(
            page,
            "#streams td:nth-child(-n + 3)",
            ["clicks", "30", "60 B", "orders", "1", "20.1 kB"],
        )
        await check_command_agrees(cluster.cluster, url)
        await click(page, "#streams th:nth-child(3) button")
        await shows(page, "#streams td:first-child", ["orders", "clicks"])

        await click(page, "#streams td a")
        await shows(page, "#records td.key", [MARKUP])
        await click(page, "#records button")
        await page.until(f"{texts('.record pre')}[0].endsWith('}}')")
        (shown,) = await page.evaluate(texts(".record pre"))
        assert shown.startswith('{\n  "id": 1234567890123456789,\n')
        assert re.sub(r"\s", "", shown) == FRAGILE_JSON
        await shows(page, ".record .plain td", [MARKUP, "0xff"])
        assert await page.evaluate("document.querySelector('main b:not([id], .box b)')") is None

        await page.evaluate("location.hash = '/records?stream=clicks'")
        await shows(page, "td.data", [f"{n:02}" for n in range(29, 4, -1)])
        await click(page, "#older")
        await shows(page, "td.data", ["04", "03", "02", "01", "00"])
        await click(page, "td.key a")
        await shows(page, "td.data", ["24", "04"])
        await log.append_many([clicks.record(b"other"), clicks.record(b"live", key=b"4")])
        await shows(page, "td.data", ["live", "24", "04"])
        await page.evaluate("location.hash = '/records?stream=clics'")
        await page.until(f"{texts('#records-problems')}[0].includes(\"did you mean 'clicks'\")")
        await check_queue_links_to_its_jobs(log, page)


async def check_queue_links_to_its_jobs(log, page):
    async with log.queue("work", streams=["orders"]) as queue:
        job = await anext(aiter(queue))
        await page.evaluate("location.hash = '/queues'")
        await shows(page, "#queues td:first-child", ["work"])
        await click(page, "#queues td a")
        await page.until("location.hash === '#/queues?name=work'")
        await shows(page, "#running td a", [str(job.position)])


async def check_command_agrees(cluster, url):
    async def listed(*options):
        result = await attempt(cluster, "stream", "ls", *options)
        return result.stdout.decode()

    def sizes(streams):
        return [(each["name"], each["records"], each["bytes"]) for each in streams]

    served = json.loads(await get(f"{url}/streams", Authorization="Bearer secret"))["streams"]
    assert sizes(json.loads(await listed("-o", "json"))) == sizes(served)
    assert re.search(r"clicks +30 +60 B", await listed("--exact"))
    assert await listed() == "clicks\norders\n"
