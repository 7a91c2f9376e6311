"""Test helpers: runs the example shop, and uses it over HTTP."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from contextlib import asynccontextmanager

from tests.integration.browser import browser
from tests.integration.running import DEADLINE_S, ROOT, alive, command, environment, until
from tests.integration.timeouts import replica_settings, set_options

EXAMPLE = (sys.executable, "-m", "examples.recommender")


@asynccontextmanager
async def shop(folder, cluster_options, *options):
    """Yield the shop's page. Afterwards, check that Ctrl-C stops every process silently."""
    timeouts = set_options(replica_settings())
    process = await asyncio.create_subprocess_exec(
        *command("dev", "--data", str(folder / "log"), *timeouts, *cluster_options),
        *("--", *EXAMPLE, "--port", "0", *options),
        cwd=ROOT,
        env=environment(None),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    )
    async with browser(folder / "profile") as page:
        try:
            line = await asyncio.wait_for(process.stdout.readline(), DEADLINE_S)
            await page.open(line.decode().split()[1], 1280, 780)
            await page.until("recommended.children.length == 6")
            yield page
            pids = (await ask(page, "shoppers/0"))["pids"].values()
        finally:
            if process.returncode is None:
                os.killpg(process.pid, signal.SIGINT)
            out, errors = await asyncio.wait_for(process.communicate(), DEADLINE_S)
            sys.stderr.write(errors.decode())
    assert (process.returncode, out, errors.splitlines()[1:]) == (0, b"", [])
    assert not any(alive(pid) for pid in pids if pid)


async def ask(page, path, **options):
    """Return the web server's JSON response, or its status code if the request failed."""
    script = f"fetch('{path}', {json.dumps(options)}).then(r => r.ok ? r.json() : r.status)"
    response = await page.ask(
        "Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True
    )
    return response["result"]["value"]


async def click(page, selector):
    box = await page.evaluate(
        f"document.querySelector({selector!r}).getBoundingClientRect().toJSON()"
    )
    at = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
    for kind in ("mousePressed", "mouseReleased"):
        await page.ask("Input.dispatchMouseEvent", type=kind, button="left", clickCount=1, **at)


async def look_at(page, department, place):
    """Click an item; return the milliseconds until the page had changed."""
    await click(page, f"[data-department={department}]")
    await click(page, f"#catalogue .item:nth-child({place})")
    await page.until("delay.textContent.endsWith(' ms')")
    return await page.evaluate("parseInt(delay.textContent)")


async def until_answer(page, path, holds):
    return await until(lambda: ask(page, path), holds)
