"""Runs `corfu console`, fetches its pages, and operates them in a browser."""

import asyncio
import json
import os
import re
import signal
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

from tests.integration.running import DEADLINE_S, command, environment, until

_TOKENS: dict[str, str] = {}
"""The generated token of each running console, by its host and port."""

MARKUP = "<b>no markup</b><script>document.title = 'taken over'</script>"


@asynccontextmanager
async def console(cluster: str, *options: str) -> AsyncIterator[str]:
    """Run a console, and yield its URL. `get` and `login_url` use a token that it generates."""
    async with console_process(cluster, *options) as (url, _):
        yield url


@asynccontextmanager
async def console_process(cluster: str, *options: str):
    """Like `console`, but yield the process too."""
    process = await asyncio.create_subprocess_exec(
        *command("console", "--listen", "127.0.0.1:0", *options),
        stdout=subprocess.PIPE,
        env=environment(cluster),
    )
    assert process.stdout is not None
    try:
        async with asyncio.timeout(DEADLINE_S):
            url = (await process.stdout.readline()).decode().strip()
            if ("--key" in options or os.environ.get("CORFU_KEY")) and "--token" not in options:
                link = (await process.stdout.readline()).decode().strip()
                _TOKENS[urlsplit(url).netloc] = link.partition("?token=")[2]
        yield url, process
        _TOKENS.pop(urlsplit(url).netloc, None)
        process.send_signal(signal.SIGINT)
        async with asyncio.timeout(DEADLINE_S):
            assert await process.wait() == 130, process.returncode
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


def login_url(url: str) -> str:
    """Return the link that logs a browser in to a console with a key."""
    return f"{url}/?token={_TOKENS[urlsplit(url).netloc]}"


def _get(url: str, **headers: str) -> bytes:
    if token := _TOKENS.get(urlsplit(url).netloc):
        headers = {"Authorization": f"Bearer {token}"} | headers
    with urlopen(Request(url, headers=headers), timeout=DEADLINE_S) as answer:
        body: bytes = answer.read()
        return body


async def get(url: str, **headers: str) -> bytes:
    return await asyncio.to_thread(_get, url, **headers)


def texts(selector):
    return f"[...document.querySelectorAll({json.dumps(selector)})].map((each) => each.textContent)"


async def shows(page, selector, expected):
    await until(lambda: page.evaluate(texts(selector)), lambda found: found == expected)


async def mentions(page, selector, pattern):
    """Wait until the visible text of some elements matches a regular expression."""
    found = f"[...document.querySelectorAll({json.dumps(selector)})]"
    text = f"{found}.filter((each) => each.checkVisibility()).map((each) => each.innerText).join()"
    await until(lambda: page.evaluate(text), re.compile(pattern, re.DOTALL).search)


async def enter(page, selector, value, event="change"):
    """Set the value of an input or a selection."""
    found = f"document.querySelector({json.dumps(selector)})"
    await page.evaluate(f"{found}.value = {json.dumps(value)}")
    await page.evaluate(f"{found}.dispatchEvent(new Event('{event}'))")


async def click(page, selector):
    await page.evaluate(f"document.querySelector({json.dumps(selector)}).click()")
