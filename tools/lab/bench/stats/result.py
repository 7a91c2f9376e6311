"""The result of a benchmark command, and its text and JSON output."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from rich.console import Console
from rich.table import Table

from corfu.tools.cli.common.tables import counted

from .formatting import count_text, stats_table
from .usage import RoleUsage
from .workload import WorkloadStats, stats_json

SHOWN_COUNTERS = ("retransmits", "probes", "deferred", "expired", "unusable", "kernel_drops")
"""Counters of the clients' links that indicate packet loss or overload."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchResult:
    """Result of one `corfu bench` command.

    Attributes:
        command: Name of the command.
        settings: The command's option values by name.
        target: Description of the cluster or folder that was measured.
        machine: Description of the machine.
        stats: One row per workload. Per-record costs are relative to the first row.
        usage: Resource usage of each role's processes during the measurement window.
        counters: Link counters of all clients during the window.
        ratios: Additional derived values, by name.
        interrupted: True if Ctrl-C ended the window early.
    """

    command: str
    settings: Mapping[str, object]
    target: Mapping[str, object]
    machine: Mapping[str, object]
    stats: tuple[WorkloadStats, ...]
    usage: tuple[RoleUsage, ...] = ()
    counters: Mapping[str, int] | None = None
    ratios: Mapping[str, float] | None = None
    interrupted: bool = False

    @property
    def errors(self) -> dict[str, int]:
        """Number of failures in all workloads, by error message."""
        return dict(sum((Counter(each.errors) for each in self.stats), Counter[str]()))

    def as_json(self) -> dict[str, object]:
        """Return the object that `-o json` prints."""
        return {
            "command": self.command,
            "settings": dict(self.settings),
            "target": dict(self.target),
            "machine": dict(self.machine),
            "interrupted": self.interrupted,
            "results": [stats_json(each) for each in self.stats],
            "cpu": [_usage_json(role_usage, self.stats[0]) for role_usage in self.usage],
            "cpu_all": _usage_json(total_usage(self.usage), self.stats[0]) if self.usage else None,
            "counters": None if self.counters is None else dict(self.counters),
            "ratios": dict(self.ratios or {}),
        }

    def show(self, console: Console) -> None:
        """Print the result as text and tables."""
        for section in (self.settings, self.target, self.machine):
            parts = ", ".join(f"{name} {value}" for name, value in section.items() if value != {})
            console.print(parts, soft_wrap=True, markup=False)
        if self.interrupted:
            console.print(f"interrupted after {self.stats[0].seconds:.1f} s")
        console.print(stats_table(self.stats))
        if self.usage:
            console.print(_usage_table(self.usage, self.stats[0]))
        if self.counters is not None:
            links = _counters_text(self.counters, self.stats[0])
            console.print(f"client links: {links}", soft_wrap=True)
        for name, value in (self.ratios or {}).items():
            console.print(f"{name}: {value:.2f}", markup=False)
        for text, times in self.errors.items():
            console.print(f"ERROR ({counted(times, 'time')}): {text}", markup=False, soft_wrap=True)


def total_usage(usage: Sequence[RoleUsage]) -> RoleUsage:
    """Return the resource usage summed over all roles."""
    drops = [each.drops for each in usage if each.drops is not None]
    processes, cpu_s = sum(each.processes for each in usage), sum(each.cpu_s for each in usage)
    return RoleUsage("all", processes, cpu_s, sum(drops) if drops else None)


def _usage_json(role_usage: RoleUsage, stats: WorkloadStats) -> dict[str, object]:
    return {
        "role": role_usage.role,
        "processes": role_usage.processes,
        "seconds": round(role_usage.cpu_s, 3),
        "us_per_record": _us_per_record(role_usage, stats),
        "cores": _cores(role_usage, stats),
        "kernel_drops": role_usage.drops,
    }


def _us_per_record(role_usage: RoleUsage, stats: WorkloadStats) -> float | None:
    return round(role_usage.cpu_s * 1e6 / stats.records, 3) if stats.records else None


def _cores(role_usage: RoleUsage, stats: WorkloadStats) -> float:
    return round(role_usage.cpu_s / stats.seconds, 3) if stats.seconds else 0.0


def _usage_table(usage: Sequence[RoleUsage], stats: WorkloadStats) -> Table:
    table = Table(box=None, pad_edge=False)
    table.add_column("CPU")
    for heading in ("processes", "us/record", "cores", "kernel drops"):
        table.add_column(heading, justify="right")
    for role_usage in (*usage, *([total_usage(usage)] if len(usage) > 1 else [])):
        cost = _us_per_record(role_usage, stats)
        table.add_row(
            role_usage.role,
            str(role_usage.processes),
            "-" if cost is None else count_text(cost),
            f"{_cores(role_usage, stats):.2f}",
            "-" if role_usage.drops is None else f"{role_usage.drops:,}",
        )
    return table


def _counters_text(counters: Mapping[str, int], stats: WorkloadStats) -> str:
    parts = [
        f"{counters[name]:,} {name.replace('_', ' ')}"
        for name in SHOWN_COUNTERS
        if name in counters
    ]
    if stats.records:
        for name, noun in (("datagrams_out", "sent"), ("datagrams_in", "received")):
            parts.append(f"{counters.get(name, 0) / stats.records:.3f} datagrams {noun} per record")
    return ", ".join(parts)
