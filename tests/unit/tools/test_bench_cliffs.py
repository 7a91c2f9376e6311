"""Which costs `corfu bench calls` reports as cliffs."""

import pytest
from msgspec.structs import replace

from corfu.tools.lab.bench.cliffs import Cost, Variant, find_cliffs

BASE = Variant("async", 1000, "young", "native")
MILLION = {"records": 1_000_000}


def cost(ms, work="Table.get", **changes):
    return Cost(work, replace(BASE, **changes), ms)


def found(*costs):
    return [(c.cost.work, c.dimension, c.cost.ms, c.base.ms) for c in find_cliffs(costs)]


@pytest.mark.parametrize(
    ("small", "large", "is_cliff"),
    [(10, 30, True), (20, 59, False), (1, 20, False), (1, 21, True), (0, 20, True), (90, 9, False)],
)
def test_cost_that_triples_with_the_records_is_a_cliff(small, large, is_cliff):
    expected = [("Table.get", "records", large, small)] * is_cliff
    assert found(cost(small), cost(large, **MILLION)) == expected


@pytest.mark.parametrize(
    "change", [{"interface": "command"}, {"age": "evicted"}, {"writer": "kafka"}]
)
def test_cost_of_ten_times_that_elsewhere_is_a_cliff_in_either_direction(change):
    (dimension,) = change
    assert found(cost(5), cost(50, **change)) == [("Table.get", dimension, 50, 5)]
    assert found(cost(50), cost(5, **change)) == [("Table.get", dimension, 50, 5)]
    assert found(cost(5), cost(49, **change)) == []
    assert found(cost(0.1), cost(19, **change)) == []


def test_costs_are_compared_only_within_a_workload_and_along_one_dimension():
    assert found(cost(1), cost(900, "Table.items", **MILLION)) == []
    assert found(cost(1), cost(900, age="evicted", **MILLION)) == []


def test_failed_workload_is_no_base():
    assert found(Cost("Table.get", BASE, error="no result"), cost(900, **MILLION)) == []


def test_each_workload_and_dimension_has_only_its_largest_cliff_and_the_largest_come_first():
    costs = [cost(1), cost(300, **MILLION), cost(40, age="evicted")]
    costs += [cost(900, age="evicted", **MILLION), cost(2, "scan"), cost(500, "scan", **MILLION)]
    assert found(*costs) == [
        ("Table.get", "records", 900, 40),
        ("scan", "records", 500, 2),
        ("Table.get", "age", 40, 1),
    ]
