"""Reads of single rows through the row cache, in a simulated cluster."""

import asyncio
from collections import Counter
from contextlib import nullcontext

import pytest
from msgspec.structs import replace

import corfu
from corfu.client.settings import ClientSettings
from corfu.errors import TrimmedError, UnavailableError
from corfu.formats import conditions
from corfu.keys import Role
from corfu.messages import (
    MARK_KEYS_MAX,
    GetWriteMarks,
    Rejected,
    TableKeys,
)
from corfu.sequencer import replica
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state import policies
from corfu.transactional import transaction_reads
from tests.sim.archive.cluster import archive_test
from tests.sim.harness import before_next_call, calls_of
from tests.sim.tables.rows import fill, hold_token

pytestmark = pytest.mark.more

cluster_test = archive_test(archivers=0)
SMALL_CACHE = ClientSettings(row_cache_bytes=600_000)


def put_all(tx, table, numbers, value):
    for number in numbers:
        tx.put(table, str(number), value)


async def increment(tx, table, key):
    tx.put(table, key, str(int(await tx.get(table, key, b"0")) + 1))


async def restart_leader(scenario):
    (leader,) = scenario.leaders()
    leader.kill()
    await asyncio.sleep(1)
    leader.start()
    await asyncio.sleep(2)


@pytest.mark.rule("cached-row-has-range")
@cluster_test
async def test_updates_of_a_cached_row_read_nothing_from_the_units(scenario):
    log, other = await scenario.log(), await scenario.log()
    await fill(other)
    assert await log.table("t").get("1") == b"0"
    await asyncio.sleep(1)
    reads = [calls_of(log.internals.backend, name) for name in ("scan", "read_last")]
    for _ in range(5):
        await other.transact(increment, other.table("t"), "2")
        await log.transact(increment, log.table("t"), "1")
    assert await log.table("t").get("1") == b"5"
    assert reads == [[], []]


@pytest.mark.rule("mark-is-upper-bound")
@pytest.mark.parametrize("fault", ["collisions", "failover", "floor", "junk", "silent leader"])
@archive_test(archivers=0, sequencer=SequencerSettings(written_hashes_max=100))
async def test_inexact_marks_hide_no_change(scenario, monkeypatch, fault):
    if fault == "collisions":
        monkeypatch.setattr(conditions, "HASH_MASK", 1)
    if fault == "silent leader":
        monkeypatch.setattr(replica, "is_within_limits", lambda _: False)
        monkeypatch.setattr(replica.ReplicaCore, "reject", lambda *_: None)
    writer, log = await scenario.log(), await scenario.client(role=Role.READER)[0].open()
    keys = ["497", "498", "499", "n" * 40_000]
    await fill(writer)
    assert [await log.table("t").get(key) for key in keys] == [b"0", b"0", b"0", None]
    await writer.table("t").put("498", "1")
    await writer.table("t").delete("499")
    await writer.table("t").put(keys[3], "2")
    for key in keys if fault == "junk" else ():
        await hold_token(writer, "t", key.encode())
    for _ in range(2 * (fault == "floor")):
        await fill(writer, 200)
    if fault == "failover":
        await restart_leader(scenario)
    assert await asyncio.gather(*map(log.table("t").get, keys)) == [b"0", b"1", None, b"2"]


@pytest.mark.rule("write-marks-stream")
@cluster_test
async def test_write_of_too_many_keys_changes_a_cached_row(scenario):
    log, other = await scenario.log(), await scenario.log()
    for value in "01":
        await fill(other, 4500, value)
        assert await log.table("t").get("7") == value.encode()


@pytest.mark.rule("marks-confirmed")
@archive_test(archivers=0, replicas=3)
async def test_leader_without_a_majority_validates_no_row_but_stale_reads_answer(scenario):
    log = await scenario.log()
    table = log.table("t")
    await fill(log)
    await table.get("1")
    await table.put("2", "own")
    for host in [each for each in scenario.replicas if each not in scenario.leaders()]:
        host.kill()
    with pytest.raises(UnavailableError):
        await table.get("1", timeout=1)
    assert [await table.get(key, stale=True) for key in "12"] == [b"0", b"own"]
    with pytest.raises(UnavailableError):
        await table.items(stale=True, timeout=1)


