"""Retention, deletion and erasure: each test runs against a cluster and against an embedded log.

`place.log()` returns a new client, or the reopened log, so that no cache has the records.
"""

import asyncio

import pytest

import corfu
from corfu.embedded.local_backend import LocalBackend
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from tests.sim.archive.cluster import fill, read, whole
from tests.sim.embedded.logs import Folder, all_bytes, embedded_test
from tests.sim.parity import on_both


def stored(place):
    hosts = [place] if isinstance(place, Folder) else [*place.units, *place.archivers]
    return b"".join(all_bytes(host.disk) for host in hosts)


async def other_client(place, log):
    return log if isinstance(place, Folder) else await place.log()


@on_both
async def test_stream_trim_keeps_the_other_records_at_their_positions(place, log):
    records, plain = await fill(log, 4), await whole(log)
    first, only_a, mixed, start = (plain[n][0].offset for n in (0, 1, 2, 12))
    assert await log.stream("a").trim(start) == await log.stream("a").trim(mixed) == start
    gone = {e.position for e in records if e.stream == "a" and e.position.offset < start}
    for _ in range(2):
        assert await read(log, "a", "b") == [each for each in records if each.position not in gone]
        assert await whole(log) == [each for each in plain if each[0] not in gone]
        with pytest.raises(corfu.TrimmedError, match=f"0 was trimmed: stream a begins at {start}"):
            await read(log, "a", start=0)
        for position in (only_a, corfu.Position(mixed, 0)):
            with pytest.raises(corfu.TrimmedError, match="deleted by the retention or compaction"):
                await log.read(position)
        assert (await log.read(corfu.Position(mixed, 1))).key == b"k0"
        assert await log.stream("a").last(key="k0") is None
        assert (await log.trim(0), await log.seek(0.0)) == (0, first)
        await log.purge("a")
        log = await place.log()
    assert b"only-a00001" not in stored(place)


@on_both
async def test_deleted_stream_is_hidden_until_it_is_used_again(place, log):
    await fill(log, 3)
    for name in "ab":
        await log.stream(name).delete()
    assert (await log.streams(), await read(log, "a", "b")) == ([], [])
    assert b"secret" in stored(place)
    await log.purge()
    assert b"secret" not in stored(place)
    await log.stream("a").create()
    position = await log.stream("b").append("again")
    log = await place.log()
    assert [each.position for each in await read(log, "a", "b")] == [position]
    await asyncio.sleep(20)
    await log.stream("b").trim(corfu.LATEST)
    assert await log.streams() == ["a", "b"]


@on_both
async def test_time_and_size_limits_act_by_themselves(place, log):
    timed, sized = log.stream("timed"), log.stream("sized")
    await timed.append("old")
    positions = [await sized.append(bytes(1000)) for _ in range(30)]
    await timed.retain(time=120)
    await sized.retain(size=10_000)
    await asyncio.sleep(100)
    await timed.append("new")
    assert len(await read(log, "timed")) == 2
    await asyncio.sleep(100)
    assert [each.data for each in await read(log, "timed")] == [b"new"]
    kept = [each.position for each in await read(log, "sized")]
    assert 9 <= len(kept) <= 15
    assert kept == positions[-len(kept) :]


@on_both
async def test_compaction_keeps_last_records_and_then_drops_tombstones(place, log):
    stream = log.stream("s")
    for key, data in (("a", "1"), ("b", "2"), (None, "3"), ("a", "4"), ("b", None)):
        await stream.append(data, key=key)
    records = await read(log, "s")
    await stream.retain(compact=True, tombstones=30)
    await log.purge()
    assert await read(log, "s", start=0) == records[2:]
    await asyncio.sleep(100)
    assert await read(await place.log(), "s") == records[2:4]


@on_both
async def test_tombstone_does_not_wait_for_the_delay_of_an_earlier_one(place, log):
    stream = log.stream("s")
    await stream.create()
    await stream.retain(compact=True, tombstones=200)
    for key in "ab":
        await stream.append(None, key=key)
        await log.purge()
        await asyncio.sleep(80)
    for keys in ([b"a", b"b"], [b"b"], []):
        log = await place.log()
        await log.purge()
        assert [each.key for each in await read(log, "s")] == keys
        await asyncio.sleep(70)


