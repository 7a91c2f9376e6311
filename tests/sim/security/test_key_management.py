"""Creating, requiring, revoking and rotating keys in clusters whose servers fail and restart."""

import asyncio

import pytest
from msgspec import structs

from corfu.admin.goal_client import set_goal
from corfu.client.directory.keys import KeyAdmin, key_status
from corfu.cluster.features import ClusterFeature
from corfu.cluster.goals import Goal, GoalKind
from corfu.errors import UsageError
from corfu.journal.execute import execute_all
from corfu.keys import ClusterKey, Role
from corfu.messages import (
    CreateKey,
    Inspect,
    KeyRules,
    Presence,
    RequireKeys,
    RevokeKey,
    SetKeyRules,
)
from corfu.runtime.key_manager import OPEN, RULES_NAME, rules_operations
from corfu.sequencer.paxos.storage import FORMAT_VERSION_MAX
from corfu.sequencer.state import credentials
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.types import GoalId
from tests.sim.cluster import Keyed, keyed_test
from tests.size import sized

pytestmark = pytest.mark.sized


@pytest.mark.rule("all-have-the-key")
def test_running_cluster_gets_keys_and_requires_them_without_a_pause():
    async def test_body(world):
        await (await world.log()).append(b"first")
        async with world.appending(1.0):
            await world.refused("the leader has no key", "require", by=None)
            for host in world.hosts[:-1]:
                await world.restart(host, world.first)
            await world.refused(r"restart unit 2 with cluster\.key", "create", Role.WRITER, "shop")
            status = await key_status(world.asking(None), world.follower.address, 2)
            assert [each.server for each in status.servers if not each.cluster_keys] == ["unit 2"]
            await world.restart(world.hosts[-1], world.first)
            await world.refused("requires an admin key", "require", by=None)
            plan = await world.order("require", dry_run=True)
            assert [each for each in plan.warnings if "at 10.0.3.2," in each]
            assert all("at 10.0.3." in each for each in plan.warnings)
            assert not world.agreed().is_enabled(ClusterFeature.KEYS)
        world.clients_key = world.first
        async with world.appending(0.3):
            shop = await world.create("shop")
            assert (await world.order("require")).pending == ()
            assert (await world.let_in(None), await world.let_in(shop)) == (0, 5)
            assert (await world.order("require")).steps == ()
            assert (await world.order("require", undo=True)).pending == ()
            assert await world.let_in(None) == 5

    world = Keyed("half-way")
    for host in world.hosts:
        host.keys = ()
    world.play(test_body)


@keyed_test("open")
async def test_first_order_names_absent_servers_and_later_ones_need_a_majority(world):
    away = world.follower
    away.kill()
    await world.refused(rf"replace replica {away.name[-1]} \(no answer\)$", "require")
    await world.restart(away, world.first)
    await world.create("shop")
    for undo, let_in in ((False, 0), (True, 5)):
        away = world.follower
        away.kill()
        assert (await world.order("require", undo=undo)).pending == (f"replica {away.name[-1]}",)
        await world.restart(away, world.first)
        assert await world.let_in(None) == let_in


@keyed_test("open", spares=1)
async def test_removed_unit_is_not_mistaken_for_a_client_without_a_key(world):
    gone = world.units[1]
    driver = gone.process.driver
    await driver.ask(world.units[0].address, Inspect(driver.new_request(), 0, 1), 1)
    gone.kill()
    await asyncio.sleep(3)
    status = await world.order("list")
    assert "unit 2" not in [each.server for each in status.servers]
    assert status.keyless == ()


@keyed_test()
async def test_revocation_applies_immediately_and_only_to_that_key(world):
    laptop = await world.create("laptop", Role.ADMIN)
    deputy = await world.create("deputy", Role.ADMIN, by=laptop)
    shop = await world.create("shop", by=deputy)
    plan = await world.order("revoke", "laptop", dry_run=True)
    assert plan.warnings[0].endswith(": deputy, shop")
    assert await world.let_in(laptop) == 5
    world.follower.kill()
    admin = KeyAdmin(world.tool(world.first.first_admin()))
    await admin.list(world.within())
    revoking = asyncio.ensure_future(admin.revoke("laptop", world.within()))
    await asyncio.sleep(0.1)
    assert (await world.let_in(laptop), await world.let_in(shop)) == (0, 4)
    await revoking
    listed = (await world.order("list", by=world.first.key(Role.ADMIN))).keys
    assert [(each.label, each.maker, each.revoked) for each in listed] == [
        ("admin", "", False),
        ("laptop", "admin", True),
        ("deputy", "laptop", False),
        ("shop", "deputy", False),
    ]
    assert world.key_at[listed[-1].last_use.address] == shop.name
    await world.order("revoke", "laptop", undo=True)
    assert await world.let_in(laptop) == 4


