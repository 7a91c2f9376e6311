"""The `corfu check` command: checks recorded histories, or benchmarks the checker."""

from __future__ import annotations

import json
import math
import random
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path

import click
from rich.console import Console
from rich.table import Table

from corfu.tools.cli.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.options import output_option

from .checker import RULES, CheckOptions, Violation, check, describe
from .files import Recording, without_gc
from .operations import (
    Append,
    Cursors,
    Fill,
    FinalLog,
    Handling,
    Join,
    Mark,
    Operation,
    Outcome,
    Place,
    Read,
    Reset,
    Scan,
    Seen,
    Tail,
    Trim,
)

OVERLAP = 3.0
"""Maximum time between an operation's effect and its call or reply, in operations."""

NEAR = 40
"""Maximum distance of a read below the tail."""


@dataclass(frozen=True, slots=True)
class OperationWeights:
    """Relative weight of each kind of operation."""

    append: float = 5.0
    read: float = 3.0
    scan: float = 0.3
    follow: float = 0.3
    tail: float = 1.0
    fill: float = 0.3
    trim: float = 0.1


class _Follower:
    """Position and start time of one follow."""

    def __init__(self, began: float) -> None:
        self.began = began
        self.reached: Place = (0, 0)


class _ModelLog:
    """Sequential model of a log that records random operations on itself."""

    def __init__(self, rng: random.Random) -> None:
        self.history: list[Operation] = []
        self._rng = rng
        self._tail = 0
        self._mark = 0
        self._entries: dict[int, tuple[str, ...]] = {}
        self._number = 0
        self._records = 0
        self._follower = _Follower(0.0)

    def run(self, count: int, mix: OperationWeights) -> None:
        """Perform `count` random operations."""
        kinds: list[tuple[Callable[[], None], float]] = [
            (self._append, mix.append),
            (self._read, mix.read),
            (self._scan, mix.scan),
            (self._follow, mix.follow),
            (self._ask_tail, mix.tail),
            (self._fill, mix.fill),
            (self._trim, mix.trim),
        ]
        steps = [step for step, _ in kinds]
        weights = [weight for _, weight in kinds]
        for step in self._rng.choices(steps, weights, k=count):
            self._number += 1
            step()

    def final(self) -> FinalLog:
        """Return what a full scan would find."""
        return FinalLog(
            {o: self._entries[o] for o in range(self._mark, self._tail) if o in self._entries},
            self._tail,
            frozenset(o for o in range(self._mark, self._tail) if o not in self._entries),
            self._mark,
        )

    def _times(self) -> tuple[float, float]:
        moment = float(self._number)
        return moment - self._rng.random() * OVERLAP, moment + self._rng.random() * OVERLAP

    def _keys(self, count: int) -> tuple[str, ...]:
        first = self._records
        self._records += count
        return tuple(f"r{number}" for number in range(first, first + count))

    def _append(self) -> None:
        rng = self._rng
        start, end = self._times()
        records = self._keys(rng.choice((1, 1, 1, 2, 3)))
        outcome = rng.choice((Outcome.APPENDED,) * 8 + (Outcome.UNKNOWN, Outcome.NOT_APPENDED))
        client = f"c{rng.randrange(8)}"
        no_places: tuple[Place | None, ...] = (None,) * len(records)
        entries = (len(records),)
        if outcome is Outcome.NOT_APPENDED or (outcome is Outcome.UNKNOWN and rng.random() < 0.5):
            # It leaves at most a hole, depending on whether it was granted an offset.
            self._tail += rng.randrange(2)
            self._record(Append(start, end, client, records, no_places, outcome, False, entries))
            return
        self._tail += rng.choice((0, 0, 0, 1))
        offset = self._tail
        # Concurrent calls of one client can share an entry.
        others = self._keys(1) if rng.random() < 0.1 else ()
        self._entries[offset] = others + records
        self._tail = offset + 1
        for number, record in enumerate(others):
            began, ended = self._times()
            where: tuple[Place | None, ...] = ((offset, number),)
            self._record(
                Append(began, ended, client, (record,), where, Outcome.APPENDED, False, (1,))
            )
        places = tuple((offset, index) for index in range(len(others), len(others + records)))
        if outcome is Outcome.UNKNOWN:
            ended_at = None if rng.random() < 0.5 else end
            self._record(
                Append(start, ended_at, client, records, no_places, outcome, False, entries)
            )
        elif rng.random() < 0.2:
            # An ordered client's calls are invoked in log order.
            moment = float(self._number)
            self._record(Append(moment, end, "ordered", records, places, outcome, True, entries))
        else:
            self._record(Append(start, end, client, records, places, outcome, False, entries))

    def _seen(self, offset: int) -> Seen:
        if offset >= self._tail:
            return Mark.UNWRITTEN
        if offset < self._mark:
            return Mark.TRIMMED
        return self._entries.get(offset, Mark.JUNK)

    def _near(self) -> int:
        return max(0, self._tail + 2 - self._rng.randrange(NEAR))

    def _read(self) -> None:
        start, end = self._times()
        offset = self._near()
        seen = self._seen(offset)
        if isinstance(seen, tuple) and self._rng.random() < 0.7:
            index = self._rng.randrange(len(seen))
            self._record(Read(start, end, "reader", offset, (seen[index],), index))
        else:
            self._record(Read(start, end, "reader", offset, seen))

    def _records_between(self, start: Place, end: int) -> tuple[tuple[Place, str], ...]:
        return tuple(
            ((offset, index), record)
            for offset in range(start[0], end)
            for index, record in enumerate(self._entries.get(offset, ()))
            if (offset, index) >= start
        )

    def _scan(self) -> None:
        began, ended = self._times()
        low = max(self._mark, self._near() - NEAR)
        high = min(self._tail, low + self._rng.randrange(NEAR))
        if low < high:
            items = self._records_between((low, 0), high)
            self._record(Scan(began, ended, "scanner", (low, 0), (high, 0), items))

    def _follow(self) -> None:
        follower = self._follower
        ended = self._times()[1]
        if follower.reached[0] < self._mark:
            follower.reached, follower.began = (self._mark, 0), float(self._number)
        items = self._records_between(follower.reached, self._tail)
        reached = (items[-1][0][0], items[-1][0][1] + 1) if items else follower.reached
        # Like a real follower, it may return records that it fetched before a trim.
        start, began = follower.reached, follower.began
        self._record(
            Scan(began, ended, "follower", start, reached, items, cached=True, followed=True)
        )
        follower.reached = reached

    def _ask_tail(self) -> None:
        start, end = self._times()
        self._tail += self._rng.choice((0, 0, 0, 1))
        if self._rng.random() < 0.7:
            self._record(Tail(start, end, "asker", self._tail))
        else:
            self._record(Tail(start, end, "asker", max(0, self._tail - 2), confirmed=False))

    def _fill(self) -> None:
        start, end = self._times()
        offset = self._near()
        if offset < self._tail:
            self._record(Fill(start, end, "filler", offset, self._seen(offset)))

    def _trim(self) -> None:
        start, end = self._times()
        wanted = max(0, self._tail + 2 - self._rng.randrange(3 * NEAR))
        self._mark = max(self._mark, min(wanted, self._tail))
        answered = self._rng.random() < 0.8
        self._record(Trim(start, end, "trimmer", wanted, self._mark if answered else None))

    def _record(self, operation: Operation) -> None:
        self.history.append(operation)


