"""Erasures reach the copies of mirrors, promotions and failbacks, and nothing else goes."""

import asyncio
from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from corfu.client.settings import ClientSettings
from corfu.errors import UnavailableError, UsageError
from corfu.messages.overloads import GetErasures
from corfu.refusals import MirrorCopyError
from corfu.tools.lab.sim.gateway.kafka_transactions import TOPIC
from corfu.tools.mirror import commit_queue, copier, erasures
from corfu.tools.mirror.history import Predecessor
from corfu.tools.mirror.positions import PositionMap
from corfu.tools.mirror.state import MirrorSpec
from corfu.tools.mirror.status import MirrorMonitor
from tests.sim.archive.erasure import SECRET, write_both
from tests.sim.kafka_transactions import started
from tests.sim.mirrors import catch_up, data_of, mirror_test, opened, promote, running

pytestmark = [pytest.mark.more, pytest.mark.rule("erasure-follows-copies")]

SMALL_READS = ClientSettings(read_bytes=4096, window_bytes=8192, ahead_bytes=16384)

both_archived = mirror_test(archivers=1, east_archivers=1)


def spec_of(*streams, prefix=""):
    return MirrorSpec(streams, (), prefix)


async def erased(cluster):
    """Return a new client of a cluster, once that has no unfinished erasure."""
    log = await cluster.log()
    while (await log.archive.erasures(cluster.deadline())).pending:  # noqa: ASYNC110
        await asyncio.sleep(0.2)
    await log.trim(0)
    return log


async def store_without_finishing(cluster, log, stream, key):
    cluster.archivers[0].kill()
    with pytest.raises(UnavailableError):
        await log.stream(stream).erase_key(key, timeout=2)


@pytest.mark.parametrize("prefix", ["", "east."])
@both_archived
async def test_mirror_erases_streams_and_tables_up_to_the_same_record(east, west, prefix):
    log, _ = await east.archive_on(), await west.archive_on()
    await write_both(log)
    await log.stream("b").append(b"other stream", key="ann")
    await log.table("users").put("ann", SECRET)
    await log.table("users").put("bob", "kept")
    later = await log.stream("a").append(b"later", key="ann")
    await catch_up(east, west, spec_of("a", "b", "users", prefix=prefix))
    copies = [r.position async for r in (await west.log()).stream(prefix + "a").scan()]
    assert len({each.offset for each in copies}) == 1, "the records must share an entry"
    await log.stream("a").erase_key("ann", before=later.offset)
    await log.table("users").erase_key("ann")
    await log.table("users").put("ann", "again")
    assert await catch_up(east, west) == []
    copy = await erased(west)
    assert await data_of(copy, prefix + "a") == [b"kept", b"later"]
    assert await data_of(copy, prefix + "b") == [b"other stream"]
    assert [*filter(None, await data_of(copy, prefix + "users"))] == [b"kept", b"again"]
    finished = (await copy.archive.erasures(west.deadline())).finished
    await catch_up(east, west)
    assert (await (await erased(west)).archive.erasures(west.deadline())).finished == finished


@pytest.mark.parametrize("prefix", ["", "east."])
@both_archived
async def test_mirror_erases_only_the_dead_letters_of_erased_records(east, west, prefix):
    log, copy = await east.archive_on(), await west.archive_on()
    # The target's offsets are then above the positions that the letters name.
    for _ in range(50):
        await copy.append(b"")
    old, new = [await log.stream("a").append(data, key="ann") for data in (SECRET, b"later")]
    for data, at in ((b"later", new), (SECRET, old)):
        await append_letter(log, data, "a", at)
    await catch_up(east, west, spec_of("a", "g.dead", prefix=prefix))
    await log.stream("a").erase_key("ann", before=new.offset)
    await catch_up(east, west)
    assert await data_of(await erased(west), prefix + "g.dead") == [b"later"]


async def append_letter(log, data, origin, at, stream="g.dead", earlier=()):
    headers = [*earlier, ("corfu.stream", origin), ("corfu.position", str(at))]
    await log.stream(stream).append(data, key="ann", headers=headers)


@pytest.mark.parametrize("is_finished", [False, True])
@both_archived
async def test_erasure_reaches_the_letters_of_streams_that_are_not_mirrored(
    east, west, is_finished
):
    log, copy = await east.archive_on(), await west.archive_on()
    for origin, data in (("a", SECRET), ("b", SECRET), ("c", b"other stream")):
        await append_letter(log, data, origin, await log.stream(origin).append(data, key="ann"))
    await append_letter(copy, b"own", "a", await copy.stream("a").append(b"own", key="ann"))
    await catch_up(east, west, spec_of("g.dead", prefix="east."))
    await log.stream("a").erase_key("ann")
    if is_finished:
        await log.stream("b").erase_key("ann")
    else:
        await catch_up(east, west)
        await store_without_finishing(east, log, "b", "ann")
    assert await catch_up(east, west) == []
    await promote(west)
    copy = await west.log()
    assert await data_of(copy, "east.g.dead") == [b"other stream"]
    assert await data_of(copy, "a") == await data_of(copy, "g.dead") == [b"own"]


