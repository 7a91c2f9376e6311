"""Kafka gateways in `corfu simulate`: their supervision, faults and invariants.

The clients in `kafka_clients.py` check each response. This module checks what only a simulation can
observe: the state of all gateways after every log entry, and a final read of the topic through both
Fetch and the native API.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from operator import lt

import xxhash

from corfu.client.log_client import LogClient
from corfu.errors import AppendError, UnavailableError
from corfu.gateway.core.broker import Broker
from corfu.gateway.core.recovery import BrokerSettings
from corfu.gateway.state.commands import (
    FENCED,
    AppliedEntry,
    ClaimSlots,
    SkipCopies,
    decode_command,
)
from corfu.gateway.state.errors import Code
from corfu.gateway.state.model import GatewayState
from corfu.gateway.state.partitions import ALL_PRODUCERS
from corfu.labels import BATCH_COPY, batch_labels
from corfu.large import LARGE_BYTES_MAX
from corfu.tools.lab.history.operations import FinalLog
from corfu.tools.lab.workload.recorder import Recorder

from .faults import FaultFunction
from .gateways import GatewayHost
from .groups import LEASE_SHARE
from .invariants import RuleBroken
from .kafka_clients import EARLIEST, KEYS, LATEST, PARTITIONS, TOPIC, Client, Observations, retry
from .kafka_transactions import CounterWorkload
from .kafka_trims import TopicChanges, TrimFaults
from .levels import LevelChecker
from .world import Host, World

RULES = {
    "ledger": "gateways of one era have equal state at equal offsets, also after a checkpoint",
    "claim": "a slot's fence never decreases, and no write takes effect after a newer claim",
    "level": "no large append is counted at level 1, and an upgrade reaches running gateways",
    "one-offset": "an offset always refers to the same record, at every gateway",
    "once": "a record has one offset, however often it was sent",
    "order": "each partition has a producer's records in the order in which they were sent",
    "dense": "a fetch skips no record",
    "trim-limit": "no trim or retention makes offsets jump or prevents the copy of a transaction",
    "config": "a topic's config is never older than the last acknowledged change",
    "end": "a partition's reported end offset never decreases",
    "commit": "a group's offset is its newest commit, and no older generation commits",
    "deleted": "no state of a deleted topic remains",
    "key": "native writers and Kafka producers map a key to the same partition",
    "native": "native readers and Kafka consumers get the same records",
    "answer": "clients get only retriable errors",
    "aborted": "read_committed consumers get no records of aborted or open transactions",
    "whole": "a committed transaction appears once, with all its records and offsets",
    "copy": "native readers get each committed record once",
}

_RESTART_S = 0.5

_WITHDRAWAL_S = 9.0
"""About the time after which a gateway that cannot reach the units gives up its slots."""
_DESTRUCTIVE_FAULTS = "lost chain", "gateway_state_trimmed", "gateways_released"


class SimulatedGateways:
    """Runs the gateways and Kafka clients of a simulation, and provides the gateway faults."""

    def __init__(self, world: World, recorder: Recorder) -> None:
        self._world = world
        rng = random.Random(f"gateways-{world.seed}")  # noqa: S311
        settings = BrokerSettings(
            floor_step=rng.choice((50, 1 << 22)),
            part_bytes=rng.choice((500, 5000, 30_000)),
            checkpoint_work=rng.choice((20, 200, 20_000)),
            maintenance_s=rng.choice((1.0, 30.0)),
            checkpoint_poll_s=0.3,
            page_extents=rng.choice((3, 16, 128)),
            initial_level=world.options.gateway_level,
            # At the lower sizes, some or all batches become large appends.
            large_batch_bytes=rng.choice((0, 120, LARGE_BYTES_MAX, LARGE_BYTES_MAX)),
            wide_fetch_partitions=rng.choice((1, 1, 16)),
        )
        names = [f"gateway{n}" for n in range(1, world.options.gateways + 1)]
        self.hosts = [GatewayHost(world, name, settings) for name in names]
        for host in self.hosts:
            host.on_broker = self._watch
        self.observed = Observations(world)
        self._levels = LevelChecker(world)
        self._counting = CounterWorkload(self.hosts) if world.options.transactions else None
        self._trims = TrimFaults(world, recorder, self._outage)
        self._changes = TopicChanges()
        self._has_lost = False
        self._digests: dict[tuple[int, int], int] = {}
        self._fences: dict[int, list[int]] = {}
        """Slot fences of each era, as of the highest offset that any gateway has applied."""
        self._clients: list[Client] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._down = Counter[str]()
        self._supervising: asyncio.Task[None] | None = None
        self._fetched: list[bytes] = []
        self._scanned: list[bytes] = []

    async def begin(self) -> None:
        """Start the gateways, create the topic, and start the clients."""
        self._supervising = asyncio.create_task(self._supervise(), name="supervisor")
        create = partial(self.client("admin").create, TOPIC, Code.TOPIC_ALREADY_EXISTS)
        try:
            async with asyncio.timeout(self._world.options.settle_s):
                await retry(create)
        except TimeoutError:
            self._world.check()
            raise RuleBroken("liveness: no gateway created the topic") from None
        log = await self._world.client()[0].open()
        await self._levels.begin(log)
        programs = [*[Client.producing, Client.consuming] * 2, Client.watching, Client.remaking]
        for number, program in enumerate(programs):
            self.launch(f"{program.__name__}{number}", program)
        self.launch("native", partial(_append_natively, log))
        self.launch("configuring", self._changes.run)
        if self._world.options.gateway_upgrade:
            self.launch("upgrade", self._levels.upgrade)
        if self._counting is not None:
            await self._counting.begin(self.client("admin"), self.launch)

    def launch(self, name: str, program: Callable[[Client], Awaitable[None]]) -> None:
        """Run `program` with a new client. `end_work` asks it to stop and waits for it."""

        async def run(client: Client) -> None:
            try:
                await program(client)
            except RuleBroken as error:
                self._world.fail(error)

        self._tasks.append(asyncio.create_task(run(self.client(name)), name=name))

    async def end_work(self) -> None:
        """After healing, stop the clients."""
        for client in self._clients:
            client.ends = True
        await self._trims.finish()
        await asyncio.gather(*self._tasks)
        self._world.check()

    async def finish(self) -> None:
        """After `end_work`, read the whole topic, and stop the gateways."""
        client = self.client("last")
        await self._changes.finish(client)
        for partition in PARTITIONS:
            self._fetched += await retry(partial(_read_partition, client, partition))
        async with await self._world.client()[0].open() as log:
            records = log.scan(streams=[TOPIC], on_lost="skip")
            self._scanned = [record.data or b"" async for record in records]
            if self._counting is not None:
                await self._counting.finish(client, log)
        assert self._supervising is not None
        self._supervising.cancel()
        for host in self.hosts:
            host.stop()
        while any(host.group for host in self.hosts):  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    def check(self, final: FinalLog) -> None:
        """Compare the final reads with the responses that clients got, or raise RuleBroken."""
        world, observed = self._world, self.observed
        fetched, scanned = Counter(self._fetched), Counter(self._scanned)
        if observed.has_jumped:
            world.count("offsets jump")
        # Only the lease hides a fenced batch from native readers, and it needs accurate clocks.
        leases_held = (
            "gateway_sleeps" not in world.faults and world.fastest_replica_clock * LEASE_SHARE < 1
        )
        is_intact = not (final.lost or self.may_lack_entries())
        if self._counting is not None:
            self._counting.check(final, is_intact=is_intact, leases_held=leases_held)
        if is_intact:
            self._changes.check()
            if observed.has_jumped:
                raise RuleBroken("trim-limit: offsets have jumped, although nothing was lost")
        if final.lost or observed.may_have_gaps:
            return
        if not final.trimmed_below and (
            observed.has_jumped or len(fetched) != observed.ends.total()
        ):
            raise RuleBroken(f"dense: {len(fetched)} records, but the ends are {observed.ends}")
        missed, extra = list(fetched - scanned), list(scanned - fetched)
        observed.expect(not missed, f"native: only Kafka consumers get {missed[:3]}")
        if leases_held:
            observed.expect(not extra, f"native: native readers get extra records {extra[:3]}")

    def client(self, name: str) -> Client:
        """Return a new Kafka client."""
        self._clients.append(Client(name, self.hosts, self.observed))
        return self._clients[-1]

    async def _supervise(self) -> None:
        """Keep restarting every gateway that no fault holds down, like a service manager."""
        world = self._world
        while True:
            for host in self.hosts:
                if not self._down[host.name]:
                    host.start()
            self.observed.may_have_gaps = self.may_lack_entries() and bool(world.archiver_hosts)
            await asyncio.sleep(_RESTART_S)

    # Checks of the gateway state.

    def may_lack_entries(self) -> bool:
        """Return True if the gateways' entries may have been lost, or released and trimmed.

        A trim removes the record of a loss, so this is called periodically.
        """
        world = self._world
        self._has_lost |= any(state.lost for state in world.states())
        return self._has_lost or not world.faults.keys().isdisjoint(_DESTRUCTIVE_FAULTS)

    def _watch(self, broker: Broker) -> None:
        def audit(applied: AppliedEntry) -> None:
            detect_jump()
            if violation := self._find_violation(broker.state, applied):
                where = f"at offset {applied.value.offset} of {broker.host}"
                self._world.fail(RuleBroken(f"{violation}, {where}"))

        def detect_jump(*_slots: object) -> None:
            topic = broker.state.topic(TOPIC)
            self.observed.has_jumped |= bool(
                topic and topic.partitions[0].forgotten == ALL_PRODUCERS
            )

        broker.on_applied.append(audit)
        broker.on_slots.append(detect_jump)

    def _find_violation(self, state: GatewayState, applied: AppliedEntry) -> str | None:
        place, digest = (state.era, state.at), xxhash.xxh3_64_intdigest(state.pack())
        if place in self._digests:
            return None if self._digests[place] == digest else "ledger: two gateways differ"
        self._digests[place] = digest
        if violation := self._levels.find_violation(state):
            return violation
        before = self._fences.get(state.era, [0] * len(state.fences))
        if any(isinstance(note, ClaimSlots) for note in applied.commands):
            self._fences[state.era] = list(state.fences)
            if any(map(lt, state.fences, before)):
                return "claim: a fence has decreased"
        for slot, fence in _applied_fences(state, applied):
            if fence < before[slot]:
                return f"claim: a write with fence {fence} took effect after fence {before[slot]}"
        skips = any(isinstance(command, SkipCopies) for command in applied.commands)
        if skips and not self.may_lack_entries():
            return "trim-limit: a committed batch was trimmed before it was copied"
        for name, group in state.groups.named.items():
            if not group.commits.keys() <= state.topics.keys():
                return f"deleted: {name} has commits for a deleted topic"
        return None

    # Faults.

    def kinds(self) -> dict[str, FaultFunction]:
        """Return the fault functions by name."""
        steps = (
            self.gateway_stops,
            self.gateway_killed,
            self.gateway_frozen,
            self.gateway_sleeps,
            self.gateway_cut_off,
            self.gateway_without_units,
            self.all_gateways_killed,
            self.connections_reset,
        )
        return {step.__name__: step for step in steps} | self._trims.kinds()

    async def gateway_stops(self, rng: random.Random) -> None:
        """Stop a gateway with SIGTERM and let it restart later."""
        host = await self._busy_host(rng)
        host.stop()
        await self._keep_down(host, rng)

    async def gateway_killed(self, rng: random.Random) -> None:
        """Kill a gateway with SIGKILL and let it restart later."""
        host = await self._busy_host(rng)
        host.kill()
        await self._keep_down(host, rng)

    async def all_gateways_killed(self, rng: random.Random) -> None:
        """Kill all gateways, so that only the state in the log survives."""
        await self._busy_host(rng)
        for host in self.hosts:
            host.kill()

    async def gateway_frozen(self, rng: random.Random) -> None:
        """Pause and resume a gateway, as with SIGSTOP and SIGCONT."""
        await self._freeze(rng, 1.0)

    async def gateway_sleeps(self, rng: random.Random) -> None:
        """Suspend a gateway's machine and clock, so that it wakes believing its lease is valid."""
        await self._freeze(rng, 0.0)

    async def _freeze(self, rng: random.Random, clock_rate: float) -> None:
        host = await self._busy_host(rng)
        if (process := host.group) is None or process.paused:
            return
        host.pause()
        process.set_clock(clock_rate)
        try:
            await asyncio.sleep(_absence_s(rng))
        finally:
            process.set_clock(1.0)
            host.resume()

    async def gateway_cut_off(self, rng: random.Random) -> None:
        """Drop a gateway's requests to the cluster, or the replies. Clients still reach it."""
        await self._block(rng, self._world.hosts)

    async def gateway_without_units(self, rng: random.Random) -> None:
        """Cut a gateway off from the units. If that lasts, it withdraws, and rejoins later."""
        await self._block(rng, self._world.units, rng.choice((0.0, _WITHDRAWAL_S)))

    async def connections_reset(self, rng: random.Random) -> None:
        """Reset a gateway's connections, so that clients retry requests still in progress."""
        for connection in list((await self._busy_host(rng)).connections):
            connection.close()

    async def _block(self, rng: random.Random, others: list[Host], longer_s: float = 0.0) -> None:
        if (address := (await self._busy_host(rng)).address) is not None:
            ends = [[address], [host.address for host in others]]
            rng.shuffle(ends)
            self._world.network.block(*ends)
            await asyncio.sleep(longer_s + _absence_s(rng))
            self._world.network.unblock(*ends)

    async def _busy_host(self, rng: random.Random) -> GatewayHost:
        """Pick a random gateway, and wait up to 0.2 s for it to have an append in flight."""
        host = rng.choice(self.hosts)
        for _ in range(200):
            if host.gateway is None or host.gateway.broker._in_flight:
                break
            await asyncio.sleep(0.001)
        return host

    @asynccontextmanager
    async def _outage(self, rng: random.Random) -> AsyncIterator[None]:
        """Stop or kill all gateways, and keep them down until the context ends."""
        await self._busy_host(rng)
        names, end = [host.name for host in self.hosts], rng.choice(("stop", "kill", "kill"))
        self._down.update(names)
        try:
            for host in self.hosts:
                host.stop() if end == "stop" else host.kill()
            await asyncio.sleep(rng.uniform(0, 0.5))
            yield
        finally:
            self._down.subtract(names)

    async def _keep_down(self, host: GatewayHost, rng: random.Random) -> None:
        self._down[host.name] += 1
        try:
            await asyncio.sleep(_absence_s(rng))
        finally:
            self._down[host.name] -= 1


