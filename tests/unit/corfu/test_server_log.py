"""A server's log with a slow, missing or full destination."""

from __future__ import annotations

import errno
import threading

from corfu.runtime.server_log import LINES_MAX, ServerLog

DEADLINE_S = 10.0
NOW = "2026-01-02T03:04:05.678Z"
WALL_S = 1767323045.678


class Stream:
    """Accepts writes while `room` lasts, and blocks only if `held`."""

    def __init__(self, room: int = 1 << 30) -> None:
        self.room = room
        self.taken = b""
        self.entered = threading.Event()
        self.refused = threading.Event()
        self.held = threading.Event()
        self.held.set()

    def write(self, _stream: int, data: bytes | memoryview) -> int:
        self.entered.set()
        assert self.held.wait(DEADLINE_S)
        if not self.room:
            self.refused.set()
            raise OSError(errno.ENOSPC, "no space")
        count = min(self.room, len(data))
        self.taken += bytes(data[:count])
        self.room -= count
        return count


def _log(stream: Stream) -> ServerLog:
    return ServerLog(lambda: WALL_S, stream.write)


def test_each_line_of_a_text_has_its_time() -> None:
    stream = Stream()
    with _log(stream) as log:
        log.write_line("one\ntwo")
        log.announce("ready: as it is")
    assert stream.taken.decode().splitlines() == [f"{NOW} one", f"{NOW} two", "ready: as it is"]


def test_exception_is_logged_with_traceback_and_a_time_on_each_line() -> None:
    stream = Stream()
    with _log(stream) as log:
        log.log_exception(ValueError("what\nelse"))
    lines = stream.taken.decode().splitlines()
    assert lines == [f"{NOW} ValueError: what", f"{NOW} else"]


def test_slow_reader_blocks_nothing_and_learns_how_many_lines_were_dropped() -> None:
    stream = Stream()
    stream.held.clear()
    log = _log(stream)
    log.write_line("first")
    assert stream.entered.wait(DEADLINE_S)
    for number in range(LINES_MAX + 7):
        log.write_line(str(number))
    stream.held.set()
    log.close(DEADLINE_S)
    lines = stream.taken.decode().splitlines()
    assert lines[0] == f"{NOW} first"
    assert lines[1] == f"{NOW} 7 lines of this log could not be written"
    assert lines[2:] == [f"{NOW} {number}" for number in range(LINES_MAX)]


def test_full_disk_loses_lines_reports_them_and_keeps_later_ones_intact() -> None:
    stream = Stream(room=30)
    log = _log(stream)
    log.write_line("it does not fit whole")
    assert stream.refused.wait(DEADLINE_S)
    stream.room = 1 << 30
    log.write_line("there is room again")
    log.close(DEADLINE_S)
    cut, lost, last = stream.taken.decode().splitlines()
    assert cut == f"{NOW} it does not fit whole"[:30]
    assert lost == f"{NOW} 1 lines of this log could not be written"
    assert last == f"{NOW} there is room again"


def test_end_does_not_wait_for_a_reader_that_never_comes() -> None:
    stream = Stream()
    stream.held.clear()
    log = _log(stream)
    log.write_line("nobody reads this")
    log.close(0.0)
    stream.held.set()