@on_both
async def test_table_is_compacted_within_its_lag_and_dropped_for_good(place, log):
    table = log.table("t")
    await table.put("row", "replaced")
    await table.put("row", "current value")
    await table.retain(max_compaction_lag=10)
    await asyncio.sleep(100)
    assert [each.data for each in await read(log, "t")] == [b"current value"]
    await table.drop()
    await asyncio.sleep(70)
    await log.purge()
    assert b"current value" not in stored(place)


@on_both
async def test_erasure_removes_one_key_from_readers_and_files(place, log):
    records = await fill(log, 6)
    assert await log.stream("b").erase_key("k1") == await log.tail()
    kept = [each for each in records if (each.stream, each.key) != ("b", b"k1")]
    assert await read(log, "a", "b", start=0) == kept
    log = await place.log()
    assert await log.stream("b").last(key="k1") is None
    erased = next(each for each in records if each not in kept).position
    with pytest.raises(corfu.TrimmedError):
        await log.read(erased)
    with pytest.raises(corfu.UnwrittenError):
        await log.stream("b").read(erased)
    await log.stream("b").erase_key("k1", purge=True)
    assert [n for n in range(6) if b"secret%05d" % n not in stored(place)] == [1, 4]
    await log.stream("b").append("later", key="k1")
    *earlier, later = await read(log, "a", "b")
    assert (earlier, later.data) == (kept, b"later")


@on_both
async def test_erasure_before_an_offset_keeps_the_later_records(place, log):
    stream = log.stream("a")
    await stream.append("secret", key="ada")
    last = await stream.append("erased", key="ada")
    with pytest.raises(corfu.UsageError, match="tail"):
        await stream.erase_key("ada", before=last.offset + 1000)
    assert await stream.erase_key("ada", before=0) == 0
    assert len(await read(log, "a")) == 2
    assert await stream.erase_key("ada", before=last.offset, purge=True) == last.offset
    assert [each.position for each in await read(await place.log(), "a")] == [last]
    assert b"secret" not in stored(place)


@on_both
async def test_concurrent_trims_of_a_stream_all_succeed(place, log):
    stream = log.stream("a")
    positions = [await stream.append("record") for _ in range(4)]
    await asyncio.gather(*[stream.trim(each.offset) for each in positions])
    assert [each.position for each in await read(log, "a")] == positions[-1:]


@on_both
async def test_erasure_of_a_row_deletes_it(place, log):
    table = log.table("t")
    for key, value in (("ada", "secret 1"), ("bob", "kept"), ("ada", "secret 2")):
        await table.put(key, value)
    assert await table.get("ada") == b"secret 2"
    await table.erase_key("ada", purge=True)
    assert (await table.get("ada"), await table.items()) == (None, [(b"bob", b"kept")])
    assert b"secret" not in stored(place)


@on_both
async def test_trim_preserves_tables_unless_it_is_forced(place, log):
    await log.append("before")
    await log.table("t").put("row", "value")
    await fill(log, 2)
    end = (await log.append("snapshot")).offset
    assert await log.trim(end) == end
    log = await place.log()
    assert await log.table("t").get("row") == b"value"
    assert [data for _, data, *_ in await whole(log)] == [b"value", b"snapshot"]
    with pytest.raises(corfu.TrimmedError):
        await whole(log, end - 1)
    assert await log.trim(end, force=True) == await log.trim(0) == end
    with pytest.raises(corfu.TrimmedError, match="may have had rows"):
        await (await place.log()).table("t").get("row")


@on_both
async def test_table_with_a_policy_holds_no_offset_before_its_creation(place, log):
    await log.stream("s").append("before")
    await asyncio.sleep(3)
    await log.table("t").retain(time=3600)
    await log.trim(corfu.LATEST)
    with pytest.raises(corfu.TrimmedError, match="the log begins at"):
        await read(await place.log(), "s", start=0)


@on_both
async def test_only_an_earlier_group_notices_a_stream_trim(place, log):
    async def first(group, **options):
        async with log.group(group, streams=["s"], **options) as member:
            return (await anext(aiter(member))).data

    for data in "123":
        last = await log.stream("s").append(data)
    assert await first("early") == b"1"
    with pytest.raises(corfu.UsageError, match="the group early reads the stream"):
        await log.stream("s").delete()
    await log.stream("s").trim(last.offset)
    log = await place.log()
    with pytest.raises(corfu.TrimmedError):
        await first("early")
    assert await first("late") == await first("early", on_trimmed="skip") == b"3"


