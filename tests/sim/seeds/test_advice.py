"""The simulated operators follow the status, and a seed fails if its advice is wrong."""

import asyncio
from dataclasses import replace

import pytest

from corfu.health import archive, replicas, units
from corfu.health.problems import Problem, ProblemCode
from corfu.tools.lab.sim.checks.status import cluster_health
from corfu.tools.lab.sim.operators import advice
from corfu.tools.lab.sim.operators.disasters import with_disasters
from corfu.tools.lab.sim.operators.operator import Operator
from corfu.tools.lab.sim.seed import simulate
from tests.health import omit_checks
from tests.planted.archive import archive_options
from tests.sim.harness import QUIET, passing_run
from tests.sim.unit_outages import scenario

pytestmark = pytest.mark.more

LOST_CHAIN = replace(
    QUIET, units_per_chain=2, goals=("abandon",), goal_gap_s=0.5, append_gap_s=0.3, read_gap_s=1.0
)


@pytest.fixture(autouse=True)
def _short_wait(monkeypatch):
    monkeypatch.setattr(advice, "ADVICE_S", 6.0)


async def abandon_all_units(world):
    operator = Operator(world)
    await operator._cluster.open(10)
    async with asyncio.timeout(15):
        await operator._abandon_as_advised({each.incarnation for each in world.layout.units})
    assert world.faults["advice chain abandon"] == 1


@scenario(replicas=1, spares=0)
async def test_status_advises_an_abandonment_although_the_units_run_with_new_disks(world):
    for host in world.units:
        world.wipe(host)
        host.start()
    await asyncio.sleep(3)
    assert "still in epoch" not in str(cluster_health(world).problems)
    await abandon_all_units(world)


@scenario(replicas=1)
async def test_status_advises_one_abandonment_for_a_chain_that_is_lost_during_a_rebuild(world):
    world.units[2].kill()
    await world.until(lambda: world.chains == [(1, 2), (1, 2, 4)])
    for host in world.units:
        host.kill()
    await abandon_all_units(world)


@scenario(replicas=1, spares=0, chains=2, units_per_chain=1)
async def test_status_asks_for_one_command_if_several_chains_are_lost(world):
    for host in world.units:
        host.kill()
    await asyncio.sleep(3)
    assert "abandon 1 (add the units of any other lost" in str(cluster_health(world).problems)


@pytest.mark.parametrize(
    ("text", "rule"),
    [("corfu chain abandon 3", "missing-advice"), ("corfu unit format 1 2", "unknown-advice")],
)
def test_seed_fails_with_wrong_advice_about_a_lost_chain(monkeypatch, text, rule):
    wrong = Problem(ProblemCode.CHAIN_DOWN, "units 1, 2", text)
    omit_checks(monkeypatch, units.down_chain_problems, added=[lambda _: [wrong]])
    assert rule in simulate(0, LOST_CHAIN).problem


def test_seed_fails_without_advice_about_a_lost_majority(monkeypatch):
    omit_checks(monkeypatch, replicas.leader_problems)
    assert "corfu recover replicas is needed" in simulate(0, with_disasters(QUIET)).problem


@pytest.mark.long
def test_seed_fails_without_advice_about_a_lost_file(monkeypatch):
    options = archive_options("file_abandoned")
    assert "advice archive abandon" in passing_run(0, options).faults
    monkeypatch.setattr(archive, "_EVICTION_WAITS", "")
    assert "missing-advice" in simulate(0, options).problem


@pytest.mark.long
def test_seed_fails_without_advice_about_a_lost_manifest(monkeypatch):
    monkeypatch.setattr(archive, "_reported", lambda code, _: Problem(code, "archive", "failed"))
    assert "missing-advice" in simulate(0, archive_options("manifest_lost")).problem
