"""Resolution of an offset about which a head is in doubt: the four rules, in order."""

from __future__ import annotations

import pytest

from corfu.messages import InspectedOffset, Resolution
from corfu.sequencer.leader.repair import OffsetReport, resolution
from corfu.types import JUNK_ID, Digest, EntryId, Offset, State
from tests.unit.sequencer.state.states import unit

ID = EntryId(b"entry-entry-entr")
AT = Offset(7)


def held(state: State) -> InspectedOffset:
    if state is State.DATA:
        return InspectedOffset(AT, state, ID, Digest(5), 10)
    return InspectedOffset(AT, state, JUNK_ID, Digest(0), 0)


def report(
    number: int, state: State | None = None, *, certain: bool = True, names: bool = False
) -> OffsetReport:
    return OffsetReport(unit(number), held(state) if state is not None else None, certain, names)


DOUBT = report(1, None, certain=False)
NAMED = report(1, State.DAMAGED, names=True)


def settled(*reports: OffsetReport, closed: bool = False) -> State | None:
    result = resolution(AT, list(reports), closed=closed)
    return None if result is None else result.state


def test_doubt_at_an_offset_that_the_head_holds_intact_needs_nothing() -> None:
    assert settled(report(1, State.DATA), report(2)) is None
    assert settled(report(1, State.JUNK), report(2)) is None


def test_doubt_at_an_offset_that_the_head_never_held_needs_nothing() -> None:
    assert settled(report(1), report(2, certain=False)) is None


def test_doubt_with_an_intact_copy_anywhere_is_restored_from_it() -> None:
    result = resolution(AT, [DOUBT, report(2), report(3, State.DATA)], closed=False)
    assert result == Resolution(AT, State.DATA, ID, Digest(5), unit(3).address)


TENTATIVE = InspectedOffset(AT, State.DATA, ID, Digest(5), 10, tentative=True)


@pytest.mark.rule("head-takes-tentative")
def test_tentative_copy_restores_a_head_in_doubt() -> None:
    tentative = OffsetReport(unit(3), TENTATIVE, certain=True, names_damage=True)
    result = resolution(AT, [DOUBT, report(2), tentative], closed=False)
    assert result == Resolution(AT, State.DATA, ID, Digest(5), unit(3).address)


@pytest.mark.rule("head-takes-tentative")
def test_what_a_unit_holds_goes_before_a_tentative_copy() -> None:
    tentative = OffsetReport(unit(2), TENTATIVE, certain=True, names_damage=True)
    result = resolution(AT, [NAMED, tentative, report(3, State.JUNK)], closed=False)
    assert result == Resolution(AT, State.JUNK, JUNK_ID, Digest(0), None)


def test_doubt_with_junk_at_another_unit_becomes_junk_without_a_source() -> None:
    result = resolution(AT, [NAMED, report(2, State.JUNK)], closed=False)
    assert result == Resolution(AT, State.JUNK, JUNK_ID, Digest(0), None)


def test_doubt_with_another_unit_certainly_empty_was_never_acknowledged() -> None:
    assert settled(DOUBT, report(2)) is State.EMPTY
    assert settled(NAMED, report(2, certain=False), report(3)) is State.EMPTY


def test_doubt_in_a_chain_of_one_is_lost() -> None:
    assert settled(DOUBT) is State.LOST
    assert settled(NAMED) is State.LOST


def test_doubt_everywhere_with_a_damaged_record_that_is_named_is_lost() -> None:
    assert settled(NAMED, report(2, certain=False)) is State.LOST
    assert settled(DOUBT, report(2, State.DAMAGED, names=True)) is State.LOST


@pytest.mark.rule("torn-everywhere-empty")
def test_record_that_is_torn_at_every_unit_is_empty() -> None:
    """After a cluster-wide power cut, a header may be on the disks without its entry."""
    torn = InspectedOffset(AT, State.DAMAGED, ID, Digest(5), 10, doubtful=True)
    one, other = (
        OffsetReport(unit(number), torn, certain=False, names_damage=True) for number in (1, 2)
    )
    assert settled(one, other) is State.EMPTY
    assert settled(one, other, closed=True) is State.LOST
    assert settled(one, report(2, State.DAMAGED, names=True)) is State.LOST
    assert settled(one) is State.LOST


def test_unidentified_doubt_at_every_unit_is_empty() -> None:
    """An acknowledged record would have to be unreadable on all units at once."""
    assert settled(DOUBT, report(2, certain=False)) is State.EMPTY
    assert settled(DOUBT, report(2, State.DAMAGED, certain=False)) is State.EMPTY


def test_doubt_below_closed_until_is_restored_or_lost_never_empty() -> None:
    assert settled(NAMED, report(2), closed=True) is State.LOST
    assert settled(NAMED, report(2, State.DATA), closed=True) is State.DATA
