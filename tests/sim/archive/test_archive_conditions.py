"""Conditional appends whose `unchanged_since` lies in the archive."""

import asyncio

import pytest

from corfu.archiver.rebuild import ManifestRebuild
from corfu.errors import ChangedError
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from tests.sim.archive_store import bucket_test
from tests.sim.backup import ignore

pytestmark = [pytest.mark.more, pytest.mark.rule("deleted-change-conflicts")]


async def orders_of(scenario, **policy):
    log = await scenario.bucket_on()
    orders = await guarded_stream(log, "orders")
    if policy:
        await orders.retain(**policy)
    return log, orders


async def age(scenario, log):
    """Apply all policies. Then start an epoch, whose leader does not know the written keys."""
    for _ in range(3):
        await scenario.run_archive(log)
    scenario.units[0].kill()
    scenario.units[0].start()
    await asyncio.sleep(3)


async def refused(orders, key, since):
    with pytest.raises(ChangedError):
        await orders.append(b"refused", key=key, unchanged_since=since)


@pytest.mark.parametrize("compact", [False, True])
@bucket_test()
async def test_archived_offsets_conflict_only_if_the_key_has_changed(scenario, compact):
    log, orders = await orders_of(scenario, compact=compact)
    after = {key: (await orders.append(b"new", key=key)).offset + 1 for key in "abc"}
    for _ in range(2):
        await orders.append(b"changed", key="c")
    tail = await log.tail()
    await log.stream("other").append(b"unrelated", key="a")
    await age(scenario, log)
    await refused(orders, "c", after["c"])
    await refused(orders, None, after["c"])
    await orders.append(b"paid", unchanged_since=tail)
    await orders.append(b"paid", key="a", unchanged_since=after["a"])
    await orders.append(b"paid", key="b", unchanged_since=tail)
    await orders.append(b"new", key="d", unchanged_since=0)


@bucket_test()
async def test_dropped_tombstone_conflicts_only_for_keys_without_an_earlier_record(scenario):
    log, orders = await orders_of(scenario, compact=True, tombstones=1)
    for key in ("kept", "also kept", "changed", "deleted"):
        await orders.append(b"new", key=key)
    seen = await log.tail()
    for key in ("changed", "created"):
        await orders.append(b"again", key=key)
    for key in ("deleted", "created"):
        await orders.append(None, key=key)
    await age(scenario, log)
    assert [each.key async for each in orders.scan()] == [b"kept", b"also kept", b"changed"]
    for key in ("changed", "deleted", "created"):
        await refused(orders, key, seen)
    await refused(orders, None, seen + 1)
    both = [orders.record(b"x", key="kept"), orders.record(b"x", key="deleted")]
    with pytest.raises(ChangedError, match="pass the tail"):
        await orders.append_many(both, unchanged_since=seen)

    await orders.append(b"paid", key="also kept", unchanged_since=seen)
    for key in ("kept", "changed"):
        last = await orders.last(key=key)
        await orders.append(b"paid", key=key, unchanged_since=last.position.offset + 1)
    for key in ("deleted", None):
        tail = await log.tail()
        await age(scenario, log)
        await orders.append(b"paid", key=key, unchanged_since=tail)


@pytest.mark.parametrize("deletion", ["retention", "stream trim", "log trim"])
@bucket_test()
async def test_deleted_change_conflicts_until_the_stream_is_read_again(scenario, deletion):
    log, orders = await orders_of(scenario)
    seen = (await orders.append(b"new", key="a")).offset + 1
    await orders.append(b"paid", key="a")
    if deletion == "retention":
        await orders.retain(time=1)
        await asyncio.sleep(30)
    else:
        await (orders if deletion == "stream trim" else log).trim(await log.tail())
    await age(scenario, log)
    assert await orders.last() is None
    for key in ("a", None):
        await refused(orders, key, seen)
    await orders.retain(forever=True)
    tail, last = await log.tail(), await orders.append(b"new", key="b")
    await age(scenario, log)
    await orders.append(b"paid", unchanged_since=last.offset + 1)
    await orders.append(b"paid", key="b", unchanged_since=last.offset + 1)
    await orders.append(b"new", key="a", unchanged_since=tail)


@bucket_test()
async def test_tombstone_dropped_by_an_earlier_policy_conflicts_after_a_manifest_rebuild(scenario):
    log, orders = await orders_of(scenario, compact=True, tombstones=1)
    for key in ("kept", "deleted"):
        seen = (await orders.append(b"new", key=key)).offset + 1
    await orders.append(None, key="deleted")
    await age(scenario, log)
    await orders.retain(forever=True)
    scenario.bucket.remove(".manifest")
    await scenario.restart_archivers()
    rebuild = ManifestRebuild(log, None, ignore)
    await rebuild.apply(await rebuild.plan())
    await refused(orders, "deleted", seen)
    await orders.append(b"paid", key="kept", unchanged_since=seen)
