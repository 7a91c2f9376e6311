"""Three producers and a group of four (`orders.py`), amid kills of members, units and leaders."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections import defaultdict
from contextlib import closing
from pathlib import Path

import pytest

import corfu
from tests.integration.redundancy import leader_process
from tests.integration.running import DEADLINE_S, environment, local_cluster, until
from tests.size import sized

pytestmark = [pytest.mark.processes, pytest.mark.more]

PROGRAM = Path(__file__).with_name("orders.py")
SETTINGS = (f"member_dead_s={sized(2, 2, 10)}",)


class Shop:
    def __init__(self, folder, cluster):
        self._folder = folder
        self._cluster = cluster
        self._lines = defaultdict(list)
        self.running = {}

    def start(self, role, *names):
        with (self._folder / role).open("ab") as out:
            for name in names:
                self.running[name] = subprocess.Popen(
                    [sys.executable, "-P", PROGRAM, role, name],
                    stdout=out,
                    env=environment(self._cluster),
                )

    def kill(self, name):
        with self.running.pop(name) as process:
            process.kill()

    def stop(self, *names):
        for name in names:
            self.running[name].terminate()
            assert self.running[name].wait(DEADLINE_S) == 0
            del self.running[name]

    def close(self):
        for name in list(self.running):
            self.kill(name)

    def lines(self, role):
        assert [name for name, each in self.running.items() if each.poll() is not None] == []
        known = self._lines[role]
        new = (self._folder / role).read_text().split("\n")[len(known) : -1]
        known += [(tuple(position), *rest) for position, *rest in map(json.loads, new)]
        return known

    async def goes_on(self):
        """Wait until orders from now on, of every producer and by every consumer, are through."""
        last = max((line[0] for line in self.lines("produce")), default=(0, 0))

        def at_work():
            new = (line for line in self.lines("consume") if line[0] > last)
            return {name for _, _, producer, _, consumer in new for name in (producer, consumer)}

        await until(lambda: at_work() >= set(self.running))

    async def all_billed(self):
        sent = set(self.lines("produce"))
        await until(lambda: sent <= {line[:4] for line in self.lines("consume")})


async def kill_one_after_the_other(shop, cluster):
    await shop.goes_on()
    shop.kill("c1")
    await cluster.process("storage", 2).kill()  # the tail of one chain
    shop.start("consume", "c5")
    await shop.goes_on()
    leader = await leader_process(cluster)
    shop.kill("c2")
    await leader.kill()
    shop.start("consume", "c6")
    await shop.goes_on()
    await cluster.restart(leader)
    await shop.all_billed()
    leader = await leader_process(cluster)
    shop.kill("c5")
    await asyncio.gather(leader.kill(), cluster.process("storage", 3).kill())  # the other's head
    shop.start("consume", "c7")
    await shop.goes_on()


async def test_kills_of_members_units_and_leaders_skip_no_order_and_swap_none(tmp_path):
    async with local_cluster(
        tmp_path / "log", replicas=2, spares=2, settings=SETTINGS, failover=True
    ) as cluster:
        async with corfu.connect(cluster.cluster) as log:
            await log.stream("orders").create()
        with closing(Shop(tmp_path, cluster.cluster)) as shop:
            shop.start("produce", "p1", "p2", "p3")
            shop.start("consume", "c1", "c2", "c3", "c4")
            await kill_one_after_the_other(shop, cluster)
            shop.stop("p1", "p2", "p3")
            await shop.all_billed()
            shop.stop(*shop.running)

    first_billed = list(dict.fromkeys(line[:4] for line in shop.lines("consume")))
    assert sorted(first_billed) == sorted(shop.lines("produce"))
    sequences = defaultdict(list)
    for position, key, producer, number in first_billed:
        sequences[key].append(position)
        sequences[key, producer].append(number)
    assert len(sequences) == 40 + 3 * 40
    assert [key for key, each in sequences.items() if each != sorted(each)] == []
