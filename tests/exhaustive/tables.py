"""Model of `TableFollower` and a transaction that reads through it. It runs no production code.

There are two tables with one row each. A writer appends entries, and the archive evicts them,
compacts them and drops tombstones, between any two reads of the follower. An evicted offset may
still be read from a unit that has not heard of the eviction.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import NamedTuple

from .atomic import AtomicModel, with_item
from .planting import Patch

TABLES = (0, 1)
ABSENT, UNLOADED = "absent", "unloaded"

Entry = tuple[tuple[int, bool], ...]
"""The tables that an entry writes, each with False for a tombstone. A value is its offset."""

PUT_A, PUT_B, DELETE_A = ((0, True),), ((1, True),), ((0, False),)
PUT_BOTH, MOVE = PUT_A + PUT_B, DELETE_A + PUT_B


class Scan(NamedTuple):
    """The follower's running step: it loads `table`, or advances all loaded tables if None."""

    table: int | None
    at: int
    until: int
    row: object = ABSENT
    harmless_drop: int | None = 0
    has_read_archive: bool = False


class Reader(NamedTuple):
    """A transaction: the tail that it has confirmed, and the tables and values that it has read."""

    tail: int
    reads: tuple[tuple[int, object], ...] = ()
    has_changed: bool = False


class State(NamedTuple):
    log: tuple[Entry, ...] = ()
    evicted: int = 0
    removed: frozenset[tuple[int, int]] = frozenset()
    """The offset and table of each record that compaction has removed."""
    dropped_until: int = 0
    """The offset after the highest dropped tombstone. It also numbers the drops."""
    rows: tuple[object, ...] = (UNLOADED, UNLOADED)
    offset: int = 0
    is_snapshot: bool = True
    scan: Scan | None = None
    reader: Reader | None = None


def row_at(log, table, until):
    """Return the true value of a table's row after the entries below `until`."""
    row = ABSENT
    for offset, entry in enumerate(log[:until]):
        for own, is_put in entry:
            if own == table:
                row = offset if is_put else ABSENT
    return row


# The writer and the archive.


def append(script, state):
    if len(state.log) == len(script):
        return None
    return state._replace(log=(*state.log, script[len(state.log)]))


def evict(state):
    return state._replace(evicted=len(state.log))


def compact(state):
    """Remove each evicted record that a later evicted record replaces."""
    records = [(at, table) for at in range(state.evicted) for table, _ in state.log[at]]
    last = {table: at for at, table in records}
    return state._replace(removed=state.removed | {r for r in records if r[0] < last[r[1]]})


def drop_tombstone(state):
    """Remove an evicted tombstone, together with all earlier records of its row."""
    for at in range(state.dropped_until, state.evicted):
        if DELETE_A[0] in state.log[at]:
            gone = {(earlier, 0) for earlier in range(at + 1) if 0 in dict(state.log[earlier])}
            return state._replace(removed=state.removed | gone, dropped_until=at + 1)
    return None


# The rules of the follower, which the planted bugs replace.


def load_end(state):
    """Rule `one-follower`: a table is loaded up to the offset of the others."""
    return state.offset


def conflicts(reader, tables):
    return any(table in tables for table, _ in reader.reads)


def conflicts_with_unloading(reader):
    return bool(reader.reads)


def is_snapshot_after_load(scan):
    """Rule `history-is-no-snapshot`, as are the next three functions."""
    return not scan.has_read_archive


def is_snapshot_while_advancing(state, scan):
    return state.is_snapshot and not scan.has_read_archive


def is_snapshot_after_advance(scan):
    return not scan.has_read_archive


def advance_ends(state):
    """Return the offsets up to which the follower may advance: an earlier or the present tail."""
    first = state.offset + 1 if state.is_snapshot else len(state.log)
    return range(first, len(state.log) + 1)


def has_missed_tombstone(state, scan):
    """Rule `dropped-tombstone-is-loud`."""
    return state.dropped_until > max(scan.harmless_drop, scan.at)