def generate_history(
    rng: random.Random, count: int, mix: OperationWeights | None = None
) -> tuple[list[Operation], FinalLog]:
    """Generate a valid history of about `count` operations, and its final log."""
    model = _ModelLog(rng)
    model.run(count, OperationWeights() if mix is None else mix)
    return model.history, model.final()


EPILOG = f"""\
\b
Examples:
  corfu check run.jsonl                      a file from `corfu verify --history run.jsonl`
  corfu check c1.jsonl c2.jsonl final.jsonl  one file per client, all on one clock
  corfu check --others-append app.jsonl      a log that other clients also append to
  corfu check --speed 1000000                time the check of a million operations

Each line of a file is one operation in JSON: the call, its times, its client and its result.
Further lines may describe the final log. Without them, the loss of records that nobody read cannot
be detected. Python programs can use `corfu.tools.check` instead; `corfu.tools.operations` documents
the fields.

Exit status 1 means that a rule was violated.

{STATUS_HELP}"""


@click.command("check", epilog=EPILOG)
@click.argument(
    "files", nargs=-1, metavar="FILE...", type=click.Path(path_type=Path, dir_okay=False)
)
@click.option("--others-append", is_flag=True, help="Allow records from unrecorded clients.")
@click.option("--others-trim", is_flag=True, help="Allow trims by unrecorded clients.")
@click.option("--allow-lost", is_flag=True, help="Allow the losses that the final log reports.")
@click.option(
    "--each-max",
    type=click.IntRange(1),
    default=5,
    show_default=True,
    metavar="N",
    help="Report at most N violations of each rule.",
)
@click.option(
    "--speed",
    type=click.IntRange(1),
    metavar="N",
    help="Time the check of a generated history of N operations, instead of reading files.",
)
@output_option
def check_command(
    files: tuple[Path, ...],
    others_append: bool,
    others_trim: bool,
    allow_lost: bool,
    each_max: int,
    speed: int | None,
    output: str,
) -> None:
    """Check recorded histories against the log's guarantees."""
    if (speed is None) == (not files):
        raise CommandError("expected either history files or --speed", Status.USAGE)
    if speed is not None:
        with without_gc():
            sys.exit(_benchmark(speed, output))

    def adjust_options(known: CheckOptions) -> CheckOptions:
        return replace(
            known,
            appends_complete=known.appends_complete and not others_append,
            trims_complete=known.trims_complete and not others_trim,
            allow_lost=known.allow_lost or allow_lost,
            each_max=each_max,
        )

    with without_gc():
        sys.exit(check_files(files, adjust_options, output))


