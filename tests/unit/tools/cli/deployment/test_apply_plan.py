"""The placement of copies in the plans of `corfu deploy apply`."""

import random

import pytest
from msgspec.structs import replace

from corfu.cluster.placement import UnitLocation, overlap_of
from corfu.tools.cli.deployment.apply_assignment import MachineAssigner
from corfu.tools.cli.deployment.apply_inventory import Inventory
from corfu.tools.cli.deployment.apply_plan import plan_steps
from corfu.tools.cli.deployment.apply_status import (
    ClusterStatus,
    Member,
    RetiredChain,
    Segment,
    Wanted,
)
from corfu.tools.cli.deployment.deploy_plan import ClusterPlan, Machine, place
from corfu.tools.cli.deployment.deploy_toml import PlanError


def described(units, chains, copies=3, zones=None):
    """Return a cluster whose machine `mN` has `units[N]` units."""
    machines = {
        f"m{n}": Machine(replica=n == 0, units=count, zone=zones and f"z{n % zones}")
        for n, count in enumerate(units)
    }
    return ClusterPlan(machines, chains, copies)


def running(plan):
    placement = place(plan)
    replicas, units = (
        tuple(Member(id_, str(at), zone=placement.zones.get(at.host)) for id_, at in each.items())
        for each in (placement.replicas, placement.units)
    )
    wanted = Wanted(plan.chains, plan.copies, plan.chain_units_min)
    chains = placement.chains
    return ClusterStatus(
        "", 1, "always", replicas, units, (Segment(chains),), wanted, chains, has_archive=False
    )


def planned(status, plan):
    """Return the steps, and the location of each unit."""
    servers = MachineAssigner(plan, "/data", "/etc").assign(Inventory("", ()), status).servers
    locations = {e.id: UnitLocation(e.host, e.zone) for e in servers if e.role == "storage"}
    return plan_steps(plan, servers, status, ()), locations


def commands(status, plan):
    return [" ".join(each.command) for each in planned(status, plan)[0] if each.command]


def test_new_chain_takes_a_unit_of_an_old_one_if_its_spares_share_a_machine():
    assert commands(running(described([1, 1, 1], 1)), described([1, 1, 1, 2, 1], 2)) == [
        "unit replace 3 5",
        "unit drain 3 --undo",
        "chain add 3 4 6",
    ]


def test_units_are_replaced_within_their_zones():
    status = running(described([1, 1, 1], 1, zones=3))
    assert sorted(commands(status, described([0, 0, 0, 0, 1, 1, 1], 1, zones=3))) == [
        "unit replace 1 6",
        "unit replace 2 4",
        "unit replace 3 5",
    ]


def test_chain_with_the_fewest_remaining_units_is_retired():
    status = running(described([1] * 6, 2))
    assert commands(status, described([0, 0, 0, 1, 1, 1], 1)) == ["chain retire 1 2 3 --move"]


def test_chain_that_an_operator_has_retired_is_moved_only_if_its_units_leave():
    status = replace(
        running(described([1] * 6, 2)),
        chains=((4, 5, 6),),
        retired_chains=(RetiredChain((1, 2, 3), "retired"),),
    )
    assert commands(status, described([1] * 6, 1)) == []
    assert commands(status, described([0, 0, 0, 1, 1, 1], 1)) == ["chain retire 1 2 3 --move"]


def test_copies_are_lowered_if_no_spare_can_replace_a_failed_unit():
    status = running(described([1, 1, 1], 1))
    status = replace(status, units=status.units[:2], chains=((1, 2),), segments=())
    assert commands(status, described([1, 1], 1, 2)) == ["chain copies 2 --min-copies 2"]


def test_unit_that_has_just_left_its_chain_is_drained_before_it_stops():
    status, plan = running(described([1, 1], 1, 1)), described([1], 1, 1)
    servers = MachineAssigner(plan, "/data", "/etc").assign(Inventory("", ()), status).servers
    status = replace(status, units=status.units[:1], released=frozenset({2}))
    actions = [each.action for each in plan_steps(plan, servers, status, ())]
    assert actions[1:] == ["wait", "command", "stop"]


def drawn(rng, zones):
    """Return a cluster for which `corfu deploy init` finds a placement without overlap."""
    while True:
        units = [rng.randint(0, 3) for _ in range(rng.randint(1, 8))]
        plan = described(units, rng.randint(1, 4), rng.randint(1, 3), zones)
        try:
            status = running(plan)
        except PlanError:
            continue
        locations = {e.id: UnitLocation(e.address.split(":")[0], e.zone) for e in status.units}
        if not any(overlap_of(status.chains, locations)):
            return plan


@pytest.mark.more
def test_no_step_of_a_random_change_puts_two_copies_into_one_machine_or_zone():
    for seed in range(150):
        rng = random.Random(seed)
        zones = rng.choice([None, 3, 4])
        status, plan = running(drawn(rng, zones)), drawn(rng, zones)
        steps, locations = planned(status, plan)
        for step in steps:
            assert not any(overlap_of(step.predicted.chains, locations)), (seed, str(step))
        end = steps[-1].predicted
        assert list(map(len, end.chains)) == [plan.copies] * plan.chains, seed
        assert len(end.units) - len(end.drained) == len(place(plan).units), seed
