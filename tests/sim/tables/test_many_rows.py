"""`get_many`, in a simulated cluster and in an embedded log."""

import random
from collections import Counter

import pytest

from corfu.client.settings import ClientSettings
from corfu.errors import TrimmedError, UsageError
from corfu.formats import record_keys
from corfu.keys import Role
from corfu.messages import FILTER_KEYS_MAX, ReadLastOfKeys, Reason
from corfu.places import LATEST
from corfu.sequencer.settings import SequencerSettings
from corfu.storage_units.handlers import key_lookups
from corfu.storage_units.settings import UnitSettings
from corfu.types import OFFSET_MAX
from tests.sim.archive.cluster import archive_test
from tests.sim.embedded.logs import Folder
from tests.sim.harness import before_next_call, calls_of
from tests.sim.tables.rows import fill, hold_token

pytestmark = pytest.mark.more

KEYS = [f"k{n}" for n in range(150)]
WITH_INDEX_FILES = UnitSettings(index_flush_offsets=4, housekeeping_idle_s=0.1)


async def write_history(log, rows, seed, commits=40):
    """Write and delete random rows, some of them in most commits, and record them in `rows`."""
    rng, table = random.Random(seed), log.table("t")

    def write(tx, changes):
        for key, value in changes.items():
            tx.delete(table, key) if value is None else tx.put(table, key, value)

    for _ in range(commits):
        keys = [*KEYS[:20], *rng.sample(KEYS, rng.choice((1, 10)))]
        changes = {key: None if rng.random() < 0.2 else rng.randbytes(400) for key in keys}
        await log.transact(write, changes)
        rows.update(changes)


def count_by_name(requests):
    return Counter(type(message).__name__ for _, message, *_ in requests)


async def check_rows(log, rows):
    keys = [*KEYS, KEYS[0], "missing"]
    assert await log.table("t").get_many(keys, timeout=120) == list(map(rows.get, keys))


@pytest.mark.rule("keys-searched-together")
@pytest.mark.parametrize("fault", ["none", "collisions", "small replies", "hole"])
@archive_test(chains=2, unit=WITH_INDEX_FILES, client=ClientSettings(row_cache_bytes=20_000))
async def test_rows_are_the_last_ones_on_the_units_and_in_the_archive(scenario, monkeypatch, fault):
    if fault == "collisions":
        monkeypatch.setattr(record_keys, "HASH_MASK", 1023)
    if fault == "small replies":
        monkeypatch.setattr(key_lookups, "_ENTRY_BYTES_MAX", 30_000)
        monkeypatch.setattr(key_lookups, "ENTRY_BYTES_MAX", 10_000)
    writer, rows = await scenario.archive_on(hot_s=3600), {}
    reader = await scenario.client(role=Role.READER)[0].open()
    for seed in range(2):
        await write_history(writer, rows, seed)
        if fault == "hole":
            await hold_token(writer, "t", b"k30")
            await write_history(writer, rows, seed + 2, commits=2)
        await check_rows(reader, rows)
        await check_rows(await scenario.log(), rows)
        await scenario.run_archive(writer)
        await check_rows(await scenario.log(), rows)


@archive_test(archivers=0)
async def test_rows_need_one_round_of_requests_however_long_their_histories_are(scenario):
    writer, log, rows = await scenario.log(), await scenario.log(), {}
    await write_history(writer, rows, 0)
    await writer.transact(
        lambda tx: [tx.put(writer.table("t"), key, b"." * 40_000) for key in "ab"]
    )
    await log.table("t").get_many(["a", "b"])
    requests = calls_of(log.endpoint, "ask")
    await check_rows(log, rows)
    assert count_by_name(requests) == {"GetWriteMarks": 1, "ReadLastOfKeys": 3}


@archive_test(archivers=0, sequencer=SequencerSettings(enable_all_features=False))
async def test_cluster_that_is_not_upgraded_gets_no_new_request(scenario):
    writer, log, rows = await scenario.log(), await scenario.log(), {}
    await write_history(writer, rows, 0)
    requests = calls_of(log.endpoint, "ask")
    await check_rows(log, rows)
    assert "ReadLastOfKeys" not in count_by_name(requests)