@on_both
async def test_refusals(place, log):
    await log.table("t").put("row", "value")
    for name, text in (("t", "^the stream is a table"), ("none", "no stream")):
        stream = log.stream(name)
        for call in (stream.retain(time=1), stream.retain(), stream.trim(1), stream.delete()):
            with pytest.raises(corfu.UsageError, match=text):
                await call
    for call in (log.stream("none").erase_key("k"), log.purge("none")):
        with pytest.raises(corfu.UnknownStreamError):
            await call
    with pytest.raises(corfu.UsageError, match="must be a"):
        await log.purge(5)


@on_both
async def test_append_to_a_table_names_the_remedy(place, log):
    await log.table("t").put("row", "value")
    for _ in range(2):
        with pytest.raises(corfu.UsageError, match=r"^'t' is a table: write to it .* table put$"):
            await log.stream("t").append("record")
        log = await place.log()


@on_both
async def test_deleted_stream_is_listed_as_soon_as_any_client_refills_it(place, log):
    writer = await other_client(place, log)
    removals = {
        "a": lambda: log.stream("a").trim(corfu.LATEST),
        "b": lambda: log.stream("b").erase_key("key"),
        "c": lambda: log.trim(corfu.LATEST),
    }
    for name in (*removals, "unused"):
        await writer.stream(name).append("old")
        await log.stream(name).delete()
    listed = []
    for name, remove_records in removals.items():
        await writer.stream(name).append("new", key="key")
        listed.append(name)
        assert await log.streams() == listed
        await remove_records()
        assert await log.streams() == listed


@on_both
async def test_trim_below_the_creation_of_a_stream_leaves_its_history_whole(place, log):
    first = await log.append("earlier")
    await asyncio.sleep(3)
    await log.stream("s").append("event")
    await log.stream("s").trim(first.offset + 1)
    history = await (await place.log()).transact(lambda tx: tx.scan("s"))
    assert [each.data for each in history] == [b"event"]


@pytest.mark.rule("history-outlasts-retention")
@on_both
async def test_only_a_forced_trim_deletes_a_history_that_a_transaction_has_read(place, log):
    for name in ("read", "unread"):
        await log.stream(name).append("event")
    await log.transact(lambda tx: tx.scan("read"))
    await (log := await place.log()).trim(corfu.LATEST)
    with pytest.raises(corfu.TrimHeldError, match="stream read is kept forever"):
        await log.stream("read").trim(corfu.LATEST)
    assert [each.data for each in await log.transact(lambda tx: tx.scan("read"))] == [b"event"]
    await log.stream("read").trim(corfu.LATEST, force=True)
    for name in ("read", "unread"):
        with pytest.raises(corfu.TrimmedError):
            await log.transact(lambda tx, name=name: tx.scan(name))


@on_both
async def test_creation_of_a_stream_is_known_after_a_restart(place, log):
    await log.append("earlier")
    await asyncio.sleep(3)
    position = await log.stream("s").append("event")
    log = await place.log()
    await log.trim(position.offset)
    assert [each.data for each in await log.transact(lambda tx: tx.scan("s"))] == [b"event"]


@on_both
async def test_condition_below_a_trim_fails_only_if_its_key_may_have_changed(place, log):
    keyed, plain = log.stream("keyed"), log.stream("plain")
    since = (await keyed.append("old", key="a")).offset + 1
    await keyed.append("new", key="b", unchanged_since=since)
    await plain.append("new", key="b")
    await log.trim(corfu.LATEST)
    for stream, key in ((keyed, "b"), (keyed, None), (plain, "a")):
        with pytest.raises(corfu.ChangedError, match="may have changed"):
            await stream.append("refused", key=key, unchanged_since=since)
    await keyed.append("accepted", key="a", unchanged_since=since)


@on_both
async def test_table_of_a_queue_does_not_hold_back_the_start_of_the_log(place, log):
    for _ in range(2):
        position = await log.stream("jobs").append("job")
        async with log.queue("q", streams=["jobs"], idle_timeout=0.5) as queue:
            async for job in queue:
                job.ack()
    end = await log.trim(position.offset + 1)
    with pytest.raises(corfu.TrimmedError, match=f"the log begins at {end}"):
        await read(await place.log(), "jobs", start=position.offset)


