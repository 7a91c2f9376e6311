"""Broken links and lossy machines: appends continue during the fault, and the cluster recovers."""

import asyncio
import itertools
from dataclasses import replace

import pytest
from msgspec import structs

from corfu.admin.admin_client import AdminClient
from corfu.messages import NO_FAULTS, MeasureLinks, Ping
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.machine.network import PathFault
from corfu.types import Address
from tests.health import texts
from tests.sim.cluster import ClusterScenario
from tests.sim.harness import as_test
from tests.size import sized

pytestmark = pytest.mark.more

STEADY_S = sized(15, 15, 180)
DIRECTIONS = {"both": {}, "out": {"inbound": False}, "in": {"outbound": False}}
SHAPES = {
    "plain": {},
    "spare": {"spares": 1, "machines": 4},
    "local spares": {"spares": 3},
    "two chains": {"chains": 2},
    "own addresses": {"shared_hosts": False},
}
WRITES = ("direct", "fan-out", "relayed", "idle")


class Site(ClusterScenario):
    """Machines with one replica each, over which the units are spread, and a serial writer."""

    def __init__(self, machines=3, writes="direct", **options):
        self.machines = machines
        self.writes = writes
        defaults = {
            "units_per_chain": 3,
            "shared_hosts": True,
            "latency": DiskLatency(stall_probability=0),
            "snapshot_slots": 1000,
            "change_gap_s": SequencerSettings().change_gap_s,
            "spread_share": float(writes in ("fan-out", "relayed")),
            "sequencer": SequencerSettings(),
        }
        super().__init__(**defaults | options)
        self.loop.events_max = 50_000_000

    def _machine_of(self, unit):
        """Each further chain begins on the next machine."""
        return sum(divmod(unit - 1, self.machines)) % self.machines + 1

    def _unit_host(self, number):
        host = super()._unit_host(number)
        if not self.options.shared_hosts:
            return host
        del self.host_at[host.address]
        return replace(host, address=Address(f"10.0.1.{self._machine_of(number)}", 9800 + number))

    def _build_replica(self, *arguments):
        process = super()._build_replica(*arguments)
        process._settings = structs.replace(process._settings, carries=self.writes == "relayed")
        return process

    def machine(self, number):
        units = (host for n, host in enumerate(self.units, 1) if self._machine_of(n) == number)
        return [*self.replicas[number - 1 : number], *units]

    @property
    def core(self):
        return self.leader.process.core

    @property
    def chains(self):
        return self.core.state.active.open_segment.chains

    @property
    def faults_found(self):
        return self.core.network_handler.faults(self.loop.now)

    def is_whole(self):
        segments = self.core.state.active.segments
        return all(len(chain) == 3 for segment in segments for chain in segment.chains)

    async def begin(self, leader=1):
        self.writer = await self.log()
        await self.transfer(leader)
        await self.append_for(1)
        # A unit without closed entries returns like a new spare, after `change_gap_s`.
        await self.append_for(5, lambda: self.core.state.closed_until)
        await asyncio.sleep(self.rng.uniform(5, 6) if self.writes == "idle" else 0)

    async def transfer(self, to):
        process = self.leader.process
        self.leader.group.run(process._driver.run, process.core.hand_over(self.loop.now, to))
        await asyncio.sleep(0.5)
        assert self.core.identity.replica == to

    def add_fault(self, one, other=None, direction="both", loss=1.0):
        peers = other and self.machine_addresses(other)
        fault = PathFault(self.machine_addresses(one), peers, loss, **DIRECTIONS[direction])
        self.network.path_faults.append(fault)

    async def append_for(self, seconds, until=None):
        """Append serially, and return the total time of the appends that took over 50 ms."""
        end = self.within(seconds)
        paused_s = 0.0
        while self.loop.now < end and not (until and until()):
            began = self.loop.now
            await self.writer.append(b"x", timeout=20)
            if (took_s := self.loop.now - began) > 0.05:
                paused_s += took_s
            await asyncio.sleep(0.2)
        assert until is None or until()
        return paused_s

    async def assert_steady(self):
        before = self.core.ballot, self.core.state.active.epoch
        assert await self.append_for(STEADY_S) == 0
        assert (self.core.ballot, self.core.state.active.epoch) == before

    async def problems(self):
        client = AdminClient(self.open_driver(None))
        return "\n".join(
            texts((await client.health(",".join(map(str, self.sequencers)), 1)).problems)
        )


def site_test(**options):
    return as_test(lambda body: Site(**options).play(body))


def matrix(*axes, in_ci):
    """Return all combinations. Those that are not listed in `in_ci` are long tests."""
    cases = list(itertools.product(*axes))
    assert set(in_ci) <= set(cases)
    return [pytest.param(*case, marks=() if case in in_ci else pytest.mark.long) for case in cases]