@cluster_test
async def test_stale_read_is_not_older_than_an_earlier_get(scenario):
    log, other = await scenario.log(), await scenario.log()
    await other.table("t").put("k", "0")
    await log.table("t").items()
    for value in (b"1", b"2"):
        await other.table("t").put("k", value)
        assert await log.table("t").get("k") == value
        assert await log.table("t").get("k", stale=True) == value


@cluster_test
async def test_stale_read_is_recent_while_its_table_still_loads(scenario):
    log, other = await scenario.log(), await scenario.log()
    await fill(other)
    await log.table("t").get("1")
    await other.table("t").put("1", "new")
    await asyncio.sleep(5)
    log.internals.table_cache.follower("t")._read_from_start = lambda *_: asyncio.Event().wait()
    assert await log.table("t").get("1", stale=True) == b"new"


@cluster_test
async def test_request_beyond_the_limits_is_rejected(scenario):
    log = await scenario.log()
    for wanted in (TableKeys("t", (b"",) * (MARK_KEYS_MAX + 1)), TableKeys("", ())):
        request = GetWriteMarks(log.endpoint.new_request(), (wanted,))
        assert isinstance(
            await log.endpoint.ask(scenario.replicas[0].address, request, 1), Rejected
        )


@pytest.mark.rule("one-snapshot")
@pytest.mark.parametrize("second", ["row", "newer cached row", "items", "compacted row"])
@archive_test()
async def test_function_never_sees_half_of_a_commit(scenario, second):
    other, log, seen = await scenario.archive_on(), await scenario.log(), []
    table, has_written = log.table("t"), asyncio.Event()
    await fill(other)

    async def read(tx):
        first = await tx.get(table, "1")
        if not has_written.is_set():
            has_written.set()
            await fill(other, value="1")
            if second == "compacted row":
                await scenario.run_archive(other)
            elif second != "row":
                await (table.items() if second == "items" else table.get("2"))
        rows = dict(await tx.items(table)) if second == "items" else {}
        seen.append(first + (rows.get(b"2") or await tx.get(table, "2")))
        raise KeyError

    with pytest.raises(KeyError):
        await log.transact(read, timeout=120)
    assert seen == [b"11" if second in ("items", "compacted row") else b"00"]


@pytest.mark.rule("lookup-above-archive")
@archive_test()
async def test_row_that_is_replaced_and_compacted_during_its_lookup_is_found(scenario):
    other, log = await scenario.archive_on(), await scenario.log()
    await fill(other)

    async def replace_rows():
        await fill(other, value="1")
        await scenario.run_archive(other)

    before_next_call(log.internals.scanner, "last_record", replace_rows)
    assert await log.table("t").get("1", timeout=120) == b"1"


@pytest.mark.rule("dropped-tombstone-is-loud")
@pytest.mark.parametrize("is_scanned", [False, True])
@archive_test()
async def test_cached_row_whose_tombstone_was_dropped_is_missing(scenario, monkeypatch, is_scanned):
    monkeypatch.setattr(policies, "_COMPACTED", replace(policies._COMPACTED, tombstones_s=2))
    other, log = await scenario.archive_on(), await scenario.log()

    async def read_all(tx):
        return [await tx.get(log.table("t"), str(n)) for n in range(500)]

    await fill(other)
    await (log.transact(read_all) if is_scanned else log.table("t").get("499"))
    await other.table("t").delete("499")
    for _ in range(3):
        await scenario.run_archive(other)
        await asyncio.sleep(2)
    assert await log.transact(read_all) == [b"0"] * 499 + [None]


