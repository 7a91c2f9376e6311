"""The live chains get new epochs while another chain is down."""

import asyncio

import pytest

from corfu.admin.admin_client import AdminClient
from corfu.admin.goal_client import set_goal
from corfu.cluster.goals import Goal, GoalKind, GoalStatus
from corfu.errors import AppendError, UnavailableError
from corfu.health.summary import down_chains
from corfu.messages import Fill, Refused
from corfu.sequencer.state.unsealed import unsealed_units
from corfu.storage_units.handlers import control
from corfu.tools.lab.sim.checks.recovery import wait_for_redundancy
from corfu.tools.lab.sim.fault.address_faults import rotate_addresses
from corfu.tools.lab.sim.options import RELIABLE_NETWORK
from corfu.types import GoalId
from tests.sim.cluster import ClusterScenario, cluster_test
from tests.unit.sequencer.leader.term_harness import logged, until

TWO_CHAINS = {"chains": 2, "units_per_chain": 2, "network": RELIABLE_NETWORK, "snapshot_slots": 50}
BEFORE = [b"0", b"1", b"2", b"3"]


def state(world):
    return world.leader.process.core.state


def addresses(hosts):
    return [host.address for host in hosts]


async def started(world):
    log = await world.log()
    for data in BEFORE:
        await log.append(data)
    await asyncio.sleep(0.5)
    return log


async def without_second_chain(world):
    log = await started(world)
    for host in world.units[2:4]:
        host.kill()
    await until(lambda: unsealed_units(state(world)) == {3, 4}, 3)
    return log


async def records(log, *start):
    return [record.data async for record in log.scan(*start, timeout=2)]


async def health(world):
    return await AdminClient(world.open_driver(None)).health(
        ",".join(map(str, world.sequencers)), 1
    )


async def assert_recovers(world, log, appended):
    tail = await log.tail()
    for host in world.hosts:
        if not host.running:
            host.start()
    await until(lambda: state(world).closed_until >= tail, 5)
    assert await records(log) == BEFORE + appended
    await until(lambda: len(state(world).active.open_segment.chains) == 2, 15)


@pytest.mark.more
@pytest.mark.rule("unsealed-stays-open", "unsealed-returns-in-new-epoch")
@cluster_test(**TWO_CHAINS)
async def test_live_chain_serves_appends_and_scans_through_repeated_elections(world):
    log = await without_second_chain(world)
    closed_until = state(world).closed_until
    first = await log.append(b"x")
    for _ in range(3):
        old = world.leader
        old.kill()
        await log.append(b"x", timeout=3)
        old.start()
    assert await records(log, first) == [b"x"] * 4
    with pytest.raises(UnavailableError):
        await records(log)
    assert state(world).closed_until == closed_until
    assert world.units[1].process.core.store.state(first.offset + 1).name == "JUNK"
    assert down_chains((await health(world)).best) == {(3, 4)}
    await assert_recovers(world, log, [b"x"] * 4)
    await asyncio.sleep(2)
    assert (await health(world)).problems == ()


@pytest.mark.more
@pytest.mark.parametrize("unit", [0, 1])
@cluster_test(**TWO_CHAINS, spares=1)
async def test_spare_replaces_a_failed_unit_of_the_live_chain(world, unit):
    log = await without_second_chain(world)
    await log.append(b"x")
    world.units[unit].kill()
    await log.append(b"y", timeout=3)
    assert state(world).active.open_segment.chains == ((2 - unit, 5),)
    await assert_recovers(world, log, [b"x", b"y"])
    await until(lambda: {*map(len, state(world).active.chains_from(0))} == {2}, 40)


@pytest.mark.more
@cluster_test(**TWO_CHAINS)
async def test_restart_of_all_other_servers_does_not_wait_for_the_chain(world):
    log = await without_second_chain(world)
    for host in [*world.replicas, *world.units[:2]]:
        host.kill()
        host.start()
    await log.append(b"x", timeout=3)
    await assert_recovers(world, log, [b"x"])


