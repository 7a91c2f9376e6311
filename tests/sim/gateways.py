"""Test harness: a simulated cluster with Kafka gateways."""

import asyncio
from dataclasses import replace

from corfu.formats.labels import SLOTS
from corfu.gateway.kafka import messages as m
from corfu.tools.lab.sim.gateway.kafka_hosts import GatewayHost
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World
from tests.sim.harness import as_test, play

OPTIONS = Options(replicas=1, chains=1, units_per_chain=1, spares=0)
TEST_S_MAX = 3600


class Scenario(World):
    def __init__(self, gateways=1, *, seed=1, settings=None, defaults=None, loop=None, **options):
        super().__init__(seed, replace(OPTIONS, **options), loop)
        self.gateways = [
            GatewayHost(self, f"gateway{n + 1}", settings, defaults) for n in range(gateways)
        ]

    def start(self):
        super().start()
        for host in self.gateways:
            host.start()

    def play(self, test_body):
        """Run a test body once the gateways have settled, and return its result."""

        async def whole():
            await self.settled()
            async with asyncio.timeout(TEST_S_MAX):
                return await test_body(self)

        return play(self, whole())

    async def settled(self):
        """Wait until slot leadership is stable and shared by exactly the running gateways."""
        before = None
        for _ in range(60):
            await asyncio.sleep(0.7)
            self.check()
            hosts = self.awake()
            if all(host.serves for host in hosts):
                state = hosts[0].gateway.broker.state
                leaders = [getattr(state.leader(slot), "host", None) for slot in range(SLOTS)]
                if leaders == before and set(leaders) == {host.name for host in hosts}:
                    return
                before = leaders
        raise AssertionError("the gateways do not settle")

    def awake(self):
        return [host for host in self.gateways if host.group and not host.group.paused]

    async def log(self):
        """Return a native client."""
        return await self.client()[0].open(timeout=20)

    async def ask(self, request, version=None):
        """Send a request to the first running gateway, on a new connection."""
        line = self.awake()[0].connect()
        try:
            return await line.ask(request, version)
        finally:
            line.close()

    async def create(self, name, partitions=1, configs=None):
        """Create a topic and return its id."""
        given = [m.CreateTopicsRequest.Config(*each) for each in (configs or {}).items()]
        topic = m.CreateTopicsRequest.Topic(name, partitions, -1, configs=given)
        (made,) = (await self.ask(m.CreateTopicsRequest([topic]))).topics
        assert not made.error_code, made
        return made.topic_id

    async def leader(self, topic, partition=0):
        reply = await self.ask(m.MetadataRequest([m.MetadataRequest.Topic(name=topic)], False))
        node = reply.topics[0].partitions[partition].leader_id
        return self._named(next(each.host for each in reply.brokers if each.node_id == node))

    async def coordinator(self, name):
        """Return the coordinator of a group or a transactional id."""
        reply = await self.ask(m.FindCoordinatorRequest(coordinator_keys=[name]))
        return self._named(reply.coordinators[0].host)

    def _named(self, name):
        return next(host for host in self.gateways if host.name == name)


def scenario_test(gateways=1, **options):
    """Turn `async def test_x(scenario, ...)` into a test that runs in a new `Scenario`."""
    return as_test(lambda test_body: Scenario(gateways, **options).play(test_body))
