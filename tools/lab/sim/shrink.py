"""Shrinks a failing run to the smallest one that fails in the same way.

This is delta debugging (ddmin in Zeller and Hildebrandt, "Simplifying and Isolating Failure-
Inducing Input", 2002): first over the faults, then over one option at a time, and then over the
lowered limits, until nothing more can be removed.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TypeVar

from corfu.client.settings import ClientSettings
from corfu.sequencer.settings import SequencerSettings
from corfu.storage_units.settings import UnitSettings
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency

from .options import RELIABLE_NETWORK, TOPIC_KINDS, Options
from .seed import SeedReport, simulate

T = TypeVar("T")

Run = Callable[[int, Options], SeedReport]


@dataclass(frozen=True, slots=True)
class ShrinkResult:
    """The smallest options found that still fail in the same way, and the report of their run."""

    options: Options
    report: SeedReport
    runs: int


def shrink(
    seed: int,
    options: Options,
    *,
    runs_max: int = 300,
    run: Run = simulate,
    progress: Callable[[int, int], None] = lambda runs, faults: None,
) -> ShrinkResult | None:
    """Return the smallest run that fails in the same way, or None if the seed does not fail.

    Args:
        seed: The failing seed.
        options: The options with which it fails.
        runs_max: Number of runs after which the smallest result so far is returned.
        run: Function that runs a seed with given options.
        progress: Called after each run with the number of runs and of remaining faults.
    """
    shrinker = _Shrinker(seed, options, runs_max, run, progress)
    return shrinker.shrunk()


class _Shrinker:
    def __init__(
        self,
        seed: int,
        options: Options,
        runs_max: int,
        run: Run,
        progress: Callable[[int, int], None],
    ) -> None:
        self._seed = seed
        self._best = options
        self._report: SeedReport | None = None
        self._runs = 0
        self._runs_max = runs_max
        self._run = run
        self._progress = progress

    def shrunk(self) -> ShrinkResult | None:
        if not self._try(self._best):
            return None
        while True:
            before = self._best
            self._remove(
                self._faults, lambda kept: replace(self._best, only_faults=frozenset(kept))
            )
            for simpler in _simplifications(self._best):
                if self._out_of_runs():
                    break
                changed = simpler(self._best)
                if changed != self._best:
                    self._try(changed)
            self._remove(
                lambda: self._best.limits, lambda kept: replace(self._best, limits=tuple(kept))
            )
            if self._best == before or self._out_of_runs():
                break
        assert self._report is not None
        return ShrinkResult(self._best, self._report, self._runs)

    def _remove(
        self, remaining: Callable[[], Sequence[T]], keeping: Callable[[list[T]], Options]
    ) -> None:
        """Remove as many items as possible: by halves, then quarters, down to single items."""
        parts = 2
        while (items := remaining()) and not self._out_of_runs():
            size = max(1, len(items) // parts)
            for first in range(0, len(items), size):
                if self._try(keeping([*items[:first], *items[first + size :]])):
                    parts = max(2, parts - 1)
                    break
                if self._out_of_runs():
                    return
            else:
                if size == 1:
                    return
                parts = min(len(items), parts * 2)

    def _faults(self) -> list[int]:
        assert self._report is not None
        return [fault.number for fault in self._report.injected]

    def _try(self, options: Options) -> bool:
        """Run with `options`, and keep them if the run fails in the same way as the original."""
        self._runs += 1
        report = self._run(self._seed, options)
        same = report.problem is not None and (
            self._report is None or _signature(report) == _signature(self._report)
        )
        if same:
            self._best, self._report = options, report
        self._progress(self._runs, 0 if self._report is None else len(self._report.injected))
        return same

    def _out_of_runs(self) -> bool:
        return self._runs >= self._runs_max


def _signature(report: SeedReport) -> str:
    """Return a failure's signature: the first words of its message, with numbers masked."""
    assert report.problem is not None
    words = re.sub(r"[0-9.]+", "#", report.problem).split()
    return " ".join(words[:6])


def _simplifications(options: Options) -> Iterator[Callable[[Options], Options]]:
    """Yield functions that simplify options, the most effective first."""
    simple_values: dict[str, tuple[object, ...]] = {
        "limits": ((),),
        "lasting_kinds": ((),),
        "partial_kinds": ((),),
        "first_offset": (0,),
        "full_chains": (False,),
        "goals": ((),),
        "replica_counts": ((),),
        "copies_changes": (0, 1),
        "keys": ("off",),
        "key_steps": ((),),
        "members": (0, 1, 2),
        "groups": (1,),
        "mirror": ("off",),
        "transactors": (0,),
        "conditional_writers": (0, 1),
        "unnamed_tokens": (False,),
        "starvation_check": (False,),
        "stream_changes": (False,),
        "queue_mirror": (False,),
        "queue_workers": (0, 1),
        "gateways": (0, 1, 2),
        "pulsar_gateways": (0, 1, 2),
        "archivers": (0, 1, 2),
        "archive_table": (False,),
        "archive_groups": (False,),
        "backup_gap_s": (0.0,),
        "idle_archive": (False,),
        "archiver_changes": (0, 1),
        "archive_late": (False,),
        "streams": (False,),
        "minority_stops": (False,),
        "visits": (False,),
        "cancel_share": (0.0,),
        "call_cancel_share": (0.0,),
        "transact_cancel_share": (0.0,),
        "row_expiry_s": (0,),
        "cancelled_writes": (False,),
        "burst_calls": (0,),
        "network": (RELIABLE_NETWORK,),
        "clients": (1,),
        "appenders": (1,),
        "chains": (1,),
        "spares": (0, 1),
        "replicas": (1, 3),
        "units_per_chain": (1, 2),
        "trim_clients": (0.0,),
        "large_share": (0.0,),
        "latency": (DiskLatency(),),
        "client": (ClientSettings(),),
        "unit": (UnitSettings(),),
        "sequencer": (SequencerSettings(),),
        "parallel_persist": (False,),
        "partial_s": (0.0,),
        "seconds": (options.seconds / 2, options.seconds * 0.8),
    }
    for name, values in simple_values.items():
        for value in values:
            yield lambda best, name=name, value=value: _set(best, name, value)  # type: ignore[misc]


def _set(options: Options, name: str, value: object) -> Options:
    old = getattr(options, name)
    if isinstance(old, int | float) and isinstance(value, int | float) and value >= old:
        return options
    if (name, value) == ("pulsar_gateways", 0):
        kinds = tuple(kind for kind in options.gateway_kinds if kind not in TOPIC_KINDS)
        options = replace(options, gateway_kinds=kinds)
    return replace(options, **{name: value})  # type: ignore[arg-type]
