"""Checks transactions for strict serializability, without I/O.

The commits in the log give the serial order of the transactions that write, so the checker does not
search for one. State `n` is the content of the tables after the first `n` commits. Each commit must
have read the state before it. Every other call must have read one state at the end of an entry, and
is assigned the earliest such state that real time allows, which constrains later calls the least.

The tables are assumed to be empty at the start of the history.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_right
from collections.abc import Sequence
from typing import assert_never

from .groups import Report
from .operations import Commit, Get, Items, Operation, Outcome, Put, Transaction

TRANSACTION_RULES = {
    "serializable": "a committed transaction has read the state just before it in the log",
    "snapshot": "a transaction reads one state of all tables, and its own writes",
    "committed-read": "a transaction reads only values that were committed",
    "strict": "a transaction is ordered after all that ended before it began",
    "outcome": "an acknowledged transaction is in the log, and a refused or restarted one is not",
    "commit-once": "a transaction or a processed record is committed at most once",
}

_Row = tuple[str, str]
"""A table's name and a key."""

_Reads = list[tuple[_Row, str | None]]


class _Versions:
    """The value of every row in every state."""

    def __init__(self, commits: Sequence[Commit]) -> None:
        self.keys: dict[str, dict[str, None]] = {}
        """The keys that each table has ever had."""
        self._changes: dict[_Row, list[tuple[int, str | None]]] = {}
        self._starts: dict[tuple[_Row, str | None], list[int]] = {}
        self._entry_ends = [0]
        for state, commit in enumerate(commits, 1):
            for row, value in _writes(commit).items():
                self.keys.setdefault(row[0], {})[row[1]] = None
                self._changes.setdefault(row, []).append((state, value))
                self._starts.setdefault((row, value), []).append(state)
            if state == len(commits) or commits[state].place[0] != commit.place[0]:
                self._entry_ends.append(state)

    def at(self, row: _Row, state: int) -> tuple[int, str | None]:
        """Return the state in which a row was last written, and its value, as of `state`."""
        changes = self._changes.get(row, [])
        count = bisect_right(changes, state, key=lambda change: change[0])
        return changes[count - 1] if count else (0, None)

    def was_committed(self, row: _Row, value: str | None) -> bool:
        """Return True if the row has this value in some state."""
        return value is None or (row, value) in self._starts

    def first_match(self, reads: _Reads, state: int) -> int | None:
        """Return the first state from `state` on that ends an entry and has the values read."""
        while True:
            state = first = self._entry_ends[bisect_right(self._entry_ends, state - 1)]
            for row, value in reads:
                if self.at(row, state)[1] != value:
                    starts = self._starts.get((row, value), [])
                    if (count := bisect_right(starts, state)) == len(starts):
                        return None
                    state = starts[count]
            if state == first:
                return state


def _writes(operation: Transaction | Commit) -> dict[_Row, str | None]:
    return {(each.table, each.key): each.value for each in operation.steps if isinstance(each, Put)}


def _describe_row(row: _Row, value: str | None) -> str:
    return f"{row[0]}[{row[1]}] = {value!r:.60}"


def check_transactions(history: Sequence[Operation], report: Report) -> None:
    """Check a history's transactions. It must have a `Commit` for every commit in the log."""
    checker = _Checker(history, report)
    checker.check_outcomes()
    checker.check_commits()
    checker.check_real_time()


