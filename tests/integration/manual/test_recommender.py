"""examples/recommender, started from its command line and used through a real browser."""

import json
import socket
import subprocess

import pytest

from tests.integration.browser import CHROMIUM
from tests.integration.running import COMMAND_S_MAX, ROOT, complaint, environment, free_shape
from tests.integration.shop import EXAMPLE, ask, click, look_at, shop, until_answer

pytestmark = [pytest.mark.processes, pytest.mark.more]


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
            timeout=COMMAND_S_MAX,
        )
    assert result.returncode == 1
    assert "--port" in complaint(result)