@pytest.mark.more
@cluster_test(**TWO_CHAINS)
async def test_returning_chain_takes_over_when_the_other_is_down(world):
    log = await without_second_chain(world)
    for host in world.units[:2]:
        host.kill()
    await asyncio.sleep(2)
    for host in world.units[2:]:
        host.start()
    await log.append(b"x", timeout=5)
    assert unsealed_units(state(world)) == {1, 2}
    await assert_recovers(world, log, [b"x"])


@pytest.mark.more
@pytest.mark.rule("unsealed-gets-no-tokens")
@cluster_test(**TWO_CHAINS)
async def test_chain_that_is_lost_with_the_leader_waits_for_that_replica(world):
    log = await started(world)
    old, epoch = world.leader, state(world).active.epoch
    for host in [old, *world.units[2:]]:
        host.pause()
    with pytest.raises(AppendError):
        await log.append(b"refused", timeout=6)
    assert state(world).active.epoch == epoch
    assert logged(world.leader, "may still grant offsets of the units [3, 4]")
    old.resume()
    await log.append(b"x", timeout=3)
    assert unsealed_units(state(world)) == {3, 4}


@pytest.mark.rule("unsealed-keeps-window")
@cluster_test(**TWO_CHAINS)
async def test_chain_that_still_gets_probes_fills_no_offset_of_the_new_epoch(world):
    log = await started(world)
    epoch = state(world).active.epoch
    world.network.block(addresses(world.units[2:]), world.sequencers)
    await until(lambda: unsealed_units(state(world)) == {3, 4}, 3)
    offsets = [(await log.append(b"x")).offset for _ in range(2)]
    await asyncio.sleep(1)
    odd = next(offset for offset in offsets if offset % 2)
    driver = world.open_driver(None)
    driver.link.cluster = world.cluster
    fill = Fill(driver.new_request(), epoch, odd, odd + 1, only_if_written=False)
    assert isinstance(await driver.ask(world.units[2].address, fill, 1), Refused)


@pytest.mark.more
@cluster_test(**TWO_CHAINS)
async def test_append_in_flight_waits_for_its_chain_and_appears_once(world):
    log = await started(world)
    await log.append(b"even")
    for host in world.units[2:]:
        host.pause()
    pending = asyncio.ensure_future(log.append(b"odd", timeout=20))
    await until(lambda: unsealed_units(state(world)) == {3, 4}, 3)
    await log.append(b"later", timeout=2)
    assert not pending.done()
    for host in world.units[2:]:
        host.resume()
    await pending
    assert sorted(await records(log)) == [*BEFORE, b"even", b"later", b"odd"]


@pytest.mark.more
@pytest.mark.rule("unsealed-returns-in-new-epoch", "seal-lists-newest")
@cluster_test(**TWO_CHAINS, window_offsets_min=4096)
async def test_old_folder_is_detected_from_the_newest_values(world, monkeypatch):
    monkeypatch.setattr(control, "_LISTED_BLOCKS_MAX", 1)
    log = await without_second_chain(world)
    head = world.units[0]
    await asyncio.sleep(1)
    copy = head.disk.copy()
    await log.append(b"x")
    head.kill()
    world.count("restore")
    head.disk.restore(copy)
    head.start()
    await until(lambda: logged(world.leader, "unit 1 does not hold offset"), 5)
    await assert_recovers(world, log, [b"x"])


@pytest.mark.more
@cluster_test(**TWO_CHAINS)
async def test_abandonment_loses_no_offset_of_later_epochs(world):
    log = await without_second_chain(world)
    first = await log.append(b"x")
    last = await log.append(b"y")
    await abandon(world, log, 3, 4)
    await until(lambda: state(world).closed_until > last.offset, 5)
    assert await records(log, first) == [b"x", b"y"]


@pytest.mark.more
@pytest.mark.rule("unsealed-stays-open")
@cluster_test(**TWO_CHAINS)
async def test_table_read_waits_for_the_chain_that_may_hold_the_last_write(world):
    table = (await started(world)).table("users")
    for value in "12":
        await table.put("ada", value)
    await without_second_chain(world)
    reading = asyncio.ensure_future((await world.log()).table("users").get("ada"))
    await asyncio.sleep(2)
    assert not reading.done()
    for host in world.units[2:]:
        host.start()
    assert await reading == b"2"


