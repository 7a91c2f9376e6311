"""Emulated hosts on this machine: network namespaces connected by a bridge or the emulator."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict, dataclass

from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.lab.children import Child, run_module

from .network_emulator import TUN, LinkProperties
from .peers.base import Host

_NETWORK = f"198.18.{os.getpid() % 256}."
"""Subnet in the range that RFC 2544 reserves for benchmarks, so it overlaps no real network.

It is derived from the process id, so that concurrent runs use different subnets.
"""

_PREFIX = "corfu-bench-"
_MTU = 1500


def unavailable_reason(*, needs_emulator: bool = True) -> str | None:
    """Return why hosts cannot be emulated on this machine, or None if they can."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "emulated hosts require Linux and root: run this command with sudo"
    if shutil.which("ip") is None:
        return "no ip in PATH: install iproute2"
    if not needs_emulator:
        return None
    try:
        os.close(os.open(TUN, os.O_RDWR))
    except OSError as error:
        return f"{TUN}: {error.strerror}: check that the tun kernel module is loaded and permitted"
    return None


@dataclass(frozen=True, slots=True)
class EmulatedHosts:
    """The emulated hosts, and the emulator if it connects them."""

    hosts: tuple[Host, ...]
    emulator: Child | None

    async def packets(self) -> int:
        """Return the number of packets that the hosts have sent so far."""
        return await self._command("")

    async def disconnect(self, host: Host) -> None:
        """Drop all further packets to and from a host."""
        await self._command(host.address)

    async def _command(self, text: str) -> int:
        assert self.emulator is not None
        self.emulator.send_line(text)
        counted = json.loads(await self.emulator.read_line())
        return int(counted["packets"])


@dataclass(frozen=True, slots=True)
class Network:
    """`count` hosts, with the same link properties to each other and to this process.

    With `uses_bridge`, the kernel connects the hosts, and the link has no delay, loss or limit.
    Only one network can exist in a process at a time.
    """

    count: int
    link: LinkProperties
    uses_bridge: bool = False

    async def create(self, stack: AsyncExitStack) -> EmulatedHosts:
        """Create the hosts until `stack` is closed.

        Raises:
            CommandError: The system refused to create a namespace or a device.
        """
        await _remove_stale_namespaces()
        addresses = [f"{_NETWORK}{number}" for number in range(1, self.count + 2)]
        devices = {address: f"cb{os.getpid()}n{at}" for at, address in enumerate(addresses)}
        names = [await _add_namespace(str(number), stack) for number in range(1, self.count + 1)]
        emulator = None
        if self.uses_bridge:
            await _connect_to_bridge([*devices.values()], stack)
        else:
            emulator = await _start_emulator(devices, self.link, stack)
        # The last device stays in this process's namespace.
        for name, (address, device) in zip([*names, ""], devices.items(), strict=True):
            inside = f"-n {name}" if name else ""
            if name:
                await _run(f"ip link set {device} netns {name}")
                await _run(f"ip {inside} link set lo up")
            await _run(f"ip {inside} addr add {address}/24 dev {device}")
            await _run(f"ip {inside} link set {device} mtu {_MTU} up")
        hosts = (
            Host(address, ("ip", "netns", "exec", name))
            for name, address in zip(names, addresses, strict=False)
        )
        return EmulatedHosts(tuple(hosts), emulator)


VETH_NETWORK = Network(3, LinkProperties(round_trip_s=0.0), uses_bridge=True)
"""Three hosts on a bridge, whose links have no bandwidth limit."""

VETH_NETWORK_TEXT = f"3 emulated hosts and the client, on veth links with an MTU of {_MTU:,}"


async def _add_namespace(suffix: str, stack: AsyncExitStack) -> str:
    name = f"{_PREFIX}{os.getpid()}-{suffix}"

    async def remove() -> None:
        with suppress(CommandError):
            await _run(f"ip netns del {name}")

    # Register the removal first, because a cancelled command may have created the namespace.
    stack.push_async_callback(remove)
    await _run(f"ip netns add {name}")
    return name


async def _connect_to_bridge(devices: Sequence[str], stack: AsyncExitStack) -> None:
    """Create veth devices on a bridge."""
    switch = await _add_namespace("switch", stack)
    await _run(f"ip -n {switch} link add name switch up type bridge")
    for at, device in enumerate(devices):
        await _run(f"ip link add name {device} type veth peer name port{at} netns {switch}")
        # The kernel deletes a namespace's devices only later, when their names may be needed.
        stack.push_async_callback(_run, f"ip -n {switch} link del port{at}")
        await _run(f"ip -n {switch} link set port{at} master switch up")


async def _start_emulator(
    devices: dict[str, str], link: LinkProperties, stack: AsyncExitStack
) -> Child:
    config = json.dumps({"devices": devices, "link": asdict(link)})
    # The emulator's exit removes its devices.
    running = run_module(f"{__package__}.network_emulator", config, shows_errors=True)
    emulator = await stack.enter_async_context(running)
    if not await emulator.read_line():
        raise CommandError("could not create a TUN device: see the error above", Status.LOCAL)
    return emulator


async def _remove_stale_namespaces() -> None:
    """Remove the network namespaces left behind by runs that were killed."""
    listed = json.loads(await _run("ip -j netns list") or "[]")
    running = set(os.listdir("/proc"))
    for name in (each["name"] for each in listed):
        owner = name.removeprefix(_PREFIX).partition("-")[0]
        if name.startswith(_PREFIX) and owner not in running:
            await _run(f"ip netns del {name}")


async def _run(command: str) -> str:
    """Run a command whose arguments contain no spaces, and return its output.

    Raises:
        CommandError: The command failed. The message includes its stderr.
    """
    process = await asyncio.create_subprocess_exec(
        *command.split(), stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    try:
        output, stderr = await process.communicate()
    finally:
        # After a cancellation, the command must end before its effect is undone.
        await process.wait()
    if process.returncode:
        message = stderr.decode(errors="replace").strip()
        raise CommandError(f"{command}: {message}", Status.LOCAL)
    return output.decode()
