"""Splitting of input bytes into batches of records, by delimiter or by length prefix."""

from __future__ import annotations

import codecs
import itertools
from collections.abc import Callable, Iterable, Iterator

from corfu.entry import RECORD_BYTES_MAX
from corfu.large import LARGE_BYTES_MAX

from .failure import CommandError, Status
from .record_formats import FRAME_BYTES

BATCH_BYTES = 48 << 10
"""Most bytes per append call, including record lengths: an entry that is sent in one burst."""

BATCH_LINES = 2048

_WIDE_BOMS = (
    (codecs.BOM_UTF32_LE, "UTF-32"),
    (codecs.BOM_UTF32_BE, "UTF-32"),
    (codecs.BOM_UTF16_LE, "UTF-16"),
    (codecs.BOM_UTF16_BE, "UTF-16"),
)
"""Byte order marks. UTF-32 comes first, because its LE mark starts with UTF-16's."""

Lines = list[bytes]


Splitter = Callable[[Iterator[bytes]], Iterator[Lines]]
"""A function that turns chunks of input into batches of records."""


def reject_wide_text(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Pass chunks through, unless the input is UTF-16 or UTF-32 text.

    Raises:
        CommandError: The input is such text. Splitting it at newline bytes would corrupt every
            line.
    """
    first = next(chunks, b"")
    name = next((name for mark, name in _WIDE_BOMS if first.startswith(mark)), None)
    if name is not None:
        text = codecs.getincrementaldecoder(name)("replace").decode(first)
        if "\n" in text and "\ufffd" not in text:
            raise CommandError(
                f"the input is {name} text, whose line endings have more than one byte: convert it "
                f"first (iconv -f {name} -t UTF-8 FILE | corfu append)",
                Status.USAGE,
            )
    yield first
    yield from chunks


def lines(chunks: Iterator[bytes], bytes_max: int = RECORD_BYTES_MAX) -> Iterator[Lines]:
    """Split text into batches of lines, like `split`, but reject UTF-16 and UTF-32."""
    return split(reject_wide_text(chunks), bytes_max=bytes_max)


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
                yield from groups(found)
                raise CommandError(
                    f"record {seen + len(found) + 1:,} would have {length:,} bytes: the input "
                    f"must be the output of `corfu read -o frames`{_advice(length, bytes_max)}",
                    Status.USAGE,
                )
            if begin + length > len(rest):
                break
            found.append(bytes(rest[begin : begin + length]))
            at = begin + length
        yield from groups(found)
        del rest[:at]
        seen += len(found)
    if rest:
        raise CommandError(f"the input ends within record {seen + 1:,}", Status.USAGE)


def split(
    chunks: Iterator[bytes], delimiter: bytes = b"\n", bytes_max: int = RECORD_BYTES_MAX
) -> Iterator[Lines]:
    """Split bytes into batches of complete lines. The last line needs no delimiter.

    A batch has at most BATCH_BYTES, or is a single line.

    Raises:
        CommandError: A line exceeds `bytes_max`. Earlier lines have been yielded.
    """
    rest = bytearray()
    yielded = 0
    for chunk in chunks:
        # Search and copy a long line once, not again with each chunk.
        searched = max(0, len(rest) - len(delimiter) + 1)
        rest += chunk
        lines: Lines = []
        if rest.find(delimiter, searched) >= 0:
            *lines, last = bytes(rest).split(delimiter)
            rest = bytearray(last)
        if (longest := max(map(len, (*lines, rest)))) > bytes_max:
            fitting = list(itertools.takewhile(lambda line: len(line) <= bytes_max, lines))
            yield from groups(fitting)
            raise CommandError(
                f"line {yielded + len(fitting) + 1:,} has more than {bytes_max:,} "
                f"bytes, the maximum size of a record{_advice(longest, bytes_max)}",
                Status.USAGE,
            )
        yield from groups(lines)
        yielded += len(lines)
    if rest:
        yield [bytes(rest)]


def _advice(length: int, bytes_max: int) -> str:
    fits_large = bytes_max < length <= LARGE_BYTES_MAX
    return "; --stream with --large allows records of up to 16 MiB" if fits_large else ""


def groups(lines: Iterable[bytes]) -> Iterator[Lines]:
    """Collect lines into batches of at most BATCH_BYTES, or of a single longer line."""
    group: Lines = []
    size = 0
    for line in lines:
        if group and (size + len(line) > BATCH_BYTES or len(group) == BATCH_LINES):
            yield group
            group, size = [], 0
        group.append(line)
        size += len(line) + 4
    if group:
        yield group
