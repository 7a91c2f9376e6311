"""Headless Chromium for tests, driven with the DevTools protocol over two pipes."""

from __future__ import annotations

import asyncio
import base64
import json
import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from tests.integration.running import DEADLINE_S, until

CHROMIUM = shutil.which("chromium")

_FLAGS = (
    *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--hide-scrollbars"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
    "--remote-debugging-pipe",
)


class Page:
    """One resizable browser page."""

    def __init__(self, read: asyncio.StreamReader, write: asyncio.StreamWriter) -> None:
        self._read = read
        self._write = write
        self._asked = 0
        self._session = ""

    async def open(self, url: str, width: int = 1200, height: int = 900) -> None:
        """Navigate to a URL, and wait until the page has loaded."""
        target = (await self.ask("Target.createTarget", url="about:blank"))["targetId"]
        attached = await self.ask("Target.attachToTarget", targetId=target, flatten=True)
        self._session = attached["sessionId"]
        await self.resize(width, height)
        await self.ask("Page.navigate", url=url)
        await self.until("document.readyState == 'complete' && location.href != 'about:blank'")

    async def reload(self) -> None:
        """Reload the page, and wait until the new one has loaded."""
        await self.evaluate("window.isReplaced = true")
        await self.ask("Page.reload")
        await self.until("!window.isReplaced && document.readyState == 'complete'")

    async def resize(self, width: int, height: int) -> None:
        """Set the window size in pixels."""
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}
        await self.ask("Emulation.setDeviceMetricsOverride", **size)

    async def evaluate(self, script: str) -> Any:
        """Return the value of a JavaScript expression."""
        told = await self.ask("Runtime.evaluate", expression=script, returnByValue=True)
        assert "exceptionDetails" not in told, told
        return told["result"].get("value")

    async def until(self, script: str) -> None:
        """Wait until a JavaScript expression is true."""
        await until(lambda: self.evaluate(script))

    async def press(self, key: str) -> None:
        """Press a key."""
        for kind in ("keyDown", "keyUp"):
            text = {"text": key} if kind == "keyDown" and len(key) == 1 else {}
            await self.ask("Input.dispatchKeyEvent", type=kind, key=key, **text)

    async def screenshot(self) -> bytes:
        """Return a PNG screenshot."""
        told = await self.ask("Page.captureScreenshot")
        return base64.b64decode(told["data"])

    async def ask(self, method: str, **parameters: object) -> Any:
        """Send a DevTools command, and return its result."""
        self._asked += 1
        asked = {"id": self._asked, "method": method, "params": parameters}
        if self._session:
            asked["sessionId"] = self._session
        self._write.write(json.dumps(asked).encode() + b"\0")
        async with asyncio.timeout(DEADLINE_S):
            while True:
                told = json.loads((await self._read.readuntil(b"\0"))[:-1])
                if told.get("id") == self._asked:
                    assert "error" not in told, told
                    return told["result"]


@asynccontextmanager
async def browser(profile: Path) -> AsyncIterator[Page]:
    """Run a browser with an empty profile."""
    assert CHROMIUM is not None
    loop = asyncio.get_running_loop()
    (its_read, our_write), (our_read, its_write) = os.pipe(), os.pipe()
    # Chromium requires this when it runs as root.
    flags = [*_FLAGS, *(["--no-sandbox"] if os.geteuid() == 0 else [])]
    # Chromium expects its pipes as file descriptors 3 and 4.
    begin = (
        f"import os, sys; from fcntl import F_DUPFD, fcntl; "
        f"read, write = fcntl({its_read}, F_DUPFD, 5), fcntl({its_write}, F_DUPFD, 5); "
        f"os.dup2(read, 3); os.dup2(write, 4); os.execv({CHROMIUM!r}, sys.argv)"
    )
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", begin, *flags, f"--user-data-dir={profile}"),
        pass_fds=(its_read, its_write),
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    os.close(its_read)
    os.close(its_write)
    reader = asyncio.StreamReader(limit=64 << 20)
    reading, _ = await loop.connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(our_read, "rb")
    )
    writing, protocol = await loop.connect_write_pipe(
        asyncio.streams.FlowControlMixin, os.fdopen(our_write, "wb")
    )
    try:
        yield Page(reader, asyncio.StreamWriter(writing, protocol, None, loop))
    finally:
        writing.close()
        reading.close()
        process.kill()
        await process.wait()