def check_files(
    files: tuple[Path, ...],
    adjust_options: Callable[[CheckOptions], CheckOptions],
    output: str,
    *,
    needs_final: bool = False,
) -> Status:
    """Check the history in `files`, print the result, and return the exit status.

    Args:
        files: One history file, or one per client.
        adjust_options: Derives the checker options from those recorded in the files.
        output: "text" or "json".
        needs_final: Whether to reject a history without a final log.

    Raises:
        CommandError: A file cannot be read or checked.
    """
    recording = Recording()
    console = Console(stderr=True)
    with console.status("reading") as status:
        recording.read(files, lambda count: status.update(f"reading: {count:,} operations"))
        if needs_final and recording.final is None:
            raise CommandError(
                "the history has no final log, which this check needs: use `corfu check` instead",
                Status.LOCAL,
            )
        status.update(f"checking {len(recording.history):,} operations")
        options = adjust_options(recording.options or CheckOptions())
        violations = check(recording.history, recording.final, options=options)
    summary = summary_of(recording.history)
    if output == "json":
        found = {
            "sound": not violations,
            "final_log": recording.final is not None,
            **summary_json(summary),
            "violations": [
                violation_json(each)
                | {"recorded_at": [recording.where(index) for index in each.operations]}
                for each in violations
            ],
        }
        click.echo(json.dumps(found, indent=2))
        return Status.NO if violations else Status.OK
    shown = Console(highlight=False, width=TABLE_COLUMNS)
    shown.print(summary_table(summary), soft_wrap=True)
    for violation in violations:
        for line in describe_violation(violation, recording.history, recording.where):
            click.echo(line)
    if recording.final is None:
        click.echo("no final log: acknowledged records that nobody read could not be checked")
    if not violations:
        click.echo(f"{summary.operations:,} operations: {NO_VIOLATIONS}")
    return Status.NO if violations else Status.OK


def _benchmark(count: int, output: str) -> Status:
    """Time the check of a synthetic history of `count` operations."""
    with Console(stderr=True).status(f"generating {count:,} operations"):
        history, final = generate_history(random.Random(1), count)  # noqa: S311
    with Console(stderr=True).status(f"checking {len(history):,} operations"):
        wall, cpu = time.perf_counter(), time.process_time()
        violations = check(history, final)
        wall_s, cpu_s = time.perf_counter() - wall, time.process_time() - cpu
    if output == "json":
        figures = {"operations": len(history), "seconds": wall_s, "cpu_seconds": cpu_s}
        click.echo(json.dumps({"sound": not violations, **figures}))
    else:
        click.echo(
            f"{len(history):,} operations checked in {wall_s:.2f} s ({cpu_s:.2f} s of CPU time)"
        )
    for violation in violations:
        click.echo(f"VIOLATION: {violation}", err=True)
    return Status.NO if violations else Status.OK


# Summarizes a history by kind of operation, and formats summaries and violations for output.

NO_VIOLATIONS = "every rule holds"
TABLE_COLUMNS = 100
"""Fixed table width, so that numbers are never truncated to fit a terminal."""

OPERATIONS_SHOWN_MAX = 10
"""Maximum number of operations listed for one violation."""


@dataclass(frozen=True, slots=True)
class KindStats:
    """Counts and latencies of all operations of one kind.

    Attributes:
        name: Name of the kind.
        calls: Number of operations.
        answered: Number of operations with a definite result, which includes not_appended.
        records: Number of records acknowledged or returned.
        p50_s: Median latency of the answered operations. None if there are none, and for follows,
            whose duration depends on when records arrive.
        p99_s: 99th percentile of the same latencies.
        max_s: Maximum of the same latencies.
    """

    name: str
    calls: int
    answered: int
    records: int
    p50_s: float | None
    p99_s: float | None
    max_s: float | None


@dataclass(frozen=True, slots=True)
class Summary:
    """Statistics of a history.

    Attributes:
        operations: Number of operations.
        seconds: Time from the first call to the last reply.
        kinds: Statistics for each kind of operation.
    """

    operations: int
    seconds: float
    kinds: tuple[KindStats, ...]


