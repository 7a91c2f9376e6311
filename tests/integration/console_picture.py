"""Regenerates the README's console screenshot: a busy cluster that has lost a unit.

.venv/bin/python -m tests.integration.console_picture
"""

from __future__ import annotations

import asyncio
import itertools
import json
import math
import random
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import corfu
from corfu.types import SyncMode
from tests.integration.browser import browser
from tests.integration.running import ROOT, local_cluster
from tests.integration.test_console import console

PICTURE = ROOT / "docs" / "console.png"
WIDTH, HEIGHT = 1180, 878

WORK_S = 45.0
"""Duration of the load. The graphs span two minutes, but this is enough to show activity."""

_GOODS = ("tea", "bread", "rice", "salt", "olive oil", "lentils")


async def work(log: corfu.Log, numbers: Iterator[int]) -> None:
    """Append orders at a varying rate."""
    rng = random.Random(1)
    began = time.monotonic()
    for number in numbers:
        order = {"order": number, "item": rng.choice(_GOODS), "count": rng.randint(1, 9)}
        await log.append(json.dumps(order).encode())
        await asyncio.sleep(0.004 + 0.003 * math.sin((time.monotonic() - began) / 4))


async def make_picture(folder: Path) -> bytes:
    """Run the scenario, and return a PNG screenshot of the console."""
    async with (
        local_cluster(folder / "log", spares=1, sync=SyncMode.OS) as cluster,
        corfu.connect(cluster.cluster) as log,
        console(cluster.cluster) as url,
        browser(folder / "profile") as page,
    ):
        numbers = itertools.count(1000)
        working = [asyncio.create_task(work(log, numbers)) for _ in range(4)]
        await page.open(url, WIDTH, HEIGHT)
        await page.evaluate("localStorage.setItem('theme', 'dark')")
        await page.evaluate("document.documentElement.dataset.theme = 'dark'")
        await asyncio.sleep(WORK_S / 3)
        dead = cluster.process("storage", 5)
        await dead.kill()
        await page.until("document.body.textContent.includes('unit 5 left')")
        await asyncio.sleep(WORK_S / 3)
        await cluster.restart(dead)
        await asyncio.sleep(WORK_S / 3)
        await page.until("health.textContent == 'healthy'")
        picture = await page.screenshot()
        for each in working:
            each.cancel()
        await asyncio.gather(*working, return_exceptions=True)
    return picture


def main() -> None:
    """Write the picture."""
    with tempfile.TemporaryDirectory() as folder:
        picture = asyncio.run(make_picture(Path(folder)))
    PICTURE.write_bytes(picture)
    sys.stdout.write(f"{PICTURE}: {len(picture):,} bytes\n")


if __name__ == "__main__":
    main()