@both_archived
async def test_erasure_after_a_promotion_with_a_prefix_reaches_the_copied_letters(east, west):
    log, copy = await east.archive_on(), await west.archive_on()
    for each, data in ((log, SECRET), (copy, b"own")):
        await append_letter(each, data, "a", await each.stream("a").append(data, key="ann"))
    await catch_up(east, west, spec_of("a", "g.dead", prefix="east."))
    await promote(west)
    await copy.stream("east.a").erase_key("ann")
    assert await data_of(copy, "east.g.dead") == []
    assert await data_of(copy, "g.dead") == [b"own"]


@pytest.mark.parametrize("prefix", ["", "east."])
@pytest.mark.parametrize("is_failback", [False, True])
@both_archived
async def test_later_mirrors_erase_the_letters_of_streams_that_are_not_mirrored(
    east, west, is_failback, prefix
):
    log, copy, letters = await east.archive_on(), await west.archive_on(), prefix + "g.dead"
    for origin in "abcde":
        data = origin.encode()
        await append_letter(log, data, origin, await log.stream(origin).append(data, key="ann"))
    await catch_up(east, west, spec_of("g.dead", prefix=prefix))
    await promote(west)
    await copy.stream(prefix + "a").create()
    await copy.stream(prefix + "a").erase_key("ann")
    await log.stream("b").erase_key("ann")
    route = (west, east) if is_failback else (east, west)
    await catch_up(*route, name="next", predecessor=Predecessor("east", is_failback))
    assert await data_of(await erased(west), letters) == [b"c", b"d", b"e"]
    await promote(route[1], "next")
    await log.stream("c").erase_key("ann")
    await catch_up(east, west, name="last", predecessor=Predecessor("next", is_failback))
    assert await data_of(await erased(west), letters) == [b"d", b"e"]
    # Each erasure has been repeated once.
    assert (await copy.archive.erasures(west.deadline())).finished == 3
    await log.stream("d").erase_key("ann")
    await catch_up(east, west, name="last")
    assert await data_of(await erased(west), letters) == [b"e"]
    assert await data_of(await east.log(), "a") == [b"a"]


@pytest.mark.parametrize("is_promoted", [False, True])
@both_archived
async def test_erasure_in_the_own_stream_of_a_target_keeps_the_copied_letters(
    east, west, is_promoted
):
    log, copy, letters = await east.archive_on(), await west.archive_on(), "east.g.dead"
    own = await copy.stream("a").append(SECRET, key="ann")
    await append_letter(copy, SECRET, "a", own, letters)
    await append_letter(log, b"copy", "a", await log.stream("a").append(b"copy", key="ann"))
    await catch_up(east, west, spec_of("a", "g.dead", prefix="east."))
    if is_promoted:
        await promote(west)
        await append_letter(copy, SECRET, "a", own, letters)
    for each in [record async for record in copy.stream(letters).scan()]:
        await append_letter(copy, each.data, letters, each.position, "h.dead", each.headers)
    await copy.stream("a").erase_key("ann")
    assert await data_of(copy, letters) == await data_of(copy, "h.dead") == [b"copy"]


@pytest.mark.parametrize("is_finished", [False, True])
@both_archived
async def test_promotion_deletes_an_erased_row_whose_tombstone_was_not_copied(
    east, west, is_finished
):
    log, copy = await east.archive_on(), await west.archive_on()
    for key in ("ann", "bob"):
        await log.table("users").put(key, SECRET)
    await catch_up(east, west, spec_of("users"))
    assert await copy.table("users").get("ann") == SECRET
    if not is_finished:
        east.archivers[0].kill()
    with nullcontext() if is_finished else pytest.raises(UnavailableError):
        await log.table("users").erase_key("ann", timeout=10)
    mirror = await opened(east, west, None)
    await mirror._erasures.copy(mirror._streams)
    await promote(west)
    assert await copy.table("users").items() == [(b"bob", SECRET)]
    assert await data_of(await west.log(), "users") == [SECRET, None]