@pytest.mark.rule("best-connected-leads")
@pytest.mark.rule("links-before-joining")
@pytest.mark.parametrize(
    ("shape", "writes", "pair", "direction", "leader"),
    matrix(
        SHAPES, WRITES, ("12", "13", "23"), DIRECTIONS, (1, 2, 3),
        in_ci=[
            ("plain", "direct", "23", "both", 3),
            ("plain", "idle", "12", "in", 1),
            ("local spares", "relayed", "23", "out", 1),
        ],
    ),
)  # fmt: skip
def test_broken_link_pauses_appends_once(shape, writes, pair, direction, leader):
    async def steps(site):
        await site.begin(leader)
        site.add_fault(*map(int, pair), direction)
        assert await site.append_for(15) < 3
        await site.assert_steady()
        assert site.faults_found.broken
        assert not site.faults_found.lossy
        problems = await site.problems()
        assert all(f".{end}:" in problems.partition("is broken")[0] for end in pair), problems
        assert "start" not in problems
        assert "spares join" not in problems
        site.network.heal()
        await site.append_for(10, lambda: site.is_whole() and site.faults_found == NO_FAULTS)

    Site(writes=writes, seed=int(pair) + leader, **SHAPES[shape]).play(steps)


@pytest.mark.rule("lossy-among-peers")
@pytest.mark.parametrize(
    ("shape", "lossy", "direction", "leader"),
    matrix(
        SHAPES, (1, 2, 3), DIRECTIONS, (1, 2, 3),
        in_ci=[("plain", 1, "in", 1)],
    ),
)  # fmt: skip
def test_lossy_machine_is_avoided_until_it_recovers(shape, lossy, direction, leader):
    async def steps(site):
        await site.begin(leader)
        site.add_fault(lossy, direction=direction, loss=0.2)
        await site.append_for(25)
        used = [site.leader, *(site.units[id_ - 1] for chain in site.chains for id_ in chain)]
        assert {host.address for host in used}.isdisjoint(site.machine_addresses(lossy))
        await site.assert_steady()
        assert len(site.faults_found.lossy) == len(site.machine(lossy))
        problems = await site.problems()
        assert f"unit {lossy} at {site.units[lossy - 1].address} is degraded" in problems
        assert "maintenance" not in problems
        site.network.heal()
        await site.append_for(12, lambda: site.is_whole() and site.faults_found == NO_FAULTS)
        assert lossy in site.chains[0]

    Site(seed=3 * lossy + leader, **SHAPES[shape]).play(steps)


@pytest.mark.rule("links-before-joining")
@site_test(replicas=5, machines=5, change_gap_s=0.5)
async def test_next_leader_does_not_readmit_a_unit_behind_a_broken_link(site):
    await site.begin(4)
    site.add_fault(2, 3)
    await site.append_for(10, lambda: site.core.state.registered)
    await site.append_for(1)
    await site.transfer(5)
    assert site.chains == ((1, 2),)
    assert await site.append_for(3) == 0


@site_test(replicas=1)
async def test_unit_that_the_only_replica_cannot_reach_is_reported_as_running(site):
    await site.begin()
    site.add_fault(1, 3)
    assert await site.append_for(25) < 3
    problems = await site.problems()
    assert "unit 3 is broken" in problems
    assert "start" not in problems


@pytest.mark.rule("best-connected-leads")
@site_test()
async def test_leader_drops_an_unreachable_unit_if_no_replica_reaches_all(site):
    await site.begin()
    for replica, unit in zip(site.replicas, [*site.units[1:], site.units[0]], strict=True):
        site.network.partition([replica.address], [unit.address])
    ballot = site.core.ballot
    await site.append_for(8, lambda: site.chains == ((1, 3),))
    assert site.core.ballot == ballot


@site_test()
async def test_machine_that_was_away_has_no_network_fault(site):
    await site.begin()
    ballot = site.core.ballot
    site.add_fault(3)
    await site.append_for(10)
    site.network.heal()
    await site.append_for(5, lambda: 3 in site.chains[0])
    assert [line for line in site.leader.log if "ALARM" in line] == []
    assert site.core.ballot == ballot


@pytest.mark.rule("lossy-among-peers")
@site_test(units_per_chain=2)
async def test_lossy_unit_that_its_chain_needs_is_only_reported(site):
    await site.begin()
    epoch = site.core.state.active.epoch
    site.add_fault(2, loss=0.2)
    await site.append_for(30, lambda: site.faults_found.lossy)
    await site.append_for(2)
    assert site.core.state.active.epoch == epoch


@pytest.mark.rule("lossy-among-peers")
@site_test()
async def test_general_loss_degrades_no_server(site):
    await site.begin()
    for pair in itertools.combinations((1, 2, 3), 2):
        site.add_fault(*pair, loss=0.1)
    await site.append_for(STEADY_S)
    assert [line for line in site.events if "ALARM" in line or "without the units" in line] == []


@site_test(change_gap_s=0.5)
async def test_links_of_an_older_version_are_measured_from_their_other_end(site):
    await site.begin()
    for host in site.machine(2):
        del host.process.core._handlers[MeasureLinks]
    del site.replicas[1].process.core._handlers[Ping]
    site.add_fault(2, 3)
    assert await site.append_for(20) < 3
    assert [(str(each.first), str(each.second)) for each in site.faults_found.broken] == [
        ("unit 2", "unit 3"),
        ("unit 2", "replica 3"),
    ]


@pytest.mark.rule("links-before-joining")
@site_test()
async def test_lossy_unit_returns_if_appends_need_it(site):
    await site.begin()
    site.add_fault(2, direction="in", loss=0.2)
    await site.append_for(30, lambda: site.chains == ((1, 3),))
    await site.append_for(1)
    site.units[2].kill()
    await site.append_for(5, lambda: site.chains == ((1, 2),))
