"""Window sizes and read-ahead limits of a scan."""

from __future__ import annotations

from corfu.client.read_ahead import ReadAhead
from corfu.client.settings import ClientSettings
from corfu.client.value import Value
from corfu.types import Offset, State

SETTINGS = ClientSettings(read_bytes=256 << 10, window_bytes=1 << 20, ahead_bytes=2 << 20)


def fast_pace(settings):
    """Return a controller that has seen only fast windows, so that only bytes limit it."""
    read_ahead = ReadAhead(settings)
    for _ in range(300):
        read_ahead.record_latency(0.001)
    return read_ahead


def arrived(read_ahead: ReadAhead, offsets: int, size: int) -> None:
    values = [Value(Offset(o), State.DATA, (b"",), size) for o in range(offsets)]
    read_ahead.on_completed(offsets, values)


def launched(read_ahead: ReadAhead, chains: int = 2) -> list[int]:
    """Request windows until there is no room; return their sizes."""
    windows = []
    while read_ahead.has_room:
        windows.append(read_ahead.window_offsets(chains))
        read_ahead.on_requested(windows[-1])
    return windows


def test_first_windows_are_small_and_grow() -> None:
    windows = launched(fast_pace(SETTINGS))
    assert windows[0] == 2
    assert windows == sorted(windows)
    assert windows[-1] == 2 * 4


def test_window_is_one_read_of_every_chain_by_the_mean_size_seen() -> None:
    read_ahead = fast_pace(SETTINGS)
    for _ in launched(read_ahead):
        arrived(read_ahead, 2, 1000)
    assert launched(read_ahead)[-1] == 2 * ((256 << 10) // (1000 + 64))
    # With tiny entries, the limit is the number of offsets that one reply may list.
    for _ in range(60):
        arrived(read_ahead, 2, 1)
    assert launched(read_ahead)[-1] == 2 * 1024


def test_budget_bounds_what_is_ahead_and_is_refilled_in_one_go() -> None:
    read_ahead = fast_pace(SETTINGS)
    for window in launched(read_ahead):
        arrived(read_ahead, window, 32_000)
    under_way = launched(read_ahead)
    ahead = sum(under_way) * 32_064
    assert 2 << 20 <= ahead < (2 << 20) + 2 * (256 << 10)
    # One completed window makes no room. Once a quarter of the budget is free, several fit.
    arrived(read_ahead, under_way.pop(), 32_000)
    assert launched(read_ahead) == []
    arrived(read_ahead, under_way.pop(), 32_000)
    assert len(launched(read_ahead)) == 2


def test_small_budget_is_kept_also_by_the_two_windows_that_are_always_asked_for() -> None:
    small = ClientSettings(ahead_bytes=100_000)
    read_ahead = fast_pace(small)
    launched(read_ahead)
    for _ in range(2):
        arrived(read_ahead, 2, 1000)
    windows = launched(read_ahead)
    assert len(windows) >= 1
    assert sum(windows) * 1064 <= 110_000


def test_entries_larger_than_a_read_come_one_of_each_chain() -> None:
    read_ahead = fast_pace(SETTINGS)
    launched(read_ahead)
    for _ in range(40):
        arrived(read_ahead, 2, 1 << 20)
    assert read_ahead.window_offsets(2) == 2


def test_windows_in_flight_grow_while_they_are_fast_and_shrink_when_they_queue():
    def in_flight(*times):
        read_ahead = ReadAhead(ClientSettings(read_bytes=1000))
        for seconds in times:
            read_ahead.record_latency(seconds)
        return len(launched(read_ahead))

    assert in_flight() == 2
    assert in_flight(*[0.3] * 10) == 12
    assert in_flight(*[0.3] * 10, 0.5) == 6
    assert in_flight(*[0.3] * 10, *[0.5] * 5) == 2
