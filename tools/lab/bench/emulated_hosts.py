"""Emulated hosts on this machine: network namespaces connected by the network emulator."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import sys
from collections.abc import AsyncIterator
from dataclasses import asdict, dataclass

from corfu.tools.cli.failure import CommandError, Status
from corfu.tools.cli.processes import terminate_with_parent

from .network_emulator import TUN, LinkProperties
from .peers.base import Host

_NETWORK = f"198.18.{os.getpid() % 256}."
"""Subnet in the range that RFC 2544 reserves for benchmarks, so it overlaps no real network.

It is derived from the process id, so that concurrent runs use different subnets.
"""

_PREFIX = "corfu-bench-"
_MTU = 1500


def unavailable_reason() -> str | None:
    """Return why hosts cannot be emulated on this machine, or None if they can."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "emulated hosts require Linux and root: run sudo corfu bench network"
    if shutil.which("ip") is None:
        return "no ip in PATH: install iproute2"
    try:
        os.close(os.open(TUN, os.O_RDWR))
    except OSError as error:
        return f"{TUN}: {error.strerror}: check that the tun kernel module is loaded and permitted"
    return None


@dataclass(frozen=True, slots=True)
class EmulatedHosts:
    """The emulated hosts, and the emulator process that forwards packets between them."""

    hosts: tuple[Host, ...]
    emulator: asyncio.subprocess.Process

    async def packets(self) -> int:
        """Return the number of packets that the hosts have sent so far."""
        return await self._command("")

    async def disconnect(self, host: Host) -> None:
        """Drop all further packets to and from a host."""
        await self._command(host.address)

    async def _command(self, text: str) -> int:
        assert self.emulator.stdin is not None
        assert self.emulator.stdout is not None
        self.emulator.stdin.write(f"{text}\n".encode())
        counted = json.loads(await self.emulator.stdout.readline())
        return int(counted["packets"])


@contextlib.asynccontextmanager
async def emulated_hosts(count: int, link: LinkProperties) -> AsyncIterator[EmulatedHosts]:
    """Create `count` hosts with the same link properties to each other and to this process.

    Raises:
        CommandError: The system refused to create a namespace or a device.
    """
    await _remove_stale_namespaces()
    names = [f"{_PREFIX}{os.getpid()}-{number}" for number in range(1, count + 1)]
    addresses = [f"{_NETWORK}{number}" for number in range(1, count + 2)]
    devices = {address: f"cb{os.getpid()}n{at}" for at, address in enumerate(addresses)}
    emulator = await _start_emulator(devices, link)
    try:
        for name in names:
            await _ip("netns", "add", name)
        # The last device stays in this process's namespace.
        for name, (address, device) in zip([*names, ""], devices.items(), strict=True):
            if name:
                await _ip("link", "set", device, "netns", name)
            inside = ("-n", name) if name else ()
            await _ip(*inside, "addr", "add", f"{address}/24", "dev", device)
            await _ip(*inside, "link", "set", device, "mtu", str(_MTU), "up")
            await _ip(*inside, "link", "set", "lo", "up")
        hosts = (
            Host(address, ("ip", "netns", "exec", name))
            for name, address in zip(names, addresses, strict=False)
        )
        yield EmulatedHosts(tuple(hosts), emulator)
    finally:
        assert emulator.stdin is not None
        # The emulator exits when its stdin closes, which removes its devices.
        emulator.stdin.close()
        await emulator.wait()
        for name in names:
            with contextlib.suppress(CommandError):  # it was never created
                await _ip("netns", "del", name)


async def _start_emulator(
    devices: dict[str, str], link: LinkProperties
) -> asyncio.subprocess.Process:
    config = json.dumps({"devices": devices, "link": asdict(link)})
    emulator = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "corfu.tools.lab.bench.network_emulator", config),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        start_new_session=True,
        preexec_fn=terminate_with_parent(),
    )
    assert emulator.stdout is not None
    if not await emulator.stdout.readline():
        raise CommandError("could not create a TUN device: see the error above", Status.LOCAL)
    return emulator


async def _remove_stale_namespaces() -> None:
    """Remove the network namespaces left behind by runs that were killed."""
    listed = json.loads(await _ip("-j", "netns", "list") or "[]")
    running = set(os.listdir("/proc"))
    for name in (each["name"] for each in listed):
        owner = name.removeprefix(_PREFIX).partition("-")[0]
        if name.startswith(_PREFIX) and owner not in running:
            await _ip("netns", "del", name)


async def _ip(*arguments: str) -> str:
    """Run `ip` and return its output.

    Raises:
        CommandError: The command failed. The message includes its stderr.
    """
    process = await asyncio.create_subprocess_exec(
        "ip", *arguments, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    output, stderr = await process.communicate()
    if process.returncode:
        message = stderr.decode(errors="replace").strip()
        raise CommandError(f"ip {' '.join(arguments)}: {message}", Status.LOCAL)
    return output.decode()