@keyed_test(replicas=1)
async def test_invalid_orders_are_refused_and_a_revoked_name_can_be_reused(world):
    shop = await world.create("shop")
    assert (await world.order("create", Role.READER, "tried", dry_run=True)).key == ""
    await world.refused("no key 'tried'", "revoke", "tried")
    await world.refused("named shop already", "create", Role.READER, "shop")
    await world.refused("reader, writer or admin", "create", Role.SERVER, "unit")
    await world.refused("names a cluster key", "create", Role.READER, world.first.id.hex())
    await world.refused("cannot revoke itself", "revoke", "admin")
    await world.refused("append a new one", "revoke", world.first.id.hex())
    await world.refused("not its text", "revoke", shop.text())
    await world.order("revoke", "shop")
    assert (await world.order("revoke", "shop")).steps == ()
    assert await world.let_in(await world.create("shop")) == 3
    assert await world.let_in(shop) == 0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(credentials, "KEYS_MAX", 3)
        await world.refused("at most 3 keys", "create", Role.READER, "more")


@keyed_test(replicas=1)
async def test_log_of_the_leader_names_the_key_of_each_order(world):
    ada = await world.create("ada", Role.ADMIN)
    await world.order("revoke", "admin", by=ada, dry_run=True)
    await set_goal(world.tool(ada), Goal(GoalId(bytes(16)), GoalKind.DRAIN_UNIT, (1,), None, 0), 8)
    await (await world.log()).trim(1)
    created, drained, trimmed = world.said("order from")
    assert "with the key admin (" in created
    assert "with the key ada (" in drained
    assert trimmed.endswith("): trim below 1")
    assert not world.said("corfu-key-")


@pytest.mark.rule("key-orders-count-once")
@keyed_test()
async def test_order_repeated_at_the_next_leader_is_idempotent(world):
    tool = world.tool(world.first.first_admin())
    create = CreateKey(tool.endpoint.new_request(), Role.WRITER, "shop", dry_run=False)
    undo = RequireKeys(tool.endpoint.new_request(), undo=True, dry_run=False)
    made = await tool.ask_leader(create, world.within(), "")
    await tool.ask_leader(undo, world.within(), "")
    await world.order("require")
    await world.restart(world.leader, world.first)
    assert (await tool.ask_leader(create, world.within(), "")).key == made.key != ""
    assert made.key not in repr(made)
    await tool.ask_leader(undo, world.within(), "")
    assert await world.let_in(None) == 0


@pytest.mark.rule("key-orders-count-once")
@keyed_test("open", replicas=1)
async def test_late_copies_of_orders_before_the_first_rules_change_nothing(world):
    tool, sent = world.tool(world.first.first_admin()), []
    ask_leader = tool.ask_leader
    tool.ask_leader = lambda message, *rest: sent.append(message) or ask_leader(message, *rest)
    assert not (await KeyAdmin(tool).require(world.within(), undo=True)).steps
    with pytest.raises(UsageError, match="there is no key"):
        await KeyAdmin(tool).revoke("shop", world.within(), undo=True)
    shop = await world.create("shop")
    await world.order("require")
    await world.order("revoke", "shop")
    for message in sent:
        await ask_leader(message, world.within(), "")
    assert [await world.let_in(None), await world.let_in(shop)] == [0, 0]


@pytest.mark.rule("key-orders-count-once")
@keyed_test()
async def test_refused_order_stays_refused_at_the_next_leader(world):
    await world.create("other")
    tool = world.tool(world.first.first_admin())
    restore = RevokeKey(tool.endpoint.new_request(), "shop", undo=True, dry_run=False)
    for _ in range(2):
        assert "there is no key" in (await tool.ask_leader(restore, world.within(), "")).refusal
    shop = await world.create("shop")
    await world.order("revoke", "shop")
    await world.restart(world.leader, world.first)
    assert "there is no key" in (await tool.ask_leader(restore, world.within(), "")).refusal
    assert await world.let_in(shop) == 0


