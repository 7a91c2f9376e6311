"""Metrics of the clients that hold offsets longest. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from corfu.messages import SlowClient

from .metric_types import Metric, Sample


def slow_client_gauges(clients: Iterable[SlowClient]) -> list[Metric]:
    """Return gauges by host and program. Ports and pids would add series at every restart."""
    groups: dict[tuple[str, str], list[SlowClient]] = {}
    for each in clients:
        process = each.process
        key = (each.address.host, "unknown") if process is None else (process.host, process.program)
        groups.setdefault(key, []).append(each)

    def samples(value: Callable[[list[SlowClient]], float]) -> list[Sample]:
        return [
            ({"host": host, "program": program}, value(group))
            for (host, program), group in groups.items()
        ]

    return [
        (
            "corfu_client_held_seconds",
            "Time in the last 5 minutes for which a program's slow clients held unwritten offsets.",
            samples(lambda group: sum(each.held_ms for each in group) / 1000),
        ),
        (
            "corfu_client_longest_hold_seconds",
            "Longest time in the last 5 minutes for which a program held one unwritten offset.",
            samples(lambda group: max(each.longest_ms for each in group) / 1000),
        ),
        (
            "corfu_client_filled_offsets",
            "Offsets of a program that were filled with junk in the last 5 minutes.",
            samples(lambda group: sum(each.filled for each in group)),
        ),
        (
            "corfu_client_stall_seconds",
            "Longest stall of its event loop that a program reported in the last 5 minutes.",
            samples(lambda group: max(each.stall_ms for each in group) / 1000),
        ),
    ]
