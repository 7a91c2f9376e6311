"""Feeds mutated datagrams to every target, in parallel parts. Nothing may crash."""

from __future__ import annotations

import gc
from pathlib import Path

import pytest

from tests.size import more_unless, sized

from .run import SHARES, run, warm_up

pytestmark = pytest.mark.sized

TOTAL = sized(20_000, 50_000, 5_000_000)
_PARTS = {
    "link": sized(1, 1, 12),
    "seal": sized(1, 1, 4),
    "unit": sized(1, 1, 2),
    "replica": sized(1, 1, 3),
    "client": sized(0, 0, 1),
}
"""Items of each target: to build a corpus and to warm up costs each as much as 25,000 datagrams."""


def parts() -> list[tuple[str, int, int]]:
    """Return (target, seed, datagrams) of all items; together they are at least `TOTAL`."""
    return [
        (name, 1000 + number, -(-round(TOTAL * SHARES[name]) // _PARTS[name]))
        for name in _PARTS
        for number in range(_PARTS[name])
    ]


def test_parts_cover_all_datagrams_and_targets() -> None:
    assert sum(count for _, _, count in parts()) >= sized(0.99, 0.99, 1) * TOTAL
    assert set(_PARTS) == set(SHARES)


@pytest.mark.rule("any-bytes", "closed-until-too-high")
@pytest.mark.parametrize(
    ("target", "seed", "datagrams"), more_unless(lambda target, *_: target == "link", parts())
)
def test_mutated_datagrams_when_received_break_no_rule(
    target: str, seed: int, datagrams: int
) -> None:
    """A crash tells how to repeat it. The floors say that the run went deep enough to count."""
    warm_up(target, seed)
    before = resident_bytes()
    outcome = run(target, seed, datagrams)
    grown = resident_bytes() - before
    assert outcome.stages.datagrams == datagrams
    assert outcome.stages.shortfalls(dispatched=_DISPATCHED_MIN[target]) == []
    assert grown <= _GROWTH_BYTES_MAX[target], f"{grown} bytes more are resident"


_DISPATCHED_MIN = {"link": 0.0, "seal": 0.0, "unit": 0.3, "replica": 0.3, "client": 0.05}

_GROWTH_BYTES_MAX = {
    "link": 20 << 20,
    "seal": 10 << 20,
    "unit": 10 << 20,
    "replica": 10 << 20,
    "client": 20 << 20,
}


def resident_bytes() -> int:
    gc.collect()
    return int(Path("/proc/self/statm").read_text().split()[1]) * 4096
