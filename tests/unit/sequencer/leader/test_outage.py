"""Which chains are skipped during an outage, and what is granted meanwhile."""

from __future__ import annotations

import asyncio

import pytest

from corfu.client.log_client import LogClient
from corfu.cluster.layout import Segment
from corfu.errors import NotAppendedError, UnavailableError
from corfu.sequencer.leader import reconfiguration
from corfu.sequencer.units.planner import NO_OUTAGE, Outage, find_outage
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World
from corfu.types import Offset, Range, UnitId
from tests.unit.corfu.client_world import make_layout
from tests.unit.sequencer.leader.term_harness import (
    client,
    core,
    epoch,
    in_world,
    leader,
    logged,
    run_world,
    until,
)

FIRST = tuple(map(UnitId, (1, 2)))
SECOND = tuple(map(UnitId, (3, 4)))
THIRD = tuple(map(UnitId, (5, 6)))


def outage(dead: set[int], closed_until: int, *segments: Segment) -> Outage:
    layout = make_layout(segments=segments)
    return find_outage(layout, layout.chains_from(closed_until), lambda unit: unit.id in dead)


def test_chain_without_any_unit_takes_no_appends() -> None:
    open_segment = Segment(Offset(0), None, (FIRST, SECOND, THIRD))
    assert outage({3, 4}, 0, open_segment) == Outage(frozenset({1}), 3, SECOND)
    assert outage({1, 2, 3, 4, 5, 6}, 0, open_segment).is_total


def test_chain_that_a_new_epoch_can_do_without_its_dead_unit_is_not_passed_over() -> None:
    assert outage({3, 5}, 0, Segment(Offset(0), None, (FIRST, SECOND, THIRD))) == NO_OUTAGE


def test_chain_that_lacks_a_unit_is_passed_over_while_another_one_is_gone() -> None:
    found = outage({3, 4, 6}, 0, Segment(Offset(0), None, (FIRST, SECOND, THIRD)))
    assert found.chains == {1, 2}
    assert not found.is_total


def test_chain_of_old_entries_that_is_gone_counts_until_they_are_closed() -> None:
    segments = Segment(Offset(0), Offset(10), (FIRST,)), Segment(Offset(10), None, (SECOND, THIRD))
    assert outage({1, 2}, 9, *segments) == Outage(frozenset(), 2, FIRST)
    assert outage({1, 2, 3}, 9, *segments).chains == {0}
    assert outage({1, 2, 3}, 10, *segments) == NO_OUTAGE


def test_next_range_skips_the_offsets_of_chains_in_outage() -> None:
    found = Outage(frozenset({1, 2}), 4)
    runs = [tuple(found.next_range(Offset(start), 9)) for start in range(5)]
    assert runs == [(0, 1), (3, 5), (3, 5), (3, 5), (4, 5)]
    assert found.next_range(Offset(3), 1) == Range(Offset(3), Offset(4))
    assert NO_OUTAGE.next_range(Offset(3), 9) == Range(Offset(3), Offset(12))


@pytest.mark.more
@pytest.mark.rule("chain-passed-over")
def test_appends_use_the_other_chain_and_a_gap_is_closed_when_units_are_back(
    monkeypatch,
) -> None:
    async def steps(world: World) -> None:
        host = await leader(world)
        log, call = await client(world)
        for number in range(4):
            await call(log.append(b"%d" % number))
        for unit in world.units[2:4]:
            unit.kill()
        await until(lambda: bool(core(host).outage.chains), 3.0)
        assert logged(host, "1 of 2 chains take no appends")
        began = world.loop.time()
        appended = await asyncio.gather(*(call(log.append(bytes(5000))) for _ in range(20)))
        assert world.loop.time() - began < 1.0
        assert {position.offset % 2 for position in appended} == {0}
        assert epoch(world) == 1
        with pytest.raises(UnavailableError, match="offset"):
            await call(read_all(log, 2.0))
        for unit in world.units[2:4]:
            unit.start()
        await until(lambda: epoch(world) == 2, 10.0)
        tail = await call(log.tail())
        await until(lambda: core(host).state.closed_until >= tail, 10.0)
        assert len(await call(read_all(log, 5.0))) == 24
        # Both chains accept appends again.
        appended = [await call(log.append(bytes(5000))) for _ in range(4)]
        assert {position.offset % 2 for position in appended} == {0, 1}

    # The rule applies until a new epoch leaves the chain out, so this test prevents that epoch.
    monkeypatch.setattr(reconfiguration, "with_down_chains", lambda _context, survey, _: survey)
    options = Options(chains=2, units_per_chain=2, window_offsets_min=32)
    run_world(World(1, options), steps)


def test_appends_without_any_chain_are_certainly_not_in_the_log() -> None:
    async def steps(world: World) -> None:
        host = await leader(world)
        log, call = await client(world)
        await call(log.append(b"before"))
        for unit in world.units[:2]:
            unit.pause()
        await until(lambda: core(host).outage.is_total, 3.0)
        with pytest.raises(NotAppendedError, match="units that do not answer: 1, 2"):
            await call(log.append(b"meanwhile", timeout=2.0))
        for unit in world.units[:2]:
            unit.resume()
        assert (await call(log.append(b"after", timeout=5.0))).offset >= 1

    in_world(steps)


async def read_all(log: LogClient, timeout_s: float) -> list[bytes]:
    return [record.data async for record in log.scan(timeout=timeout_s)]


@pytest.mark.more
def test_end_of_an_outage_is_not_logged_when_the_followers_restart() -> None:
    async def steps(world: World) -> None:
        host = await leader(world)
        world.units[0].kill()
        await until(lambda: logged(host, "take no appends"), 10.0)
        for follower in (each for each in world.replicas if each is not host):
            follower.kill()
            follower.start()
        await until(lambda: not core(host).outage.chains, 5.0)
        await until(lambda: bool(core(host).outage.chains), 60.0)
        assert not logged(host, "take appends again")
        world.units[0].start()
        await until(lambda: logged(host, "take appends again"), 5.0)

    run_world(World(1, Options(replicas=3, chains=1, units_per_chain=1)), steps)
