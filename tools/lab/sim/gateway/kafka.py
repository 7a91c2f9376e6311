"""Kafka gateways in `corfu simulate`: their supervision, faults and invariants.

The clients in `kafka_clients.py` check each response. This module checks what only a simulation can
observe: the state of all gateways after every log entry, and a final read of the topic through both
Fetch and the native API.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial
from operator import lt
from typing import TypeVar

import xxhash
from msgspec import Struct
from msgspec.structs import asdict, replace

from corfu.client.log_client import LogClient
from corfu.errors import AppendError, UnavailableError
from corfu.formats.labels import BATCH_COPY, batch_labels
from corfu.formats.large import LARGE_BYTES_MAX
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.state.commands import (
    FENCED,
    AppliedEntry,
    ClaimSlots,
    SkipCopies,
    decode_command,
)
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kafka.state.partitions import ALL_PRODUCERS
from corfu.stream_records import StreamRecord
from corfu.tools.lab.history.operations import FinalLog
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.fault.base import FaultFunction
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World
from corfu.tools.lab.workload.recorder import Recorder

from .fleet import GatewayFleet
from .kafka_clients import EARLIEST, KEYS, LATEST, PARTITIONS, TOPIC, Client, Observations, retry
from .kafka_hosts import GatewayHost
from .kafka_sessions import consume_in_sessions
from .kafka_transactions import CounterWorkload
from .kafka_trims import TopicChanges, TrimFaults

RULES = {
    "ledger": "gateways of one era have equal state at equal offsets, also after a checkpoint",
    "claim": "a slot's fence never decreases, and no write takes effect after a newer claim",
    "one-offset": "an offset always refers to the same record, at every gateway",
    "once": "a record has one offset, however often it was sent",
    "order": "consumers and native readers get a producer's records of a partition in their order",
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

S = TypeVar("S", bound=Struct)

_STALLS_PER_CLIENT = 2

_INVARIANTS_EVERY = 8
"""The invariants of replay are checked after this many entries, since that decodes the state."""

_DESTRUCTIVE_FAULTS = "lost chain", "gateway_state_trimmed", "gateways_released"


class SimulatedGateways(GatewayFleet[GatewayHost]):
    """Runs the gateways and Kafka clients of a simulation, and provides the gateway faults."""

    def __init__(self, world: World, recorder: Recorder) -> None:
        rng = generator("gateways", world.seed)
        settings = BrokerSettings(
            floor_step=rng.choice((50, 1 << 22)),
            part_bytes=rng.choice((500, 5000, 30_000)),
            checkpoint_work=rng.choice((20, 200, 20_000)),
            maintenance_s=rng.choice((1.0, 30.0)),
            checkpoint_poll_s=0.3,
            page_extents=rng.choice((3, 16, 128)),
            # At the lower sizes, some or all batches become large appends.
            large_batch_bytes=rng.choice((0, 120, LARGE_BYTES_MAX, LARGE_BYTES_MAX)),
            wide_fetch_partitions=rng.choice((1, 1, 16)),
            skipped_offsets_min=rng.choice((1, 1, 256)),
            load_delay_s=rng.choice((0.0, 1.0, 5.0)),
        )
        names = [f"gateway{n}" for n in range(1, world.options.gateways + 1)]
        super().__init__(world, [GatewayHost(world, name, settings) for name in names])
        for host in self.hosts:
            host.on_broker = self._watch
        self.observed = Observations(world)
        self._counting = CounterWorkload(self.hosts) if world.options.transactions else None
        self._trims = TrimFaults(world, recorder, self._outage)
        self._changes = TopicChanges()
        self._has_lost = False
        self._digests: dict[tuple[int, int], int] = {}
        self._audited: dict[int, int] = {}
        """The highest offset that any gateway has applied, by era."""
        self._fences: dict[int, list[int]] = {}
        """Slot fences of each era, as of the highest offset that any gateway has applied."""
        self._clients: list[Client] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._fetched: list[bytes] = []
        self._scanned: list[StreamRecord] = []

    async def begin(self) -> None:
        """Start the gateways, create the topic, and start the clients."""
        self._start_all()
        create = partial(self.client("admin").create, TOPIC, Code.TOPIC_ALREADY_EXISTS)
        violation = "liveness: no gateway created the topic"
        async with self._world.within(self._world.options.settle_s, violation):
            await retry(create)
        if not self._world.options.kafka_clients:
            return
        log = await self._world.client()[0].open()
        programs = [*[Client.producing, Client.consuming] * 2, Client.watching, Client.remaking]
        for number, program in enumerate(programs):
            self.launch(f"{program.__name__}{number}", program)
        self.launch("sessions", partial(consume_in_sessions, self.hosts))
        self.launch("native", partial(_append_natively, log))
        for number in range(self._world.options.stalled_writers):
            self.launch(f"stalling{number}x", partial(_append_with_stalls, self._world))
        self.launch("configuring", self._changes.run)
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

    def stop_clients(self) -> None:
        """Ask the clients to stop."""
        for client in self._clients:
            client.stop()

    async def end_work(self) -> None:
        """After healing, stop the clients, and wait for them."""
        self.stop_clients()
        await self._trims.finish()
        await asyncio.gather(*self._tasks)
        self._world.check()

    def final_outage(self) -> AbstractAsyncContextManager[None]:
        """Return a context in which, for half of all seeds, no gateway runs."""
        rng = generator("final outage", self._world.seed)
        return self._outage(rng) if rng.random() < 0.5 else nullcontext()

    async def finish(self) -> None:
        """After `end_work`, read the whole topic, and stop the gateways."""
        client = self.client("last")
        await self._changes.finish(client)
        for partition in PARTITIONS:
            self._fetched += await retry(partial(_read_partition, client, partition))
        async with await self._world.client()[0].open() as log:
            records = log.scan(streams=[TOPIC], on_lost="skip")
            self._scanned = [record async for record in records]
            if self._counting is not None:
                await self._counting.finish(client, log)
        await self._stop_all()

    def check(self, final: FinalLog) -> None:
        """Compare the final reads with the responses that clients got, or raise RuleBroken."""
        world, observed = self._world, self.observed
        fetched, scanned = Counter(self._fetched), Counter(e.data or b"" for e in self._scanned)
        if observed.has_jumped:
            world.count("offsets jump")
        is_intact = not (final.lost or self.may_lack_entries())
        if self._counting is not None:
            self._counting.check(final, is_intact=is_intact)
        if is_intact:
            if world.options.kafka_clients:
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
        observed.expect(not extra, f"native: native readers get extra records {extra[:3]}")
        for key in KEYS:
            _check_order(observed, [e.data or b"" for e in self._scanned if e.key == key])

    def client(self, name: str) -> Client:
        """Return a new Kafka client."""
        self._clients.append(Client(name, self.hosts, self.observed))
        return self._clients[-1]

    def _on_supervised(self) -> None:
        self.observed.may_have_gaps = self.may_lack_entries() and bool(self._world.archiver_hosts)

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
            if violation := self._find_violation(broker, applied):
                where = f"at offset {applied.value.offset} of {broker.host}"
                self._world.fail(RuleBroken(f"{violation}, {where}"))
            elif not broker.writer.applied_count % _INVARIANTS_EVERY or not broker.is_loaded():
                broker.check_invariants()

        def detect_jump(*_slots: object) -> None:
            topic = broker.state.topic(TOPIC)
            self.observed.has_jumped |= bool(
                topic and topic.partitions[0].forgotten == ALL_PRODUCERS
            )

        broker.on_replayed.append(audit)
        broker.on_slots.append(detect_jump)

    def _has_diverged(self, broker: Broker) -> bool:
        """Return True if a complete state differs from another gateway's at the same offset."""
        state = broker.state
        if not broker.is_loaded():
            self._world.count("replay past unloaded topics")
        elif broker.applied_until < state.at:
            self._world.count("replay past an open offset")
        else:
            digest = xxhash.xxh3_64_intdigest(canonical_bytes(state))
            return self._digests.setdefault((state.era, state.at), digest) != digest
        return False

    def _find_violation(self, broker: Broker, applied: AppliedEntry) -> str | None:
        state = broker.state
        if self._has_diverged(broker):
            return "ledger: two gateways differ"
        if applied.value.offset <= self._audited.get(state.era, -1):
            return None
        self._audited[state.era] = applied.value.offset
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

    def kinds(self) -> dict[str, FaultFunction]:
        """Return the fault functions by name."""
        return super().kinds() | self._trims.kinds()


