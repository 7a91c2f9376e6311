"""Runs what `corfu deploy init` writes, without containers or systemd."""

import contextlib
import os
import secrets
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.integration.manual.pages import blocks
from tests.integration.running import DEADLINE_S, background

ROLLOUT_CLIENT = Path(__file__).with_name("rollout_client.py")

NETWORK = f"127.{1 + secrets.randbelow(250)}.{secrets.randbelow(250)}."
"""A loopback network that differs in each run, so that the default ports are free."""

needs_unshare = pytest.mark.skipif(
    os.geteuid() != 0 or shutil.which("unshare") is None, reason="needs root, and unshare"
)


@contextlib.contextmanager
def server(argv, log, env):
    """Run a server, which must stop cleanly on SIGTERM when the block ends."""
    with background(argv, log, env=env) as process:
        yield
        process.terminate()
        assert process.wait(DEADLINE_S) == 0, log.read_text()


def command_on_host(service: dict[str, Any], key: str, machine: Path) -> list[str]:
    """Return a Compose service's command, with its volumes replaced by their paths on the host."""
    mounts = {
        target: machine / source
        for source, target, *_ in (volume.split(":") for volume in service.get("volumes", ()))
    }
    program, *words = service[key]
    for number, word in enumerate(words):
        for target, source in mounts.items():
            if f"{word}/".startswith(f"{target}/"):
                words[number] = f"{source}{word.removeprefix(target)}"
    return [str(Path(sys.executable).parent / program), *words]


def format_folders(machine):
    """Run the services of a machine's Compose file that format. Return all its services."""
    services = yaml.safe_load((machine / "compose.yaml").read_text())["services"]
    for name in services["owner"]["depends_on"]:
        subprocess.run(command_on_host(services[name], "entrypoint", machine), check=True)
    return services


def compose_service(machine, services, name):
    argv = command_on_host(services[name], "command", machine)
    return server(argv, machine / f"{name}.log", services[name]["environment"])


def install_in_private_mounts(folder, script, env=None):
    """Run a script in a folder, with its own /etc and /var/lib. It must succeed.

    `systemctl` and `sysctl` only print their arguments.
    """
    (tools := folder / "tools").mkdir()
    for name in ("systemctl", "sysctl"):
        (tools / name).write_text(f'#!/bin/sh\necho "{name} $*"\n')
        (tools / name).chmod(0o755)
    mounts = """
        mkdir upper work
        mount -t tmpfs none /var/lib
        mount -t overlay none -o lowerdir=/etc,upperdir=$PWD/upper,workdir=$PWD/work /etc
    """
    env = {"PATH": f"{tools}:{os.environ['PATH']}", "CORFU": sys.prefix, **(env or {})}
    argv = "unshare", "--mount", "sh", "-euc", mounts + script
    done = subprocess.run(argv, cwd=folder, env=env, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr
    return done


def restart_runbook(marker):
    """Return the runbook's script with `corfu deploy restart` that contains a text."""
    scripts = blocks("operate/runbooks.md", "sh")
    (script,) = (each for each in scripts if "deploy restart" in each and marker in each)
    return script


@contextlib.contextmanager
def appending(argv, program="append", *arguments, **options):
    """Run rollout_client.py during a block. Every append must succeed, and be read back."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with background([*argv, program, *arguments], **pipes, **options) as process:
        assert process.stdout.readline() == "appending\n"
        yield
        summary, _ = process.communicate(timeout=5 * DEADLINE_S)
        assert process.returncode == 0
        print(summary)  # noqa: T201
