"""`corfu debug bundle`: collect diagnostics into one archive for a bug report."""

from __future__ import annotations

import asyncio
import io
import json
import platform
import re
import sys
import tarfile
import time
from importlib import metadata
from pathlib import Path

import click

from corfu.fastpath import native
from corfu.keys import TEXT_PREFIX
from corfu.runtime.private_files import open_private
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import cluster_option, json_option
from corfu.tools.cli.common.runner import run

_COMMANDS = {
    "status.json": ("status", "-o", "json"),
    "units.json": ("unit", "ls", "-o", "json"),
    "replicas.json": ("sequencer", "status", "-o", "json"),
    "layouts.json": ("layout", "history", "-o", "json"),
    "holes.json": ("holes", "-n", "1000", "-o", "json"),
    "top.txt": ("top", "-n", "3"),
}
"""File name in the bundle, and the command whose output it holds. None prints records."""

_COMMAND_S = 30.0
_LOG_BYTES = 4 << 20
_KEY_TEXT = re.compile(TEXT_PREFIX.encode() + rb"[a-z0-9-]+")
"""Matches keys for redaction. Servers never log keys, but `--log` may name any file."""

Parts = dict[str, bytes]


@click.group(
    epilog="""\
\b
Example:
  corfu debug bundle
"""
)
def debug() -> None:
    """Collect diagnostics for a bug report."""


@debug.command(
    epilog=f"""\
\b
Examples:
  corfu debug bundle
  corfu debug bundle --file report.tar.gz --log /var/log/corfu/unit-1.log
  corfu debug bundle --json | jq -r .file        print only the bundle's path

The bundle contains the output of `status`, `unit ls`, `sequencer status`, `layout history`,
`holes` and `top`, the local software versions, and the last {_LOG_BYTES >> 20} MiB of each --log.
It contains addresses, but no records or keys. If the cluster does not respond, the bundle is still
written and includes the errors.
"""
)
@click.option(
    "--file",
    "output",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Write the bundle to FILE.  [default: corfu-bundle-TIME.tar.gz]",
)
@click.option(
    "--log",
    "logs",
    type=click.Path(dir_okay=False, path_type=Path),
    multiple=True,
    metavar="FILE",
    help="Include this server log. Can be repeated.",
)
@json_option
@cluster_option
def bundle(output: Path | None, logs: tuple[Path, ...], as_json: bool, cluster: str) -> None:
    """Write a tar file that describes the state of a cluster and contains no records."""
    target = output or Path(f"corfu-bundle-{time.strftime('%Y%m%dT%H%M%S')}.tar.gz")
    parts = {"about.json": json.dumps(_versions(), indent=2).encode()}
    for number, log in enumerate(logs):
        parts[f"logs/{number}-{log.name}"] = _log_tail(log)
    parts |= run(_command_outputs(cluster))
    folder = target.name.removesuffix(".tar.gz")
    with (
        open(target, "xb", opener=open_private) as file,
        tarfile.open(fileobj=file, mode="w:gz") as archive,
    ):
        for name, content in parts.items():
            entry = tarfile.TarInfo(f"{folder}/{name}")
            entry.size, entry.mtime = len(content), int(time.time())
            archive.addfile(entry, io.BytesIO(content))
    if as_json:
        click.echo(json.dumps({"file": str(target), "parts": list(parts)}))
    else:
        click.echo(f"{target}: {len(parts)} files")


def _versions() -> dict[str, object]:
    """Return the versions of Python, the system and the libraries on this machine."""
    libraries = (
        "corfu-log",
        "asyncio-dgram",
        "cbor2",
        "xxhash",
        "msgspec",
        "uvloop",
        "zstandard",
        "cryptography",
    )
    found = {each.metadata["Name"].lower(): each.version for each in metadata.distributions()}
    return {
        "python": sys.version,
        "system": platform.platform(),
        "compiled_path": native() is not None,
        "libraries": {name: found.get(name) for name in libraries},
    }


def _log_tail(log: Path) -> bytes:
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - _LOG_BYTES))
            return _KEY_TEXT.sub(b"(a key)", file.read())
    except OSError as error:
        raise CommandError(f"{log}: {error.strerror}", Status.LOCAL) from error


async def _command_outputs(cluster: str) -> Parts:
    """Return each command's output, and its stderr and exit status if it reported an error."""
    answers = await asyncio.gather(
        *(_run_command(command, cluster) for command in _COMMANDS.values())
    )
    parts: Parts = {}
    for name, (stdout_text, stderr_text, status) in zip(_COMMANDS, answers, strict=True):
        parts[name] = stdout_text
        if stderr_text or status:
            parts[f"{name}.errors"] = stderr_text + f"exit status {status}\n".encode()
    return parts


async def _run_command(command: tuple[str, ...], cluster: str) -> tuple[bytes, bytes, int]:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-Pm", "corfu.tools", *command, "--cluster", cluster),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(_COMMAND_S):
            stdout_text, stderr_text = await process.communicate()
    except TimeoutError:
        process.kill()
        stdout_text, stderr_text = await process.communicate()
    except asyncio.CancelledError:
        process.kill()
        await process.wait()
        raise
    assert process.returncode is not None
    return stdout_text, stderr_text, process.returncode