@pytest.mark.rule("key-rules-are-signed")
@keyed_test("open", replicas=1)
async def test_unsigned_modified_or_old_rules_are_rejected(world):
    shop, manager = await world.create("shop"), world.leader.process.key_manager
    old = manager.rules
    await world.order("revoke", "shop")
    later = structs.replace(old, revision=99)
    for said in ((later, ()), (later, manager.sign(old)), (old, manager.sign(old))):
        assert (
            await world.answers(world.units[0], None, SetKeyRules, *said)
        ).rules == manager.rules
    assert await world.let_in(shop) == 0


@pytest.mark.rule("key-rules-are-kept")
@keyed_test("open")
async def test_isolated_server_keeps_its_rules_after_a_power_cut_and_requires_its_key(world):
    shop = await world.create("shop")
    await world.order("require")
    await asyncio.sleep(0.5)
    await world.order("revoke", "shop")
    for host in world.hosts:
        host.cut_power()
    foreign = ClusterKey.new(b"another!", world.entropy)
    for host, version in ((world.replicas[0], FORMAT_VERSION_MAX), (world.units[0], 2)):
        for host.keys, why in (((), "--key"), ((foreign,), "belongs to cluster")):
            with pytest.raises(UsageError, match=why):
                host.start()
            host.kill()
        await world.restart(host, world.first)
        found = [await world.let_in(key) for key in (None, shop, world.first.first_admin())]
        assert found == [0, 0, 1]
        assert host.disk.read("identity", 8, 1)[0] == version
        host.kill()


@pytest.mark.rule("rules-come-first")
@keyed_test(replicas=1, units_per_chain=1)
async def test_unit_that_missed_a_revocation_serves_nothing_until_it_learns_of_it(world):
    shop, (unit,), leader = await world.create("shop"), world.units, world.leader
    inspection = (Inspect, 0, 1)
    assert await world.answers(unit, shop, *inspection)
    unit.kill()
    assert (await world.order("revoke", "shop")).pending == ("unit 1",)
    leader.kill()
    unit.start()
    assert not await world.answers(unit, shop, *inspection)
    await world.restart(leader, world.first)
    assert not await world.answers(unit, shop, *inspection)
    assert await world.answers(unit, world.first.first_admin(), *inspection)


@keyed_test("open", replicas=1)
async def test_damaged_rules_let_nobody_in_until_the_leader_restores_them(world):
    await world.create("shop")
    await asyncio.sleep(0.3)
    unit, leader = world.units[0], world.leader
    leader.kill()
    unit.disk.write(RULES_NAME, 19, b"?")
    await world.restart(unit, world.first)
    assert world.said("key rules are damaged")
    assert not await world.answers(unit, None)
    await world.restart(leader, world.first)
    await asyncio.sleep(1)
    assert await world.answers(unit, None)


@keyed_test(replicas=1)
async def test_unit_with_a_full_disk_follows_the_rules_and_confirms_them_later(world):
    shop, unit = await world.create("shop"), world.units[0]
    await asyncio.sleep(0.3)
    unit.disk.capacity_bytes = 0
    assert (await world.order("revoke", "shop")).pending == ("unit 1",)
    assert (await world.let_in(shop), len(world.said("rules could not be written"))) == (0, 1)
    unit.heal()
    await asyncio.sleep(1)
    assert shop.name in unit.disk.read(RULES_NAME, 0, 1000)


@pytest.mark.rule("key-rules-are-kept")
@pytest.mark.parametrize("keys", ["on", "open"])
def test_rules_that_the_replicas_have_forgotten_come_back_from_a_unit(keys):
    async def test_body(world):
        lost, unit = world.first.key(Role.WRITER, 77), world.units[0]
        execute_all(unit.disk, rules_operations(KeyRules(9, True, world.first.id, (lost.name,))))
        await world.restart(unit, world.first)
        await (await world.log()).append(b"served again")
        assert (await world.let_in(lost), await world.let_in(None)) == (0, 0)

    keyed_test(keys)(test_body)()


