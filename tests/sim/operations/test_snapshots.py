"""`corfu status`, `corfu top`, the console and the metrics report the same problems."""

import asyncio
from collections import Counter
from unittest.mock import AsyncMock

import pytest
from rich.console import Console

from corfu.admin.admin_client import AdminClient
from corfu.errors import UnavailableError
from corfu.messages import (
    GetCells,
    GetDirectory,
    GetFeatures,
    GetFindings,
    GetServer,
    GetTail,
    Inspect,
)
from corfu.ports import UnansweredError
from corfu.tools.cli.cluster import status, top
from corfu.tools.cli.reports.polling import ClusterPoller
from corfu.tools.cli.reports.snapshot_json import snapshot_json
from corfu.tools.console.metrics import exposition
from corfu.tools.lab.sim.machine.network import PathFault
from corfu.tools.lab.sim.options import RELIABLE_NETWORK
from corfu.tools.mirror.status import MirrorMonitor
from tests.health import texts
from tests.sim.cluster import cluster_test
from tests.sim.gateways import scenario_test

pytestmark = pytest.mark.more

CHAIN = {"units_per_chain": 2, "network": RELIABLE_NETWORK}


class Poller:
    """Polls like the console, and counts its requests. Servers ignore the `ignored` types."""

    def __init__(self, world, blocked=(), ignored=None):
        self.world, self.cluster = world, ",".join(map(str, world.sequencers))
        self.client = AdminClient(world.open_driver(None))
        self.poller = ClusterPoller(self.cluster, client=self.client)
        world.network.block([self.client.driver.address], [host.address for host in blocked])
        self.snapshot, self.requests, self.took_s = None, Counter(), 0
        ask = self.client.driver.ask

        async def counted_ask(to, message, budget_s):
            self.requests[type(message)] += 1
            if type(message) in (ignored or {}).get(to, ()):
                await asyncio.sleep(budget_s)
                raise UnansweredError
            return await ask(to, message, budget_s)

        self.client.driver.ask = counted_ask

    async def poll(self):
        self.requests.clear()
        began = self.world.loop.time()
        self.snapshot = await self.poller.poll()
        self.took_s = self.world.loop.time() - began
        return list(texts(self.snapshot.problems))

    async def problems(self):
        """Return the problems of `corfu status`, checking that all other views have them too."""
        printed = status.as_json(*await status.report_of(self.client, self.cluster, 2))
        found = printed["problems"]
        for _ in range(2):
            await self.poll()
            assert snapshot_json([self.snapshot])["problems"] == found
            assert f"corfu_problems {len(found)}" in exposition(self.snapshot).splitlines()
            for each in (e for e in printed["findings"] if e["severity"] != "note"):
                labels = ",".join(f'{key}="{each[key]}"' for key in ("code", "severity", "subject"))
                assert f"corfu_problem{{{labels}}} " in exposition(self.snapshot)
            console = Console(width=1000)
            with console.capture() as captured:
                console.print(top.screen([self.snapshot], top.View({"problems"})))
            assert all(each in captured.get() for each in found)
            label = "outage" if self.snapshot.outages else "degraded"
            assert (f": {label}" in captured.get()) == bool(found)
        return found


@cluster_test(**CHAIN)
async def test_healthy_cluster_has_no_problem_and_a_later_poll_sends_no_probes(world):
    await asyncio.sleep(4)
    poller = Poller(world)
    assert await poller.problems() == []
    assert not {GetDirectory, GetFeatures, GetServer, Inspect} & poller.requests.keys()
    assert poller.took_s < 0.1


@scenario_test(gateways=2, network=RELIABLE_NETWORK)
async def test_gateway_that_is_cut_off_from_the_units_is_a_problem_in_every_view(scenario):
    units = [unit.address for unit in scenario.units]
    scenario.network.partition([scenario.gateways[0].address], units)
    await asyncio.sleep(20)
    (problem,) = await Poller(scenario).problems()
    assert "cannot reach the storage units" in problem


@scenario_test(gateways=1, network=RELIABLE_NETWORK)
async def test_gateway_that_is_dead_or_takes_no_connection_is_a_problem_in_every_view(scenario):
    async def refuse(_address):
        return "Connection refused"

    poller, (gateway,) = Poller(scenario), scenario.gateways
    gateway.kill()
    await asyncio.sleep(20)
    (problem,) = await poller.problems()
    assert "corfu service remove kafka gateway1:9092" in problem
    gateway.start()
    await asyncio.sleep(10)
    assert await poller.problems() == []
    poller.client.connect = refuse
    await asyncio.sleep(10)
    (problem,) = await poller.problems()
    assert "takes no connection" in problem


@cluster_test(**CHAIN)
async def test_blocked_path_is_a_problem_in_every_view_and_does_not_delay_each_poll(world):
    await asyncio.sleep(4)
    poller = Poller(world, blocked=world.units[:1])
    (problem,) = await poller.problems()
    assert "answers the replicas, but not this machine" in problem
    assert poller.took_s < 0.5


