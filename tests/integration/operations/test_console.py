"""The console of a running cluster: its page in a real browser, metrics and access control."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import re
import signal
import subprocess
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

import pytest

from corfu import connect
from corfu.tools.cli.local.free_ports import free_base_port
from corfu.types import State
from tests.integration.browser import CHROMIUM, browser
from tests.integration.consoles import MARKUP, console, get, shows
from tests.integration.running import (
    DEADLINE_S,
    Dev,
    attempt,
    command,
    complaint,
    corfu,
    dev,
    environment,
    local_cluster,
    shape_options,
)

pytestmark = [pytest.mark.processes, pytest.mark.more]


async def status(url: str, **headers: str) -> int:
    with pytest.raises(HTTPError) as refused:
        await get(url, **headers)
    refused.value.close()
    return refused.value.code


async def test_console_serves_records_metrics_and_layouts(tmp_path: Path) -> None:
    async with local_cluster(tmp_path / "log", sequencers=1, chains=1, replicas=2) as cluster:
        async with connect(cluster.cluster) as log:
            places = [await log.append(b"%d" % number) for number in range(5)]
        async with console(cluster.cluster) as url:
            assert b"corfu-log" in await get(url)
            assert await get(f"{url}/livez") == await get(f"{url}/readyz") == b"ok\n"
            last = json.loads(await get(f"{url}/records?count=2"))["records"]
            assert [each["position"] for each in last] == [str(place) for place in places[-2:]]
            first = json.loads(await get(f"{url}/records?from={places[0]}&count=1"))["records"]
            assert (first[0]["data"], first[0]["bytes"]) == ("MA==", 1)
            assert await status(f"{url}/records?from=x") == 400
            with await asyncio.to_thread(urlopen, f"{url}/events", timeout=DEADLINE_S) as events:
                event = await asyncio.to_thread(events.readline)
            state = json.loads(await get(f"{url}/state"))
            assert json.loads(event.removeprefix(b"data: ")).keys() == state.keys()
            assert json.loads(await get(f"{url}/history"))[-1]["epoch"] == 1
            metrics = (await get(f"{url}/metrics")).decode()
            assert 'corfu_unit_up{unit="2"} 1' in metrics
            assert 'corfu_commits_total{server="unit 1"}' in metrics
            assert 'corfu_build_info{server="replica 1",version="' in metrics
            assert 'corfu_tokens_issued_total{server="replica 1"} 5' in metrics
            found = re.search(r'fsync_duration_seconds_count{server="unit 1"} (\d+)', metrics)
            assert found is not None
            assert int(found[1]) >= 5
            # By another name a page of another site could read all of it.
            assert await status(url, Host="log.example") == 421


async def test_console_with_a_token_requires_it(shared_cluster: Dev) -> None:
    async with console(shared_cluster.cluster, "--token", "secret") as url:
        assert [await status(f"{url}/{page}") for page in ("", "metrics", "?token=x")] == [401] * 3
        assert await get(f"{url}/livez") == b"ok\n"
        assert b"corfu_epoch" in await get(f"{url}/metrics", Authorization="Bearer secret")
        assert b"corfu_epoch" in await get(
            f"{url}/metrics", Cookie=f"corfu_token_{urlsplit(url).port}=secret"
        )
    reached = await asyncio.to_thread(
        corfu, "console", "--listen", "0.0.0.0:0", cluster=shared_cluster.cluster
    )
    assert (reached.returncode, "--token" in complaint(reached)) == (2, True)
    admin = await asyncio.to_thread(
        corfu, "console", "--allow-admin", "--listen", "127.0.0.1:0", cluster=shared_cluster.cluster
    )
    assert (admin.returncode, "--token" in complaint(admin)) == (2, True)


@pytest.mark.skipif(CHROMIUM is None, reason="needs a browser: install chromium")
async def test_page_shows_chains_and_records_in_a_browser(tmp_path: Path) -> None:
    async with local_cluster(tmp_path / "log", sequencers=1, chains=2, replicas=2) as cluster:
        async with connect(cluster.cluster) as log:
            await log.append(MARKUP.encode())
            await log.append(b'{"a": [1]}')
        async with console(cluster.cluster) as url, browser(tmp_path / "profile") as page:
            await page.open(url)
            await page.until("document.querySelectorAll('.unit').length == 4")
            await shows(page, "#health, #copies", ["healthy", "2 copies of each record"])
            await page.press("/")
            await page.until("document.querySelectorAll('#records tbody tr').length == 2")
            # What users appended is text, newest first while it is live.
            data = "[...document.querySelectorAll('td.data')].map((each) => each.textContent)"
            assert await page.evaluate(data) == ['{"a": [1]}', MARKUP]
            assert await page.evaluate("document.title") == "corfu-log"
            # By keys alone: a text filter, and the other theme.
            for key in "MARK":
                await page.press(key)
            await page.evaluate("document.forms[0].requestSubmit()")
            await page.until(f"{data}.join() == {json.dumps(MARKUP)}")
            await page.evaluate("document.activeElement.blur()")
            before = await page.evaluate("document.documentElement.dataset.theme")
            await page.press("t")
            assert await page.evaluate("document.documentElement.dataset.theme") != before
            for width in (1200, 360):
                await page.resize(width, 900)
                # Nothing is wider than the window.
                await page.until(f"records.getBoundingClientRect().right <= {width}")


@pytest.mark.skipif(CHROMIUM is None, reason="needs a browser: install chromium")
async def test_page_shows_a_unit_that_dies(tmp_path: Path) -> None:
    async with (
        local_cluster(
            tmp_path / "log", sequencers=1, chains=1, replicas=3, failover=True
        ) as cluster,
        console(cluster.cluster) as url,
        browser(tmp_path / "profile") as page,
    ):
        await page.open(url)
        await page.until("document.querySelectorAll('.unit').length == 3")
        await cluster.process("storage", 2).kill()
        await page.until("/unit 2 (does not answer|silent|down|left)/.test(chains.textContent)")
        await page.until("health.textContent == 'degraded'")
        await page.until("problems.textContent.includes('unit 2, at')")
        await page.until("chains.querySelector('.away').textContent.startsWith('unit 2 left')")
        # The layouts tell of it, too.
        await page.until("document.querySelector('#history').textContent.includes('unit 2 left')")
        # One unit is below the minimum of two copies.
        await cluster.process("storage", 3).kill()
        await shows(page, "#health", ["outage"])
        done = await attempt(cluster, "status")
        assert (done.returncode, b"\noutage: " in done.stdout) == (1, True)


@pytest.mark.parametrize("has_served", [False, True])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_stopped_console_exits_silently(shared_cluster, number, has_served):
    process = await asyncio.create_subprocess_exec(
        *command("console", "--listen", "127.0.0.1:0"),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=environment(shared_cluster.cluster if has_served else "127.0.0.1:9"),
    )
    assert process.stdout is not None
    try:
        async with asyncio.timeout(DEADLINE_S):
            url = (await process.stdout.readline()).decode().strip()
            if has_served:
                await get(f"{url}/metrics")
            process.send_signal(number)
            _, said = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert (process.returncode, said) == (128 + number, b"")


async def test_console_outlives_its_cluster_and_follows_the_next_one(tmp_path: Path) -> None:
    """Begun before there is a cluster; later another one is at the same addresses."""
    port = free_base_port(2)

    async def last(url: str) -> str:
        async with asyncio.timeout(DEADLINE_S):
            while True:
                with contextlib.suppress(HTTPError):
                    found = json.loads(await get(f"{url}/records"))["records"]
                    if found:
                        return base64.b64decode(found[-1]["data"]).decode()
                await asyncio.sleep(0.2)

    async with console(f"127.0.0.1:{port}") as url:
        assert await status(f"{url}/readyz") == 503
        assert await get(f"{url}/livez") == b"ok\n"
        assert (await get(f"{url}/metrics")).endswith(b"\ncorfu_reachable 0\n")
        for name in ("one", "two"):
            with dev(tmp_path / name, *shape_options(port)) as cluster:
                async with connect(cluster.cluster) as log:
                    await log.append(name.encode())
                assert await last(url) == name
                assert b"\ncorfu_reachable 1\n" in await get(f"{url}/metrics")
            assert await status(f"{url}/records") == 503


@pytest.mark.skipif(CHROMIUM is None, reason="needs a browser: install chromium")
async def test_page_reconnects_after_a_console_restart(shared_cluster: Dev, tmp_path: Path) -> None:
    async with browser(tmp_path / "profile") as page:
        async with console(shared_cluster.cluster) as url:
            await page.open(url)
            await page.until("health.textContent == 'healthy'")
        await page.until("problems.textContent.includes('keeps retrying')")
        listen = ("--listen", url.removeprefix("http://"))
        async with console(shared_cluster.cluster, *listen):
            await page.until("health.textContent == 'healthy'")
            # Notes about this machine, such as a disk that is filling up, may remain.
            assert await page.evaluate("problems.querySelectorAll('li:not(.note)').length") == 0


async def send(url: str, path: str, action: dict[str, object]) -> dict[str, Any]:
    headers = {"Authorization": "Bearer secret", "Content-Type": "application/json"}

    def post() -> bytes:
        request = Request(f"{url}/{path}", json.dumps(action).encode(), headers)
        with urlopen(request, timeout=DEADLINE_S) as answer:
            body: bytes = answer.read()
            return body

    return json.loads(await asyncio.to_thread(post))


@pytest.mark.skipif(CHROMIUM is None, reason="needs a browser: install chromium")
async def test_operator_changes_the_cluster_from_the_page(tmp_path: Path) -> None:
    options = ("--token", "secret", "--allow-admin")
    async with (
        local_cluster(tmp_path / "log", sequencers=1, chains=1, replicas=2, spares=1) as cluster,
        connect(cluster.cluster) as log,
        console(cluster.cluster, *options) as url,
        browser(tmp_path / "profile") as page,
    ):
        for number in range(20):
            await log.append(b"%d" % number)
        await page.open(f"{url}/?token=secret")
        await page.until("document.querySelector('#action-form select[name=unit]')?.length == 3")

        async def submit(what: str, *values: tuple[str, str]) -> None:
            """Fill in the form, and agree to the plan."""
            choose = "(at, to) => { at.value = to; at.dispatchEvent(new Event('change')); }"
            await page.evaluate(
                f"({choose})(document.querySelector('#action-form select'), '{what}')"
            )
            for name, value in values:
                await page.evaluate(f"document.querySelector('[name={name}]').value = '{value}'")
            await page.evaluate("document.querySelector('#action-form').requestSubmit()")
            await page.until("document.querySelector('dialog[open] li') != null")
            await page.evaluate("document.querySelector('dialog .go').click()")

        await submit("drain", ("unit", "1"))
        await page.until("document.querySelector('#actions .good')?.textContent.startsWith('done')")
        await page.until("/others.*unit 1 drained/.test(chains.textContent)")
        await submit("trim", ("offset", "5"))
        await page.until("/trimmed below 5/.test(document.querySelector('#actions').textContent)")
        assert await log.fill(4) is State.TRIMMED

        # Send the rest through the API. A plan changes nothing; an action reports its outcome.
        for plan, said in (
            ({"do": "undrain", "unit": 1}, "unit 1"),
            ({"do": "replace", "unit": 2, "spare": 1}, "unit 1"),
            ({"do": "scrub"}, "verify all their data"),
            ({"do": "fill", "offset": 7}, "offset 7"),
        ):
            if plan["do"] == "replace":
                await page.until("/others.*unit 1 spare/.test(chains.textContent)")
            assert said in " ".join((await send(url, "plan", plan))["steps"])
            number = (await send(url, "deeds", plan))["number"]
            await page.until(
                f"document.querySelectorAll('#actions li').length == {number} && "
                "document.querySelector('#actions .good, #actions .bad, #actions .late')"
                ".matches('.good')"
            )
        refused = await page.evaluate("document.querySelector('#actions .bad')")
        assert refused is None
