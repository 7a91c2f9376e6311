"""Control requests with extreme offsets: bounded work, and nothing stored above the window."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from corfu.messages import (
    Installed,
    Reason,
    Rebuild,
    RebuildItem,
    Refused,
    Resolution,
    Resolve,
    Scrub,
    ScrubIs,
)
from corfu.storage_units.storage import gap_search
from corfu.storage_units.storage.index import OffsetIndex
from corfu.types import Digest, Epoch, Offset, Range, State
from tests.unit.storage_units.unit_bench import (
    LEADER,
    WINDOW_END,
    Bench,
    entry_id,
    layout,
    request,
    unit_value,
    write,
)

FAR = Offset(2**62)
STEP = gap_search._GAPS_STEP


def serving(*chain: int) -> Bench:
    bench = Bench.serving(1, layout(1, list(chain)))
    bench.give(write(0, 1))
    return bench


def tick_when_due(bench: Bench) -> None:
    deadline = bench.unit.deadline
    if deadline is not None:
        bench.now = max(bench.now, deadline)
    bench.run(bench.unit.tick(bench.now))


def count_examined(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a one-item list that counts the gaps that the search examines."""
    examined = [0]
    search = OffsetIndex.without_cell

    def counted(index: OffsetIndex, offsets: range) -> Iterator[Offset]:
        for offset in search(index, offsets):
            examined[0] += 1
            assert examined[0] < 50_000, "the search never ends"
            yield offset

    monkeypatch.setattr(OffsetIndex, "without_cell", counted)
    return examined


@pytest.mark.rule("closed-until-too-high")
def test_install_with_huge_closed_until_lists_a_bounded_number_of_gaps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An unbounded search of all offsets below it would make the unit unresponsive."""
    examined = count_examined(monkeypatch)
    bench = serving(1)
    bench.seal(2)
    reply = bench.install(layout(2, [1]), closed_until=FAR)
    assert isinstance(reply, Installed)
    store = bench.unit.store
    # A control request costs at most one step. So does each tick, until the limit of listed gaps is
    # reached.
    assert examined[0] <= STEP + 1
    assert len(store.damage.offsets) <= STEP
    for _ in range(10):
        before = examined[0]
        tick_when_due(bench)
        assert examined[0] - before <= STEP + 1
    assert len(store.damage.offsets) == gap_search._DAMAGED_MAX
    assert not store.gaps.can_continue
    # An unlisted gap is still reported as DAMAGED.
    assert store.state(Offset(5000)) is State.DAMAGED
    # Further epochs and control requests do not change that.
    for epoch in (3, 4, 5):
        bench.seal(epoch)
        bench.install(layout(epoch, [1]))
    bench.give(bench.probe_message(40), LEADER)
    assert len(store.damage.offsets) == gap_search._DAMAGED_MAX


def test_gaps_beyond_the_limit_are_listed_once_others_are_settled() -> None:
    bench = serving(1)
    bench.seal(2)
    bench.install(layout(2, [1]), closed_until=3 * gap_search._DAMAGED_MAX)
    store, seen = bench.unit.store, set[Offset]()
    for _ in range(10):
        named = set(store.damage.offsets)
        assert len(named) <= gap_search._DAMAGED_MAX
        seen |= named
        if named:
            store.put_lost([Range(min(named), Offset(max(named) + 1))])
        tick_when_due(bench)
    assert seen == set(range(1, 3 * gap_search._DAMAGED_MAX))
    assert not store.gaps.can_continue
    assert not store.damage.offsets


def test_gap_search_skips_a_huge_lost_range_at_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    examined = count_examined(monkeypatch)
    bench = serving(1)
    bench.seal(2)
    bench.unit.store.put_lost([Range(Offset(3), Offset(FAR - 5))])
    bench.install(layout(2, [1]), closed_until=FAR)
    tick_when_due(bench)
    assert examined[0] < 20
    assert not bench.unit.store.gaps.can_continue
    assert set(bench.unit.store.damage.offsets) == {1, 2, *range(FAR - 5, FAR)}


def test_gaps_in_a_long_intact_log_are_searched_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """A restart with a million entries must not delay the unit's other work."""
    monkeypatch.setattr(gap_search, "_SPAN_STEP", 10)
    bench = serving(1)
    for offset in range(1, 40):
        bench.give(write(offset, 1 + offset % 8))
    store = bench.unit.store
    store.index.set(Offset(35), 0)
    bench.seal(2)
    bench.install(layout(2, [1]), closed_until=40)
    assert not store.damage.offsets
    ticks = 0
    while store.gaps.can_continue:
        tick_when_due(bench)
        ticks += 1
    assert ticks == 3
    assert set(store.damage.offsets) == {35}


def test_query_for_damage_advances_the_gap_search_first() -> None:
    """Otherwise a leader that asks between two steps would conclude that no damage is left."""
    bench = serving(1)
    bench.seal(2)
    bench.install(layout(2, [1]), closed_until=3 * STEP)
    store = bench.unit.store
    store.put_lost([Range(Offset(0), Offset(max(store.damage.offsets) + 1))])
    own = unit_value(1)
    reply = bench.reply(Scrub(request(), own.id, own.incarnation, start=False), LEADER)
    assert isinstance(reply, ScrubIs)
    assert reply.left == STEP


@pytest.mark.rule("window-end")
@pytest.mark.parametrize("state", [State.JUNK, State.LOST, State.DATA, State.EMPTY])
def test_resolve_above_the_window_is_refused(state: State) -> None:
    bench = serving(1, 2)
    own = unit_value(1)
    source = unit_value(2).address
    item = Resolution(WINDOW_END, state, entry_id(3), Digest(7), source)
    resolve = Resolve(request(), Epoch(1), own.id, own.incarnation, (item,), all_known=False)
    reply = bench.reply(resolve, LEADER)
    assert isinstance(reply, Refused)
    assert reply.reason is Reason.ABOVE_WINDOW
    assert bench.unit.store.local_tail == 1
    below = replace(item, offset=Offset(WINDOW_END - 1), state=State.JUNK)
    bench.give(replace(resolve, items=(below,)), LEADER)
    assert bench.unit.store.local_tail == WINDOW_END


@pytest.mark.rule("window-end")
def test_rebuild_above_the_window_is_refused() -> None:
    bench = Bench.serving(1, layout(1, [2]))
    own = unit_value(1)
    item = RebuildItem(WINDOW_END, State.JUNK, entry_id(3), Digest(7), None)
    rebuild = Rebuild(
        request(), Epoch(1), own.id, own.incarnation, Offset(0), Offset(0), (item,)
    )  # fmt: skip
    reply = bench.reply(rebuild, LEADER)
    assert isinstance(reply, Refused)
    assert reply.reason is Reason.ABOVE_WINDOW
    assert bench.unit.store.local_tail == 0
