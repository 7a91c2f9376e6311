"""Programs with a real key send wild messages to a whole simulated cluster."""

from __future__ import annotations

import asyncio
import random

import pytest
from msgspec import structs

from corfu.keys import Role
from corfu.messages import KINDS, CreateKey, ListKeys, RequireKeys, RevokeKey
from corfu.messages.kinds import ROLES
from corfu.sequencer.state.directory import Kind
from tests.sim.test_directory import Scene
from tests.size import sized

from .values import Maker, Names

SEEDS = range(sized(1, 2, 40))


async def send_wild(scene, role, kinds, count):
    rng, layout = random.Random(scene.seed), scene.leader.process.core.state.active
    labels = ("", "admin", "shop", "shop@", "ä", "x" * 3000, scene.cluster_keys[0].id.hex())
    names = Names(
        cluster=scene.cluster,
        epochs=(layout.epoch,),
        offsets=tuple(range(12)),
        units=layout.units,
        replicas=layout.replicas,
        clients=(bytes(16),),
        layouts=(layout,),
        entry_ids=(b"i" * 16,),
        extra={"label": labels, "names": (("new",), ("text",), ())},
    )
    maker = Maker(names, rng)
    driver = scene.open_driver(None, scene.client_key(role))
    driver.link.cluster = scene.cluster
    for _ in range(count):
        message = structs.replace(maker.message(rng.choice(kinds)), request=driver.new_request())
        for host in scene.hosts:
            # Unlike `ask`, this leaves it to the server to look at the role.
            driver.send(host.address, message)
        await asyncio.sleep(0.002)
    await asyncio.sleep(1.5)
    scene.check()
    assert driver.link.counters.messages_in > count // 4


@pytest.mark.rule("role-by-number")
@pytest.mark.parametrize("seed", SEEDS)
def test_whatever_a_reader_sends_the_log_stays_as_it_is(seed):
    def held(scene):
        state = scene.leader.process.core.state
        stores = [host.process.core.store for host in scene.units]
        offsets = [store.state(offset) for store in stores for offset in range(64)]
        streams = dict(scene.leader.process.core.directory.entries(Kind.STREAM))
        return state.active, state.trim_mark, state.goals, offsets, streams

    async def story(scene):
        log = await scene.log()
        for _ in range(5):
            await log.stream("text").append(b"record")
        before = held(scene), await log.tail()
        allowed = [kind for kind in KINDS.values() if ROLES[kind] is Role.READER]
        await send_wild(scene, Role.READER, [*KINDS.values(), *8 * allowed], 600)
        assert (held(scene), await log.tail()) == before

    Scene(seed, keys="on", replicas=1, units_per_chain=2).play(story)


@pytest.mark.parametrize("seed", SEEDS)
def test_whatever_an_admin_orders_about_keys_the_servers_restart_and_serve(seed):
    async def story(scene):
        log = await scene.log()
        await log.tail()
        await send_wild(scene, Role.ADMIN, [CreateKey, ListKeys, RequireKeys, RevokeKey], 100)
        assert scene.leader.process.keeper.rules.revision > 2
        for host in scene.hosts:
            host.cut_power()
            host.start()
        await log.append(b"record")

    Scene(seed, keys="on", replicas=1).play(story)
