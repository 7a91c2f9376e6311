"""Mirrors that follow a promoted one: failback, and sources that were restored from a backup."""

import asyncio

import pytest

from corfu.errors import UsageError
from corfu.messages import GROUP_SLOTS
from corfu.tools.mirror.groups import create_group
from corfu.tools.mirror.history import Predecessor
from corfu.tools.mirror.positions import after
from corfu.tools.mirror.promoted import OTHER_ORDER
from corfu.tools.mirror.promotion import Promotion
from corfu.tools.mirror.state import MirrorSpec, MirrorStoppedError
from corfu.tools.mirror.store import MirrorStore
from tests.sim.archive.cluster import ArchiveScenario
from tests.sim.mirrors import SHOP, catch_up, data_of, mirror_test, opened, promote, sell_all

pytestmark = [pytest.mark.more, pytest.mark.rule("shared-history")]

BACK = {"name": "west", "predecessor": Predecessor("east", True)}


@pytest.mark.parametrize("prefix", ["", "east."])
@mirror_test()
async def test_failback_copies_only_new_records_and_reports_the_uncopied(
    east, west, prefix, monkeypatch
):
    # Until its upgrade is complete, a target accepts other writers of a copy.
    monkeypatch.setattr(MirrorStore, "protect_copies", lambda _: asyncio.sleep(0))
    log, copy = await east.log(), await west.log()
    await log.stream("a").append(b"shared")
    await log.table("t").put("k", "shared")
    await catch_up(east, west, MirrorSpec(("a", "t"), (), prefix))
    await copy.stream(prefix + "a").append(b"early")
    await log.stream("a").append(b"shared too")
    await catch_up(east, west)
    at = await log.stream("a").append(b"uncopied")
    for key in ("k", "uncopied", "both"):
        await log.table("t").put(key, "uncopied")
    with pytest.raises(UsageError, match="has not ended"):
        await opened(west, east, None, **BACK)
    await promote(west)
    await copy.stream(prefix + "a").append(b"new")
    await copy.table(prefix + "t").put("both", "new")
    if not prefix:
        with pytest.raises(UsageError, match="stored twice: pass --failback east"):
            await opened(west, east, MirrorSpec(("a",), (), ""), "west")
    for found in await asyncio.gather(*(catch_up(west, east, **BACK) for _ in range(2))):
        assert found[0].startswith(
            f"stream a: the source lacks 1 of its records, from {at} to {at}"
        )
        assert found[1].startswith("stream t: the source lacks 3 ")
    await promote(east, "west")
    assert await data_of(log, "a") == [b"shared", b"shared too", b"uncopied", b"early", b"new"]

    with pytest.raises(UsageError, match="pass --failback west"):
        await opened(east, west, None, "again", predecessor=Predecessor("east", False))
    assert await catch_up(east, west, name="again", predecessor=Predecessor("west", True)) == []
    assert sorted(await data_of(copy, prefix + "a")) == sorted(await data_of(log, "a"))
    for table in (log.table("t"), copy.table(prefix + "t")):
        assert await table.items() == [(b"both", b"new"), (b"k", b"shared")]


@mirror_test()
async def test_failback_replaces_the_progress_whose_table_writes_it_undoes(east, west):
    log, copy = await east.log(), await west.log()
    await log.stream("carts").append(b"0")
    await sell_all(log, 1)
    await log.stream("carts").append(b"1")
    await catch_up(east, west, SHOP)
    await sell_all(log, 1)
    await promote(west)
    await copy.stream("carts").append(b"2")
    await catch_up(west, east, **BACK)
    for _ in range(2):
        assert await promote(east, "west") == ["seller"]
        await sell_all(log, 1)
        assert await log.table("stock").get("n") == b"3"


@pytest.mark.parametrize("is_failback", [False, True])
@mirror_test()
async def test_restored_source_shares_the_records_up_to_its_restore_point(east, west, is_failback):
    restored = ArchiveScenario(archivers=0, seed=3, loop=east.loop)
    restored.start()
    log, copy, new = [await each.log() for each in (east, west, restored)]
    spec, old = MirrorSpec(("a",), (), ""), [b"%d" % n for n in range(5)]
    positions = [await log.stream("a").append(data, time=1) for data in old]
    await catch_up(east, west, spec)
    with pytest.raises(MirrorStoppedError, match="--resume east"):
        await opened(restored, west, None)
    await promote(west)
    await new.stream("a").create()
    route = (west, restored) if is_failback else (restored, west)
    options = {"name": "next", "predecessor": Predecessor("east", is_failback)}
    with pytest.raises(UsageError, match="is not the source of mirror east"):
        await opened(*route, None, **options)
    assert [await new.stream("a").append(data, time=1) for data in old[:3]] == positions[:3]
    await new.stream("a").append(b"new")
    with pytest.raises(UsageError, match="stored twice"):
        await opened(*route, spec, "next")
    (found,) = await catch_up(*route, **options)
    assert f"the source lacks {1 if is_failback else 2} of its records" in found
    assert sorted(await data_of(new if is_failback else copy, "a")) == [*old, b"new"]


@mirror_test()
async def test_second_failover_repeats_no_reordered_record_silently(east, west):
    log, copy = await east.log(), await west.log()
    await log.stream("carts").append(b"0")
    await sell_all(log, 1)
    others = "lagging", "finished", "mailer.queue"
    await catch_up(east, west, MirrorSpec(SHOP.streams, ("seller", *others), ""))
    uncopied = await log.stream("carts").append(b"1")
    await Promotion(copy, "east").run()
    # The operator appends the uncopied record again, as the runbook says.
    await copy.stream("carts").append(b"1")
    await sell_all(copy, 1)
    await copy.stream("carts").append(b"2")
    await catch_up(west, east, **BACK)
    await Promotion(log, "west").run()
    last = [each.position async for each in log.stream("carts").scan()][-1]
    for name, at in zip(others, (uncopied, last, uncopied), strict=True):
        await create_group(log, name, ("carts",), [(0, GROUP_SLOTS, after(at))])
    await catch_up(east, west, name="again", predecessor=Predecessor("west", True))
    _, groups = await Promotion(copy, "again").run()
    assert await data_of(copy, "carts") == [b"0", b"1", b"2", b"1"]
    await sell_all(copy, 1)
    assert await data_of(copy, "sold") == [b"0", b"1", b"2"]
    assert [each.problem for each in groups] == ["", OTHER_ORDER, "", OTHER_ORDER]