def _absence_s(rng: random.Random) -> float:
    """Draw an absence: well within a lease, near its end, or until slots are reassigned."""
    return rng.uniform(*rng.choice(((0, 0.5), (1.5, 3.2), (3.2, 5))))


def _applied_fences(state: GatewayState, applied: AppliedEntry) -> list[tuple[int, int]]:
    """Return the hash slot and fence of each batch or command of an entry that took effect."""
    if applied.commands:
        notes = zip(map(decode_command, applied.value.records), applied.results, strict=True)
        return [
            (e.slot, e.fence) for e, result in notes if e.slot is not None and result is not FENCED
        ]
    return [
        (state.topics[label.generation].slot(label.partition), label.fence)
        for label, result in zip(batch_labels(applied.value.headers), applied.results, strict=False)
        if not isinstance(result, Code) and not label.flags & BATCH_COPY
    ]


async def _append_natively(log: LogClient, client: Client) -> None:
    """Append to the topic through the native API.

    Each record has its own producer name, because the outcome of an append may stay unknown.
    """
    async with log:
        for number in itertools.count():
            if client.ends:
                return
            with suppress(AppendError, UnavailableError):
                name, key = f"{client.name}{number}-0".encode(), client.rng.choice(KEYS)
                await log.stream(TOPIC).append(name, key=key, timeout=4)
            await asyncio.sleep(client.rng.uniform(0, 0.3))


async def _read_partition(client: Client, partition: int) -> list[bytes]:
    """Read a partition to its end, check the order of each producer, and return the records."""
    await client.committed(partition)
    offset, end = await client.offset(partition, EARLIEST), await client.offset(partition, LATEST)
    names: list[bytes] = []
    while offset < end:
        fetched, offset = await client.fetch(partition, offset)
        names += fetched
    last: dict[bytes, int] = {}
    for name in names:
        producer, number = name.split(b"-")
        client.observed.expect(
            int(number) > last.get(producer, -1), f"order: {name!r} is out of order"
        )
        last[producer] = int(number)
    return names
