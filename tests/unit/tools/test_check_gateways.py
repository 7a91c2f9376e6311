"""The checks of a nemesis run with gateways and the archive."""

import sys
from dataclasses import replace

import pytest

from corfu.tools.cli.common.failure import CommandError
from corfu.tools.lab.history.checker import check
from corfu.tools.lab.history.gateways import (
    CORRUPT,
    KEYS,
    Event,
    GatewayTotals,
    check_events,
    count_events,
)
from corfu.tools.lab.history.operations import Append, FinalLog, Mark, Outcome, Read, Scan
from corfu.tools.lab.history.own_entries import with_own_entries
from corfu.tools.lab.nemesis.services import require_extras

A0, B0, A1, UNACKNOWLEDGED = (0, "a"), (1, "b"), (KEYS, "c"), (2, "d")
"""Numbers and positions. `A0` and `A1` have the same key."""

ALL = (A0, B0, A1)


def events(consumed=ALL, reread=ALL):
    return [
        *(Event("sent", number) for number, _ in (*ALL, UNACKNOWLEDGED)),
        *(Event("acknowledged", number) for number, _ in ALL),
        *(Event("consumed", *each) for each in consumed),
        *(Event("reread", *each) for each in reread),
    ]


@pytest.mark.parametrize("deliveries", [(B0, A0, A1), (A0, A1, A0, B0, A1), (*ALL, UNACKNOWLEDGED)])
def test_check_events_allows_redeliveries_and_any_order_between_keys(deliveries):
    assert check_events(events(deliveries), is_idempotent=True) == []


@pytest.mark.parametrize("kind", ["consumed", "reread"])
@pytest.mark.parametrize(
    ("deliveries", "message"),
    [
        ((A0,), "lost: record 1 was acknowledged, but not {} (and 1 more)"),
        ((A1, B0, A0), "order: record 0 was {} after record 8 of the same key"),
        ((*ALL, (0, "z")), "duplicate: record 0 is at positions a and z"),
        ((*ALL, (5, "z")), "invented: record 5 was {}, but never sent"),
        ((*ALL, (CORRUPT, "z")), "invented: a corrupt record was {}, but never sent"),
        ((*ALL, (2, "a")), "position: position a had record 0, and then record 2"),
    ],
)
def test_check_events_reports_each_violation(kind, deliveries, message):
    found = check_events(events(**{kind: deliveries}), is_idempotent=True)
    assert found == [message.format(kind)]


def test_duplicate_of_a_producer_that_is_not_idempotent_is_only_counted():
    recorded = events((*ALL, (0, "z"), B0, B0))
    assert check_events(recorded, is_idempotent=False) == []
    assert count_events(recorded) == GatewayTotals(3, 3, redelivered=2, duplicates=1, reread=3)


HISTORY = [
    Append(1, 2, "c1", ("a",), ((0, 0),)),
    Append(1, 2, "c1", ("b",), (None,), Outcome.UNKNOWN),
    Scan(3, 4, "c1", (0, 0), (3, 0), (((0, 0), "a"), ((1, 0), "row"), ((2, 0), "b"))),
    Read(5, 6, "c1", 1, Mark.TRIMMED),
]
COMPACTED = FinalLog({0: ("a",), 2: ("b",), 3: ("row",)}, tail=4, junk=frozenset({1}))


def test_with_own_entries_allows_the_deletion_of_other_entries():
    assert check(HISTORY, COMPACTED) != []
    assert check(*with_own_entries(HISTORY, COMPACTED)) == []


@pytest.mark.parametrize("change", [{0: ("damaged",)}, {2: ("damaged",)}, {3: ("a",)}])
def test_with_own_entries_hides_no_loss_or_duplicate_of_an_own_record(change):
    final = replace(COMPACTED, entries=COMPACTED.entries | change)
    assert check(*with_own_entries(HISTORY, final)) != []


def test_missing_client_library_is_reported_with_its_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "pulsar", None)
    require_extras(["kafka"])
    with pytest.raises(CommandError, match=r"pulsar is missing: pip install 'corfu-log\[bench\]'"):
        require_extras(["kafka", "pulsar"])