def canonical_bytes(state: GatewayState) -> bytes:
    """Serialize a state without the order of the tables that replay may fill in any order."""

    def ordered(tables: S) -> S:
        return replace(tables, **{k: dict(sorted(v.items())) for k, v in asdict(tables).items()})

    groups, transactions = ordered(state.groups), ordered(state.transactions)
    unnamed = dict(sorted(state.unnamed.items()))
    return replace(state, groups=groups, transactions=transactions, unnamed=unnamed).pack()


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
        if type(result) is int and not label.flags & BATCH_COPY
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


async def _append_with_stalls(world: World, client: Client) -> None:
    """Append to the topic natively, from clients that receive their tokens late.

    A client that has stalled may switch to relayed appends, so each one stalls only a few times.
    """
    names = (f"{client.name}{number}-0".encode() for number in itertools.count())
    while not client.ends:
        log, address = world.client()[0], world.client_addresses[-1]
        with suppress(AppendError, UnavailableError):
            async with await log.open():
                for stalls in range(_STALLS_PER_CLIENT + 1):
                    # The first append learns the stream's id and shape.
                    if stalls:
                        world.network.pause(address)
                        pause_s = client.rng.uniform(0.01, 0.3)
                        world.loop.call_later(pause_s, world.network.resume, address)
                    key = client.rng.choice(KEYS)
                    await log.stream(TOPIC).append(next(names), key=key, timeout=4)
        await asyncio.sleep(client.rng.uniform(0, 2))


async def _read_partition(client: Client, partition: int) -> list[bytes]:
    """Read a partition to its end, check the order of each producer, and return the records."""
    await client.committed(partition)
    offset, end = await client.offset(partition, EARLIEST), await client.offset(partition, LATEST)
    names: list[bytes] = []
    while offset < end:
        fetched, offset = await client.fetch(partition, offset)
        names += fetched
    _check_order(client.observed, names)
    return names


def _check_order(observed: Observations, names: list[bytes]) -> None:
    """Check the order of each producer in the records of one partition."""
    last: dict[bytes, int] = {}
    for name in names:
        producer, number = name.split(b"-")
        observed.expect(int(number) > last.get(producer, -1), f"order: {name!r} is out of order")
        last[producer] = int(number)
