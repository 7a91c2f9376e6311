"""Pulsar gateways in `corfu simulate`: their clients and faults, and the final checks."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from itertools import pairwise

from corfu.errors import AppendError, ChangedError, UnavailableError
from corfu.gateway.pulsar.protocol.errors import PulsarError
from corfu.gateway.pulsar.protocol.names import parse_topic
from corfu.gateway.pulsar.protocol.wire import SubType
from corfu.gateway.pulsar.service import PulsarService, PulsarTopicSettings
from corfu.gateway.pulsar.topics.catalog import TopicExistsError
from corfu.stream_records import StreamRecord
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.checks.watchdog import wait_until_none
from corfu.tools.lab.sim.clients.transactions import records_of
from corfu.tools.lab.sim.fault.base import FaultFunction
from corfu.tools.lab.sim.fault.client_processes import connect, start_task
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World
from corfu.types import Position

from .fleet import GatewayFleet
from .pulsar_clients import (
    ExclusiveProducer,
    IdleSubscription,
    MessageId,
    PulsarClient,
    Sent,
    SimConsumer,
    SimProducer,
    SubscriptionModel,
)
from .pulsar_hosts import PulsarHost

RULES = {
    "stored": "a message with a receipt is in the log, at the position that the receipt names",
    "once": "with deduplication, a message is stored once, however often it was sent",
    "order": "a producer's messages are stored in order, and those of a key are delivered in order",
    "receipts": "receipts follow the order of the sends",
    "sequence": "a producer's last sequence id covers all its receipts",
    "delivered": "every subscription delivers a message until it is acknowledged",
    "redelivered": "a message is not delivered again after the receipt of its acknowledgement",
    "exclusive": "a topic epoch has one producer, whose messages precede those of later epochs",
    "answer": "clients get only retriable errors",
}

_CONTESTED = "elections"
_POLL_S = 0.1


class PulsarWorkload(GatewayFleet[PulsarHost]):
    """Runs the Pulsar gateways and clients of a simulation, and provides the gateway faults."""

    def __init__(self, world: World) -> None:
        self._rng = rng = generator("pulsar", world.seed)
        defaults = PulsarTopicSettings(
            deduplication=True,
            maintenance_s=rng.choice((0.3, 2.0)),
            state_offsets_max=rng.choice((0, 20, 1024)),
        )
        count = world.options.pulsar_gateways
        super().__init__(
            world, [PulsarHost(world, f"pulsar{n + 1}", defaults) for n in range(count)]
        )
        # Kafka's clients have a topic "orders", and expect no other writers in it.
        self._topic = "invoices" if world.options.gateways else "orders"
        self._partitions = rng.choice((0, 2))
        self._producers: list[SimProducer] = []
        self._competitors: list[ExclusiveProducer] = []
        self._consumers: list[SimConsumer] = []
        self._models: list[SubscriptionModel] = []
        self._tasks: dict[PulsarClient, asyncio.Task[None]] = {}

    @property
    def delivered(self) -> int:
        """The number of messages that the subscriptions have delivered."""
        return sum(len(each.ids) for each in self._models)

    def idle_subscription(self) -> IdleSubscription:
        """Return a client with a topic of its own."""
        return IdleSubscription(self._world, self.hosts, "idle", "held-backlog")

    async def begin(self) -> None:
        """Start the gateways, create the topic, and start the clients."""
        self._start_all()
        await self._create_topic()
        self._start_clients()
        # Most runs let the clients connect before the first fault, or they would send too little.
        await asyncio.sleep(self._rng.choice((0, 0.5, 1, 1)))

    async def _create_topic(self) -> None:
        until, is_created = self._world.loop.now + self._world.options.settle_s, False

        async def create(service: PulsarService) -> None:
            nonlocal is_created
            with suppress(TopicExistsError):
                await service.catalog.create(parse_topic(self._topic), self._partitions)
            is_created = True

        while not is_created:
            self._world.check()
            if self._world.loop.now > until:
                raise RuleBroken("liveness: no gateway created the topic")
            self._administer(self.hosts[0], create)
            await asyncio.sleep(_POLL_S)

    def _start_clients(self) -> None:
        world, hosts, rng = self._world, self.hosts, self._rng
        topics = [f"{self._topic}-partition-{n}" for n in range(self._partitions)] or [self._topic]
        for number in range(2):
            topic = topics[number % len(topics)]
            self._producers.append(SimProducer(world, hosts, f"p{number}", topic))
            self._competitors.append(ExclusiveProducer(world, hosts, f"x{number}", _CONTESTED))
        for type_ in SubType:
            is_exclusive = type_ is SubType.EXCLUSIVE
            may_seek = is_exclusive and rng.random() < 0.5
            model = SubscriptionModel(type_.name.lower(), rng.choice(topics), type_, may_seek)
            self._models.append(model)
            for number in range(1 if is_exclusive else 2):
                self._consumers.append(SimConsumer(world, hosts, f"{model.name}{number}", model))
        for client in (*self._producers, *self._competitors, *self._consumers):
            self._tasks[client] = start_task(world, client.run(), client.name)

    def stop_producers(self) -> None:
        """After healing, ask the producers to stop, and the consumers to acknowledge everything."""
        for consumer in self._consumers:
            consumer.is_calm = True
        for producer in (*self._producers, *self._competitors):
            producer.is_ending = True

    async def finish(self) -> None:
        """After `stop_producers`, check the log, and wait for all acknowledgements."""
        await self._end([*self._producers, *self._competitors])
        world = self._world
        async with await connect(world) as log:
            self._check_stored(await records_of(log, self._topic))
            if _CONTESTED in await log.streams():
                _check_epochs(await records_of(log, _CONTESTED))
        await wait_until_none(world, "delivered", self._unacknowledged, _POLL_S)
        await self._end(self._consumers)
        await self._stop_all()

    async def _end(self, clients: Iterable[PulsarClient]) -> None:
        tasks = []
        for client in clients:
            client.is_ending = True
            tasks.append(self._tasks[client])
        await asyncio.wait(tasks)
        self._world.check()

    def _check_stored(self, records: list[StreamRecord]) -> None:
        stored = [Sent.decode(each.data or b"") for each in records]
        for message, count in Counter(stored).items():
            if count > 1:
                raise RuleBroken(f"once: {message} is stored {count} times")
        positions = {message: each.position for message, each in zip(stored, records, strict=True)}
        for producer in self._producers:
            first_positions: dict[MessageId, Position] = {}
            for message, id_ in producer.confirmed.items():
                if message not in positions:
                    raise RuleBroken(f"stored: {message} has a receipt, but is not in the log")
                if id_ is not None and first_positions.setdefault(id_, positions[message]) != id_:
                    raise RuleBroken(f"stored: {message} is at {positions[message]}, not at {id_}")
            for before, after in pairwise(producer.confirmed):
                if positions[before] > positions[after]:
                    raise RuleBroken(f"order: {after} is stored before {before}")

    def _unacknowledged(self) -> list[str]:
        return [
            f"the subscription {model.name} no longer delivers {message}"
            for model in self._models
            for producer in self._producers
            if producer.topic == model.topic
            for message in producer.confirmed
            if message.name not in model.acknowledged
        ]

    # Faults.

    def kinds(self) -> dict[str, FaultFunction]:
        """Return the fault functions by name."""
        steps = self.topic_unloaded, self.topic_closed, self.second_owner
        return super().kinds() | {step.__name__: step for step in steps}

    async def topic_closed(self, rng: random.Random) -> None:
        """Close a gateway's topics while an append is in flight, as after its timeout."""

        async def close(service: PulsarService) -> None:
            for topic in service.loaded_topics():
                topic.close("a fault was injected")

        self._administer(await self._busy_host(rng), close)

    async def second_owner(self, rng: random.Random) -> None:
        """Let a gateway act as the owner of all topics for a while, as with a wrong lease."""
        if (service := rng.choice(self.hosts).service) is None:
            return
        vars(service.ownership)["holds"] = lambda *_arguments, **_options: True
        try:
            for _ in range(rng.randint(1, 8)):
                if connections := list((await self._busy_host(rng)).connections):
                    rng.choice(connections).close()
                await asyncio.sleep(rng.uniform(0, 0.3))
        finally:
            vars(service.ownership).pop("holds", None)

    async def topic_unloaded(self, rng: random.Random) -> None:
        """Unload the topic, or add a partition, as an admin would."""
        host, name, adds = await self._busy_host(rng), parse_topic(self._topic), rng.random() < 0.3

        async def unload(service: PulsarService) -> None:
            if adds and (partitions := (await service.find(name)).partitions):
                await service.add_partitions(name, partitions + 1)
            else:
                await service.unload(name)

        self._administer(host, unload)

    def _administer(
        self, host: PulsarHost, action: Callable[[PulsarService], Awaitable[None]]
    ) -> None:
        """Start an action in a gateway's process, if it runs. The action may fail."""

        async def run(service: PulsarService) -> None:
            with suppress(PulsarError, AppendError, ChangedError, UnavailableError):
                await action(service)

        if host.group is not None and host.service is not None:
            host.group.run(start_task, self._world, run(host.service), "admin")


def _check_epochs(records: list[StreamRecord]) -> None:
    owners = [(each.data or b"").split() for each in records]
    for before, after in pairwise(owners):
        if before != after and int(before[0]) >= int(after[0]):
            raise RuleBroken(f"exclusive: a message of {after} follows one of {before}")