@pytest.mark.more
@pytest.mark.parametrize("spares", [0, 1])
@pytest.mark.parametrize("is_announced", [False, True])
def test_unit_of_the_live_chain_stops_and_returns(spares, is_announced):
    async def test_body(world):
        log = await without_second_chain(world)
        host = world.units[1]
        await log.append(b"x")
        if is_announced:
            await host.stop()
        host.kill()
        await asyncio.sleep(4)
        host.start()
        await log.append(b"y", timeout=3)
        await assert_recovers(world, log, [b"x", b"y"])
        await wait_for_redundancy(world)

    ClusterScenario(**TWO_CHAINS, spares=spares).play(test_body)


@pytest.mark.more
@pytest.mark.rule("addresses-differ")
@cluster_test(**TWO_CHAINS | {"units_per_chain": 1})
async def test_unit_at_the_address_of_a_dead_one_does_not_answer_for_its_chain(world):
    stream = (await world.log()).stream("s")
    for data in BEFORE:
        await stream.append(data)
    dead, live = world.units[:2]
    rotate_addresses(world, [dead, live], 0)
    live.start()
    await asyncio.sleep(6)
    await stream.append(b"x")
    epoch = state(world).active.epoch
    with pytest.raises(UnavailableError):
        await records((await world.log()).stream("s"))
    assert state(world).active.epoch == epoch
    dead.start()
    await until(lambda: not unsealed_units(state(world)), 10)
    assert await records(stream) == [*BEFORE, b"x"]


async def with_entries_of_the_outage(world):
    """Return a log, and the position of the first of five entries that only chain 1 has."""
    log = await without_second_chain(world)
    first, *_ = [await log.append(b"x") for _ in range(5)]
    await asyncio.sleep(3)
    return log, first


async def request_abandonment(world, log, *units):
    goal = Goal(GoalId(world.entropy(16)), GoalKind.ABANDON_CHAIN, units, None, 0)
    return await set_goal(log.directory._cluster, goal, 8.0)


async def abandon(world, log, *units):
    reply = await request_abandonment(world, log, *units)
    assert reply.accepted, reply.reason
    await until(lambda: state(world).goals[-1].status is GoalStatus.DONE, 10)


@pytest.mark.more
@pytest.mark.parametrize("gap_s", [0, 3])
@pytest.mark.parametrize("order", [[(1, 2), (3, 4)], [(3, 4), (1, 2)]])
@cluster_test(**TWO_CHAINS, replicas=1)
async def test_two_lost_chains_are_abandoned_one_after_the_other(world, order, gap_s):
    log = await started(world)
    for hosts, pause_s in ((world.units[:2], gap_s), (world.units[2:], 3)):
        for host in hosts:
            world.wipe(host)
        await asyncio.sleep(pause_s)
    for chain in order:
        await abandon(world, log, *chain)
    world.start()
    assert await records(log, await log.append(b"x", timeout=15)) == [b"x"]


@pytest.mark.more
@cluster_test(**TWO_CHAINS, replicas=1)
async def test_chain_that_is_down_during_the_abandonment_of_another_keeps_its_entries(world):
    log = await started(world)
    for host in world.units:
        host.kill()
    await asyncio.sleep(3)
    await abandon(world, log, 1, 2)
    for host in world.units[2:]:
        host.start()
    await log.append(b"x", timeout=10)
    assert [each.data async for each in log.scan(on_lost="skip")] == [b"1", b"3", b"x"]


@pytest.mark.more
@pytest.mark.rule("unsealed-gets-no-tokens")
@cluster_test(**TWO_CHAINS)
async def test_abandonment_that_needs_the_seal_of_a_dead_chain_names_the_command(world):
    log = await started(world)
    for host in [world.leader, *world.units]:
        host.kill()
    await asyncio.sleep(3)
    reply = await request_abandonment(world, log, 3, 4)
    assert reply.reason.endswith("corfu chain abandon 1 2 3 4")
    await abandon(world, log, 1, 2, 3, 4)


