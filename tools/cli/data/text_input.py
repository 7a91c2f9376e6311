"""Text input as editors and spreadsheets save it: byte order marks, UTF-16 and CRLF line endings.

The functions take the input in chunks of any size, and never hold back a complete line.
"""

from __future__ import annotations

import codecs
from collections.abc import Callable, Iterator
from itertools import chain

from corfu.tools.cli.common.failure import CommandError, Status

Report = Callable[[str], None]
"""Receives a message for the user, which starts with "note:" or "warning:"."""

_BOMS = (
    (codecs.BOM_UTF8, "UTF-8"),
    (codecs.BOM_UTF32_LE, "UTF-32-LE"),
    (codecs.BOM_UTF32_BE, "UTF-32-BE"),
    (codecs.BOM_UTF16_LE, "UTF-16-LE"),
    (codecs.BOM_UTF16_BE, "UTF-16-BE"),
)
"""Byte order marks. UTF-32 comes before UTF-16, because its LE mark starts with UTF-16's."""

_SAMPLE_BYTES = 4096
"""The length of the input's start from which its encoding and delimiter are judged."""

_SHOWN_BYTES = 60

EXACT = "--binary keeps every byte"


def plain_text(chunks: Iterator[bytes], report: Report) -> Iterator[bytes]:
    """Return a text without a byte order mark, and with LF instead of CRLF line endings."""
    return normalize_line_endings(decode_text(chunks, report), report)


def decode_text(chunks: Iterator[bytes], report: Report) -> Iterator[bytes]:
    """Remove a byte order mark, and convert the UTF-16 or UTF-32 text that it announces to UTF-8.

    Any other input passes unchanged, including binary data that only starts like such a mark.

    Raises:
        CommandError: The text is invalid after its start.
    """
    start = _read_start(chunks)
    mark, encoding = _find_bom(start)
    if encoding == "UTF-8":
        report(f"note: the byte order mark at the start of the input is not stored; {EXACT}")
        yield from chain((start[len(mark) :],), chunks)
    elif encoding is not None and _is_valid(start[:_SAMPLE_BYTES], encoding):
        report(f"note: the input is converted from {encoding} to UTF-8; {EXACT}")
        yield from _transcode(chain((start[len(mark) :],), chunks), encoding)
    else:
        if (likely := _guess_utf16(start[:_SAMPLE_BYTES])) is not None:
            report(
                f"warning: the input looks like {likely} without a byte order mark, and is stored "
                f"unconverted; to convert it, use iconv -f {likely} -t UTF-8 FILE | corfu append"
            )
        yield from chain((start,), chunks)


def warn_of_bom(chunks: Iterator[bytes], report: Report) -> Iterator[bytes]:
    """Pass the input unchanged, but warn if it starts with a byte order mark."""
    start = _read_start(chunks)
    if (encoding := _find_bom(start)[1]) is not None:
        report(
            f"warning: the input starts with the byte order mark of {encoding}, which is stored "
            "in the first record, because --delimiter keeps every byte"
        )
    yield from chain((start,), chunks)


def _read_start(chunks: Iterator[bytes]) -> bytes:
    """Read until it is known which byte order mark the input starts with, if any."""
    start = b""
    for chunk in chunks:
        start += chunk
        if not any(mark.startswith(start) and mark != start for mark, _ in _BOMS):
            break
    return start


def _find_bom(start: bytes) -> tuple[bytes, str | None]:
    return next(((mark, name) for mark, name in _BOMS if start.startswith(mark)), (b"", None))


def _is_valid(start: bytes, encoding: str) -> bool:
    try:
        codecs.getincrementaldecoder(encoding)().decode(start)
    except UnicodeDecodeError:
        return False
    return True


def _guess_utf16(start: bytes) -> str | None:
    """Return the encoding if `start` looks like lines of mostly Latin text in UTF-16."""
    even, odd = start[::2], start[1::2]
    for encoding, low, high in (("UTF-16LE", even, odd), ("UTF-16BE", odd, even)):
        if b"\n" in low and 0 not in low and 2 * high.count(0) > len(high):
            return encoding
    return None


def _transcode(chunks: Iterator[bytes], encoding: str) -> Iterator[bytes]:
    decoder, line = codecs.getincrementaldecoder(encoding)(), 1
    try:
        for chunk in chunks:
            text = decoder.decode(chunk)
            line += text.count("\n")
            yield text.encode()
        decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        valid = error.object[: error.start].decode(encoding)
        yield valid.encode()
        line += valid.count("\n")
        raise CommandError(
            f"line {line:,} is not valid {encoding} ({error.reason}); {EXACT}", Status.USAGE
        ) from None


def normalize_line_endings(chunks: Iterator[bytes], report: Report) -> Iterator[bytes]:
    """Replace each CRLF with LF, if the first line ends with CRLF.

    Otherwise the input passes unchanged, because binary data may have a CR before an LF by chance.
    """
    previous = b""
    for chunk in chunks:
        if (end := chunk.find(b"\n")) < 0:
            # Hold back only a CR at the end, which may be the first half of a CRLF.
            chunk, previous = _split_final_cr(previous + chunk)
            yield chunk
            continue
        rest = chain((previous + chunk,), chunks)
        if (chunk[:end] or previous).endswith(b"\r"):
            report(f"note: the CRLF line endings of the input are not stored; {EXACT}")
            yield from _replace_crlf(rest)
        else:
            yield from _warn_of_crlf(rest, report)
        return
    yield previous


def _split_final_cr(chunk: bytes) -> tuple[bytes, bytes]:
    return (chunk[:-1], b"\r") if chunk.endswith(b"\r") else (chunk, b"")


def _replace_crlf(chunks: Iterator[bytes]) -> Iterator[bytes]:
    held = b""
    for chunk in chunks:
        complete, held = _split_final_cr(held + chunk)
        yield complete.replace(b"\r\n", b"\n")
    yield held


def _warn_of_crlf(chunks: Iterator[bytes], report: Report) -> Iterator[bytes]:
    last = b""
    for chunk in chunks:
        # The search for one byte is much faster, and usually fails.
        if (b"\r" in chunk and b"\r\n" in chunk) or last + chunk[:1] == b"\r\n":
            report(
                "warning: the first line ends with LF, but a later one with CRLF, whose CR is "
                "stored; to remove it, use sed 's/\\r$//' FILE | corfu append"
            )
            yield from chain((chunk,), chunks)
            return
        last = chunk[-1:] or last
        yield chunk


def check_delimiter(chunks: Iterator[bytes], delimiter: bytes, report: Report) -> Iterator[bytes]:
    """Pass the input on, and warn if its start has several lines but no `delimiter`."""
    start = b""
    for chunk in chunks:
        start += chunk
        yield chunk
        if len(start) >= _SAMPLE_BYTES or delimiter in start:
            break
    if delimiter not in start and len(start.rstrip(b"\r\n").splitlines()) > 1:
        where = "the input" if len(start) < _SAMPLE_BYTES else f"the first {len(start):,} bytes"
        report(
            f"warning: the delimiter {shown(delimiter)} does not occur in {where}, which begins "
            f"with {shown(start)}, so several lines become one record; use --delimiter"
        )
    yield from chunks


def shown(text: bytes) -> str:
    """Return the start of some input in quotes, with its control characters escaped."""
    return repr(text[:_SHOWN_BYTES].decode(errors="replace")) + "..." * (len(text) > _SHOWN_BYTES)
