"""Answers `GetWriteMarks` from the marks of the leader's conditional tokens. No I/O."""

from __future__ import annotations

from corfu.formats.conditions import row_hashes, stream_hashes
from corfu.messages import (
    MARK_KEY_BYTES_MAX,
    MARK_KEYS_MAX,
    MARK_TABLES_MAX,
    GetWriteMarks,
    TableKeys,
    TableMarks,
    guarded_name_problem,
)
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.guarded_rows import find_guarded

from .grants import Grants


def is_within_limits(request: GetWriteMarks) -> bool:
    """Return True if a request has valid names, and not too many tables and keys."""
    tables = request.tables
    return (
        len(tables) <= MARK_TABLES_MAX
        and sum(len(each.keys) for each in tables) <= MARK_KEYS_MAX
        and sum(sum(map(len, each.keys)) for each in tables) <= MARK_KEY_BYTES_MAX
        and not any(guarded_name_problem(each.name) for each in tables)
    )


def table_marks(wanted: TableKeys, directory: Directory, grants: Grants) -> TableMarks:
    """Return the marks of a table and some of its rows (rule `mark-is-upper-bound`)."""
    if (table := find_guarded(directory, wanted.name)) is None:
        return TableMarks(None, grants.next, (grants.next,) * len(wanted.keys))
    hashes = [*stream_hashes(table.id), *row_hashes(table.id, wanted.keys)]
    of_table, of_every_key, *of_rows = grants.write_marks(hashes)
    return TableMarks(table, of_table, tuple([max(each, of_every_key) for each in of_rows]))
