"""Window sizes and read-ahead limits of a scan."""

from __future__ import annotations

from corfu.client.reads.read_ahead import ReadAhead, ReplyLimit
from corfu.client.settings import ClientSettings
from corfu.formats.value import Value
from corfu.types import Offset, State

SETTINGS = ClientSettings(read_bytes=256 << 10, window_bytes=1 << 20, ahead_bytes=2 << 20)


def fast_link():
    limit = ReplyLimit()
    limit.record(1 << 20, 0.0)
    return limit


def fast_read_ahead(settings):
    """Return a controller that has seen only fast windows, so that only bytes limit it."""
    read_ahead = ReadAhead(settings, fast_link())
    for _ in range(300):
        read_ahead.record_latency(0.001)
    return read_ahead


def complete_window(read_ahead: ReadAhead, offsets: int, size: int) -> None:
    values = [Value(Offset(o), State.DATA, (b"",), size) for o in range(offsets)]
    read_ahead.on_completed(offsets, values)


def request_windows(read_ahead: ReadAhead, chains: int = 2) -> list[int]:
    """Request windows until there is no room; return their sizes."""
    windows = []
    while read_ahead.has_room:
        windows.append(read_ahead.window_offsets(chains))
        read_ahead.on_requested(windows[-1])
    return windows


def test_first_windows_are_small_and_grow() -> None:
    windows = request_windows(fast_read_ahead(SETTINGS))
    assert windows[0] == 2
    assert windows == sorted(windows)
    assert windows[-1] == 2 * 4


def test_window_fits_one_read_per_chain_at_the_mean_entry_size() -> None:
    read_ahead = fast_read_ahead(SETTINGS)
    for _ in request_windows(read_ahead):
        complete_window(read_ahead, 2, 1000)
    assert request_windows(read_ahead)[-1] == 2 * ((256 << 10) // (1000 + 64))
    # With tiny entries, the limit is the number of offsets that one reply may list.
    for _ in range(60):
        complete_window(read_ahead, 2, 1)
    assert request_windows(read_ahead)[-1] == 2 * 1024


def test_budget_bounds_the_read_ahead_and_is_refilled_in_batches() -> None:
    read_ahead = fast_read_ahead(SETTINGS)
    for window in request_windows(read_ahead):
        complete_window(read_ahead, window, 32_000)
    in_flight = request_windows(read_ahead)
    ahead = sum(in_flight) * 32_064
    assert 2 << 20 <= ahead < (2 << 20) + 2 * (256 << 10)
    # One completed window makes no room. Once a quarter of the budget is free, several fit.
    complete_window(read_ahead, in_flight.pop(), 32_000)
    assert request_windows(read_ahead) == []
    complete_window(read_ahead, in_flight.pop(), 32_000)
    assert len(request_windows(read_ahead)) == 2


def test_small_budget_also_bounds_the_two_minimum_windows() -> None:
    small = ClientSettings(ahead_bytes=100_000)
    read_ahead = fast_read_ahead(small)
    request_windows(read_ahead)
    for _ in range(2):
        complete_window(read_ahead, 2, 1000)
    windows = request_windows(read_ahead)
    assert len(windows) >= 1
    assert sum(windows) * 1064 <= 110_000


def test_window_has_one_entry_per_chain_if_entries_exceed_a_read() -> None:
    read_ahead = fast_read_ahead(SETTINGS)
    request_windows(read_ahead)
    for _ in range(40):
        complete_window(read_ahead, 2, 1 << 20)
    assert read_ahead.window_offsets(2) == 2


def test_windows_in_flight_grow_while_they_are_fast_and_shrink_when_they_queue():
    def in_flight(*times):
        read_ahead = ReadAhead(ClientSettings(read_bytes=1000), fast_link())
        for seconds in times:
            read_ahead.record_latency(seconds)
        return len(request_windows(read_ahead))

    assert in_flight() == 2
    assert in_flight(*[0.3] * 10) == 12
    assert in_flight(*[0.3] * 10, 0.5) == 6
    assert in_flight(*[0.3] * 10, *[0.5] * 5) == 2


def test_window_size_follows_the_speed_of_the_link_and_not_the_queue_of_the_unit():
    limit = ReplyLimit()
    read_ahead = ReadAhead(ClientSettings(), limit)

    def window_after(replies, *, bytes_per_s, queued_s):
        for _ in range(replies):
            size = 60_000 * read_ahead.window_offsets(1)
            read_ahead.on_requested(0)
            limit.record(size, size / bytes_per_s)
            read_ahead.record_latency(queued_s + size / bytes_per_s)
        return read_ahead.window_offsets(1)

    assert window_after(1, bytes_per_s=1e9, queued_s=0.001) == 1
    assert window_after(10, bytes_per_s=1e9, queued_s=2.0) == 17
    assert window_after(10, bytes_per_s=4e6, queued_s=0.0) == 3
    assert window_after(10, bytes_per_s=1e5, queued_s=0.0) == 1
    assert window_after(10, bytes_per_s=1e9, queued_s=0.0) == 17
