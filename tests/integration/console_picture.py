"""Regenerates the quick start's console screenshot: the records of a busy stream.

.venv/bin/python -m tests.integration.console_picture
"""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import sys
import tempfile
from pathlib import Path

import corfu
from corfu.types import SyncMode
from tests.integration.browser import browser
from tests.integration.consoles import console
from tests.integration.running import ROOT, local_cluster

PICTURE = ROOT / "docs" / "console.png"
WIDTH, HEIGHT = 1180, 820

WORK_S = 20.0
"""Duration of the load before the picture is taken."""

_GOODS = ("tea", "bread", "rice", "salt", "olive oil", "lentils")


async def produce(log: corfu.Log) -> None:
    """Append orders with keys and headers."""
    rng, orders = random.Random(1), log.stream("orders")
    for number in itertools.count(1234567890123450000):
        order = {"order": number, "item": rng.choice(_GOODS), "count": rng.randint(1, 9)}
        headers = {"region": rng.choice((b"eu", b"us")), "trace": b"%08x" % rng.getrandbits(32)}
        key = b"user-%d" % rng.randint(1, 40)
        await orders.append(json.dumps(order).encode(), key=key, headers=headers)
        await asyncio.sleep(0.004)


async def consume(log: corfu.Log, group: str) -> None:
    """Read the orders as a member of a group."""
    async with log.group(group, streams=["orders"]) as member:
        async for _ in member:
            pass


async def make_picture(folder: Path) -> bytes:
    """Run the scenario, and return a PNG screenshot of the console."""
    async with (
        local_cluster(folder / "log", sync=SyncMode.OS) as cluster,
        corfu.connect(cluster.cluster) as log,
        console(cluster.cluster) as url,
        browser(folder / "profile") as page,
    ):
        await log.stream("orders").create()
        work = produce(log), consume(log, "billing"), consume(log, "mailer")
        tasks = [asyncio.create_task(each) for each in work]
        await asyncio.sleep(WORK_S)
        await page.open(f"{url}/#/records?stream=orders", WIDTH, HEIGHT)
        await page.evaluate("document.documentElement.dataset.theme = 'dark'")
        await page.until("document.querySelectorAll('#stream-figures .tag').length == 2")
        await page.until("health.textContent == 'healthy' && !records.hidden")
        await page.evaluate("document.querySelectorAll('#records button')[2].click()")
        picture = await page.screenshot()
        for each in tasks:
            each.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    return picture


def main() -> None:
    """Write the picture."""
    with tempfile.TemporaryDirectory() as folder:
        picture = asyncio.run(make_picture(Path(folder)))
    PICTURE.write_bytes(picture)
    sys.stdout.write(f"{PICTURE}: {len(picture):,} bytes\n")


if __name__ == "__main__":
    main()