def kind_of(operation: Operation) -> str:
    """Return the name of an operation's kind. Appends of several records are a separate kind."""
    match operation:
        case Append(records=records):
            return "append" if len(records) == 1 else "append_many"
        case Scan(followed=True):
            return "follow"
        case Tail(confirmed=False):
            return "cheap tail"
        case _:
            return type(operation).__name__.lower()


KINDS = ("append", "append_many", "read", "scan", "follow", "tail", "cheap tail", "fill", "trim")
_GROUP_KINDS = ("join", "handling", "cursors", "reset")


def summary_of(history: Sequence[Operation]) -> Summary:
    """Return the statistics of a history."""
    groups: dict[str, list[Operation]] = {name: [] for name in (*KINDS, *_GROUP_KINDS)}
    for operation in history:
        groups[kind_of(operation)].append(operation)
    begun = min((each.invoked for each in history), default=0.0)
    ended = max((each.completed or each.invoked for each in history), default=0.0)
    kinds = tuple(_kind_stats(name, group) for name, group in groups.items() if group)
    return Summary(len(history), ended - begun, kinds)


def _kind_stats(name: str, group: Sequence[Operation]) -> KindStats:
    answered = [each for each in group if _is_answered(each)]
    latencies = [
        each.completed - each.invoked
        for each in answered
        if each.completed is not None and name != "follow"
    ]
    figures = (
        [percentile(latencies, share) for share in (0.5, 0.99, 1.0)] if latencies else [None] * 3
    )
    return KindStats(name, len(group), len(answered), sum(map(_records, group)), *figures)


def _is_answered(operation: Operation) -> bool:
    match operation:
        case Append(outcome=outcome):
            return outcome is not Outcome.UNKNOWN
        case Read(seen=seen) | Fill(seen=seen):
            return seen is not None
        case Tail(offset=offset):
            return offset is not None
        case Trim(reached=reached):
            return reached is not None
        case Reset(completed=completed):
            return completed is not None
        case Scan() | Join() | Handling() | Cursors():
            return True


def _records(operation: Operation) -> int:
    match operation:
        case Append(places=places):
            return sum(place is not None for place in places)
        case Read(seen=tuple(records)):
            return len(records)
        case Scan(items=items):
            return len(items)
        case Handling():
            return 1
        case _:
            return 0


def percentile(values: Sequence[float], share: float) -> float:
    """Return the smallest of `values` that at least `share` of them do not exceed."""
    assert values
    assert 0 < share <= 1
    return sorted(values)[math.ceil(share * len(values)) - 1]


def summary_table(summary: Summary) -> Table:
    """Return a table of the statistics by kind, with latencies in milliseconds."""
    table = Table(box=None, pad_edge=False)
    table.add_column("operation", no_wrap=True)
    for heading in ("calls", "answered", "records", "calls/s", "p50 ms", "p99 ms", "max ms"):
        table.add_column(heading, justify="right", no_wrap=True)
    for kind in summary.kinds:
        rate = kind.calls / summary.seconds if summary.seconds else 0.0
        latencies = (kind.p50_s, kind.p99_s, kind.max_s)
        table.add_row(
            kind.name,
            *(f"{number:,}" for number in (kind.calls, kind.answered, kind.records)),
            f"{rate:,.1f}",
            *("-" if seconds is None else f"{seconds * 1e3:,.1f}" for seconds in latencies),
        )
    return table


def describe_violation(
    violation: Violation, history: Sequence[Operation], where: Callable[[int], str | None]
) -> Iterator[str]:
    """Yield the lines that report a violation: the rule, the finding and the operations.

    Args:
        violation: The violation to report.
        history: The history in which it was found.
        where: Returns the file and line of an operation, given its index.
    """
    yield f"VIOLATION of {violation.rule}: {RULES[violation.rule]}"
    yield f"  {violation.finding}"
    for index in islice(dict.fromkeys(violation.operations), OPERATIONS_SHOWN_MAX):
        place = where(index)
        yield f"  {describe(history, index)}{'' if place is None else f'  ({place})'}"


def violation_json(violation: Violation) -> dict[str, object]:
    """Return a violation as printed by `-o json`."""
    return {
        "rule": violation.rule,
        "finding": violation.finding,
        "operations": list(violation.operations),
        "message": violation.message,
    }


def summary_json(summary: Summary) -> dict[str, object]:
    """Return a summary as printed by `-o json`."""
    return {
        "operations": summary.operations,
        "seconds": round(summary.seconds, 3),
        "kinds": [
            {
                "kind": kind.name,
                "calls": kind.calls,
                "answered": kind.answered,
                "records": kind.records,
                "p50_ms": _ms(kind.p50_s),
                "p99_ms": _ms(kind.p99_s),
                "max_ms": _ms(kind.max_s),
            }
            for kind in summary.kinds
        ],
    }


def _ms(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds * 1e3, 3)