@pytest.mark.rule("all-have-the-key")
@keyed_test("open", spares=1)
async def test_no_server_joins_without_the_key_once_there_are_keys(world):
    spare = world.units[2]
    spare.kill()
    await world.create("shop")
    await world.restart(spare)
    world.units[1].kill()
    await asyncio.sleep(4)
    assert world.leader.process.core.state.active.open_segment.chains in ((), ((1,),))
    assert world.said("unit 3 lacks the cluster key")
    await world.refused("restart unit 3", "require")
    await world.restart(spare, world.first)
    await asyncio.sleep(4)
    assert world.leader.process.core.state.active.open_segment.chains == ((1, 3),)
    new = world.join_replica(world.leader.process.core)
    goal = Goal(GoalId(world.entropy(16)), GoalKind.REPLACE_REPLICA, (), new, 1)
    tool = world.tool(world.first.first_admin())
    await world.restart(world.joining[0], world.second)
    assert "lacks the cluster key" in (await set_goal(tool, goal, 8)).reason
    await world.restart(world.joining[0], world.first)
    assert (await set_goal(tool, goal, 8)).accepted


@keyed_test("open", spares=1)
async def test_unit_formatted_with_a_key_is_opened_by_a_cluster_that_uses_none_yet(world):
    world.formats_required, spare = True, world.units[2]
    spare.kill()
    world.wipe(spare)
    spare.start()
    assert spare.process.key_manager.rules.required
    await asyncio.sleep(4)
    assert {host.process.key_manager.rules for host in world.hosts} == {OPEN}


@pytest.mark.more
@pytest.mark.rule("all-have-the-key")
@keyed_test(spares=1, latency=DiskLatency(stall_probability=0))
async def test_cluster_key_is_rotated(world):
    first, second, spare = world.first, world.second, world.units[2]
    old, admin = first.id.hex(), second.first_admin()
    old_shop = await world.create("shop")
    spare.kill()
    async with world.appending(1.0):
        for host in world.hosts[1:-1]:
            await world.restart(host, first, second)
    world.replicas[0].kill()
    await asyncio.sleep(3)
    await world.refused("still need .*replace replica 1", "revoke", old, by=admin)
    assert world.said("not in use yet: start or replace replica 1")
    async with world.appending(0.3):
        await world.restart(world.replicas[0], first, second)
        await asyncio.sleep(2)
        assert (await world.order("list")).current == second.id
    shop = await world.create("shop", by=admin)
    labels = [each.label for each in (await world.order("list")).keys]
    assert labels == [f"admin@{old}", f"shop@{old}", "admin", "shop"]
    await world.refused("current cluster key", "revoke", old)
    world.clients_key = second
    async with world.appending(0.3):
        for undo, let_in in ((False, 0), (True, 5), (False, 0)):
            done = await world.order("revoke", old, by=admin, undo=undo)
            assert (await world.let_in(old_shop), await world.let_in(shop)) == (let_in, 5)
    assert f"shop@{old}, last heard" in done.warnings[1]
    await world.restart(spare, first)
    assert [line for line in spare.log if "revoked" in line]
    for host in (spare, *world.replicas):
        await world.restart(host, second)
    await world.create("more", by=admin)
    status = await world.order("list", by=admin)
    assert [each.label for each in status.keys] == ["admin", "shop", "more"]
    assert (status.retired, await world.let_in(old_shop)) == ((first.id,), 0)
    assert {each.presence for each in status.servers} == {Presence.ANSWERS}


@keyed_test()
async def test_copy_of_a_cluster_starts_with_another_cluster_key_alone(world):
    old = await world.create("shop")
    for host in world.hosts:
        host.cut_power()
        host.keys = (world.second,)
    world.start()
    world.clients_key = world.second
    await (await world.log()).append(b"served again")
    new = await world.create("shop", by=world.second.first_admin())
    assert [await world.let_in(key) for key in (None, old, new)] == [0, 0, 5]


@pytest.mark.more
@pytest.mark.parametrize("seed", range(sized(1, 8, 200)))
def test_order_reaches_all_servers_whenever_its_leader_dies(seed):
    async def dying(order):
        leader = world.leader
        leader.crash_after_sends(world.rng.randrange(1, 45))
        ordering = asyncio.ensure_future(order)
        await asyncio.sleep(1.5)
        leader.cut_power()
        leader.start()
        await asyncio.sleep(2.5)
        return await ordering

    async def test_body(world):
        await (await world.log()).append(b"first")
        await world.create("first")
        async with world.appending(3.0):
            shop = await dying(world.create("shop"))
            await dying(world.order("require"))
            assert (await world.let_in(None), await world.let_in(shop)) == (0, 5)
            await dying(world.order("revoke", "shop"))
            assert await world.let_in(shop) == 0

    world = Keyed("open", seed)
    world.play(test_body)
