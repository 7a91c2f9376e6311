"""A follower receives each record in one network trip and sends few requests."""

from __future__ import annotations

import asyncio

import pytest

import corfu
from corfu.messages import Read
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World
from tests.sim.harness import play

PAUSE_S = 0.005


class Following:
    """A producer and a follower, with the follower's Read requests and received records."""

    def __init__(self, world):
        self.world = world
        self.log, _, self.producer = world.client()
        self.follower, driver, self.group = world.client()
        self.address = world.client_addresses[-1]
        self.asked = []
        self.received = []
        ask = driver.link.ask

        def counted(to, message, now, budget_s):
            if isinstance(message, Read):
                self.asked.append(message)
            return ask(to, message, now, budget_s)

        driver.link.ask = counted

    async def begin(self):
        await self.producer.run(asyncio.ensure_future, self.log.open())
        await self.group.run(asyncio.ensure_future, self.follower.open())
        self.listening = self.group.run(asyncio.ensure_future, self._listen())
        await asyncio.sleep(0.5)

    async def _listen(self):
        async for record in self.follower.follow(corfu.EARLIEST):
            self.received.append((record.data, self.world.loop.now))

    async def append(self, data):
        await self.producer.run(asyncio.ensure_future, self.log.append(data))

    def lose_next(self, text):
        """Drop the next datagram to the follower that contains this text, and list it."""
        schedule, lost = self.world.network.inject, []

        def without(source, target, data):
            if target == self.address and text in data and not lost:
                lost.append(data)
            else:
                schedule(source, target, data)

        self.world.network.inject = without
        return lost


def run(steps):
    world = World(7, Options(chains=1, units_per_chain=2))

    async def begin_and_run():
        following = Following(world)
        await following.begin()
        await steps(following)
        following.listening.cancel()

    play(world, begin_and_run())


@pytest.mark.more
def test_consecutive_records_do_not_need_a_request_each():
    async def steps(following):
        following.asked.clear()
        for number in range(100):
            await following.append(b"%d" % number)
            await asyncio.sleep(PAUSE_S)
        assert [data for data, _ in following.received] == [b"%d" % number for number in range(100)]
        assert len(following.asked) <= 5

    run(steps)


def test_last_record_arrives_promptly_after_its_datagram_is_lost():
    async def steps(following):
        await following.append(b"first")
        lost = following.lose_next(b"second")
        await following.append(b"second")
        begun = following.world.loop.now
        while len(following.received) < 2:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(PAUSE_S)
        assert lost
        assert following.received[1][1] - begun < 0.1

    run(steps)
