"""Splitting a stream of bytes into batches of lines."""

from __future__ import annotations

import asyncio
import os
import threading
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corfu.formats.entry import RECORD_BYTES_MAX
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.data.appending import batches
from corfu.tools.cli.data.splitting import BATCH_LINES, split


@given(st.lists(st.binary(max_size=20)), st.booleans())
def test_split_of_any_chunks_gives_the_lines_of_the_whole(chunks: list[bytes], end: bool) -> None:
    whole = b"".join(chunks) + (b"\n" if end else b"")
    expected = whole.split(b"\n")
    if expected[-1] == b"":
        expected.pop()
    found = [line for group in split(iter([*chunks, b"\n" if end else b""])) for line in group]
    assert found == expected


def test_split_yields_complete_lines_immediately() -> None:
    seen = split(iter([b"a\nb\nhal", b"f\n"]))
    assert next(seen) == [b"a", b"b"]
    assert next(seen) == [b"half"]


def test_split_of_an_endless_line_is_refused_before_it_fills_memory() -> None:
    with pytest.raises(CommandError) as refused:
        list(split(b"x" * 100_000 for _ in range(1_000_000)))
    assert refused.value.status is Status.USAGE


@pytest.mark.parametrize("end", [b"", b"\n", b"\nlast\n"])
def test_split_of_a_line_too_long_names_it_after_those_before(end: bytes) -> None:
    lines = split(iter([b"a\nb\n", b"c\n" + b"x" * (RECORD_BYTES_MAX + 1) + end]))
    assert [next(lines), next(lines)] == [[b"a", b"b"], [b"c"]]
    with pytest.raises(CommandError, match="line 4 has more than") as refused:
        next(lines)
    assert refused.value.status is Status.USAGE


def test_split_of_a_line_as_long_as_a_record_can_be_gives_it() -> None:
    longest = b"x" * RECORD_BYTES_MAX
    assert list(split(iter([longest, b"\n", longest]))) == [[longest], [longest]]


def test_split_of_many_short_lines_gives_bounded_batches() -> None:
    found = split(iter([b"\n" * (2 * BATCH_LINES + 1)]))
    assert list(map(len, found)) == [BATCH_LINES, BATCH_LINES, 1]


async def test_batches_of_a_source_that_cannot_be_read_name_it(tmp_path: Path) -> None:
    with (tmp_path / "lines").open("wb") as unreadable, pytest.raises(CommandError, match="lines"):
        async for _ in batches(unreadable, split):
            pass


def test_split_finds_a_delimiter_across_chunks_and_obeys_a_higher_limit() -> None:
    long = b"x" * (RECORD_BYTES_MAX + 1)
    chunks = [long[:5], long[5:] + b"<", b"-", b">y"]
    assert list(split(iter(chunks), b"<->", bytes_max=len(long) + 2)) == [[long], [b"y"]]


def test_reading_thread_ends_quietly_if_input_arrives_after_the_command_has_failed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    errors: list[object] = []
    monkeypatch.setattr(threading, "excepthook", errors.append)
    before, (output, input_) = {*threading.enumerate()}, os.pipe()
    with open(output, "rb") as source, open(input_, "wb", buffering=0) as pipe:

        async def take_one_batch() -> None:
            pipe.write(b"first\n")
            assert await anext(batches(source, split)) == [b"first"]

        asyncio.run(take_one_batch())
        (thread,) = [each for each in {*threading.enumerate()} - before if each.daemon]
        pipe.write(b"unread\n")
        thread.join()
    assert errors == []
