"""Transactions and mirrors in random clusters, and tests of bugs that were found there."""

import asyncio
import functools

import pytest
from click.testing import CliRunner
from msgspec import msgpack
from msgspec.structs import replace

from corfu.api.backend import ScanRules, TombstoneCheck
from corfu.client.reads.chain_reader import EvictedError
from corfu.errors import MissedTombstoneError
from corfu.formats.value import Value
from corfu.messages import DONE_PREFIX, CreateGuarded, GuardedKind, OpenGroup
from corfu.sequencer.state import policies
from corfu.tools.lab.sim.features import draw_with_features
from corfu.tools.lab.sim.simulate_command import simulate
from corfu.tools.lab.sim.world import World
from corfu.tools.mirror.promotion import Promotion
from corfu.tools.mirror.state import (
    GROUP_PREFIX,
    MirrorSpec,
    MirrorStoppedError,
    decode_groups,
    internal_table,
    state_table,
)
from corfu.types import Position, State
from tests.planted.mirrors import mirror_options
from tests.sim.archive.cluster import archive_test
from tests.sim.gateways import OPTIONS
from tests.sim.harness import passing_run
from tests.sim.mirrors import SHOP, catch_up, opened, running, sell_all
from tests.size import sized

pytestmark = pytest.mark.sized


class Target(World):
    """A second cluster in a scenario's event loop."""

    def __init__(self, scenario):
        super().__init__(2, OPTIONS, scenario.loop)
        self.start()

    async def log(self):
        return await self.client()[0].open(timeout=20)


class KilledError(Exception):
    pass


async def run_until_killed(mirror, commits):
    real, done = mirror._commit, []

    async def commit(*arguments):
        done.append(await real(*arguments))
        if len(done) == commits:
            raise KilledError

    mirror._commit = commit
    with pytest.raises(KilledError):
        await mirror.run()


async def drop_tombstones(scenario, log):
    for _ in range(2):
        await scenario.run_archive(log)
        await asyncio.sleep(2)


async def create_group(scenario, log, name, stream):
    await log.stream(stream).create()
    message = OpenGroup(log.endpoint.new_request(), name, (stream,), Position(0, 0))
    return (await log.directory.ask(message, scenario.deadline(), "create a group")).group


@archive_test(archivers=0, replicas=3)
async def test_new_leader_creates_a_done_table_before_its_first_heartbeat_round(scenario):
    log = await scenario.log()
    await log.table("any").create()
    name = f"{DONE_PREFIX}{await create_group(scenario, log, 'seller', 'carts')}"
    scenario.leaders()[0].kill()
    while not scenario.leaders():  # noqa: ASYNC110
        await asyncio.sleep(20e-6)
    request = CreateGuarded(log.endpoint.new_request(), name, GuardedKind.TABLE)
    reply = await log.endpoint.ask(scenario.leaders()[0].address, request, 5)
    assert [stream.name for stream in reply.streams] == [name]


@pytest.mark.more
@pytest.mark.rule("dropped-tombstone-is-loud")
@archive_test()
async def test_load_fails_if_a_unit_has_served_a_row_that_the_archive_has_dropped(
    scenario, monkeypatch
):
    monkeypatch.setattr(policies, "_COMPACTED", replace(policies._COMPACTED, tombstones_s=2))
    log = await scenario.archive_on()
    await log.table("t").put("kept", "1")
    put = await log.table("t").put("k", "1")
    await log.table("t").delete("k")
    await drop_tombstones(scenario, log)
    tail = await log.tail()

    async def lagging_unit(start, _end):
        yield [Value(start, State.JUNK)]
        log.archive.prefer_archive_below(tail)
        raise EvictedError

    async def load(archived_until):
        (backend := log.internals.backend).cluster.archived_until = archived_until
        rules = ScanRules(tombstones=TombstoneCheck.SINCE_FIRST_PAGE)
        lists = backend._tiers.scan(0, tail, lagging_unit, 10, None, rules)
        return [each.offset async for values in lists for each in values]

    with pytest.raises(MissedTombstoneError):
        await load(0)
    # A client that has heard of an earlier eviction learns from its first page to avoid the unit.
    assert put.offset not in await load(put.offset)


