"""Writes to standard streams either complete or raise an error."""

from __future__ import annotations

import errno
import os
import threading

import pytest

from corfu.runtime.standard_streams import read_blocking, write_fully

DEADLINE_S = 10.0


def test_short_writes_are_continued(monkeypatch: pytest.MonkeyPatch) -> None:
    taken: list[bytes] = []

    def write(_: int, data: memoryview) -> int:
        taken.append(bytes(data[:3]))
        return len(taken[-1])

    monkeypatch.setattr(os, "write", write)
    assert write_fully(1, b"0123456789") == 10
    assert taken == [b"012", b"345", b"678", b"9"]


def test_disk_that_gets_full_in_a_write_is_an_error_that_names_the_stream(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    room = [3]

    def write(_: int, data: memoryview) -> int:
        if not room:
            raise OSError(errno.ENOSPC, "no space")
        return room.pop()

    monkeypatch.setattr(os, "write", write)
    with pytest.raises(OSError, match="standard output") as raised:
        write_fully(1, b"0123456789")
    assert raised.value.errno == errno.ENOSPC


def test_reader_who_has_gone_is_a_broken_pipe() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    with pytest.raises(BrokenPipeError):
        write_fully(writing, b"x")
    os.close(writing)


def test_non_blocking_pipe_is_written_and_read_completely() -> None:
    reading, writing = os.pipe()
    os.set_blocking(reading, False)
    os.set_blocking(writing, False)
    data = os.urandom(1 << 20)
    thread = threading.Thread(target=write_fully, args=(writing, data))
    thread.start()
    found = b""
    while len(found) < len(data):
        found += read_blocking(reading, 1 << 16)
    thread.join(DEADLINE_S)
    assert found == data
    os.close(reading)
    os.close(writing)
