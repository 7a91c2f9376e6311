"""Check of what holds back trims, retention and deletions. No I/O."""

from __future__ import annotations

from collections.abc import Iterator

from corfu.cluster.holds import hold_text
from corfu.cluster.trim_holds import TrimHolds
from corfu.messages import HoldsAre, Retention
from corfu.text.display import counted

from .problems import CLUSTER, Problem, ProblemCode
from .status import ClusterStatus

_LINES_MAX = 5


def hold_lines(found: HoldsAre) -> list[str]:
    """Describe the oldest holds, each with its remedy."""
    lines = list(map(hold_text, found.holds[:_LINES_MAX]))
    more = found.total - len(lines)
    return [*lines, f"and {counted(more, 'other hold')}"] if more else lines


def hold_remarks(status: ClusterStatus) -> Iterator[Problem]:
    """Report the oldest holds. A delayed consumer is no fault of the cluster."""
    counts = status.leader_counts
    if counts.get("trim_held"):
        found = ["trims or retention are held back for Kafka gateways: see corfu retention show"]
        if status.cells is not None:
            holds = TrimHolds.from_cells({e.name: e for e in status.cells}, status.best.trim_mark)
            found = holds.descriptions(
                Retention(0, counts["retention_s"], counts["retention_bytes"])
            )
        yield from (Problem(ProblemCode.TRIM_HELD, CLUSTER, text) for text in found)
    for text in hold_lines(status.holds) if status.holds else ():
        yield Problem(ProblemCode.DELETION_HELD, CLUSTER, f"a deletion is held back: {text}")
