"""Measures the figures in docs/start/tutorial.md in a browser, and retakes its screenshot.

.venv/bin/python -m tests.integration.recommender_figures
"""

import asyncio
import sys
import tempfile
from pathlib import Path
from random import Random

from corfu.tools.cli.local.free_ports import free_base_port
from examples.recommender.shop import DEPARTMENTS, Shop
from tests.integration.running import ROOT
from tests.integration.shop import ask, click, look_at, shop, until_answer
from tests.unit.shop_events import events_of


async def measure(folder):
    options, say = ("--base-port", str(free_base_port(9))), sys.stdout.write
    history, rng = len(events_of(Shop(1), 3000)), Random(1)
    async with shop(folder, options, "--rate", "0") as page:
        await until_answer(page, "shoppers/0", lambda now: now["events"] == history)
        say(f"hits after {history} events: {await ask(page, 'quality')}\n")
    async with shop(folder, options) as page:
        await until_answer(page, "shoppers/0", lambda now: now["events"] > history + 300)
        places = [(rng.choice(list(DEPARTMENTS)), rng.randint(1, 20)) for _ in range(200)]
        ms = sorted([await look_at(page, *place) for place in places])
        say(f"click to changed page: p50 {ms[99]} ms, p99 {ms[197]} ms, slowest {ms[-1]} ms\n")
        await click(page, f"[data-worker={(await ask(page, 'shoppers/0'))['worker']}]")
        await page.until("workers.textContent.includes('Start')")
        say(f"after the shopper's worker was killed: {await look_at(page, 'outdoors', 1)} ms\n")
        for place in (5, 12, 20, 13):
            await look_at(page, "outdoors", place)
        await click(page, "#measure")
        await click(page, "#replay")
        await page.until("replayed.textContent.includes('The same model') && !!quality.firstChild")
        return await page.screenshot()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        (ROOT / "docs" / "recommender.png").write_bytes(asyncio.run(measure(Path(temporary))))