@pytest.mark.parametrize("is_finished", [False, True])
@mirror_test(archivers=1, east_archivers=1, gateways=(1, 1))
async def test_mirror_omits_a_kafka_transaction_that_was_open_at_the_erasure(
    east, west, is_finished
):
    log, producer, _ = await east.archive_on(), await started(east), await west.archive_on()
    await producer.write_rows(0, [(b"ann", SECRET, (), 0)])
    await store_without_finishing(east, log, TOPIC, "ann")
    await log.stream(TOPIC).append(b"later", key="ann")
    await producer.write_rows(0, [(b"ann", b"later batch", (), 0)])
    await producer.end(commits=True)
    await asyncio.sleep(1)
    assert await data_of(log, TOPIC) == [b"later", SECRET, b"later batch"]
    await catch_up(east, west, spec_of(TOPIC))
    if is_finished:
        east.archivers[0].start()
        await erased(east)
        await catch_up(east, west)
    await promote(west)
    assert await data_of(await west.log(), TOPIC) == [b"later", b"later batch"]


@mirror_test(archivers=1, east_archivers=1, gateways=(1, 1))
async def test_mirror_erases_a_copied_kafka_transaction_that_ends_above_the_erasure(east, west):
    log, producer, _ = await east.archive_on(), await started(east), await west.archive_on()
    await producer.write_rows(0, [(b"ann", SECRET, (), 0)])
    before = await log.tail()
    await producer.end(commits=True)
    await asyncio.sleep(1)
    await log.stream(TOPIC).append(b"later", key="ann")
    await catch_up(east, west, spec_of(TOPIC))
    assert await data_of(await west.log(), TOPIC) == [SECRET, b"later"]
    await log.stream(TOPIC).erase_key("ann", before=before, timeout=60)
    await catch_up(east, west)
    assert await data_of(await erased(west), TOPIC) == [b"later"]


@both_archived
async def test_erasure_older_than_the_lists_of_positions_is_exact(east, west, monkeypatch):
    log, _ = await east.archive_on(), await west.archive_on()
    await write_both(log)
    later = await log.stream("a").append(b"later", key="ann")
    await catch_up(east, west, spec_of("a"))
    monkeypatch.setattr(PositionMap, "first_offset", lambda self: asyncio.sleep(0, self.end))
    await log.stream("a").erase_key("ann", before=later.offset)
    await catch_up(east, west)
    assert await data_of(await erased(west), "a") == [b"kept", b"later"]


@both_archived
async def test_more_erasures_than_the_target_takes_at_once_all_arrive(east, west, monkeypatch):
    monkeypatch.setattr(erasures, "_UNFINISHED_MAX", 2)
    log, _ = await east.archive_on(), await west.archive_on()
    for key in "abcde":
        await log.stream("a").append(SECRET, key=key)
    await catch_up(east, west, spec_of("a"))
    for key in "abcde":
        await log.stream("a").erase_key(key)
    async with running(east, west, None):
        await asyncio.sleep(15)
    assert await data_of(await erased(west), "a") == []


@mirror_test(archivers=1, east_archivers=1, client=SMALL_READS)
async def test_erasure_during_the_first_copy_arrives_before_that_ends(east, west, monkeypatch):
    log, _ = await east.archive_on(), await west.archive_on()
    await write_both(log)
    for _ in range(20):
        await log.stream("a").append(bytes(4000))
    commit = copier.Mirror._commit

    async def erase_after_the_first(mirror, *arguments):
        await commit(mirror, *arguments)
        if not (await log.archive.erasures(east.deadline())).finished:
            await log.stream("a").erase_key("ann")

    monkeypatch.setattr(copier.Mirror, "_commit", erase_after_the_first)
    monkeypatch.setattr(copier, "HEARTBEAT_S", 0)
    monkeypatch.setattr(commit_queue, "_COMMITS_MAX", 1)
    await catch_up(east, west, spec_of("a"))
    assert await data_of(await erased(west), "a") == [b"kept", *[bytes(4000)] * 20]


@both_archived
async def test_client_of_the_previous_release_gets_a_copied_erasure_in_its_format(east, west):
    log, copy = await east.archive_on(), await west.archive_on()
    await write_both(log)
    await catch_up(east, west, spec_of("a"))
    await log.stream("a").erase_key("ann")
    west.archivers[0].kill()
    await catch_up(east, west)
    (erasure,) = (await copy.archive.erasures(west.deadline())).pending
    request = GetErasures(copy.endpoint.new_request()).to_wire()
    reply = await copy.archive.expect_report(request, west.deadline(), "get the erasures")
    assert erasure.source
    assert reply.status.erasures[0].pending == (replace(erasure, source=()),)


