"""The costs that `corfu bench calls` measures, and the cliffs among them. No I/O.

Every workload returns the same amount of data in every variant. Its cost should therefore depend
neither on the size of the log, nor much on how the records are written, stored and requested.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import permutations
from typing import Literal

from msgspec import Struct, structs

Interface = Literal["async", "blocking", "embedded", "command"]
Age = Literal["young", "evicted"]
Writer = Literal["native", "kafka"]

GROWTH_MIN = 3.0
"""A cost grows with the log if it is this many times that with fewer records."""

RATIO_MIN = 10.0
"""A cost is a cliff if it is this many times that with another interface, age or writer."""

DIFFERENCE_MS_MIN = 20.0
"""Smaller differences are no cliffs. Connecting, or waiting for a CPU, can cause them."""


class Variant(Struct, frozen=True):
    """The conditions under which a workload runs. The field names are JSON keys."""

    interface: Interface
    records: int
    age: Age
    writer: Writer

    def __str__(self) -> str:
        return f"{self.interface}, {self.records:,} records, {self.age}, {self.writer}"


class Cost(Struct, frozen=True):
    """A workload's fastest sample in one variant, or the error that it has raised."""

    work: str
    variant: Variant
    ms: float = 0.0
    client_cpu_ms: float = 0.0
    error: str | None = None


class Cliff(Struct, frozen=True):
    """A cost that far exceeds `base`, whose variant differs only in the field `dimension`."""

    dimension: str
    cost: Cost
    base: Cost

    @property
    def difference_ms(self) -> float:
        """The time by which the cost exceeds its base."""
        return self.cost.ms - self.base.ms


def find_cliffs(costs: Iterable[Cost]) -> list[Cliff]:
    """Return the largest cliff of each workload in each dimension, the largest first."""
    by_work: dict[str, list[Cost]] = {}
    for cost in costs:
        if cost.error is None:
            by_work.setdefault(cost.work, []).append(cost)
    pairs = (pair for own in by_work.values() for pair in permutations(own, 2))
    cliffs = [cliff for pair in pairs if (cliff := _compare(*pair)) is not None]
    largest: dict[tuple[str, str], Cliff] = {}
    for cliff in sorted(cliffs, key=lambda each: -each.difference_ms):
        largest.setdefault((cliff.cost.work, cliff.dimension), cliff)
    return list(largest.values())


def _compare(cost: Cost, base: Cost) -> Cliff | None:
    own, other = structs.asdict(cost.variant), structs.asdict(base.variant)
    dimensions = [name for name in own if own[name] != other[name]]
    assert dimensions, f"{cost.work} has two costs for {cost.variant}"
    if len(dimensions) > 1 or cost.variant.records < base.variant.records:
        return None
    cliff = Cliff(dimensions[0], cost, base)
    ratio_min = GROWTH_MIN if cliff.dimension == "records" else RATIO_MIN
    is_cliff = cost.ms >= ratio_min * base.ms and cliff.difference_ms >= DIFFERENCE_MS_MIN
    return cliff if is_cliff else None
