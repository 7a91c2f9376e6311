"""Report of a nemesis run: violations, measurements and their formatting. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field

from rich.table import Table

from corfu.tools.cli.common.failure import Status
from corfu.tools.lab.history.checker import check
from corfu.tools.lab.history.gateways import GatewayTotals
from corfu.tools.lab.history.operations import (
    Append,
    Commit,
    FinalLog,
    Handling,
    Operation,
    Outcome,
    Scan,
    Transaction,
)
from corfu.tools.lab.history.options import CheckOptions
from corfu.tools.lab.history.summary import percentile

from .delays import AppendDelays
from .plan import LEADER_KINDS, UNIT_KINDS, FaultKind

PERCENTILE = 0.99

STRICT = CheckOptions()
"""Checker options that allow no loss, because no fault destroys an entry's last good copy."""

_WITH_BANK = CheckOptions(appends_complete=False, own_prefix="c")
"""The records of the bank's tables and audit stream belong to no recorded append."""


@dataclass(frozen=True, slots=True)
class FaultResult:
    """An injected fault and its measured effect.

    Attributes:
        number: Number of its cycle.
        kind: The kind of fault.
        text: Description that names the victims.
        clock: Time of day of the injection.
        delays: Append delays that it caused.
        redundancy_s: Time until redundancy was full, or None if the next fault did not wait for it.
    """

    number: int
    kind: FaultKind
    text: str
    clock: str
    delays: AppendDelays
    redundancy_s: float | None


@dataclass(frozen=True, slots=True)
class Totals:
    """Counts of the work done in a run, and of the records in the final log."""

    operations: int
    appended: int
    """Records that were acknowledged."""

    found: int
    """Records in the final log."""

    read: int
    """Records returned by scans and followers, including repeats."""

    trimmed_below: int
    tail: int
    handled: int = 0
    """Records processed by group members, including repeats."""

    again: int = 0
    """Number of repeats in `handled`."""

    transactions: int = 0
    """Transactions that returned or raised, including those that only read."""

    unknown: int = 0
    """Those of `transactions` whose outcome was unknown."""

    commits: int = 0
    """Transactions in the final log."""


@dataclass(frozen=True, slots=True)
class NemesisReport:
    """Result of a whole run. `violations` is empty if no rule was violated."""

    seed: int
    cycles: int
    seconds: float
    faults: tuple[FaultResult, ...]
    totals: Totals | None
    violations: tuple[str, ...]
    kept: str | None
    """Folder that was kept for inspection, if any."""

    gateways: Mapping[str, GatewayTotals] = field(default_factory=dict)
    evicted_below: int | None = None
    """The final read took the offsets below this one from the archive. None without the archive."""

    @property
    def status(self) -> Status:
        """Exit status of the command."""
        return Status.NO if self.violations else Status.OK


def options_for(history: Sequence[Operation]) -> CheckOptions:
    """Return the checker options for the history of a nemesis run."""
    return _WITH_BANK if any(isinstance(each, Transaction) for each in history) else STRICT


def check_history(history: Sequence[Operation], final: FinalLog) -> list[str]:
    """Check a history and return a message for each violation."""
    return [str(violation) for violation in check(history, final, options=options_for(history))]


def count(history: Sequence[Operation], final: FinalLog) -> Totals:
    """Return the totals of a history."""
    appends = (each for each in history if isinstance(each, Append))
    scans = (each for each in history if isinstance(each, Scan))
    done = [each.place for each in history if isinstance(each, Handling) and each.done]
    outcomes = [each.outcome for each in history if isinstance(each, Transaction)]
    return Totals(
        operations=len(history),
        appended=sum(place is not None for each in appends for place in each.places),
        found=sum(len(records) for records in final.entries.values()),
        read=sum(len(scan.items) for scan in scans),
        trimmed_below=final.trimmed_below,
        tail=final.tail,
        handled=len(done),
        again=len(done) - len(set(done)),
        transactions=len(outcomes),
        unknown=outcomes.count(Outcome.UNKNOWN),
        commits=sum(isinstance(each, Commit) for each in history),
    )


def exceeded_limits(
    faults: Sequence[FaultResult], *, leader_s: float | None, unit_s: float | None
) -> Iterator[str]:
    """Yield a message for each limit on the resume time of appends that was exceeded."""
    for name, kinds, bound in (("leader", LEADER_KINDS, leader_s), ("unit", UNIT_KINDS, unit_s)):
        resumed = [result.delays.resumed_s for result in faults if result.kind in kinds]
        if bound is None or not resumed:
            continue
        worst = percentile(resumed, PERCENTILE)
        if worst > bound:
            yield (
                f"appends resumed {worst:.2f} s (p99) after the loss of a {name}: "
                f"more than {bound:g} s"
            )


