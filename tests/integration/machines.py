"""Emulated machines in Linux namespaces, each with its own network, /etc, disk and processes.

They share a bridged network with the test's commands, and end with the test. Instead of systemd, a
fake `systemctl` starts each service file's command once, and writes its log to `/var/log`.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from tests.integration.running import (
    DEADLINE_S,
    Result,
    environment,
    eventually,
    remove_journals,
    succeeded,
)

NETWORK = f"198.18.{os.getpid() % 250}."
"""From the range reserved for benchmarking (RFC 2544), to avoid conflicts with real networks."""

INSTALL = "/var/lib/setup/install.sh"

SYSTEMCTL = r"""#!/bin/sh
# systemctl enable --now | start | stop | restart SERVICE...: as the service files say, but once.
set -eu
verb=$1; shift
unset CORFU_KEY
for service in "$@"; do
    case $service in -*) continue ;; esac
    name=${service#*@}; pid=/run/corfu-$name.pid; file=/etc/systemd/system/${service%@*}@.service
    case $verb in stop | restart)
        kill -TERM "$(cat "$pid")"
        while kill -0 "$(cat "$pid")" 2> /dev/null; do sleep 0.05; done ;;
    esac
    case $verb in enable | start | restart)
        if [ -e "$pid" ] && kill -0 "$(cat "$pid")" 2> /dev/null; then continue; fi
        CORFU_OPTIONS=$(sed -n 's/^CORFU_OPTIONS=//p' "/etc/corfu/$name.env")
        export CORFU_CLUSTER="$(sed -n 's/^CORFU_CLUSTER=//p' "/etc/corfu/$name.env")"
        drop_ins=$(ls "/etc/systemd/system/$service.service.d"/*.conf 2> /dev/null || true)
        command=$(sed -n "s|%i|$name|g; s|^ExecStart=||p" "$file" $drop_ins | tail -n 1)
        export CREDENTIALS_DIRECTORY=/run/credentials/$service
        mkdir -p "$CREDENTIALS_DIRECTORY"
        load=$(sed -n 's/^LoadCredential=//p' "$file"); credential=${load%%:*}
        if [ -e "${load#*:}" ]; then cat "${load#*:}"
        else sed -n "s/^SetCredential=$credential://p" "$file"
        fi > "$CREDENTIALS_DIRECTORY/$credential"
        eval "exec setsid $command" >> "/var/log/corfu-$name.log" 2>&1 < /dev/null &
        echo $! > "$pid" ;;
    esac
done
"""

_OWN_FILES = """
mount --bind "$0/lib" /var/lib
mount --bind "$0/log" /var/log
mount -t tmpfs none /run
mount -t overlay none -o "lowerdir=/etc,upperdir=$0/etc,workdir=$0/work" /etc
ip link set lo up
"""


@dataclass(frozen=True, slots=True)
class Machine:
    """One emulated machine, whose commands see its own files and network."""

    address: str
    pid: int
    disk: Path
    """Holds its /var/lib and /var/log."""
    cluster: str

    def enter(self, *argv: str) -> tuple[str, ...]:
        """Return the command line that runs `argv` there."""
        where = ("--net", "--mount", "--pid", "--target", str(self.pid))
        return ("nsenter", *where, "--wd=/", "--", *argv)

    def enter_noted(self, name: str, *argv: str) -> tuple[str, ...]:
        """Like `enter`, but record the process under a name for `signal`."""
        return self.enter("sh", "-c", f'echo $$ > /run/corfu-{name}.pid; exec "$@"', "sh", *argv)

    def run(self, *argv: str, stdin: bytes = b"") -> Result:
        """Run a command on the machine, and wait for it."""
        return subprocess.run(
            self.enter(*argv),
            input=stdin,
            capture_output=True,
            env=self.environment,
            timeout=2 * DEADLINE_S,
            check=False,
        )

    def output(self, *argv: str) -> str:
        """Run a command that must succeed, and return its output."""
        return succeeded(self.run(*argv))

    @property
    def environment(self) -> dict[str, str]:
        """Environment variables of the machine's commands."""
        own = environment(self.cluster)
        return {**own, "CORFU": sys.prefix, "PATH": f"{self.disk / 'bin'}:{own['PATH']}"}

    def log(self, server: str) -> str:
        """Return a server's log."""
        return (self.disk / "log" / f"corfu-{server}.log").read_text()

    def signal(self, name: str, server: str) -> None:
        """Send a signal to a server, or to what was started with `enter_noted`."""
        self.output("sh", "-c", f"kill -{name} $(cat /run/corfu-{server}.pid)")

    def kill(self, server: str) -> None:
        """Send SIGKILL to a server that `systemctl` has started, and wait until it has exited."""
        wait = "while kill -0 $pid 2> /dev/null; do sleep 0.02; done"
        self.output("sh", "-ec", f"pid=$(cat /run/corfu-{server}.pid); kill -KILL $pid; {wait}")


@contextlib.contextmanager
def machines(count: int, folder: Path, port: int = 9700) -> Iterator[tuple[Machine, ...]]:
    """Provide connected machines, or skip the test if they cannot be created.

    The first is the operator's machine. Commands expect replicas at `port` on all the others.
    """
    if sys.platform != "linux" or os.geteuid() != 0:
        pytest.skip("needs root on Linux, to make network namespaces")
    if missing := [name for name in ("ip", "nsenter", "unshare") if shutil.which(name) is None]:
        pytest.skip(f"needs {' and '.join(missing)}: install iproute2 and util-linux")
    with contextlib.ExitStack() as stack:
        # The first machine has the bridge that connects all the others.
        cluster = ",".join(f"{NETWORK}{number + 1}:{port}" for number in range(1, count))
        made = [
            stack.enter_context(_machine(number, folder / f"machine-{number}", cluster))
            for number in range(count)
        ]
        _ip(made[0], "link add bridge type bridge")
        _ip(made[0], "link set bridge up")
        for number, machine in enumerate(made):
            _ip(made[0], f"link add port{number} type veth peer name eth0 netns {machine.pid}")
            _ip(made[0], f"link set port{number} master bridge up")
            _ip(machine, f"addr add {machine.address}/24 dev eth0")
            _ip(machine, "link set eth0 up")
        yield tuple(made)


@contextlib.contextmanager
def _machine(number: int, disk: Path, cluster: str) -> Iterator[Machine]:
    for name in ("log", "lib", "etc", "work", "bin"):
        (disk / name).mkdir(parents=True)
    (disk / "bin" / "systemctl").write_text(SYSTEMCTL)
    (disk / "bin" / "systemctl").chmod(0o755)
    own = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
    # Its first process reaps orphans, as systemd does.
    with subprocess.Popen([*own, "sh", "-c", "sleep infinity & wait"]) as holder:
        try:
            machine = Machine(f"{NETWORK}{number + 1}", _inside(holder), disk, cluster)
            machine.output("sh", "-euc", _OWN_FILES, str(disk))
            yield machine
        finally:
            holder.kill()


def _inside(holder: subprocess.Popen[bytes]) -> int:
    """Wait until the new machine is ready, and return its first process."""
    children = Path(f"/proc/{holder.pid}/task/{holder.pid}/children")
    while True:
        assert holder.poll() is None, "unshare refused it, see above"
        for pid in children.read_text().split():
            if Path(f"/proc/{pid}/cmdline").read_bytes().startswith(b"sh\0"):
                return int(pid)
        time.sleep(0.01)


def _ip(machine: Machine, command: str) -> None:
    """Change a machine's network; process ids are those that the test sees."""
    enter = ("nsenter", "--net", "--target", str(machine.pid), "ip")
    subprocess.run([*enter, *command.split()], check=True)


@dataclass(frozen=True)
class Site:
    """The operator's machine, and those of the cluster by their addresses."""

    operator: Machine
    machines: dict[str, Machine]
    key: Path | str = ""

    def with_key(self, key):
        """Return a copy of the site whose commands use this key."""
        return replace(self, key=key)

    def corfu(self, *words: object, stdin: bytes = b"") -> Result:
        argv = "env", f"CORFU_KEY={self.key}", "corfu", *map(str, words)
        return self.operator.run(*argv, stdin=stdin)

    def output(self, *words: object, stdin: bytes = b"") -> str:
        """Run a command that must succeed, and return its output."""
        return succeeded(self.corfu(*words, stdin=stdin))

    def told(self, *words: str) -> Any:
        """Return a command's JSON output, regardless of its exit status."""
        said = self.corfu(*words, "-o", "json")
        return json.loads(said.stdout) if said.stdout else {}

    def until(self, true: Callable[[], object]) -> None:
        give_up = time.monotonic() + 2 * DEADLINE_S
        while not true():
            assert time.monotonic() < give_up, self.corfu("status").stdout.decode()
            time.sleep(0.2)

    def healthy(self) -> None:
        self.until(lambda: self.corfu("status").returncode == 0)

    def of(self, unit: int) -> Machine:
        """Return the machine of a unit."""
        status = self.told("status")
        address = next(each["address"] for each in status["units"] if each["id"] == unit)
        return self.machines[address.partition(":")[0]]

    def chains(self) -> list[list[int]]:
        """Return the chains that take appends."""
        return self.told("status")["segments"][-1]["chains"]

    def advised(self, pattern: str) -> re.Match[str]:
        """Wait until `corfu status` prints the expected text, and return it."""
        search = re.compile(pattern).search
        return search(
            eventually(lambda: self.corfu("status").stdout.decode(), search, 2 * DEADLINE_S)
        )


@contextlib.contextmanager
def installed_site(folder, counts, options="", journal_mb=4, prepare=lambda _: None):
    """Set up three machines as a new operator does: one file, a folder for each, `install.sh`.

    They have `counts` units. `options` are for the replicas. `prepare` gets each new machine.
    """
    with machines(4, folder) as (operator, *others):
        lines = [
            f'"{machine.address}" = {{replica = true, units = {units}}}'
            for machine, units in zip(others, counts, strict=True)
        ]
        description = folder / "clicks.toml"
        settings = "keys = false", "copies = 3", f"journal_mb = {journal_mb}"
        description.write_text("\n".join([*settings, "[machines]", *lines]))
        operator.output("corfu", "deploy", "init", str(description))
        for machine in others:
            prepare(machine)
            setup = machine.disk / "lib" / "setup"
            shutil.copytree(folder / "clicks" / machine.address, setup)
            for file in (setup / "etc").glob("sequencer-*.env"):
                file.write_text(f"{file.read_text().rstrip()} {options}\n")
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda each: each.output("sh", INSTALL), others))
        made = Site(operator, {machine.address: machine for machine in others})
        made.healthy()
        yield made
    remove_journals(folder)
