"""Tenant keys, rights, quotas and gateway marks at the sequencer."""

import asyncio

import pytest
from msgspec import structs

from corfu.client.directory.keys import KeyAdmin
from corfu.cluster.rights import (
    DEFAULT_LABEL,
    RULES_MAX,
    KeyRights,
    Operation,
    QuotaChange,
    QuotaKind,
    Quotas,
    ResourceType,
    RightsChange,
    Rule,
)
from corfu.cluster.trim_holds import POINTER_CELL
from corfu.errors import NotMarkedError, UsageError
from corfu.keys import AccessKey, Role, ScramHash, derive, key_name, number_of, role_of
from corfu.messages import (
    RIGHTS_CHANGED,
    RIGHTS_PER_MESSAGE_MAX,
    TENANTS_LEVEL,
    Cell,
    ChangeRights,
    ListRights,
)
from corfu.sequencer.settings import SequencerSettings
from tests.sim.cluster import keyed_test

NOT_UPGRADED = SequencerSettings(enable_all_features=False)
SHA256 = ScramHash.SHA256
OWN = Rule(ResourceType.TOPIC, "shop.", True, Operation.ALL)
PRICES = Rule(ResourceType.TOPIC, "prices", False, Operation.READ)
PRODUCE = QuotaChange(QuotaKind.PRODUCE, 1000)


def tenants(world, key=None):
    return KeyAdmin(world.tool(key or world.first.first_admin())).tenants


async def marked_gateway(world, label="gateway"):
    key = await world.create(label)
    await tenants(world).mark_gateway(label, world.within())
    return tenants(world, key)


async def with_shop(world):
    """Create the tenant shop with one rule and one quota, and return its key."""
    key = await world.create("shop", Role.TENANT)
    await tenants(world).change([RightsChange("shop", (OWN,), (), (PRODUCE,))], world.within())
    return key


def pointer(level, number):
    return Cell(POINTER_CELL, number, level.to_bytes(2) + bytes(40))


@pytest.mark.rule("password-only", "mark-is-checked")
@keyed_test(replicas=1)
async def test_only_a_marked_key_gets_a_tenants_login_and_no_server_accepts_the_tenant(world):
    shop, gateway = await with_shop(world), await marked_gateway(world)
    plain = await world.create("plain")
    found = await gateway.login("shop", SHA256, world.within())
    assert [each.name for each in found.logins] == [shop.name]
    assert found.logins[0].stored_key == SHA256.verifiers(shop.text().encode(), found.salt)[0]
    assert (found.rules.rules, found.quotas) == ((OWN,), Quotas(1000, None, 1000))
    assert await gateway.login(shop.name, SHA256, world.within()) == found

    unmarked = tenants(world, plain)
    for user, label in (("shop", "shop"), (shop.name, "")):
        hidden = await unmarked.login(user, SHA256, world.within())
        assert (hidden.label, hidden.logins, hidden.quotas) == (label, (), Quotas())
    assert (await unmarked.login("plain", SHA256, world.within())).logins
    status = await unmarked.status(world.within())
    assert (status.has_tenants, status.is_marked) == (True, False)
    with pytest.raises(NotMarkedError, match="corfu key gateway add plain"):
        await unmarked.rights(world.within())
    with pytest.raises(NotMarkedError):
        await unmarked.change([RightsChange("shop", (PRICES,))], world.within(), admin="admin")

    assert "shop" in [each.label for each in (await world.order("list")).keys]
    assert shop.secret != derive(world.first.secret, b"corfu key", shop.cluster + shop.name[4:])
    name = key_name(world.first.id, Role.WRITER, number_of(shop.name))
    assert await world.let_in(AccessKey(shop.cluster, shop.secret, name)) == 0

    await tenants(world).mark_gateway("gateway", world.within(), marked=False)
    assert not (await gateway.login("shop", SHA256, world.within())).logins


@keyed_test(replicas=1)
async def test_changes_are_validated_applied_once_and_logged(world):
    await with_shop(world)
    gateway, admin = await marked_gateway(world), tenants(world)
    await world.create("reader", Role.READER)
    for why, change in (
        ("no valid key 'nobody'", RightsChange("nobody", (OWN,))),
        ("only tenants have rules", RightsChange("gateway", (OWN,))),
        ("needs a tenant", RightsChange(DEFAULT_LABEL, (OWN,))),
        ("cannot name ''", RightsChange("shop", (structs.replace(OWN, name=""),))),
        ("at most 500", RightsChange("shop", (OWN,) * RIGHTS_PER_MESSAGE_MAX)),
    ):
        with pytest.raises(UsageError, match=why):
            await admin.change([RightsChange("shop", (PRICES,)), change], world.within())
    for name in ("", "gateway", "shop"):
        with pytest.raises(UsageError, match="only for an admin"):
            await gateway.change([RightsChange("shop", (PRICES,))], world.within(), admin=name)
    for name in ("reader", "shop", "admin"):
        with pytest.raises(UsageError, match="only a writer's key"):
            await admin.mark_gateway(name, world.within())
    assert (await admin.rights(world.within(), "shop"))["shop"].rules == (OWN,)

    before = (await admin.status(world.within())).revision
    allow = RightsChange("shop", (PRICES,))
    assert await gateway.change([allow], world.within(), admin="admin") > before
    assert (await gateway.login("shop", SHA256, world.within())).rules.rules == (OWN, PRICES)
    await admin.change([RightsChange("shop", remove=(PRICES,))], world.within())
    key = world.first.first_admin()
    late = await world.answers(world.leader, key, ChangeRights, before, (allow,), "")
    assert late.detail == RIGHTS_CHANGED
    assert (await gateway.login("shop", SHA256, world.within())).rules.rules == (OWN,)
    (line,) = world.said("shop: allow read on topic 'prices'")
    assert "with the key gateway" in line
    assert "for the admin 'admin'" in line
    assert world.said("set the gateway mark of 'gateway'")

    limits = (QuotaChange(QuotaKind.PRODUCE, 5), QuotaChange(QuotaKind.FETCH, 7))
    await admin.change([RightsChange(DEFAULT_LABEL, quotas=limits)], world.within())
    assert (await gateway.login("shop", SHA256, world.within())).quotas == Quotas(1000, 7, 1000)
    assert (await gateway.login("reader", SHA256, world.within())).quotas == Quotas(5, 7, None)