@pytest.mark.more
@pytest.mark.rule("dropped-tombstone-is-loud")
@archive_test()
async def test_deleted_row_does_not_return_if_a_large_row_is_evicted_during_the_load(
    scenario, monkeypatch
):
    monkeypatch.setattr(policies, "_COMPACTED", replace(policies._COMPACTED, tombstones_s=2))
    log, reader = await scenario.archive_on(hot_s=3600), await scenario.log()
    await log.table("t").put("deleted", "1")
    await log.table("t").put("large", bytes(1_100_000))
    await log.table("t").delete("deleted")
    read, is_reading, is_evicted = (
        reader.internals.backend.read_stored,
        asyncio.Event(),
        asyncio.Event(),
    )

    async def read_late(offset, _deadline):
        is_reading.set()
        await is_evicted.wait()
        return await read(offset, scenario.deadline())

    reader.internals.backend.read_stored = read_late
    rows = asyncio.ensure_future(reader.table("t").items(timeout=120))
    await is_reading.wait()
    await drop_tombstones(scenario, log)
    is_evicted.set()
    assert [key for key, _ in await rows] == [b"large"]


@pytest.mark.more
@pytest.mark.rule("gaps-stop")
@archive_test()
async def test_tombstone_dropped_during_the_first_copy_stops_a_restarted_mirror(east, monkeypatch):
    monkeypatch.setattr(policies, "_COMPACTED", replace(policies._COMPACTED, tombstones_s=2))
    log, west, spec = await east.archive_on(), Target(east), MirrorSpec(("t",), (), "")

    await log.table("t").put("k", "1")
    await log.table("t").delete("dropped before the mirror exists")
    await drop_tombstones(east, log)
    await log.table("t").delete("k")
    await run_until_killed(await opened(east, west, spec), 1)
    assert await (await west.log()).table("t").items() == [(b"k", b"1")]
    await drop_tombstones(east, log)
    with pytest.raises(MirrorStoppedError, match="removed a tombstone"):
        await asyncio.wait_for((await opened(east, west, spec)).run(), 10)


@pytest.mark.more
@archive_test()
async def test_promotion_warns_until_a_whole_step_has_read_only_the_units(east):
    log, west = await east.archive_on(), Target(east)
    await create_group(east, log, "seller", "carts")
    spec = MirrorSpec(("carts",), ("seller",), "")
    await catch_up(east, west, spec)
    await log.stream("carts").append(b"evicted")
    await east.run_archive(log)
    await log.stream("carts").append(b"on the units")
    await run_until_killed(await opened(east, west, spec), 2)
    state, (group,) = await Promotion(await west.log(), "east").run()
    assert state.cursor.offset == await log.tail()
    assert "was reading the source's archive" in group.problem


@pytest.mark.more
@pytest.mark.rule("translate-exactly")
@archive_test(archivers=0)
async def test_slow_promotion_does_not_lower_the_done_rows_of_running_members(east):
    log, west = await east.log(), Target(east)
    append = functools.partial(log.stream("carts").append, b"mug", key="k")
    await append()
    async with log.group("seller", streams=["carts"]):
        await log.stream("sold").create()
        await log.table("stock").create()
    async with running(east, west, SHOP):
        await asyncio.sleep(0.5)
        await sell_all(log, 0.3)
        await append()
        await asyncio.sleep(0.3)
    copy = await west.log()
    table = state_table(copy, "east")
    before = decode_groups(await table.items())["seller"]
    await Promotion(copy, "east").run()
    await sell_all(copy, 1)
    done = internal_table(copy, next(n for n in copy.internals.backend.guarded if DONE_PREFIX in n))
    rows = await done.items()
    # A second promotion that has read the group's row before the first one ended.
    await table.put(GROUP_PREFIX + b"seller", msgpack.encode(before))
    await Promotion(copy, "east").run()
    assert await done.items() == rows


def test_options_with_an_unknown_mirror_are_refused():
    result = CliRunner().invoke(simulate, ["--transactions", "--set", "mirror=on"])
    assert result.exit_code == 2
    assert "expected off, standby, two-way" in result.output


@pytest.mark.more
def test_simulate_opposite_mirrors_with_groups_become_idle_and_the_run_repeats():
    options = mirror_options(mirror="two-way")
    report = passing_run(0, options)
    assert {"records mirrored", "promoted groups", "conditional appends"} <= report.faults.keys()
    assert report == passing_run(0, options)


@pytest.mark.more
def test_simulate_command_with_archive_and_transactions_runs_both():
    words = "--archive --transactions --seeds 1 --start 6 --jobs 1 --set seconds=2"
    result = CliRunner().invoke(simulate, words.split())
    assert result.exit_code == 0
    assert "records compacted" in result.output
    assert "transactions" in result.output


@pytest.mark.long
@pytest.mark.parametrize("archive", [False, True])
@pytest.mark.parametrize("seed", [*range(sized(10, 10, 200)), 2_100_008, 2_100_088])
def test_simulate_drawn_cluster_with_transactions_breaks_no_rule(seed, archive):
    passing_run(seed, draw_with_features(seed, ["transactions", *["archive"] * archive]))
