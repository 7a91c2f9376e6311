"""Runs Python modules as child processes of a benchmark or of the nemesis."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import tempfile
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from typing import IO

from corfu.tools.cli.local.processes import exit_text, last_line, terminate_with_parent

_LINE_BYTES_MAX = 4 << 20
"""Maximum length of a child's output line. A report has thousands of histogram buckets."""


@dataclass(frozen=True, slots=True)
class Child:
    """A child process, and the file that receives its stderr."""

    process: asyncio.subprocess.Process
    errors: IO[bytes]

    def send_line(self, line: str = "") -> None:
        """Write a line to the child's stdin. Does nothing if the child has exited."""
        assert self.process.stdin is not None
        with contextlib.suppress(ConnectionError):
            self.process.stdin.write(line.encode() + b"\n")

    async def read_line(self) -> bytes:
        """Return the next line of the child's stdout, or b"" at its end."""
        assert self.process.stdout is not None
        return await self.process.stdout.readline()

    def last_error(self) -> str:
        """Return the last line of the child's stderr."""
        self.errors.seek(0)
        return last_line(self.errors.read().decode(errors="replace"))

    async def describe_exit(self) -> str:
        """Wait for the child to exit, and return its status and last error as text."""
        return f"{exit_text(await self.process.wait())}: {self.last_error()}"


@contextlib.asynccontextmanager
async def run_module(
    module: str,
    *arguments: object,
    stdout: int | IO[bytes] = asyncio.subprocess.PIPE,
    shows_errors: bool = False,
    environment: Mapping[str, str] | None = None,
) -> AsyncIterator[Child]:
    """Run `python -m module`, and kill it when the context ends.

    Args:
        module: The module's name.
        arguments: Its arguments, which are converted to text.
        stdout: The file for its output. By default, `Child.read_line` returns the output.
        shows_errors: Whether it writes to this process's stderr, and not to `Child.errors`.
        environment: Variables that it gets in addition to those of this process.
    """
    with tempfile.TemporaryFile() as errors:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-Pm", module, *map(str, arguments)),
            stdin=asyncio.subprocess.PIPE,
            stdout=stdout,
            stderr=None if shows_errors else errors,
            env=None if environment is None else {**os.environ, **environment},
            limit=_LINE_BYTES_MAX,
            # Use a new session, so that Ctrl-C in the terminal reaches only the parent.
            start_new_session=True,
            preexec_fn=terminate_with_parent(),
        )
        try:
            yield Child(process, errors)
        finally:
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
            await process.wait()


async def read_stdin() -> asyncio.StreamReader:
    """Return a reader of the lines that this process's parent sends with `Child.send_line`."""
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
    return reader
