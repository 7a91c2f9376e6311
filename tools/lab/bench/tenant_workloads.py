"""The workloads and goals of `corfu bench tenants`, on a temporary cluster with one gateway."""

from __future__ import annotations

import asyncio
import contextlib
import statistics
import sys
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, Literal

from msgspec import json

import corfu
from corfu.client.directory.keys import KeyAdmin
from corfu.client.log_client import LogClient
from corfu.cluster.rights import (
    RULES_MAX,
    Operation,
    QuotaChange,
    QuotaKind,
    ResourceType,
    RightsChange,
    Rule,
)
from corfu.keys import Role, parse_key
from corfu.messages import RIGHTS_PER_MESSAGE_MAX
from corfu.runtime.key_files import write_key_file
from corfu.tools.lab.children import run_module

from . import tenant_client
from .goals import MB, Figures, Goal, median_figures
from .peers.base import PeerError
from .peers.processes import HOST, PeerProcess, free_ports, wait_until
from .target import ClusterSpec, StatusCallback, target

GOALS = (
    Goal("rules", "produce_ratio", 0.97, is_minimum=True),
    Goal("rules", "consume_ratio", 0.97, is_minimum=True),
    Goal("change", "seconds_max", 2),
    Goal("rates", "produce_error_percent", 10),
    Goal("rates", "fetch_error_percent", 10),
    Goal("neighbour", "p99_ratio", 2),
)

OVERLOAD = 10
"""The multiple of its quota that a throttled producer offers."""

_SMALL, _LARGE = 100, 1000
"""Record sizes. Small records in batches of 100 make the cost of each request visible."""
_TIMEOUT_S = 30.0


@dataclass(frozen=True, slots=True)
class Sizes:
    """The options of `corfu bench tenants`."""

    rounds: int
    seconds: float
    rate_seconds: float
    quota_mb: float

    @property
    def quota(self) -> int:
        """The quota of throttled tenants, in bytes per second."""
        return int(self.quota_mb * MB)


class Site:
    """Creates the keys of a cluster, and runs clients against its gateway."""

    def __init__(self, log: LogClient) -> None:
        self.address = f"{HOST}:{free_ports(1)[0]}"
        self.passwords: dict[str, str] = {}
        self._log = log
        self._admin = KeyAdmin(log.internals.backend.cluster)

    def _deadline(self) -> float:
        return self._log.endpoint.now() + _TIMEOUT_S

    async def add_key(self, name: str, role: Role = Role.TENANT) -> None:
        """Create a key. A tenant owns the topics and groups that begin with its name."""
        self.passwords[name] = (await self._admin.create(role, name, self._deadline())).key
        if role is Role.TENANT:
            kinds = ResourceType.TOPIC, ResourceType.GROUP
            await self.change(
                RightsChange(name, tuple(Rule(k, name, True, Operation.ALL) for k in kinds))
            )

    async def add_gateway_key(self, name: str) -> None:
        """Create a writer key with the gateway mark."""
        await self.add_key(name, Role.WRITER)
        await self._log.tenants.mark_gateway(name, self._deadline())

    async def change(self, change: RightsChange) -> None:
        """Change rules or quotas."""
        await self._log.tenants.change([change], self._deadline())

    def settings(self, user: str) -> dict[str, Any]:
        """Return librdkafka's settings for a login."""
        return {
            "bootstrap.servers": self.address,
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "SCRAM-SHA-256",
            "sasl.username": user,
            "sasl.password": self.passwords[user],
            "log_level": 0,
        }

    async def run(
        self,
        user: str,
        work: Literal["produce", "serial", "consume"],
        topic: str,
        seconds: float,
        size: int,
        offered_per_s: float | None = None,
    ) -> Figures:
        """Run a client process, and return its figures. Raises PeerError if it fails."""
        job = tenant_client.ClientJob(
            work, self.settings(user), topic, seconds, size, offered_per_s
        )
        async with run_module(tenant_client.__name__) as child:
            output, _ = await child.process.communicate(json.encode(job))
            if not output:
                raise PeerError(f"a client failed: {child.last_error()}")
        return json.decode(output, type=Figures)


@contextlib.asynccontextmanager
async def tenant_site(spec: ClusterSpec, show_status: StatusCallback) -> AsyncIterator[Site]:
    """Run a cluster, whose spec must be `sealed`, and a gateway with a marked writer key."""
    async with contextlib.AsyncExitStack() as stack:
        found = await stack.enter_async_context(target(spec, show_status))
        log = await stack.enter_async_context(corfu.connect(found.cluster))
        assert isinstance(log, LogClient)
        site, file = Site(log), found.temporary.folder / "gateway.key"
        await site.add_gateway_key("gateway")
        write_key_file(file, parse_key(site.passwords["gateway"]))
        argv = [sys.executable, "-Pm", "corfu.tools", "gateway", "kafka", "--key", str(file)]
        argv += ["--cluster", found.cluster, "--listen", site.address]
        process = PeerProcess("gateway", argv, found.temporary.folder, stack)

        async def is_ready() -> bool:
            return "ready: " in process.log.read_text()

        await wait_until(is_ready, [process], "the gateway is not ready")
        show_status("measuring")
        yield site