@cluster_test(**CHAIN)
async def test_poller_notices_a_blocked_path_although_the_layout_stays(world):
    await asyncio.sleep(4)
    poller = Poller(world)
    assert await poller.poll() == []
    world.network.block([poller.client.driver.address], [world.units[0].address])
    await asyncio.sleep(10)
    (problem,) = await poller.poll()
    assert "answers the replicas, but not this machine" in problem


@cluster_test(**CHAIN)
async def test_poller_waits_only_once_for_units_that_do_not_answer_the_leader(world):
    await asyncio.sleep(4)
    world.network.path_faults.append(PathFault([u.address for u in world.units], world.sequencers))
    await asyncio.sleep(10)
    poller = Poller(world)
    await poller.poll()
    assert poller.took_s > 2
    assert any("does not answer the leader" in each for each in await poller.poll())
    assert poller.took_s < 0.5


@cluster_test(**CHAIN)
async def test_stopped_unit_is_reported_as_stopped_and_not_as_old(world):
    await asyncio.sleep(4)
    world.units[1].kill()
    (problem,) = await Poller(world).poll()
    assert "has just stopped answering" in problem


@cluster_test(**CHAIN)
async def test_replica_is_a_problem_if_it_is_more_than_one_release_behind(world):
    await asyncio.sleep(4)
    world.follower.process._driver._version = "0.6.0"
    # That release is supported, but not after the cluster's upgrade.
    (problem,) = await Poller(world).problems()
    assert problem.endswith("runs version 0.6.0, and cannot follow the leader: upgrade it")
    world.follower.process._driver._version = "0.1.1.dev20261231142953"
    (problem,) = await Poller(world).problems()
    assert problem.startswith(f"replica {world.follower.name[-1]} (version ")
    assert "runs a release before 0.6" in problem


@cluster_test(**CHAIN)
async def test_servers_whose_counters_have_no_version_are_too_old(world):
    def remove_version(driver):
        counts = driver._counts
        driver._counts = lambda: tuple(e for e in counts() if not e.name.startswith("version_"))

    await asyncio.sleep(4)
    for host in (world.follower, world.units[0]):
        remove_version(host.process._driver)
    poller = Poller(world)
    assert [
        each.partition(" runs a release before 0.6")[0] for each in await poller.problems()
    ] == [
        f"replica {world.follower.name[-1]} (version unknown)",
        "unit 1 (version unknown)",
    ]


@scenario_test(gateways=1, network=RELIABLE_NETWORK)
async def test_leader_that_does_not_return_a_part_of_the_status_is_a_problem(scenario):
    await asyncio.sleep(4)
    for request in (GetCells, GetTail):
        poller = Poller(scenario, ignored=dict.fromkeys(scenario.sequencers, (request,)))
        await poller.poll()
        assert [each.code.label for each in poller.snapshot.problems] == ["status_incomplete"]


@cluster_test(**CHAIN)
async def test_copies_do_not_include_a_dead_unit_that_is_still_in_its_chain(world):
    await (await world.log()).append(b"record")
    poller = Poller(world)
    for copies, victim in zip((2, 1, 0), (*world.units, None), strict=True):
        await asyncio.sleep(4)
        await poller.poll()
        assert snapshot_json([poller.snapshot])["copies"] == {"least": copies, "most": copies}
        if victim is not None:
            victim.kill()
    assert all(poller.snapshot.best.layout.open_segment.chains)


@cluster_test(**CHAIN)
async def test_findings_of_a_leader_of_release_0_6_are_read_from_its_counters(world):
    await asyncio.sleep(4)
    core, follower = world.leader.process.core, world.follower.name[-1]
    counters = {
        name: value
        for name, value in core.counts(world.leader.clock).items()
        if name != "has_findings"
    }
    core.counts = lambda _: counters
    poller = Poller(world, ignored={world.leader.address: (GetFindings,)})
    assert await poller.problems() == []
    counters |= {"vacancy_9": 1, "released_unit_7": 1, f"replica_lag_ms_{follower}": 9000}
    counters |= {"slow_commit_us_1": 90_000, "broken_link_unit_1_unit_2": 1}
    await poller.poll()
    assert {(each.code.label, each.subject) for each in poller.snapshot.problems} == {
        ("replica_vacant", "replica 9"),
        ("unit_not_ready", "unit 7"),
        ("replica_lagging", f"replica {follower}"),
        ("disk_degraded", "unit 1"),
        ("link_broken", "cluster"),
    }


@cluster_test(**CHAIN)
async def test_problem_of_a_mirror_is_in_every_view(world, monkeypatch):
    log, core = await world.log(), world.leader.process.core
    counts = core.counts
    core.counts = lambda now: counts(now) | {"has_mirrors": 1}
    monkeypatch.setattr(ClusterPoller, "log", AsyncMock(return_value=log))
    await asyncio.sleep(4)
    assert await Poller(world).problems() == []
    monkeypatch.setattr(MirrorMonitor, "poll", AsyncMock(side_effect=UnavailableError("no reply")))
    assert await Poller(world).problems() == ["the mirrors could not be read: no reply"]