@pytest.mark.rule("lookup-above-archive", "one-snapshot")
@pytest.mark.parametrize("in_transaction", [False, True])
@archive_test()
async def test_rows_are_of_one_moment_if_compaction_passes_their_lookup(scenario, in_transaction):
    other, log = await scenario.archive_on(), await scenario.log()
    table, keys = log.table("t"), ["1", "2", "3"]
    await fill(other)
    await table.get("1")

    async def replace_rows():
        await fill(other, value="1")
        await scenario.run_archive(other)

    before_next_call(log.internals.backend, "read_last_of_keys", replace_rows)
    if in_transaction:
        found = await log.transact(lambda tx: tx.get_many(table, keys), timeout=120)
    else:
        found = await table.get_many(keys, timeout=120)
    assert found == [b"1"] * 3


@archive_test(archivers=0)
async def test_transaction_sees_its_writes_and_depends_on_missing_rows(scenario):
    log, other, seen = await scenario.log(), await scenario.log(), []
    table = log.table("t")
    await fill(other)

    async def update(tx):
        tx.put(table, "1", "own")
        tx.delete(table, "2")
        seen.append(await tx.get_many(table, iter(["1", "2", b"3", "new"]), "none"))

    before_next_call(log.internals.backend, "append_if", lambda: other.table("t").put("new", "n"))
    await log.transact(update)
    assert seen == [[b"own", "none", b"0", "none"], [b"own", "none", b"0", b"n"]]
    assert await table.get_many(["1", "2", "3"], stale=True) == [b"own", None, b"0"]
    assert await table.get_many([]) == []
    assert await log.table("missing").get_many(["1", "2"], 0) == [0, 0]
    for keys in ("12", b"12", None, [None]):
        with pytest.raises(UsageError, match="must be"):
            await table.get_many(keys)


@pytest.mark.rule("whole-or-error")
@archive_test(archivers=0)
async def test_trimmed_row_is_an_error_unless_the_loss_is_accepted(scenario):
    log, other = await scenario.log(), await scenario.log()
    await fill(other)
    await other.trim(LATEST, force=True)
    await other.table("t").put("2", "kept")
    assert await log.table("t", on_lost="skip").get_many(["1", "2", "3"]) == [None, b"kept", None]
    with pytest.raises(TrimmedError, match="may have had rows there"):
        await log.table("t").get_many(["1", "2", "3"])


@pytest.mark.parametrize("count", [0, FILTER_KEYS_MAX + 1])
@archive_test(archivers=0)
async def test_unit_refuses_a_wrong_number_of_keys(scenario, count):
    log = await scenario.log()
    await fill(log)
    layout = log.internals.backend.cluster.layout
    unit = layout.unit(layout.open_segment.chains[0][-1])
    request = ReadLastOfKeys(log.endpoint.new_request(), layout.epoch, 0, 1, 1, (7,) * count)
    assert (await log.endpoint.ask(unit.address, request, 1)).reason is Reason.MALFORMED


@archive_test(archivers=0)
async def test_unit_answers_the_widest_range_and_the_highest_numbers(scenario):
    log = await scenario.log()
    await fill(log)
    layout = log.internals.backend.cluster.layout
    unit = layout.unit(layout.open_segment.chains[0][-1])
    for stream in (0, 2**64 - 1):
        id_, keys = log.endpoint.new_request(), (0, 0, 2**64 - 1)
        request = ReadLastOfKeys(id_, layout.epoch, 0, OFFSET_MAX, stream, keys)
        assert (await log.endpoint.ask(unit.address, request, 1)).lasts == ()


def test_embedded_log_finds_the_last_rows_after_reopening_and_a_purge():
    async def steps(folder):
        rows = {}
        for seed in range(2):
            await write_history(await folder.log(), rows, seed)
            await check_rows(log := await folder.log(), rows)
            await log.purge()
            await check_rows(await folder.log(), rows)

    Folder().play(steps)