@pytest.mark.rule("whole-or-error")
@cluster_test
async def test_trimmed_change_is_an_error_even_after_a_read_that_accepts_the_loss(scenario):
    log, other = await scenario.log(), await scenario.log()
    await fill(other)
    await log.table("t").get("1")
    await other.table("t").put("1", "trimmed")
    await other.trim(corfu.LATEST, force=True)
    await other.table("t").put("2", "kept")
    assert await log.table("t", on_lost="skip").get("1") is None
    with pytest.raises(TrimmedError, match="may have had rows there"):
        await log.table("t").get("1")


@pytest.mark.parametrize("is_loaded", [False, True])
@cluster_test
async def test_client_keeps_its_rows_after_a_trim_below_its_last_read(scenario, is_loaded):
    log, other = await scenario.log(), await scenario.log()
    await fill(other)
    await (log.table("t").items() if is_loaded else log.table("t").get("1"))
    await other.trim(corfu.LATEST, force=True)
    await other.table("t").put("2", "new")
    assert [await log.table("t").get(key) for key in "12"] == [b"0", b"new"]


@pytest.mark.rule("log-decides")
@cluster_test
async def test_refusal_after_a_failover_is_checked_by_key(scenario):
    log, other, attempts = await scenario.log(), await scenario.log(), []
    await fill(other)

    async def update(tx):
        await increment(tx, log.table("t"), "1")
        await other.table("t").put("2", "other")
        await restart_leader(scenario)
        attempts.append(calls_of(log.internals.backend, "scan"))

    await log.transact(update)
    assert [[len(only.keys) for _, _, _, only, _ in scans] for scans in attempts] == [[1]]


@pytest.mark.rule("one-follower")
@cluster_test
async def test_slow_writer_delays_neither_other_tables_nor_other_cached_rows(scenario):
    log, other = await scenario.log(), await scenario.log()
    for name in "tu":
        await other.table(name).put("k", "0")
        await log.table(name).items()
        await log.table(name).get("k")
    await hold_token(other, "t", b"slow")
    await other.table("u").put("k", "1")
    async with asyncio.timeout(0.02):
        assert await log.table("u").items() == [(b"k", b"1")]
        assert [await log.table(name).get("k") for name in "tu"] == [b"0", b"1"]


@pytest.mark.parametrize("has_batches", [False, True])
@pytest.mark.parametrize("rows", [0, 5000])
@archive_test(archivers=0, client=SMALL_CACHE)
async def test_process_looks_the_keys_of_a_batch_up_together(scenario, rows, has_batches):
    log, other = await scenario.log(), await scenario.log()
    inputs, table = log.stream("inputs"), log.table("t")
    for first in range(0, rows, 1000):
        await other.transact(put_all, other.table("t"), range(first, first + 1000), "1")
    numbers = [*range(4000, 7000), *range(4000, 4010)]
    await inputs.append_many([inputs.record(b"", key=str(n)) for n in numbers])
    lookups = calls_of(log.internals.row_cache, "_look_up")

    async def handle_backwards(tx, records):
        for record in reversed(records):
            await increment(tx, table, record.key)

    async with log.group("g", streams=["inputs"], idle_timeout=2) as member:
        if has_batches:
            await member.process_batches(handle_backwards)
        else:
            await member.process(lambda tx, record: increment(tx, table, record.key))
    assert len(lookups) < 40
    cached = log.internals.row_cache.cached("t", "raise").rows
    assert cached.size_bytes <= 600_000
    assert cached.get(b"1") is None
    counts = Counter([*numbers, *range(rows)])
    assert dict(await table.items()) == {b"%d" % n: b"%d" % count for n, count in counts.items()}


