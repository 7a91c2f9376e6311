"""The planner's choice of units, compared with a search of all choices in small clusters."""

import random
from itertools import combinations, product

import pytest
from msgspec.structs import replace

from corfu.cluster.goals import GoalKind
from corfu.cluster.placement import Placement, UnitLocation, after_move, improving_moves, overlap_of
from corfu.sequencer.units.named_spares import placement_warning
from corfu.sequencer.units.planner import plan
from tests.size import sized
from tests.unit.sequencer.state.states import LEADER, goal, stated
from tests.unit.sequencer.units.planning import begun, survey, with_copies_goal

pytestmark = [pytest.mark.sized, pytest.mark.rule("best-spares")]

SEEDS = range(sized(100, 400, 4000))


def cluster(rng, count, width, spare_count):
    """Return chains, spares, and a survey with random locations."""
    chains = tuple(tuple(range(1 + n * width, 1 + (n + 1) * width)) for n in range(count))
    ids = range(1, count * width + spare_count + 1)
    zones, machines = rng.choice((0, 0, 2, 3)), rng.randint(2, 5)
    drawn = {id_: rng.randrange(machines) for id_ in ids}
    places = {
        u: UnitLocation(f"m{m}", f"z{m % zones}" if zones else None) for u, m in drawn.items()
    }
    spares = tuple(ids[count * width :])
    return (
        chains,
        spares,
        replace(survey(spares=spares), locations=places, answering=frozenset(ids)),
    )


def completions(chains, spares, width):
    if not chains:
        yield ()
        return
    for added in combinations(spares, width - len(chains[0])):
        for rest in completions(chains[1:], [u for u in spares if u not in added], width):
            yield ((*chains[0], *added), *rest)


def assert_best(chosen, choices, found, seed):
    best = min(choices, key=lambda each: overlap_of(each, found.locations))
    assert sorted(map(len, chosen)) == sorted(map(len, best)), seed
    assert overlap_of(chosen, found.locations) == overlap_of(best, found.locations), seed


@pytest.mark.parametrize("cause", ["failure", "drain", "more copies", "new chain"])
def test_spares_of_several_chains_have_the_lowest_overlap(cause):
    for seed in SEEDS:
        rng = random.Random(seed)
        width = rng.randint(2, 3)
        chains, spares, found = cluster(rng, rng.randint(2, 3), width, rng.randint(4, 5))
        state, kept = begun(chains, *spares), [chain[1:] for chain in chains]
        if cause == "failure":
            heads = frozenset(chain[0] for chain in chains)
            found = replace(found, dead=heads, drop=heads)
        elif cause == "drain":
            for chain in chains:
                state = stated(state, chain[0], GoalKind.DRAIN_UNIT, chain[0])
        elif cause == "more copies":
            width, kept = width + 1, chains
            state = replace(state, wanted_replicas=width)
        else:
            state = replace(state, wanted_chains=len(chains) + 1)
            found = replace(found, dead=frozenset({1}), drop=frozenset({1}))
            kept = [kept[0], *chains[1:], ()]
        chosen = plan(state, found, LEADER).open_chains
        assert_best(chosen, completions(kept, spares, width), found, seed)


def test_too_few_spares_go_to_the_chains_where_they_overlap_least():
    for seed in SEEDS:
        chains, spares, found = cluster(random.Random(seed), 4, 3, 2 + seed % 2)
        heads = frozenset(chain[0] for chain in chains)
        kept = {chain[1:] for chain in chains}
        choices = (
            (*filled, *kept.difference(some))
            for some in combinations(kept, len(spares))
            for filled in completions(some, spares, 3)
        )
        proposal = plan(begun(chains, *spares), replace(found, dead=heads, drop=heads), LEADER)
        assert_best(proposal.open_chains, choices, found, seed)


def test_fewer_copies_keep_the_units_with_the_lowest_overlap():
    for seed in SEEDS:
        chains, _, found = cluster(random.Random(seed), 2, 5, 0)
        copies = 2 + seed % 3
        proposal = plan(with_copies_goal(begun(chains), copies, 2), found, LEADER)
        choices = product(*(combinations(chain, copies) for chain in chains))
        assert_best(proposal.open_chains, choices, found, seed)


@pytest.mark.parametrize(
    ("kind", "units", "better"),
    [
        (GoalKind.ADD_CHAIN, (3, 4), "5"),
        (GoalKind.ADD_CHAIN, (3, 5), None),
        (GoalKind.REPLACE_UNIT, (2, 3), "5"),
        (GoalKind.REPLACE_UNIT, (1, 3), None),
    ],
)
def test_named_spares_get_a_warning_only_if_others_are_better(kind, units, better):
    places = {id_: UnitLocation(name) for id_, name in enumerate("abaac", 1)}
    found = replace(survey(spares=(3, 4, 5)), locations=places)
    warning = placement_warning(begun(((1, 2),), 3, 4, 5), found, goal(1, kind, *units))
    assert warning is None if better is None else warning.endswith(better)


@pytest.mark.more
def test_placement_repair_ends_with_the_lowest_overlap():
    for seed in SEEDS[::3]:
        rng = random.Random(seed)
        count, width = rng.choice(((2, 2), (3, 2), (2, 3), (2, 4)))
        chains, spares, found = cluster(rng, count, width, rng.randint(0, 2))
        units = found.locations
        while moves := improving_moves(Placement(chains, spares, units)):
            chains = after_move(chains, moves[0])
            spares = tuple(sorted({*units}.difference(*chains)))
        assert_best(chains, completions([()] * count, list(units), width), found, seed)
