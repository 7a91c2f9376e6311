"""The check that keeps a replica or unit from starting beside servers that are too old.

Rule `one-release-apart`. It runs before the server recovers its folder and only reads that, so the
previous program can be started again after a refusal.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Coroutine, Iterable
from typing import Any

from corfu.cluster.layout import Layout, Unit
from corfu.cluster.version_skew import VERSION_REPLY_S, runs_old_release, skew_text
from corfu.config import LinkSettings
from corfu.keys import ClusterKey
from corfu.link import KeyPolicy
from corfu.messages import GetLayout, Inspect, LayoutIs
from corfu.ports import Disk, ask_or_none
from corfu.runtime.driver import Driver
from corfu.runtime.endpoint import open_endpoint
from corfu.runtime.key_manager import OPEN, check_cluster, read_rules
from corfu.runtime.server_command import STATUS_REFUSED, ExitError
from corfu.runtime.udp import bind_udp
from corfu.types import OFFSET_MAX, Address, ClusterId, Epoch, Offset

_PORT_CHECK_AFTER_S = 0.02
"""A server that has not replied by now may be down, so its port is checked."""


async def refuse_old_servers(
    disk: Disk,
    cluster: ClusterId,
    keys: tuple[ClusterKey, ...],
    listen: Address,
    replicas: Iterable[Address],
    units: Iterable[Unit] = (),
) -> None:
    """Check these servers, and those of the replicas' layouts. Servers that are down pass.

    Raises:
        ExitError: A server runs a release that is too old.
        UsageError: The keys belong to another cluster.
    """
    check_cluster(keys, cluster)
    rules = read_rules(disk) or OPEN
    policy = (
        KeyPolicy(keys, rules.current, rules.required, frozenset(rules.revoked)) if keys else None
    )
    # Another port leaves the server's own closed, so servers that start together do not wait for
    # each other. But while keys are optional, it would be reported as a client without a key.
    port = listen.port if keys and not rules.required else 0
    try:
        datagrams = await bind_udp(listen.host, port)
    except OSError as error:
        raise ExitError(f"{listen}: {error.strerror or error}", STATUS_REFUSED) from error
    driver = open_endpoint(
        datagrams,
        cluster=cluster,
        settings=LinkSettings(),
        rng=random.SystemRandom(),
        entropy=os.urandom,
        loop=asyncio.get_running_loop(),
        key=policy,
    )
    try:
        old = await _Survey(driver, listen).run(replicas, units)
    finally:
        driver.stop()
        await datagrams.wait_closed()
    if old:
        raise ExitError(skew_text(old), STATUS_REFUSED)


class _Survey:
    """Checks each address once, all at the same time, so that their timeouts overlap."""

    def __init__(self, driver: Driver, own: Address) -> None:
        self._driver = driver
        self._seen = {own}
        self._tasks = asyncio.TaskGroup()
        self._names: dict[Address, str] = {}
        self._old: list[Address] = []

    async def run(self, replicas: Iterable[Address], units: Iterable[Unit]) -> list[str]:
        """Return the descriptions of the servers that are too old."""
        async with self._tasks:
            self._add(replicas, units)
        return sorted(f"{self._names.get(at, 'the replica')} at {at}" for at in self._old)

    def _add(self, replicas: Iterable[Address], units: Iterable[Unit]) -> None:
        # A replica is listed with port 0 while it exchanges its address with another one.
        for address in replicas:
            if address.port and address not in self._seen:
                self._start(address, self._check_replica(address))
        for unit in units:
            if unit.address.port and unit.address not in self._seen:
                self._start(unit.address, self._check_unit(unit))

    def _start(self, address: Address, check: Coroutine[Any, Any, None]) -> None:
        async def cancel_if_down() -> None:
            await asyncio.sleep(_PORT_CHECK_AFTER_S)
            if await self._driver.is_port_closed(address):
                checking.cancel()

        self._seen.add(address)
        checking = self._tasks.create_task(check)
        watching = self._tasks.create_task(cancel_if_down())
        checking.add_done_callback(lambda _: watching.cancel())

    async def _check_unit(self, unit: Unit) -> None:
        self._names[unit.address] = f"unit {unit.id}"
        unused = Offset(OFFSET_MAX - 1), OFFSET_MAX
        if await runs_old_release(self._driver, unit.address, lambda id_: Inspect(id_, *unused)):
            self._old.append(unit.address)

    async def _check_replica(self, address: Address) -> None:
        is_old, layout = await asyncio.gather(
            runs_old_release(self._driver, address, lambda id_: GetLayout(id_, Epoch(0))),
            self._layout_at(address),
        )
        if is_old:
            self._old.append(address)
        if layout is not None:
            self._names |= {each.address: f"replica {each.id}" for each in layout.replicas}
            self._add((each.address for each in layout.replicas), layout.units)

    async def _layout_at(self, replica: Address) -> Layout | None:
        request = GetLayout(self._driver.new_request(), Epoch(0))
        reply = await ask_or_none(self._driver, replica, request, 2 * VERSION_REPLY_S)
        return reply.layout if isinstance(reply, LayoutIs) else None