@pytest.mark.rule("release-outwaits-reads")
@on_both
async def test_no_client_reads_a_deleted_stream_after_a_table_has_taken_its_name(place, log):
    async def scan(stream):
        assert [each.data async for each in stream.scan()] == [b"row"]

    async def scan_range(stream):
        assert [each.data async for each in stream.scan(end=10**6)] == [b"row"]

    async def last(stream):
        assert (await stream.last()).data == b"row"

    async def history(stream):
        with pytest.raises(corfu.UsageError, match="is a table"):
            await reader.transact(lambda tx: tx.scan(stream))

    async def erase(stream):
        with pytest.raises(corfu.UsageError, match="is a table"):
            await stream.erase_key("key")

    reader = await other_client(place, log)
    for guarded in (False, True):
        for use in (scan, scan_range, last, history, erase):
            name = f"{use.__name__}-{guarded}"
            stream = await guarded_stream(reader, name) if guarded else reader.stream(name)
            await stream.append("old", key="key")
            await log.stream(stream.name).delete()
            assert await stream.last() is None
            await log.table(stream.name).put("key", "row")
            await use(stream)


@on_both
async def test_follow_ends_soon_after_a_table_has_taken_its_name(place, log):
    stream = (await other_client(place, log)).stream("s")
    await stream.create()
    waiting = asyncio.ensure_future(anext(stream.follow()))
    await log.stream("s").delete()
    await log.table("s").create()
    with pytest.raises(corfu.UsageError, match="deleted and removed"):
        await asyncio.wait_for(waiting, 11)


@on_both
async def test_create_lists_a_stream_that_another_client_has_deleted(place, log):
    stream = (await other_client(place, log)).stream("s")
    await stream.append("old")
    await log.stream("s").delete()
    await stream.create()
    assert await log.streams() == ["s"]


@on_both
async def test_append_that_a_table_refuses_still_creates_its_other_streams(place, log):
    await log.table("t").create()
    with pytest.raises(corfu.UsageError, match="is a table"):
        await log.append_many([log.stream(name).record("x") for name in "atb"])
    await asyncio.sleep(1)
    assert await log.streams() == ["a", "b", "t"]


@on_both
async def test_raw_scan_of_a_large_append_has_readable_labels(place, log):
    await log.stream("s").append("large", key=bytes(70_000))
    labels = {(each.key, each.headers) async for each in log.scan(raw=True)}
    assert labels == {(bytes(70_000) if isinstance(place, Folder) else None, ())}


@pytest.mark.more
@pytest.mark.rule("purge-outwaits-leases")
@on_both
async def test_consumers_discard_an_erased_record_that_they_have_read_ahead(place, log):
    jobs = log.stream("jobs")
    await jobs.append_many([jobs.record(key, key=key) for key in ("ann", "bob", "cy", "dan")])
    await log.stream("dead").create()
    queue = log.queue("q", streams=["jobs"], dead="dead", idle_timeout=1)
    async with queue, log.group("g", streams=["jobs"], idle_timeout=1) as member:
        job, records = await anext(queue), aiter(member)
        assert job.key == (await anext(records)).key == b"ann"
        await jobs.erase_key("ann")
        await jobs.erase_key("cy", purge=True, timeout=60)
        job.reject("bad")
        assert [each.key async for each in queue if each.ack() is None] == [b"bob", b"dan"]
        assert [each.key async for each in records] == [b"bob", b"dan"]
    assert await read(log, "dead") == []


@pytest.mark.rule("erasure-covers-letters")
@on_both
async def test_erasure_removes_the_dead_letters_of_its_records(place, log):
    jobs = log.stream("jobs")
    await jobs.append("erased", key="ann")
    await log.stream("other").append("other stream", key="ann")
    later = await jobs.append("later", key="ann")
    async with log.queue("q", streams=["jobs", "other"], idle_timeout=1) as queue:
        async for job in queue:
            job.reject("bad")
    await jobs.erase_key("ann", before=later.offset)
    assert [each.data async for each in log.stream("q.dead").scan()] == [b"other stream", b"later"]


@pytest.mark.rule("erasure-covers-letters")
@embedded_test()
async def test_erasure_that_stops_after_the_records_has_left_no_dead_letter(folder, monkeypatch):
    async def stop(_):
        raise corfu.UnavailableError("stopped")

    log = await folder.log()
    await log.stream("jobs").append("erased", key="ann")
    async with log.queue("q", streams=["jobs"], idle_timeout=1) as queue:
        async for job in queue:
            job.reject("bad")
    assert len(await read(log, "q.dead")) == 1
    with monkeypatch.context() as patch:
        patch.setattr(LocalBackend, "_purge_consumers", stop)
        with pytest.raises(corfu.UnavailableError, match="stopped"):
            await log.stream("jobs").erase_key("ann")
    assert await read(await folder.log(), "jobs", "q.dead") == []