def harmless_drop_after_unit(_scan):
    """A unit may have served a record whose tombstone was dropped before the first page."""
    return 0


def may_commit(state):
    return state.is_snapshot and not state.reader.has_changed


# The follower.


def start_load(table, state):
    if state.scan or not state.is_snapshot or state.rows[table] != UNLOADED:
        return None
    return _continue(state, Scan(table, 0, load_end(state), harmless_drop=None))


def start_advance(until, state):
    if state.scan or until not in advance_ends(state):
        return None
    is_empty = set(state.rows) == {UNLOADED}
    return _continue(state, Scan(None, until if is_empty else state.offset, until))


def read_offset(state, *, from_archive):
    scan = state.scan
    if scan is None or (from_archive and scan.at >= state.evicted):
        return None
    if not from_archive:
        scan = scan._replace(harmless_drop=harmless_drop_after_unit(scan))
    elif scan.harmless_drop is None:
        scan = scan._replace(harmless_drop=state.dropped_until)
    tables = (
        [t for t in TABLES if state.rows[t] != UNLOADED] if scan.table is None else [scan.table]
    )
    if from_archive and 0 in tables and has_missed_tombstone(state, scan):
        return _unload(state, scan) if scan.table is None else state._replace(scan=None)
    changes = {
        table: scan.at if is_put else ABSENT
        for table, is_put in state.log[scan.at]
        if table in tables and not (from_archive and (scan.at, table) in state.removed)
    }
    scan = scan._replace(at=scan.at + 1, has_read_archive=scan.has_read_archive or from_archive)
    if scan.table is not None:
        return _continue(state, scan._replace(row=changes.get(scan.table, scan.row)))
    state = _restart_reader(state, state.reader and conflicts(state.reader, changes))
    rows = tuple(changes.get(table, row) for table, row in enumerate(state.rows))
    is_snapshot = is_snapshot_while_advancing(state, scan)
    return _continue(state._replace(rows=rows, offset=scan.at, is_snapshot=is_snapshot), scan)


def _continue(state, scan):
    if scan.at < scan.until:
        return state._replace(scan=scan)
    if scan.table is None:
        is_snapshot = is_snapshot_after_advance(scan)
        return state._replace(scan=None, offset=scan.until, is_snapshot=is_snapshot)
    rows = with_item(state.rows, scan.table, scan.row)
    return state._replace(scan=None, rows=rows, is_snapshot=is_snapshot_after_load(scan))


def _unload(state, scan):
    state = _restart_reader(state, state.reader and conflicts_with_unloading(state.reader))
    rows = (UNLOADED, UNLOADED)
    return state._replace(scan=None, rows=rows, offset=scan.until, is_snapshot=True)


def _restart_reader(state, has_changed):
    return state._replace(reader=state.reader._replace(has_changed=True)) if has_changed else state


def fail_scan(state):
    return state._replace(scan=None)


# The transaction.


def begin(state):
    return state._replace(reader=Reader(len(state.log)))


def read_row(table, state):
    reader = state.reader
    if reader is None or reader.has_changed or table in dict(reader.reads):
        return None
    if state.offset < reader.tail or not state.is_snapshot or state.rows[table] == UNLOADED:
        return None
    reads = tuple(sorted((*reader.reads, (table, state.rows[table]))))
    if not any(_fits(state, reads, at) for at in range(reader.tail, len(state.log) + 1)):
        return f"a transaction has read {reads}, which is no state from {reader.tail} on"
    return state._replace(reader=reader._replace(reads=reads))


def commit(state):
    """Take the follower's offset as the snapshot of the condition."""
    if state.reader is None or not may_commit(state):
        return None
    if not _fits(state, state.reader.reads, state.offset):
        return f"the reads {state.reader.reads} have changed below the snapshot {state.offset}"
    return state._replace(reader=None)


def _fits(state, reads, until):
    return all(row_at(state.log, table, until) == row for table, row in reads)