@pytest.mark.more
@pytest.mark.rule("no-way-around")
@keyed_test("open", replicas=1, sequencer=NOT_UPGRADED)
async def test_tenants_need_required_keys_and_the_gateway_level(world):
    await world.refused("corfu key require", "create", Role.TENANT, "shop")
    world.clients_key = world.first
    await world.order("require")
    directory = await world.directory()
    await directory.open_gateways(world.within())
    await with_shop(world)
    with pytest.raises(UsageError, match="gateway level 3"):
        await directory.raise_cell(pointer(TENANTS_LEVEL - 1, 1), world.within())
    await world.refused("first revoke shop", "require", undo=True)
    await world.order("revoke", "shop")
    assert not (await tenants(world).status(world.within())).has_tenants
    assert not (await tenants(world).login("shop", SHA256, world.within())).logins
    await world.order("require", undo=True)
    await world.refused("corfu key require", "revoke", "shop", undo=True)
    await world.order("require")
    assert "takes over" in (await world.order("create", Role.TENANT, "shop")).warnings[0]


@pytest.mark.rule("no-way-around")
@keyed_test(replicas=1, sequencer=NOT_UPGRADED)
async def test_tenant_is_refused_until_the_gateway_level_rises(world):
    directory = await world.directory()
    await directory.open_gateways(world.within())
    await directory.raise_cell(pointer(TENANTS_LEVEL - 1, 1), world.within())
    await world.refused("corfu gateway upgrade", "create", Role.TENANT, "shop")
    await directory.raise_cell(pointer(TENANTS_LEVEL, 2), world.within())
    assert (await world.create("shop", Role.TENANT)).role is Role.TENANT


@pytest.mark.more
@keyed_test(replicas=1)
async def test_rules_are_limited_and_a_listing_restarts_only_if_its_rules_change(world):
    await with_shop(world)
    admin, reader = tenants(world), await marked_gateway(world)
    many = [Rule(ResourceType.GROUP, f"g{n}", False, Operation.READ) for n in range(RULES_MAX - 1)]
    await admin.change_in_parts(RightsChange("shop", tuple(many)), world.within())
    with pytest.raises(UsageError, match="at most 10,000 rules"):
        await admin.change([RightsChange("shop", (PRICES,))], world.within())
    expect, skips = reader._directory.expect, []
    between_pages = [
        RightsChange("gateway", quotas=(PRODUCE,)),
        RightsChange("shop", (PRICES,), (OWN,)),
    ]

    async def changing(kind, message, *arguments):
        if isinstance(message, ListRights):
            skips.append(message.skip)
            if message.skip and between_pages:
                await admin.change([between_pages.pop(0)], world.within())
        return await expect(kind, message, *arguments)

    reader._directory.expect = changing
    assert (await reader.login("shop", SHA256, world.within())).rules.rules == (*many, PRICES)
    assert skips[:4] == [0, 500, 1000, 0]
    await reader.login("shop", SHA256, world.within())
    skips.clear()
    await reader.login("shop", SHA256, world.within())
    assert not skips


@pytest.mark.more
@pytest.mark.rule("rights-in-directory")
@keyed_test()
async def test_rights_survive_failover_snapshots_and_rotation(world):
    await with_shop(world)
    await marked_gateway(world)
    lagging = world.follower
    lagging.kill()
    many = [Rule(ResourceType.GROUP, f"g{n}", False, Operation.READ) for n in range(1200)]
    changes = [RightsChange("shop", tuple(many[at : at + 100])) for at in range(0, 1200, 100)]
    await asyncio.gather(*(tenants(world).change([each], world.within()) for each in changes))
    stored = await tenants(world).rights(world.within())
    assert {*stored["shop"].rules} == {OWN, *many}
    assert stored["gateway"] == KeyRights("gateway", is_gateway=True)
    lagging.start()
    await asyncio.sleep(1)
    world.leader.kill()
    assert await tenants(world).rights(world.within()) == stored

    for host in world.hosts:
        await world.restart(host, world.first, world.second)
    await asyncio.sleep(2)
    admin = world.second.first_admin()
    await world.refused("has the role tenant", "create", Role.WRITER, "shop", by=admin)
    shop = await world.create("shop", Role.TENANT, by=admin)
    gateway = tenants(world, await world.create("gateway", by=admin))
    found = await gateway.login("shop", SHA256, world.within())
    assert [role_of(each.name) for each in found.logins] == [Role.TENANT] * 2
    await world.order("revoke", world.first.id.hex(), by=admin)
    for host in world.hosts:
        await world.restart(host, world.second)
    await world.create("other", by=admin)
    after = await gateway.login("shop", SHA256, world.within())
    assert [each.name for each in after.logins] == [shop.name]
    assert after.revision > found.revision
    assert await gateway.rights(world.within()) == stored