@pytest.mark.rule("live-chains-close")
@pytest.mark.parametrize("is_announced", [False, True])
@cluster_test(**TWO_CHAINS)
async def test_unit_that_restarts_during_the_outage_keeps_its_copies(world, is_announced):
    log, first = await with_entries_of_the_outage(world)
    restarted, other = world.units[:2]
    if is_announced:
        await restarted.stop()
    restarted.kill()
    await asyncio.sleep(4)
    restarted.start()
    await log.append(b"y", timeout=10)
    await until(lambda: {*map(len, state(world).active.chains_from(first.offset))} == {2}, 40)
    other.kill()
    await asyncio.sleep(3)
    assert await records(log, first) == [b"x"] * 5 + [b"y"]


@pytest.mark.more
@pytest.mark.rule("live-chains-close")
@cluster_test(**TWO_CHAINS, spares=1)
async def test_live_chain_is_rebuilt_during_the_outage_and_survives_the_abandonment(world):
    log, first = await with_entries_of_the_outage(world)
    world.units[0].kill()
    await until(lambda: state(world).active.segment_of(first.offset).chains == ((2, 5),), 60)
    at_unit = world.units[1].process.core.store.unit_state
    assert at_unit.closed_until > first.offset > state(world).closed_until
    world.units[1].kill()
    await abandon(world, log, 3, 4)
    await until(lambda: state(world).closed_until > first.offset + 4, 20)
    assert not state(world).closed_for
    assert await records(log, first) == [b"x"] * 5


@pytest.mark.more
@pytest.mark.rule("live-chains-close", "last-copy-serves")
@cluster_test(**TWO_CHAINS)
async def test_last_copy_of_the_closed_offsets_serves_them_and_blocks_no_epoch(world):
    log, first = await with_entries_of_the_outage(world)
    for host in world.units[:2]:
        host.kill()
        await asyncio.sleep(4)
    for host in [world.units[0], *world.units[2:]]:
        host.start()
    await log.append(b"y", timeout=20)
    await asyncio.sleep(3)
    assert (await anext(aiter(log.scan(first, timeout=2)))).data == b"x"


@pytest.mark.more
@cluster_test(**TWO_CHAINS, replicas=1)
async def test_each_outage_adds_two_segments_until_a_trim_merges_them(world):
    log = await started(world)
    for count in range(1, 4):
        for host in world.units[2:]:
            host.kill()
        await until(lambda: unsealed_units(state(world)) == {3, 4}, 5)
        await log.append(b"x")
        await assert_recovers(world, log, [b"x"] * (2 * count - 1))
        await log.append(b"x")
        assert len(state(world).active.segments) == 1 + 2 * count
    await log.trim(await log.tail())
    await until(lambda: len(state(world).active.segments) == 1, 30)


@pytest.mark.more
@pytest.mark.parametrize("spares", [0, pytest.param(1, marks=pytest.mark.long)])
@cluster_test(**(TWO_CHAINS | {"units_per_chain": 3}), replicas=1, spares=1)
async def test_only_copy_is_rebuilt_after_its_chain_has_continued_without_it(world, spares):
    first, second, third, *others, spare = world.units
    spare.kill()
    log = await started(world)
    for host in others:
        host.kill()
    await asyncio.sleep(4)
    for host in (first, second):
        position = await log.append(b"x", timeout=5)
        await asyncio.sleep(3 if host is first else 0)
        host.kill()
        await asyncio.sleep(4)
    third.kill()
    for host in [first, second, *[spare] * spares]:
        host.start()
    await asyncio.sleep(25)

    def holders(offset):
        return state(world).active.segment_of(offset).chain_of(offset)

    unused = position.offset + 1
    assert (len(holders(0)), holders(unused)) == (2 + spares, (3,))
    third.start()
    await until(lambda: len(holders(unused)) == 3, 30)
    await log.append(b"y", timeout=5)
    third.kill()
    await asyncio.sleep(2)
    assert await records(log, position) == [b"x", b"y"]
