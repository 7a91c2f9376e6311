"""Kafka gateways in a run of `corfu simulate`: their clients, their faults, and what must hold.

Clients check each answer (`kafka_clients.py`). Here is what only a simulation can see, the ledgers
of all gateways after every entry, and the last reading of the topic, by Fetch and natively.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from operator import lt

import xxhash

from corfu.client.log_client import LogClient
from corfu.errors import AppendError, UnavailableError
from corfu.gateway.core.broker import Books
from corfu.gateway.core.recovery import BooksSettings
from corfu.gateway.state.commands import FENCED, Applied, Claimed, decode_note
from corfu.gateway.state.errors import Code
from corfu.gateway.state.model import Ledger
from corfu.gateway.state.partitions import ALL_PRODUCERS
from corfu.labels import BATCH_COPY, batch_labels
from corfu.tools.lab.history.operations import FinalLog

from .faults import Step
from .gateways import GatewayHost
from .groups import LEASE_SHARE
from .kafka_clients import EARLIEST, KEYS, LATEST, PARTITIONS, TOPIC, Client, Told, at_last
from .kafka_transactions import Counting
from .world import Host, RuleBroken, World

RULES = {
    "ledger": "all ledgers of an era are equal at equal offsets, from a checkpoint or not",
    "claim": "a slot's fence never falls, and nothing counts behind a newer claim",
    "one-offset": "an offset is one record for ever, at every gateway",
    "once": "a record has one offset, however often it was sent",
    "order": "a producer's records are in its order in each partition",
    "dense": "a fetch leaves no record out; offsets jump only after a trim or a loss",
    "end": "a partition's end is never told lower than before",
    "commit": "a group's offset is its newest commit, and no older generation commits",
    "deleted": "nothing of a deleted topic stays",
    "key": "native writers put a key where Kafka's producers do",
    "native": "native readers and Kafka's get the same records",
    "answer": "clients meet no error but those that they retry",
    "aborted": "nobody who reads what is committed gets a record of any other transaction",
    "whole": "a committed transaction is there once, with all its records and offsets",
    "copy": "native readers get each committed record once",
}

_RESTART_S = 0.5


class Gateways:
    """All gateways of a run, and their clients."""

    def __init__(self, world: World) -> None:
        self._world = world
        rng = random.Random(f"gateways-{world.seed}")  # noqa: S311
        settings = BooksSettings(
            floor_step=rng.choice((50, 1 << 22)),
            part_bytes=rng.choice((500, 5000, 30_000)),
            checkpoint_work=rng.choice((20, 200, 20_000)),
            chores_s=rng.choice((1.0, 30.0)),
            look_s=0.3,
            page_pieces=rng.choice((3, 16, 128)),
        )
        names = [f"gateway{n}" for n in range(1, world.options.gateways + 1)]
        self.hosts = [GatewayHost(world, name, settings) for name in names]
        for host in self.hosts:
            host.on_books = self._watch
        self.told = Told(world)
        self._counting = Counting(self.hosts) if world.options.transactions else None
        self._digests: dict[tuple[int, int], int] = {}
        self._fences: dict[int, list[int]] = {}
        """By era, as of the highest offset that any gateway has applied."""
        self._clients: list[Client] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._down = Counter[str]()
        self._supervising: asyncio.Task[None] | None = None
        self._fetched: list[bytes] = []
        self._scanned: list[bytes] = []

    async def begin(self) -> None:
        """Start the gateways, make the topic, and start the clients."""
        self._supervising = asyncio.create_task(self._supervise(), name="supervisor")
        create = partial(self._client("admin").create, TOPIC, Code.TOPIC_ALREADY_EXISTS)
        try:
            async with asyncio.timeout(self._world.options.settle_s):
                await at_last(create)
        except TimeoutError:
            self._world.check()
            raise RuleBroken("liveness: no gateway made the topic") from None
        log = await self._world.client()[0].open()
        programs = [*[Client.producing, Client.consuming] * 2, Client.watching, Client.remaking]
        for number, program in enumerate(programs):
            self.launch(f"{program.__name__}{number}", program)
        self.launch("native", partial(_appending, log))
        if self._counting is not None:
            await self._counting.begin(self._client("admin"), self.launch)

    def launch(self, name: str, program: Callable[[Client], Awaitable[None]]) -> None:
        """Run a client's program; `finish` sets its `ends`, and waits for it."""

        async def run(client: Client) -> None:
            try:
                await program(client)
            except RuleBroken as error:
                self._world.fail(error)

        self._tasks.append(asyncio.create_task(run(self._client(name)), name=name))

    async def finish(self) -> None:
        """Let the clients of the healed cluster end, read the topic whole, stop the gateways."""
        for client in self._clients:
            client.ends = True
        await asyncio.gather(*self._tasks)
        self._world.check()
        client = self._client("last")
        for partition in PARTITIONS:
            self._fetched += await at_last(partial(_read_whole, client, partition))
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
        """Compare the last readings with what clients were told; raises RuleBroken."""
        world, told = self._world, self.told
        fetched, scanned = Counter(self._fetched), Counter(self._scanned)
        if told.has_jumped:
            world.count("offsets jump")
        # Only the lease keeps a fenced batch from native readers, and that needs sound clocks.
        leases_held = (
            "gateway_sleeps" not in world.faults and world.fastest_replica_clock * LEASE_SHARE < 1
        )
        if self._counting is not None:
            self._counting.check(final, leases_held=leases_held)
        if final.lost:
            return
        if not final.trimmed_below and (told.has_jumped or len(fetched) != told.ends.total()):
            raise RuleBroken(f"dense: {len(fetched)} records, but the ends are {told.ends}")
        missed, more = list(fetched - scanned), list(scanned - fetched)
        told.expect(not missed, f"native: only Kafka's readers get {missed[:3]}")
        if leases_held:
            told.expect(not more, f"native: native readers get {more[:3]} once more")

    def _client(self, name: str) -> Client:
        self._clients.append(Client(name, self.hosts, self.told))
        return self._clients[-1]

    async def _supervise(self) -> None:
        """Start every gateway that no fault keeps down, as a service manager does."""
        while True:
            for host in self.hosts:
                if not self._down[host.name]:
                    host.start()
            await asyncio.sleep(_RESTART_S)

    # The ledgers.

    def _watch(self, books: Books) -> None:
        def audit(applied: Applied) -> None:
            see_jump()
            if broken := self._broken_by(books.ledger, applied):
                where = f"at offset {applied.value.offset} of {books.host}"
                self._world.fail(RuleBroken(f"{broken}, {where}"))

        def see_jump(*_slots: object) -> None:
            topic = books.ledger.topic(TOPIC)
            self.told.has_jumped |= bool(topic and topic.partitions[0].forgotten == ALL_PRODUCERS)

        books.on_applied.append(audit)
        books.on_slots.append(see_jump)

    def _broken_by(self, ledger: Ledger, applied: Applied) -> str | None:
        place, digest = (ledger.era, ledger.at), xxhash.xxh3_64_intdigest(ledger.pack())
        if place in self._digests:
            return None if self._digests[place] == digest else "ledger: another gateway's differs"
        self._digests[place] = digest
        before = self._fences.get(ledger.era, [0] * len(ledger.fences))
        if any(isinstance(note, Claimed) for note in applied.notes):
            self._fences[ledger.era] = list(ledger.fences)
            if any(map(lt, ledger.fences, before)):
                return "claim: a fence has fallen"
        for slot, fence in _counted_under(ledger, applied):
            if fence < before[slot]:
                return f"claim: fence {fence} counts behind {before[slot]}"
        for name, group in ledger.groups.named.items():
            if not group.commits.keys() <= ledger.topics.keys():
                return f"deleted: {name} has commits for a topic that is gone"
        return None

    # Faults.

    def kinds(self) -> dict[str, Step]:
        """Return each fault by its name."""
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
        return {step.__name__: step for step in steps}

    async def gateway_stops(self, rng: random.Random) -> None:
        """SIGTERM, and a new start."""
        host = await self._busy_host(rng)
        host.stop()
        await self._keep_down(host, rng)

    async def gateway_killed(self, rng: random.Random) -> None:
        """SIGKILL, and a new start."""
        host = await self._busy_host(rng)
        host.kill()
        await self._keep_down(host, rng)

    async def all_gateways_killed(self, rng: random.Random) -> None:
        """Nothing is left but what the log has."""
        await self._busy_host(rng)
        for host in self.hosts:
            host.kill()

    async def gateway_frozen(self, rng: random.Random) -> None:
        """SIGSTOP, and SIGCONT."""
        await self._freeze(rng, 1.0)

    async def gateway_sleeps(self, rng: random.Random) -> None:
        """Its machine is suspended, and its clock misses that time: it wakes within its lease."""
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
        """Its clients reach it, but its messages to the cluster are lost, or the answers."""
        await self._block(rng, self._world.hosts)

    async def gateway_without_units(self, rng: random.Random) -> None:
        """It keeps its slots, and the fate of its appends is unknown."""
        await self._block(rng, self._world.units)

    async def connections_reset(self, rng: random.Random) -> None:
        """Clients lose their answers, and ask again while the first request is still under way."""
        for line in list((await self._busy_host(rng)).lines):
            line.close()

    async def _block(self, rng: random.Random, others: list[Host]) -> None:
        if (address := (await self._busy_host(rng)).address) is not None:
            ends = [[address], [host.address for host in others]]
            rng.shuffle(ends)
            self._world.network.block(*ends)
            await asyncio.sleep(_absence_s(rng))
            self._world.network.unblock(*ends)

    async def _busy_host(self, rng: random.Random) -> GatewayHost:
        """Draw a gateway, and wait a little for a moment at which it is appending."""
        host = rng.choice(self.hosts)
        for _ in range(200):
            if host.gateway is None or host.gateway.books._sent:
                break
            await asyncio.sleep(0.001)
        return host

    async def _keep_down(self, host: GatewayHost, rng: random.Random) -> None:
        self._down[host.name] += 1
        try:
            await asyncio.sleep(_absence_s(rng))
        finally:
            self._down[host.name] -= 1


