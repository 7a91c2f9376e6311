"""Clients with a valid key send arbitrary messages to a simulated cluster."""

from __future__ import annotations

import asyncio
import random

import pytest
from msgspec import structs

from corfu.keys import Role
from corfu.messages import KINDS, CreateKey, ListAllKeys, RequireKeys, RevokeKey
from corfu.messages.kinds import ROLES
from corfu.sequencer.state.directory import Kind
from tests.sim.cluster import ClusterScenario
from tests.size import sized

from .values import MessageGenerator, Names

pytestmark = pytest.mark.sized

SEEDS = range(sized(1, 2, 40))


async def send_wild(scenario, role, kinds, count):
    rng, layout = random.Random(scenario.seed), scenario.leader.process.core.state.active
    labels = ("", "admin", "shop", "shop@", "ä", "x" * 3000, scenario.cluster_keys[0].id.hex())
    names = Names(
        cluster=scenario.cluster,
        epochs=(layout.epoch,),
        offsets=tuple(range(12)),
        units=layout.units,
        replicas=layout.replicas,
        clients=(bytes(16),),
        layouts=(layout,),
        entry_ids=(b"i" * 16,),
        extra={"label": labels, "names": (("new",), ("text",), ())},
    )
    maker = MessageGenerator(names, rng)
    driver = scenario.open_driver(None, scenario.client_key(role))
    driver.link.cluster = scenario.cluster
    for _ in range(count):
        message = structs.replace(maker.message(rng.choice(kinds)), request=driver.new_request())
        for host in scenario.hosts:
            # Unlike `ask`, this leaves it to the server to look at the role.
            driver.send(host.address, message)
        await asyncio.sleep(0.002)
    await asyncio.sleep(1.5)
    scenario.check()
    assert driver.link.counters.messages_in > count // 4


@pytest.mark.rule("role-by-number")
@pytest.mark.parametrize("seed", SEEDS)
def test_reader_cannot_change_the_log_with_any_message(seed):
    def held(scenario):
        state = scenario.leader.process.core.state
        stores = [host.process.core.store for host in scenario.units]
        offsets = [store.state(offset) for store in stores for offset in range(64)]
        streams = dict(scenario.leader.process.core.directory.entries(Kind.STREAM))
        return state.active, state.trim_mark, state.goals, offsets, streams

    async def test_body(scenario):
        log = await scenario.log()
        for _ in range(5):
            await log.stream("text").append(b"record")
        before = held(scenario), await log.tail()
        allowed = [kind for kind in KINDS.values() if ROLES[kind] is Role.READER]
        await send_wild(scenario, Role.READER, [*KINDS.values(), *8 * allowed], 600)
        assert (held(scenario), await log.tail()) == before

    ClusterScenario(seed, keys="on", replicas=1, units_per_chain=2).play(test_body)


@pytest.mark.parametrize("seed", SEEDS)
def test_servers_restart_and_serve_after_any_key_order_from_an_admin(seed):
    async def test_body(scenario):
        log = await scenario.log()
        await log.tail()
        await send_wild(scenario, Role.ADMIN, [CreateKey, ListAllKeys, RequireKeys, RevokeKey], 100)
        assert scenario.leader.process.key_manager.rules.revision > 2
        for host in scenario.hosts:
            host.cut_power()
            host.start()
        await log.append(b"record")

    ClusterScenario(seed, keys="on", replicas=1).play(test_body)