class _Checker:
    def __init__(self, history: Sequence[Operation], report: Report) -> None:
        self._report = report
        self._calls = {i: each for i, each in enumerate(history) if isinstance(each, Transaction)}
        found = [(each, i) for i, each in enumerate(history) if isinstance(each, Commit)]
        found.sort(key=lambda pair: pair[0].place)
        self._commits = [commit for commit, _ in found]
        self._indices = [index for _, index in found]
        self._versions = _Versions(self._commits)
        self._states: dict[str, int] = {}
        """The state after each commit, by its name."""
        for state, commit in enumerate(self._commits, 1):
            if (first := self._states.setdefault(commit.name, state)) != state:
                finding = f"{commit.name} was committed twice"
                report("commit-once", finding, *self._writers(first, state))

    def _writers(self, *states: int) -> list[int]:
        """Return the history's indices of the commits that produced these states."""
        return [self._indices[state - 1] for state in states if state]

    def check_outcomes(self) -> None:
        """Compare what each call reported with the log."""
        for index, call in self._calls.items():
            state = self._states.get(call.name)
            if state is None:
                if call.outcome is Outcome.APPENDED and _writes(call):
                    self._report("outcome", f"{call.name} is not in the log", index)
            elif call.outcome is Outcome.NOT_APPENDED:
                finding = f"{call.name} was refused, but is in the log"
                self._report("outcome", finding, index, *self._writers(state))
            elif call.steps != self._commits[state - 1].steps:
                finding = f"the log has an earlier attempt of {call.name}"
                self._report("outcome", finding, index, *self._writers(state))

    def check_commits(self) -> None:
        """Check the reads of each commit against the state before it."""
        for before, (commit, index) in enumerate(zip(self._commits, self._indices, strict=True)):
            for row, value in self._reads(commit, index):
                written, current = self._versions.at(row, before)
                if current != value:
                    anomaly = "lost update" if row in _writes(commit) else "outdated read"
                    finding = (
                        f"{anomaly}: {commit.name} has read {_describe_row(row, value)}, but was "
                        f"committed when that was {current!r:.60}"
                    )
                    self._report("serializable", finding, index, *self._writers(written))
                    break

    def check_real_time(self) -> None:
        """Assign a state to each transaction in the order of invocation, and check real time."""
        committed = [
            (each.invoked, self._indices[n], n + 1) for n, each in enumerate(self._commits)
        ]
        calls = [(each.invoked, index, 0) for index, each in self._calls.items()]
        ending: list[tuple[float, int, int]] = []
        floor, witness = 0, 0
        for invoked, index, state in sorted(committed + calls):
            while ending and ending[0][0] < invoked:
                floor, witness = max((floor, witness), heapq.heappop(ending)[1:])
            if state:
                if state <= floor:
                    finding = "a commit is ordered before a transaction that had already ended"
                    self._report("strict", finding, index, witness)
                continue
            call = self._calls[index]
            if call.name in self._states:
                seen = self._states[call.name] if call.outcome is Outcome.APPENDED else 0
            else:
                # Rule `commit-confirms-snapshot`: an attempt may begin with outdated cached rows,
                # and a call that was cancelled or has timed out may not have validated them.
                earliest = floor if call.outcome is Outcome.APPENDED else 0
                seen = self._snapshot(call, index, earliest, witness)
            completed = math.inf if call.completed is None else call.completed
            heapq.heappush(ending, (completed, seen, index))

    def _snapshot(self, call: Transaction, index: int, floor: int, witness: int) -> int:
        """Return the earliest state from `floor` on that a call without a commit can have read."""
        reads = self._reads(call, index)
        if (state := self._versions.first_match(reads, floor)) is not None:
            return state
        if self._versions.first_match(reads, 0) is None:
            self._report(
                "snapshot", f"fractured read: no state has all that {call.name} read", index
            )
        else:
            finding = f"stale read: {call.name} has read a state that was already replaced"
            self._report("strict", finding, index, witness)
        return 0

    def _reads(self, operation: Transaction | Commit, index: int) -> _Reads:
        """Return the reads of committed values. Report reads of values that nobody committed."""
        reads: _Reads = []
        own: dict[_Row, str | None] = {}
        for step in operation.steps:
            match step:
                case Put():
                    own[step.table, step.key] = step.value
                    continue
                case Get():
                    seen = {step.key: step.value}
                case Items():
                    written = [key for table, key in own if table == step.table]
                    seen = dict.fromkeys([*self._versions.keys.get(step.table, ()), *written])
                    seen.update(step.rows)
                case _:
                    assert_never(step)
            for key, value in seen.items():
                row = step.table, key
                if row in own:
                    if own[row] != value:
                        finding = f"{_describe_row(row, value)} is not the transaction's own write"
                        self._report("snapshot", finding, index)
                elif self._versions.was_committed(row, value):
                    reads.append((row, value))
                else:
                    finding = f"aborted read: nobody committed {_describe_row(row, value)}"
                    self._report("committed-read", finding, index)
        return reads