def _absence_s(rng: random.Random) -> float:
    """Draw a time: within a lease, about its end, or until the slots are others'."""
    return rng.uniform(*rng.choice(((0, 0.5), (1.5, 3.2), (3.2, 5))))


def _counted_under(ledger: Ledger, applied: Applied) -> list[tuple[int, int]]:
    """Return the slot and the fence of each batch or note of an entry that has counted."""
    if applied.notes:
        notes = zip(map(decode_note, applied.value.records), applied.verdicts, strict=True)
        return [(e.slot, e.fence) for e, said in notes if e.slot is not None and said is not FENCED]
    return [
        (ledger.topics[label.generation].slot(label.partition), label.fence)
        for label, said in zip(batch_labels(applied.value.headers), applied.verdicts, strict=False)
        if not isinstance(said, Code) and not label.flags & BATCH_COPY
    ]


async def _appending(log: LogClient, client: Client) -> None:
    """Be a native writer of the topic. Each record is its own producer's: its fate may be open."""
    async with log:
        for number in itertools.count():
            if client.ends:
                return
            with suppress(AppendError, UnavailableError):
                name, key = f"{client.name}{number}-0".encode(), client.rng.choice(KEYS)
                await log.stream(TOPIC).append(name, key=key, timeout=4)
            await asyncio.sleep(client.rng.uniform(0, 0.3))


async def _read_whole(client: Client, partition: int) -> list[bytes]:
    """Return a partition's records, having read until the lag is 0."""
    await client.committed(partition)
    offset, end = await client.offset(partition, EARLIEST), await client.offset(partition, LATEST)
    names: list[bytes] = []
    while offset < end:
        more, offset = await client.fetch(partition, offset)
        names += more
    last: dict[bytes, int] = {}
    for name in names:
        producer, number = name.split(b"-")
        client.told.expect(int(number) > last.get(producer, -1), f"order: {name!r} comes late")
        last[producer] = int(number)
    return names
