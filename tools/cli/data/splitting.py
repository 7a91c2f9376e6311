"""Splitting of input bytes into batches of records, by delimiter or by length prefix."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from corfu.formats.entry import RECORD_BYTES_MAX
from corfu.formats.large import LARGE_BYTES_MAX
from corfu.tools.cli.common.failure import CommandError, Status

from .record_formats import FRAME_BYTES

BATCH_LINES = 4096
"""Most lines per batch. It bounds the memory that a chunk of very short lines takes."""

Lines = list[bytes]


def split_frames(chunks: Iterator[bytes], bytes_max: int = RECORD_BYTES_MAX) -> Iterator[Lines]:
    """Split length-prefixed records, as `corfu read -o frames` prints them, into batches.

    Raises:
        CommandError: A frame is invalid or truncated. Earlier records have been yielded.
    """
    rest, seen = bytearray(), 0
    for chunk in chunks:
        rest += chunk
        found: Lines = []
        at = 0
        while (begin := at + FRAME_BYTES) <= len(rest):
            length = int.from_bytes(rest[at:begin], "big")
            if length > bytes_max:
                yield from _batched(found)
                raise CommandError(
                    f"record {seen + len(found) + 1:,} would have {length:,} bytes: the input "
                    f"must be the output of `corfu read -o frames`{_advice(length, bytes_max)}",
                    Status.USAGE,
                )
            if begin + length > len(rest):
                break
            found.append(bytes(rest[begin : begin + length]))
            at = begin + length
        yield from _batched(found)
        del rest[:at]
        seen += len(found)
    if rest:
        raise CommandError(f"the input ends within record {seen + 1:,}", Status.USAGE)


def split(
    chunks: Iterator[bytes], delimiter: bytes = b"\n", bytes_max: int = RECORD_BYTES_MAX
) -> Iterator[Lines]:
    """Split bytes into batches of complete lines. The last line needs no delimiter.

    Raises:
        CommandError: A line exceeds `bytes_max`. Earlier lines have been yielded.
    """
    rest = bytearray()
    yielded = 0
    for chunk in chunks:
        # Search and copy a long line once, not again with each chunk.
        searched = max(0, len(rest) - len(delimiter) + 1)
        rest += chunk
        size = len(rest)
        lines: Lines = []
        if rest.find(delimiter, searched) >= 0:
            *lines, last = bytes(rest).split(delimiter)
            rest = bytearray(last)
        if size > bytes_max and (longest := max(map(len, (*lines, rest)))) > bytes_max:
            fitting = list(itertools.takewhile(lambda line: len(line) <= bytes_max, lines))
            yield from _batched(fitting)
            raise CommandError(
                f"line {yielded + len(fitting) + 1:,} has more than {bytes_max:,} "
                f"bytes, the maximum size of a record{_advice(longest, bytes_max)}",
                Status.USAGE,
            )
        yield from _batched(lines)
        yielded += len(lines)
    if rest:
        yield [bytes(rest)]


def _advice(length: int, bytes_max: int) -> str:
    fits_large = bytes_max < length <= LARGE_BYTES_MAX
    return "; --stream allows records of up to 16 MiB" if fits_large else ""


def _batched(lines: Lines) -> Iterator[Lines]:
    return (lines[start : start + BATCH_LINES] for start in range(0, len(lines), BATCH_LINES))