def cycle_line(result: FaultResult, cycles: int | None) -> str:
    """Return the line that is printed at the end of a cycle. `cycles` is the planned number."""
    number = f"{result.number:>{len(str(cycles))}}/{cycles}" if cycles else f"{result.number:>3}"
    head = f"cycle {number}  {result.clock}  {result.text:<50}"
    parts = [
        "no append since"
        if result.delays.next_s is None
        else f"next append after {result.delays.next_s:.2f} s",
        f"all resumed after {result.delays.resumed_s:.2f} s",
    ]
    if result.redundancy_s is not None:
        parts.append(f"redundancy after {result.redundancy_s:.1f} s")
    return f"{head}  {', '.join(parts)}"


def totals_line(totals: Totals) -> str:
    """Return the totals as one line of text."""
    handled = f"; {totals.handled:,} processed by members, including {totals.again:,} repeats"
    bank = (
        f"; {totals.transactions:,} transactions, {totals.unknown:,} of unknown outcome, "
        f"{totals.commits:,} commits"
    )
    return (
        f"{totals.operations:,} operations; {totals.appended:,} records acknowledged, "
        f"{totals.found:,} in the final log ({totals.trimmed_below:,} of {totals.tail:,} offsets "
        f"trimmed), {totals.read:,} read during the run{handled if totals.handled else ''}"
        f"{bank if totals.transactions else ''}"
    )


def service_lines(report: NemesisReport) -> Iterator[str]:
    """Yield a line of counts for each gateway protocol, and one for the archive."""
    for protocol, totals in report.gateways.items():
        yield (
            f"{protocol}: {totals.acknowledged:,} records acknowledged, {totals.consumed:,} "
            f"consumed ({totals.redelivered:,} redeliveries, {totals.duplicates:,} duplicates), "
            f"{totals.reread:,} read again at the end"
        )
    if report.evicted_below is not None:
        yield f"archive: the units have evicted the offsets below {report.evicted_below:,}"


def delay_table(faults: Sequence[FaultResult]) -> Table:
    """Return a table of append delays by kind of fault.

    The columns "next", "resumed" and "longest" are the fields of `AppendDelays`.
    """
    table = Table(title="seconds after the fault", title_justify="left", box=None, pad_edge=False)
    table.add_column("fault", no_wrap=True)
    for heading in ("count", "next p50", "max", "resumed p50", "p99", "max", "longest"):
        table.add_column(heading, justify="right", no_wrap=True)
    for name, group in _groups(faults).items():
        following = [each.delays.next_s for each in group if each.delays.next_s is not None]
        resumed = [each.delays.resumed_s for each in group]
        longest = max(each.delays.longest_s for each in group)
        table.add_row(
            name,
            str(len(group)),
            *(
                (f"{percentile(following, 0.5):.2f}", f"{max(following):.2f}")
                if following
                else ("-", "-")
            ),
            *(f"{percentile(resumed, share):.2f}" for share in (0.5, PERCENTILE, 1.0)),
            f"{longest:.2f}",
        )
    return table


def _groups(faults: Sequence[FaultResult]) -> Mapping[str, list[FaultResult]]:
    """Group the faults by kind, and add the groups of all leader and all unit faults."""
    groups: dict[str, list[FaultResult]] = {}
    for kind in FaultKind:
        groups[kind.value] = [result for result in faults if result.kind is kind]
    groups["all of leaders"] = [result for result in faults if result.kind in LEADER_KINDS]
    groups["all of units"] = [result for result in faults if result.kind in UNIT_KINDS]
    return {name: group for name, group in groups.items() if group}


def as_json(report: NemesisReport) -> dict[str, object]:
    """Return the report as printed by `-o json`."""
    totals = report.totals
    return {
        "seed": report.seed,
        "cycles": report.cycles,
        "seconds": round(report.seconds, 1),
        "sound": not report.violations,
        "violations": list(report.violations),
        "kept": report.kept,
        "faults": [
            {
                "cycle": result.number,
                "kind": result.kind.value,
                "text": result.text,
                "clock": result.clock,
                "next_append_s": _rounded(result.delays.next_s),
                "resumed_s": _rounded(result.delays.resumed_s),
                "longest_s": _rounded(result.delays.longest_s),
                "redundancy_s": _rounded(result.redundancy_s),
            }
            for result in report.faults
        ],
        "resumed_s": {
            name: {
                "count": len(group),
                "p50": _rounded(percentile([each.delays.resumed_s for each in group], 0.5)),
                "p99": _rounded(percentile([each.delays.resumed_s for each in group], PERCENTILE)),
                "max": _rounded(max(each.delays.resumed_s for each in group)),
            }
            for name, group in _groups(report.faults).items()
        },
        "operations": None if totals is None else totals.operations,
        "records_appended": None if totals is None else totals.appended,
        "records_found": None if totals is None else totals.found,
        "records_read": None if totals is None else totals.read,
        "records_handled": None if totals is None else totals.handled,
        "records_handled_again": None if totals is None else totals.again,
        "transactions": None if totals is None else totals.transactions,
        "transactions_unknown": None if totals is None else totals.unknown,
        "commits": None if totals is None else totals.commits,
        "trimmed_below": None if totals is None else totals.trimmed_below,
        "tail": None if totals is None else totals.tail,
        "evicted_below": report.evicted_below,
        "gateways": {protocol: asdict(each) for protocol, each in report.gateways.items()},
    }


def _rounded(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds, 3)
