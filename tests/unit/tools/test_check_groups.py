"""The checker's rules for streams and groups, on pairs of similar valid and invalid histories."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from corfu.formats.labels import slot_of
from corfu.sequencer.state.groups import OwnedRange, RangeTable
from corfu.tools.check import CheckOptions, check
from corfu.tools.lab.history.files import (
    HistoryFormatError,
    decode_history,
    encode_history,
    encode_operation,
)
from corfu.tools.lab.history.summary import summary_of
from corfu.tools.lab.history.violations import STREAM_RULES
from corfu.tools.lab.sim.clients.groups import check_range_change
from corfu.tools.lab.workload.records import RECORD_KEYS
from corfu.tools.operations import Append, Cursors, FinalLog, Handling, Join, Reset, Scan, Trim
from corfu.types import Position

LABELS = [("s", 7), ("other", 7), ("s", 7), ("s", 900), ("s", None)]
"""Of the records at offsets 0 to 4."""

BEFORE = [
    *(
        Append(0, 1, "c", (f"r{at}",), ((at, 0),), labels=(label,))
        for at, label in enumerate(LABELS)
    ),
    Join(0, 1, "a", "g", ("s", "t")),
]
FINAL = FinalLog({at: (f"r{at}",) for at in range(5)}, 5)


def did(time, at, fence=1, by="a", **changes):
    made = Handling(time, time + 0.5, by, "g", (at, 0), f"r{at}", LABELS[at][1] or 3, fence, time)
    return replace(made, **changes)


def stored(time, at, fence=1, *others):
    return Cursors(time, time, "o", "g", ((0, fence, (at, 0)), *others))


def reset(time, at, fence=1, **changes):
    return replace(Reset(time, time, "o", "g", fence, (at, 0)), **changes)


def scan(*offsets):
    items = tuple(((at, 0), f"r{at}") for at in offsets)
    return Scan(2, 3, "c", (0, 0), (4, 0), items, streams=("s",))


def by_key(*offsets):
    return replace(scan(*offsets), slot=7)


def last(at, **changes):
    """Return `Stream.last` for the key of slot 7, which has returned the record at `at` or None."""
    if at is None:
        return replace(by_key(), end=(0, 0), to_tail=True, **changes)
    return replace(by_key(at), start=(at, 0), end=(at, 1), to_tail=True, **changes)


DONE = [did(2, 0), did(3, 2)]
HEIR = [did(2, 0), did(3, 2, 2, "b")]

# Each case: the rule, the common operations, the violating ones, and the valid ones.
CASES = [
    ("filter", [], scan(0, 3), scan(0, 2, 3)),
    ("filter", [], scan(0, 2), scan(0, 2, 3)),
    ("filter", [], scan(0, 1, 2, 3), scan(0, 2, 3)),
    ("filter", [], by_key(2), by_key(0, 2)),
    ("filter", [], by_key(0, 1, 2), by_key(0, 2)),
    ("filter", [], by_key(0, 2, 3), by_key(0, 2)),
    ("filter", [], last(0), last(2)),
    ("filter", [], last(3), last(2)),
    ("filter", [], last(0), last(0, invoked=0.5)),
    ("filter", [], last(None), last(None, slot=0)),
    ("filter", [last(2, invoked=0.1, completed=0.4)], last(0, invoked=0.5), last(0, invoked=0.3)),
    ("group-streams", [], Join(2, 3, "b", "g", ("s",)), Join(2, 3, "b", "g", ("t", "s"))),
    ("group-streams", [did(2, 0)], did(3, 1), did(3, 2)),
    ("group-streams", [], did(2, 0, slot=8), did(2, 0)),
    ("group-streams", [did(2, 4)], did(3, 4, 2, slot=8), did(3, 4, 2)),
    ("skipped", [did(2, 0)], stored(3, 3), stored(3, 2)),
    ("skipped", [did(2, 0)], stored(2.4, 1), stored(2.6, 1)),
    ("skipped", [stored(3, 1)], did(2, 0, done=False), did(2, 0)),
    ("skipped", [*DONE, did(2, 3)], stored(4, 5), stored(4, 4)),
    ("skipped", DONE, stored(4, 4, 1, (901, 1, (0, 0))), stored(4, 4, 1, (900, 1, (0, 0)))),
    ("skipped", [*DONE, stored(5, 3, 2)], reset(4, 2), reset(4, 2, completed=None)),
    ("skipped", [stored(5, 3, 2)], reset(4, 2), reset(4, 3)),
    ("skipped", [stored(5, 3, 2)], reset(4, 3, slot=8), reset(4, 3, slot=7)),
    ("skipped", [reset(2, 3), stored(5, 3, 3)], reset(4, 0, 2), reset(4, 3, 2)),
    ("skipped", [stored(5, 1)], Trim(6, None, "c", 1, None), Trim(4, None, "c", 1, None)),
    ("key-order", [], did(2, 2), did(2, 3)),
    ("key-order", [did(2, 0)], did(2.4, 2), did(2.6, 2)),
    ("key-order", [did(2, 0), reset(3, 0)], did(4, 2, 2), did(4, 2, 1)),
    ("fence", [did(2, 0)], did(3, 2, 1, "b"), did(3, 2, 2, "b")),
    ("fence", [did(3, 0)], did(2, 0), did(2, 0, done=False)),
    ("fence", DONE, did(4, 0), did(4, 0, 2)),
    ("lease", HEIR, did(4, 2), did(4, 2, asked=2.9)),
    ("cursor", [*DONE, stored(4, 3)], stored(5, 2, 2), stored(5, 3, 2)),
    ("cursor", [stored(4, 0, 2)], stored(5, 0, 1), replace(stored(5, 0, 1), invoked=3)),
    ("cursor", [*DONE, stored(4, 3), stored(6, 1, 2)], reset(5, 2), reset(5, 1)),
]


def broken(*operations, **options):
    found = check([*BEFORE, *operations], FINAL, options=CheckOptions(**options))
    return {violation.rule for violation in found}


@pytest.mark.parametrize(("rule", "both", "bad", "sound"), CASES)
def test_check_distinguishes_a_bad_history_from_its_valid_neighbour(rule, both, bad, sound):
    assert broken(*both, bad) == {rule}
    assert broken(*both, sound) == set()


def test_record_keys_of_the_workload_have_distinct_hash_slots():
    assert len(set(map(slot_of, RECORD_KEYS))) == len(RECORD_KEYS)


def test_cases_break_every_rule():
    assert {case[0] for case in CASES} == set(STREAM_RULES)


def test_check_where_a_leaders_clock_ran_away_excuses_leases_alone():
    assert broken(*HEIR, did(4, 2), stored(5, 5, 2), leases_hold=False) == {"skipped"}


def test_check_compares_what_a_member_was_handed_with_the_log():
    assert "one-value" in broken(did(2, 0, record="mislabelled:r0"))


def test_history_of_a_group_is_read_back_and_counted():
    history = [*BEFORE, *(each for _, both, *others in CASES for each in (*both, *others))]
    assert decode_history(encode_history(history, FINAL)) == (history, FINAL)
    assert sum(kind.calls for kind in summary_of(history).kinds) == len(history)


@pytest.mark.parametrize(
    ("operation", "change"),
    [
        (did(2, 0), {"completed": None}),
        (did(2, 0), {"place": [1]}),
        (stored(2, 0), {"runs": []}),
        (BEFORE[0], {"labels": [["s", 1], ["s", 2]]}),
    ],
)
def test_line_of_a_group_that_is_wrong_is_refused(operation, change):
    with pytest.raises(HistoryFormatError, match="line 1"):
        decode_history([json.dumps(json.loads(encode_operation(operation)) | change)])


@pytest.mark.parametrize(
    ("change", "by_reset", "rule"),
    [
        ({"cursor": Position(9, 0)}, False, None),
        ({"member": 1, "fence": 4}, False, None),
        ({"cursor": Position(1, 0), "fence": 4}, True, None),
        ({"first": 511}, False, "fence"),
        ({"end": 1023}, False, "fence"),
        ({"member": 1, "fence": 3}, False, "fence"),
        ({"fence": 1}, False, "fence"),
        ({"fence": 5}, False, "fence"),
        ({"cursor": Position(1, 0), "fence": 4}, False, "cursor"),
        ({"cursor": Position(1, 0)}, True, "cursor"),
    ],
)
def test_check_range_change_names_the_violated_rule(change, by_reset, rule):
    low, high = (
        OwnedRange(0, 512, 1, 3, Position(5, 0)),
        OwnedRange(512, 1024, 2, 2, Position(5, 0)),
    )
    old, new = RangeTable(3, 0, [low, high]), RangeTable(4, 0, [low, high._replace(**change)])
    found = check_range_change(old, new, by_reset=by_reset)
    assert (found and found.split(":")[0]) == rule
