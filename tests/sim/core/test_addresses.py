"""Servers that receive each other's addresses, and clients behind NAT."""

import asyncio
from statistics import median

import pytest

from corfu.admin.admin_client import AdminClient
from corfu.admin.client_path import probe_paths
from corfu.cluster.address_map import AddressMap
from corfu.errors import AppendUnknownError, UnavailableError
from corfu.keys import Role
from corfu.messages import Fill, Filled, LookUp, ReadDelayed
from corfu.ports import UnansweredError
from corfu.tools.lab.sim.checks.recovery import newest_state, wait_for_redundancy
from corfu.tools.lab.sim.fault.address_faults import rotate_addresses
from corfu.tools.lab.sim.seed import simulate
from corfu.tools.lab.sim.simulate_command import SeedChoices
from tests.health import texts
from tests.sim.cluster import ClusterScenario
from tests.sim.harness import passing_run
from tests.sim.pinned_seeds import UNSTRESSED

pytestmark = pytest.mark.more

every_variant = pytest.mark.parametrize(
    "variant",
    [{"keys": keys, "native_share": share} for keys in ("off", "on") for share in (0.0, 1.0)],
    ids=["python", "fast path", "python with keys", "fast path with keys"],
)


async def latency_s(world, log):
    took = []
    for _ in range(20):
        began = world.loop.now
        await log.append(b"x", timeout=2)
        took.append(world.loop.now - began)
    return median(took)


async def client_behind_nat(world):
    log, driver, _ = world.client()
    world.network.nat.clients.add(driver.address)
    return await log.open(timeout=20), driver


def routes(world):
    return [host.process.driver.link.reply_routes.by_client for host in world.units]


@pytest.mark.rule("reply-by-route")
@every_variant
@pytest.mark.parametrize("spread_share", [0.0, 1.0], ids=["chain", "relayed"])
def test_client_behind_nat_appends_as_fast_as_a_direct_one(variant, spread_share):
    async def steps(world):
        direct_s = await latency_s(world, await world.log())
        assert not any(routes(world)), "other clients need no state at the units"
        log, driver = await client_behind_nat(world)
        assert await latency_s(world, log) < 1.3 * direct_s
        offset = (await log.append(bytes(100_000))).offset
        fill = Fill(driver.new_request(), log.epoch, offset, offset + 1, False)
        assert isinstance(await driver.ask(world.units[0].address, fill, 1), Filled)

    ClusterScenario(units_per_chain=3, spread_share=spread_share, **variant).play(steps)


@pytest.mark.rule("reply-by-route", "waiting-write-is-reported")
@every_variant
def test_client_behind_nat_learns_that_its_entry_waits_at_the_tail_unit(variant, monkeypatch):
    async def steps(world):
        log, driver = await client_behind_nat(world)
        offset, received = (await log.append(b"x")).offset, []
        await asyncio.sleep(1)
        monkeypatch.setattr(driver.link, "on_read_delayed", lambda each, *_: received.append(each))
        notice = ReadDelayed(driver.new_request(), log.epoch, offset, 500)
        seen_by_head = routes(world)[0][notice.request.client]
        world.units[-1].process.driver.send(seen_by_head, notice)
        await asyncio.sleep(0.1)
        assert received == [notice]

    ClusterScenario(units_per_chain=2, **variant).play(steps)


@every_variant
def test_routes_are_renewed_after_a_restart_of_the_nat_or_the_tail_unit(variant):
    async def steps(world):
        log, _ = await client_behind_nat(world)
        await log.append(b"1")
        await asyncio.sleep(1)
        world.network.nat.forget()
        await log.append(b"2", timeout=2)
        await asyncio.sleep(1)
        world.units[-1].kill()
        world.units[-1].start()
        await log.append(b"3", timeout=3)
        assert [each.data async for each in log.scan()] == [b"1", b"2", b"3"]

    ClusterScenario(units_per_chain=2, **variant).play(steps)


@pytest.mark.rule("greet-through-firewalls")
@pytest.mark.parametrize(
    ("keys", "native_share", "spread_share"), [("off", 1, 0), ("on", 0, 0), ("on", 1, 1)]
)
def test_client_continues_after_a_one_port_nat_loses_its_table(keys, native_share, spread_share):
    async def steps(world):
        world.network.nat.shares_ports = True
        outside, (log, _) = await world.log(), await client_behind_nat(world)
        await latency_s(world, log)
        await log.stream("in").append(b"x")
        async with log.group("g", streams=["in"]) as member:
            readers = aiter(member), aiter(log.stream("in").follow(0))
            await asyncio.gather(*map(anext, readers))
            for keeps_ports, writer in ((True, outside), (False, outside), (False, log)):
                reading = asyncio.gather(*map(anext, readers))
                await asyncio.sleep(1.2)
                world.network.nat.forget(keeps_ports=keeps_ports)
                position = await writer.stream("in").append(b"x", timeout=1)
                records = await asyncio.wait_for(reading, 2)
                assert [each.position for each in records] == [position] * 2
        # These clients only write: a read would itself restore the flow to the tail unit.
        for keeps_ports in (True, False):
            log, _ = await client_behind_nat(world)
            await latency_s(world, log)
            world.network.nat.forget(keeps_ports=keeps_ports)
            await log.append(b"x", timeout=1)

    ClusterScenario(
        units_per_chain=3, keys=keys, native_share=native_share, spread_share=spread_share
    ).play(steps)