@pytest.mark.parametrize("has_caught_up", [False, True])
@mirror_test()
async def test_mirror_that_is_an_hour_behind_is_a_problem_until_its_promotion(
    east, west, has_caught_up, monkeypatch
):
    await write_both(await east.log())
    await opened(east, west, spec_of("a"))
    await asyncio.sleep(120)
    if not has_caught_up:
        monkeypatch.setattr(copier.Mirror, "_end_step", lambda *_: asyncio.sleep(0))
    async with running(east, west, None):
        await asyncio.sleep(2)

    async def problem_after(seconds):
        (status,) = await MirrorMonitor(await west.log()).poll()
        return status._replace(now=status.now + seconds).erasure_problem

    assert not await problem_after(3500)
    assert "may have erased records" in await problem_after(3700)
    await promote(west)
    assert not await problem_after(3700)


@pytest.mark.parametrize("why", ["unfinished", "writer key", "submitted"])
@both_archived
async def test_promotion_admits_nobody_before_it_has_erased(east, west, why):
    log, copy = await east.archive_on(), await west.archive_on()
    await write_both(log)
    await catch_up(east, west, spec_of("a"))
    if why == "unfinished":
        await store_without_finishing(east, log, "a", "ann")
    else:
        await log.stream("a").erase_key("ann")
    await log.stream("a").append(b"later", key="ann")
    west.archivers[0].kill()
    found = await catch_up(east, west, is_admin=why != "writer key")
    assert ["admin key" in each for each in found] == [True] * (why == "writer key")
    with pytest.raises(UnavailableError, match="archiver"):
        await promote(west)
    with pytest.raises(MirrorCopyError):
        await copy.stream("a").append(b"too early")
    west.archivers[0].start()
    await promote(west)
    await copy.stream("a").append(b"new", key="ann")
    await promote(west)
    assert await data_of(await west.log(), "a") == [b"kept", b"later", b"new"]


@pytest.mark.parametrize("is_failback", [False, True])
@both_archived
async def test_clusters_exchange_the_erasures_that_follow_a_promotion(east, west, is_failback):
    log, copy = await east.archive_on(), await west.archive_on()
    for key in ("ann", "bob", "eve"):
        await log.stream("a").append(SECRET, key=key)
        await log.table("t").put(key, SECRET)
    await log.stream("a").append(b"kept", key="joe")
    await catch_up(east, west, spec_of("a", "t"))
    await log.stream("a").erase_key("eve")
    await log.table("t").erase_key("eve")
    await catch_up(east, west)
    await log.stream("a").append(b"uncopied", key="eve")
    await promote(west)
    for own, other, key in ((log, copy, "ann"), (copy, log, "bob")):
        await own.stream("a").erase_key(key)
        await own.table("t").erase_key(key)
        assert await other.table("t").get(key) == SECRET
    await copy.stream("a").append(b"new", key="ann")
    route = (west, east) if is_failback else (east, west)
    options = {"name": "next", "predecessor": Predecessor("east", is_failback)}
    await catch_up(*route, **options)
    target = [b"kept", b"new", b"uncopied"]
    source = [b"kept", b"new" if is_failback else b"uncopied"]
    for cluster, expected in zip(route, (source, target), strict=True):
        assert sorted(await data_of(new := await erased(cluster), "a")) == expected
        assert SECRET not in await data_of(new, "t")
    assert await log.table("t").items() == await copy.table("t").items() == []


@both_archived
async def test_failback_erases_uncopied_records_and_needs_admin_only_for_the_source(east, west):
    log, copy = await east.archive_on(), await west.archive_on()
    await write_both(log)
    await catch_up(east, west, spec_of("a"))
    await log.stream("a").append(SECRET, key="ann")
    await promote(west)
    await copy.stream("a").erase_key("ann")
    await log.stream("a").erase_key("bob")
    copy.has_admin_key, back = False, Predecessor("east", True)
    with pytest.raises(UsageError, match="admin key of the source"):
        await copier.Mirror("west", copy, log, warn=print).open(None, back)
    await copy.stream("a").erase_key("bob")
    await copier.Mirror("west", copy, log, warn=print).open(None, back)
    assert await data_of(await east.log(), "a") == []


@both_archived
async def test_erasure_follows_a_promoted_copy_that_is_mirrored_onward(east, west):
    log, copy = await east.archive_on(), await west.archive_on()
    await write_both(log)
    await catch_up(east, west, spec_of("a", prefix="one."))
    await promote(west)
    await catch_up(west, east, spec_of("one.a", prefix="two."), "two")
    await copy.stream("one.a").erase_key("ann")
    await catch_up(west, east, name="two")
    assert await data_of(await erased(east), "two.one.a") == [b"kept"]