@pytest.mark.rule("scan-extends-rows")
@cluster_test
async def test_reader_of_many_single_rows_scans_only_the_new_records(scenario):
    log, other = await scenario.log(), await scenario.log()
    await fill(other, 3000)

    async def read(tx):
        return [await tx.get(log.table("t"), str(n)) for n in range(100)]

    assert await log.transact(read) == [b"0"] * 100
    await other.transact(put_all, other.table("t"), range(50, 1000), "1")
    validations = calls_of(log.internals.backend, "write_marks")
    assert await log.transact(read) == [b"0"] * 50 + [b"1"] * 50
    assert len(validations) < 5
    assert len(log.internals.row_cache.cached("t", "raise").rows) == 100


async def commit_without_conflicts(log):
    """Update row 1 until a transaction needs no validation, and return its value."""
    validations = calls_of(log.internals.backend, "write_marks")
    for value in range(1, 30):
        validations.clear()
        await log.transact(increment, log.table("t"), "1")
        if not validations:
            return b"%d" % value
    raise AssertionError("each transaction was validated twice")


@pytest.mark.rule("commit-confirms-snapshot")
@pytest.mark.parametrize("change", ["put", "drop", "none"])
@pytest.mark.parametrize("ending", ["write", "return", "raise", "row", "items", "other table"])
@cluster_test
async def test_unconfirmed_snapshot_never_decides_a_result(scenario, monkeypatch, change, ending):
    monkeypatch.setattr(transaction_reads, "UNCONFIRMED_S_MAX", 60)
    log, other, seen = await scenario.log(), await scenario.log(), []
    await fill(other)
    table, cached = log.table("t"), await commit_without_conflicts(log)
    if change == "drop":
        await other.table("t").drop()
    if change != "none":
        await other.table("t").put("1", "new")
    await other.table("t").put("499", "new")
    await other.table("u").put("499", "new")

    async def function(tx):
        seen.append(await tx.get(table, "1"))
        if ending == "write":
            tx.put(log.table("u"), "copy", seen[-1])
        elif ending == "items":
            assert (b"499", b"new") in await tx.items(table)
        elif ending in ("row", "other table"):
            assert await tx.get(table if ending == "row" else log.table("u"), "499") == b"new"
        elif ending == "raise":
            raise KeyError

    with pytest.raises(KeyError) if ending == "raise" else nullcontext():
        await log.transact(function)
    assert seen == ([cached] if change == "none" else [cached, b"new"])
    assert await other.table("u").get("copy") == (seen[-1] if ending == "write" else None)


@cluster_test
async def test_unconfirmed_snapshot_does_not_cause_a_size_error(scenario, monkeypatch):
    monkeypatch.setattr(transaction_reads, "UNCONFIRMED_S_MAX", 60)
    log, other = await scenario.log(), await scenario.log()
    table, cached = log.table("t"), await commit_without_conflicts(log)
    await other.table("t").put("1", "new")

    async def function(tx):
        size = 600_000 if await tx.get(table, "1") == cached else 1
        for key in "ab":
            tx.put(table, key, b"x" * size)

    await log.transact(function)
    assert await table.get("a") == b"x"


@pytest.mark.rule("loaded-rows-are-versions")
@pytest.mark.parametrize("is_loaded_first", [False, True])
@archive_test()
async def test_loaded_table_needs_no_archiver(scenario, is_loaded_first):
    writer, log = await scenario.archive_on(hot_s=3600), await scenario.log()
    table = log.table("t")
    await fill(writer)
    await restart_leader(scenario)
    if is_loaded_first:
        await table.items()
        await writer.append(b"the archive passes the loaded rows")
    await scenario.run_archive(writer)
    if not is_loaded_first:
        await table.items()
    scenario.archivers[0].kill()
    assert await table.get("5", timeout=1) == b"0"
    assert await table.get("missing", timeout=1) is None
    await writer.table("t").put("6", "7")
    await writer.table("t").delete("7")
    assert [await table.get(key, timeout=1) for key in "67"] == [b"7", None]

    async def increment_many(tx):
        for key in range(450, 550):
            await increment(tx, table, str(key))

    await log.transact(increment_many, timeout=5)
    assert [await table.get(key, timeout=1) for key in ("450", "549")] == [b"1", b"1"]