async def measure_rules(site: Site, sizes: Sizes) -> Figures:
    """Compare a tenant that has 10,000 rules with a writer key, which needs no checks."""
    await site.add_key("shop")
    await site.add_key("writer", Role.WRITER)
    rules = [
        Rule(ResourceType.TOPIC, f"{number}.{'x' * (number % 20)}", number % 3 == 0, Operation.READ)
        for number in range(RULES_MAX - 2)
    ]
    for start in range(0, len(rules), RIGHTS_PER_MESSAGE_MAX):
        await site.change(
            RightsChange("shop", tuple(rules[start : start + RIGHTS_PER_MESSAGE_MAX]))
        )

    async def one_round(work: Literal["produce", "consume"], number: int) -> Figures:
        rates = {}
        for user in sorted(("writer", "shop"), reverse=number % 2 == 0):
            result = await site.run(user, work, "shop.orders.of.this.year", sizes.seconds, _SMALL)
            rates[user] = result["records_s"]
        return {
            f"{work}_records_s_writer": rates["writer"],
            f"{work}_records_s_tenant": rates["shop"],
            f"{work}_ratio": rates["shop"] / rates["writer"],
        }

    produced = median_figures([await one_round("produce", n) for n in range(sizes.rounds)])
    return produced | median_figures([await one_round("consume", n) for n in range(sizes.rounds)])


async def measure_change(site: Site, sizes: Sizes) -> Figures:
    """Measure the time from a request to add or remove a rule until a connected client notices."""
    from confluent_kafka.admin import AdminClient

    await site.add_key("shop")
    rules, seconds = (Rule(ResourceType.TOPIC, "prices", False, Operation.DESCRIBE),), []
    await site.run("gateway", "serial", "prices", 0.1, _SMALL)
    client = AdminClient(site.settings("shop"))

    async def is_listed() -> bool:
        return "prices" in (await asyncio.to_thread(client.list_topics, timeout=_TIMEOUT_S)).topics

    await is_listed()
    # Each change directly follows the poll that found the previous one, which is the worst case.
    for is_allowed in (True, False) * sizes.rounds:
        began = time.monotonic()
        await site.change(
            RightsChange("shop", rules) if is_allowed else RightsChange("shop", remove=rules)
        )
        while await is_listed() != is_allowed:
            if time.monotonic() - began > _TIMEOUT_S:
                raise PeerError(f"a change of rights had no effect within {_TIMEOUT_S:.0f} s")
            await asyncio.sleep(0.01)
        seconds.append(time.monotonic() - began)
    return {"seconds_p50": statistics.median(seconds), "seconds_max": max(seconds)}


async def _add_throttled(site: Site, name: str, quota: int) -> None:
    await site.add_key(name)
    quotas = QuotaChange(QuotaKind.PRODUCE, quota), QuotaChange(QuotaKind.FETCH, quota)
    await site.change(RightsChange(name, quotas=quotas))


async def measure_rates(site: Site, sizes: Sizes) -> Figures:
    """Compare with its quotas what a tenant's two producers and two consumers achieve together."""
    await _add_throttled(site, "shop", sizes.quota)
    offered, seconds = OVERLOAD * sizes.quota / _LARGE, sizes.rate_seconds
    await site.run("gateway", "produce", "shop.old", 1, _LARGE, offered)
    producers = [
        site.run("shop", "produce", "shop.new", seconds, _LARGE, offered / 2) for _ in range(2)
    ]
    consumers = [site.run("shop", "consume", "shop.old", seconds, _LARGE) for _ in range(2)]
    results = await asyncio.gather(*producers, *consumers)
    figures: Figures = {}
    for direction, parts in (("produce", results[:2]), ("fetch", results[2:])):
        rate = _LARGE * sum(each["records_s"] for each in parts)
        figures[f"{direction}_mb_s"] = rate / MB
        figures[f"{direction}_error_percent"] = 100 * abs(rate / sizes.quota - 1)
    return figures


async def measure_neighbour(site: Site, sizes: Sizes) -> Figures:
    """Measure a tenant's serial latency alone, and beside one that offers ten times its quota."""
    await site.add_key("shop")
    await _add_throttled(site, "noisy", sizes.quota)
    rounds, offered = [], OVERLOAD * sizes.quota / _LARGE
    for _ in range(sizes.rounds):
        alone = await site.run("shop", "serial", "shop.t", sizes.seconds, _SMALL)
        beside, _ = await asyncio.gather(
            site.run("shop", "serial", "shop.t", sizes.seconds, _SMALL),
            site.run("noisy", "produce", "noisy.t", sizes.seconds + 1, _LARGE, offered),
        )
        before, after = alone["p99_ms"], beside["p99_ms"]
        rounds.append({"p99_ms_alone": before, "p99_ms_beside": after, "p99_ratio": after / before})
    return median_figures(rounds)


WORKLOADS = {
    "rules": measure_rules,
    "change": measure_change,
    "rates": measure_rates,
    "neighbour": measure_neighbour,
}
