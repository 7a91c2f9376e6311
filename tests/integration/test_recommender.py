"""examples/recommender, started from its command line and used through a real browser."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import asynccontextmanager

import pytest

from tests.integration.browser import CHROMIUM, browser
from tests.integration.running import (
    DEADLINE_S,
    ROOT,
    alive,
    command,
    complaint,
    environment,
    free_shape,
    until,
)

pytestmark = [pytest.mark.processes, pytest.mark.more]

EXAMPLE = (sys.executable, "-m", "examples.recommender")


@asynccontextmanager
async def shop(folder, cluster_options, *options):
    """Yield the shop's page. Afterwards, check that Ctrl-C stops every process silently."""
    process = await asyncio.create_subprocess_exec(
        *command("dev", "--data", str(folder / "log"), *cluster_options),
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


@pytest.mark.skipif(CHROMIUM is None, reason="needs a browser: install chromium")
async def test_clicks_change_the_page_and_replay_agrees_after_a_kill(tmp_path):
    options = (*free_shape(), "--set", "member_dead_s=3")
    async with shop(tmp_path, options, "--history", "300") as page:
        await until_answer(page, "shoppers/0", lambda now: len(now["handled"]) == 4)
        await until_answer(page, "shoppers/0", lambda now: now["events"] > 1900)
        for department in ("music", "home", "outdoors"):
            before = await page.evaluate("recommended.textContent")
            await look_at(page, department, 1)
            assert await page.evaluate("recommended.textContent") != before

        # The worker that takes over from a killed one knows the shopper's earlier views.
        before = await ask(page, "shoppers/0")
        button = f"[data-worker={before['worker']}]"
        await click(page, button)
        await page.until("workers.textContent.includes('Start')")
        await look_at(page, "kitchen", 1)
        after = await ask(page, "shoppers/0")
        assert after["worker"] != before["worker"]
        assert after["trail"][1:] == before["trail"]

        await click(page, button)

        await page.evaluate("shopper.value = 5000; shopper.dispatchEvent(new Event('change'))")
        await page.until("because.textContent.includes('most popular')")
        await click(page, "#recommended [data-action=purchases]")
        await until_answer(page, "shoppers/5000", lambda now: len(now["trail"]) == 1)

        unknown = {"shopper": 0, "session": -1, "action": "clicks", "item": 999}
        for body in ("{", json.dumps(unknown)):
            assert await ask(page, "events", method="POST", body=body) == 400
        for number in (1, 2, 3):
            await ask(page, f"crew/producer-{number}", method="DELETE")
        replayed = await until_answer(page, "replay", lambda now: now["waiting"] == 0)
        assert replayed["live"] == replayed["replayed"]
        await click(page, "#measure")
        await page.until("quality.querySelectorAll('.bar').length == 3")
        await click(page, "#replay")
        await page.until("replayed.textContent.includes('The same model')")
        await page.resize(380, 800)
        await page.until("document.documentElement.scrollWidth <= 380")


def test_shop_reports_a_port_in_use():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        result = subprocess.run(
            [*EXAMPLE, "--port", str(taken.getsockname()[1])],
            cwd=ROOT,
            env=environment(None),
            capture_output=True,
            timeout=DEADLINE_S,
        )
    assert result.returncode == 1
    assert "--port" in complaint(result)
