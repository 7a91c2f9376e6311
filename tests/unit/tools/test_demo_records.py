"""The demo's order checker detects lost, repeated, reordered and changed records."""

from __future__ import annotations

import pytest

from corfu.tools.lab.demo_records import (
    MismatchError,
    OrderChecker,
    ProducerSummary,
    numbered_records,
)

LINES = [b"import os", b"", b"print(1 2 E)"]


def _appended() -> tuple[list[bytes], ProducerSummary]:
    summary = ProducerSummary()
    return list(numbered_records(0, LINES, summary)), summary


def test_checker_matches_two_interleaved_producers() -> None:
    one, two = ProducerSummary(), ProducerSummary()
    first, second = list(numbered_records(0, LINES, one)), list(numbered_records(1, LINES, two))
    checker = OrderChecker(2)
    for record in (first[0], *second, *first[1:]):
        assert not checker.complete
        checker.add(record)
    assert checker.complete
    assert [s.digest for s in checker.streams] == [one.digest, two.digest]
    assert checker.records == 6


@pytest.mark.parametrize(
    "order", [[0, 2], [0, 1, 1], [1], [0, 1, 3], [0, 1, 2, 3, 2], [0, 1, 2, 3, 3]]
)
def test_checker_rejects_lost_repeated_or_swapped_records(order: list[int]) -> None:
    records, _ = _appended()
    checker = OrderChecker(1)
    for index in order[:-1]:
        checker.add(records[index])
    with pytest.raises(MismatchError):
        checker.add(records[order[-1]])


def test_changed_record_changes_the_digest() -> None:
    records, summary = _appended()
    checker = OrderChecker(1)
    for record in (records[0], b"0 1 L changed", *records[2:]):
        checker.add(record)
    assert checker.complete
    assert checker.streams[0].digest != summary.digest
