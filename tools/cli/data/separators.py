"""Warnings about a record delimiter or key separator that does not occur in the input."""

from __future__ import annotations

from collections.abc import Iterator

from .splitting import Lines
from .text_input import Report

LINES_CHECKED = 1000
"""Lines without the key separator after which the warning does not wait for the input's end."""

_SAMPLE_BYTES = 4096

_LINE_ENDINGS = (b"\r\n", b"\n", b"\r")
_KEY_SEPARATORS = (b"\t", b";", b",", b"|", b":")
_ESCAPES = str.maketrans({"\n": r"\n", "\t": r"\t", "\r": r"\r", "\0": r"\0", "\\": r"\\"})


def check_key_separator(
    batches: Iterator[Lines], separator: bytes, report: Report
) -> Iterator[Lines]:
    """Pass the batches on, and warn if no line at the start of the input has `separator`."""
    seen, first = 0, b""
    for lines in batches:
        if any(separator in line for line in lines):
            _check_quotes(lines[0], separator, report)
            yield lines
            yield from batches
            return
        seen, first = seen + len(lines), first or next(filter(None, lines), b"")
        yield lines
        if seen >= LINES_CHECKED:
            break
    if first:
        which = "no line" if seen < LINES_CHECKED else f"none of the first {seen:,} lines"
        other = next((each for each in _KEY_SEPARATORS if each in first), None)
        advice = "" if other is None else f"; did you mean --key-sep {_quoted(other)}?"
        report(
            f"warning: {which} contains the key separator {_quoted(separator)}, so these records "
            f"have no key{advice}"
        )
    yield from batches


def _check_quotes(line: bytes, separator: bytes, report: Report) -> None:
    """Warn if a line looks like CSV with a quoted first field."""
    if separator in (b",", b";") and line.startswith(b'"'):
        report(
            "warning: --key-sep does not interpret CSV quoting, so the quotes are stored as part "
            "of the keys"
        )


def check_delimiter(chunks: Iterator[bytes], delimiter: bytes, report: Report) -> Iterator[bytes]:
    """Pass the input on, and warn if its start has several lines but no `delimiter`."""
    start = b""
    for chunk in chunks:
        start += chunk
        yield chunk
        if len(start) >= _SAMPLE_BYTES or delimiter in start:
            break
    inner = start.rstrip(b"\r\n")
    other = next((each for each in _LINE_ENDINGS if each in inner), None)
    if other is not None and delimiter not in start:
        where = "the input" if len(start) < _SAMPLE_BYTES else f"the first {len(start):,} bytes"
        report(
            f"warning: the delimiter {_quoted(delimiter)} does not occur in {where}, so several "
            f"lines become one record; did you mean --delimiter {_quoted(other)}?"
        )
    yield from chunks


def _quoted(separator: bytes) -> str:
    """Return a separator as it is typed in a shell."""
    return "'" + separator.decode(errors="backslashreplace").translate(_ESCAPES) + "'"