def _model(name, *script):
    follower = {f"loads table {table}": partial(start_load, table) for table in TABLES}
    follower |= {f"advances to {n}": partial(start_advance, n) for n in range(len(script) + 1)}
    follower |= {
        "reads from a unit": partial(read_offset, from_archive=False),
        "reads from the archive": partial(read_offset, from_archive=True),
        "times out": fail_scan,
    }
    reads = {f"reads table {table}": partial(read_row, table) for table in TABLES}
    steps = {
        "writer": {"appends": partial(append, script)},
        "archive": {"evicts": evict, "compacts": compact, "drops a tombstone": drop_tombstone},
        "follower": follower,
        "transaction": {"begins": begin, **reads, "commits": commit},
    }
    return AtomicModel(name, State(), steps, lambda _: "")


def models():
    """Return the models by name."""
    made = (
        _model("tables-compaction", PUT_BOTH, PUT_BOTH, PUT_A, PUT_B),
        _model("tables-tombstones", PUT_BOTH, MOVE, PUT_A, DELETE_A),
    )
    return {model.name: model for model in made}


# Planted bugs.


def _rule(name, replacement):
    return (Patch(sys.modules[__name__], name, replacement),)


def loaded_to_the_tail():
    """A table is loaded up to the tail, while the others stay at the follower's offset."""
    return _rule("load_end", lambda state: len(state.log))


def change_unnoticed():
    """The follower changes a row without restarting the transaction that has read it."""
    return _rule("conflicts", lambda *_: False)


def reload_unnoticed():
    """The follower loads its tables again without restarting the transactions."""
    return _rule("conflicts_with_unloading", lambda _: False)


def loaded_history_is_served():
    """A table that was loaded from the archive is served at once."""
    return _rule("is_snapshot_after_load", lambda _: True)


def history_is_served_while_read():
    """Rows are served while the follower advances through the archive."""
    return _rule("is_snapshot_while_advancing", lambda state, _: state.is_snapshot)


def history_is_served_afterwards():
    """Rows are served as soon as the follower has advanced through the archive."""
    return _rule("is_snapshot_after_advance", lambda _: True)


def old_tail_ends_history():
    """After reading the archive, the follower advances only to a tail that it knew before."""
    return _rule("advance_ends", lambda state: range(state.offset, len(state.log) + 1))


def commit_during_history():
    """A transaction takes its snapshot while the follower reads the archive."""
    return _rule("may_commit", lambda state: not state.reader.has_changed)


def drop_unnoticed_in_advance():
    """The follower advances past a dropped tombstone."""
    real = has_missed_tombstone
    return _rule("has_missed_tombstone", lambda s, scan: scan.table is not None and real(s, scan))


def drop_unnoticed_in_load():
    """A load continues although a tombstone was dropped after its first page."""
    real = has_missed_tombstone
    return _rule("has_missed_tombstone", lambda s, scan: scan.table is None and real(s, scan))


def drop_harmless_after_unit():
    """The drops before the first page stay harmless after a read from a unit."""
    return _rule("harmless_drop_after_unit", lambda scan: scan.harmless_drop or 0)


TABLE_BUGS = {
    "tables-" + bug.__name__.replace("_", "-"): (model, bug)
    for bug, model in (
        (loaded_to_the_tail, "tables-compaction"),
        (change_unnoticed, "tables-compaction"),
        (reload_unnoticed, "tables-tombstones"),
        (loaded_history_is_served, "tables-compaction"),
        (history_is_served_while_read, "tables-compaction"),
        (history_is_served_afterwards, "tables-compaction"),
        (old_tail_ends_history, "tables-compaction"),
        (commit_during_history, "tables-compaction"),
        (drop_unnoticed_in_advance, "tables-tombstones"),
        (drop_unnoticed_in_load, "tables-tombstones"),
        (drop_harmless_after_unit, "tables-tombstones"),
    )
}
