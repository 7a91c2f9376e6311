"""Readers pass trimmed and lost ranges in one step, however long they are."""

import asyncio

import pytest

from corfu.admin.goal_client import set_goal
from corfu.client.reads import chain_reader, gaps
from corfu.cluster.goals import Goal, GoalKind
from corfu.errors import LostError, TrimmedError
from corfu.formats.filters import Filter
from corfu.formats.value import Value
from corfu.tools.lab.sim.first_offset import start_log_at
from corfu.tools.lab.sim.gateway.kafka_hosts import GatewayHost
from corfu.tools.lab.sim.options import RELIABLE_NETWORK
from corfu.types import GoalId, State
from tests.sim.gateways import Scenario
from tests.sim.kafka_partitions import batch, produce

pytestmark = pytest.mark.rule("gaps-are-ranges")

FIRST = 1 << 41
COUNT = 40
GAP_VALUES_MAX = 10_000


@pytest.fixture(autouse=True)
def limit_gap_values(monkeypatch):
    """Fail instead of hanging if a reader visits the offsets of a long gap."""
    made = iter(range(GAP_VALUES_MAX))

    def counted(*fields):
        assert next(made, None) is not None, "a reader visits the offsets of a gap"
        return Value(*fields)

    for module in chain_reader, gaps:
        monkeypatch.setattr(module, "Value", counted)


def play_after_abandonment(units, steps):
    """Run `steps` in a cluster that has trimmed below `FIRST`, and has then lost some chains."""
    world = Scenario(0, chains=2, spares=2, network=RELIABLE_NETWORK)
    start_log_at(world, FIRST)

    async def settled():
        log = await world.log()
        for number in range(COUNT):
            await log.stream("other" if number % 20 else "s").append(b"%d" % number)
        for unit in units:
            world.units[unit - 1].kill()
        await asyncio.sleep(4)
        goal = Goal(GoalId(world.entropy(16)), GoalKind.ABANDON_CHAIN, units, None, 0)
        assert (await set_goal(log.connection, goal, 8.0)).accepted
        await asyncio.sleep(5)
        await log.stream("s").append(b"new", timeout=30)

    world.settled = settled
    world.play(steps)


async def scanned(log, start, end, only=None):
    scan = log.internals.backend.scan(start, end, 5.0, only)
    return [value async for values in scan for value in values]


def count(values, state):
    return sum(value.offset_count for value in values if value.state is state)


@pytest.mark.parametrize(("units", "kept"), [((2,), [b"0", b"20", b"new"]), ((1, 2), [b"new"])])
def test_scans_and_follows_pass_the_gaps_and_report_them(units, kept):
    async def steps(world):
        log = await world.log()
        stream, end = log.stream("s"), FIRST + COUNT
        assert [each.data async for each in stream.scan(on_lost="skip")] == kept
        assert (await stream.last()).data == b"new"
        with pytest.raises(TrimmedError):
            await anext(stream.scan(0))
        with pytest.raises(LostError):
            await anext(stream.scan(FIRST + 21))
        with pytest.raises(LostError):
            await anext(log.scan(FIRST + 21))

        lost = COUNT * len(units) // 2
        whole = await scanned(log, 0, end)
        assert (count(whole, State.TRIMMED), count(whole, State.LOST)) == (FIRST, lost)
        assert len(whole) == 2 + (COUNT if len(units) == 1 else 2)
        filtered = await scanned(log, 0, end, Filter(frozenset([log.directory.known["s"]])))
        assert count(filtered, State.LOST) == lost
        assert sum(value.state is State.LOST for value in filtered) <= 2 * len(kept)
        stored = [value async for values in log.stored_entries(0, end) for value in values]
        assert sum(value.state is State.LOST for value in stored) == lost

        async for values in log.internals.backend.scan(0, None, 5.0):
            if values[-1].offset >= end:
                break

    play_after_abandonment(units, steps)


def test_gateway_starts_above_a_long_trimmed_range_of_an_abandoned_chain():
    async def steps(world):
        world.gateways = [GatewayHost(world, "gateway")]
        world.gateways[0].start()
        await Scenario.settled(world)
        await world.create("t")
        (offset,) = await produce(world.gateways[0].connect(), batch("a"))
        assert offset == 0

    play_after_abandonment((2,), steps)