def test_route_needs_an_address_that_receives_replies():
    async def steps(world):
        log, driver, _ = world.client()
        world.network.nat.clients.add(driver.address)
        world.network.block([world.units[1].address], [driver.address])
        await log.open(timeout=20)
        await asyncio.sleep(1)
        assert list(map(len, routes(world))) == [1, 0]

    ClusterScenario(units_per_chain=2).play(steps)


async def exchange_and_recover(world, hosts):
    log = await world.log()
    await log.append(b"before")
    rotate_addresses(world, hosts, lag_s=3)
    world.start()
    await log.append(b"after", timeout=20)
    assert [each.data async for each in log.scan()] == [b"before", b"after"]
    await asyncio.wait_for(wait_for_redundancy(world), 30)


@pytest.mark.rule("names-expire")
@every_variant
@pytest.mark.parametrize("kind", ["units", "replicas"])
def test_named_servers_that_exchange_addresses_recover_after_dns(variant, kind):
    scenario = ClusterScenario(units_per_chain=2, host_names=True, **variant)
    scenario.play(lambda world: exchange_and_recover(world, getattr(world, kind)))


@pytest.mark.parametrize("count", [2, 3])
def test_replicas_without_names_are_listed_at_their_exchanged_addresses(count):
    async def steps(world):
        await exchange_and_recover(world, world.replicas[:count])
        await asyncio.sleep(40)
        assert tuple(each.address for each in newest_state(world).replicas) == world.sequencers

    ClusterScenario().play(steps)


def test_replica_looks_up_only_the_names_of_servers():
    async def steps(world):
        log, driver, _ = world.client()
        await log.open(timeout=20)
        world.name_server.publish("other", "10.7.0.1")
        first, second, _ = world.replicas
        reply = await driver.ask(first.address, LookUp(driver.new_request(), *second.advertised), 1)
        assert reply.address == second.address
        with pytest.raises(UnansweredError):
            await driver.ask(first.address, LookUp(driver.new_request(), "other", 9700), 1)

    ClusterScenario(host_names=True).play(steps)


@every_variant
def test_errors_of_a_client_that_never_reached_a_unit_mention_udp(variant):
    async def steps(world):
        position = await (await world.log()).append(b"x")
        log, driver, _ = world.client()
        world.network.partition([driver.address], [world.units[1].address])
        await log.open()
        hint = f"never reached {world.units[1].address}: .* UDP"
        with pytest.raises(AppendUnknownError, match=hint):
            await log.append(b"y", timeout=3)
        world.network.partition([driver.address], [world.units[0].address])
        with pytest.raises(UnavailableError, match=hint):
            await log.read(position, timeout=3)

    ClusterScenario(units_per_chain=2, **variant).play(steps)


async def problems_of(world, *, blocked=(), address_map="", stopping=()):
    driver = world.open_driver(None, world.client_key(Role.READER))
    driver.addresses.address_map = AddressMap(address_map)
    world.network.block([driver.address], [host.address for host in blocked])
    client = AdminClient(driver)
    health = await client.health(",".join(map(str, world.sequencers)), 1)
    for host in stopping:
        host.kill()
    return texts((await probe_paths(client, health, 1)).problems)


@pytest.mark.parametrize("keys", ["off", "on"])
def test_status_tells_a_blocked_path_from_a_stopped_server(keys):
    async def steps(world):
        await (await world.log()).append(b"x")
        await asyncio.sleep(2)
        first, second, _spare = world.units
        assert await problems_of(world) == ()
        for host in (second, world.follower):
            (problem,) = await problems_of(world, blocked=[host])
            assert (
                f"{host.address} answers the replicas, but not this machine: allow UDP" in problem
            )
        (problem,) = await problems_of(world, address_map=f"{first.address}={second.address}")
        assert "unit 2 answers there" in problem
        world.follower.kill()
        (problem,) = await problems_of(world, stopping=[second])
        assert "has just stopped answering" in problem

    ClusterScenario(units_per_chain=2, spares=1, keys=keys).play(steps)


def test_default_seeds_include_reused_addresses():
    for seed in range(100):
        options = SeedChoices("both", ()).options(seed)
        if options.host_names and "addresses_reused" in passing_run(seed, options).faults:
            return
    pytest.fail("no seed has reused an address")


@pytest.mark.more
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(590044, id="location asked at a reused address"),
        pytest.param(590045, id="redirected hello of a client"),
    ],
)
def test_seed_that_once_failed_breaks_no_rule(seed):
    assert simulate(seed, SeedChoices("both", UNSTRESSED).options(seed)).problem is None
