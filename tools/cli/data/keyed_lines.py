"""Refusal of the lines of a table that `--key-sep` would misread, since it knows no CSV syntax."""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import Callable, Iterator

from corfu.tools.cli.common.failure import CommandError, Status

from .splitting import Lines
from .text_input import EXACT, shown

_CSV_SEPARATORS = (b",", b";")
_TABLE_SEPARATORS = (*_CSV_SEPARATORS, b"\t")
"""The separators with which spreadsheets save tables."""

_OTHER_ENCODING = "has a key that is not UTF-8, so no text would match it: save the file as UTF-8"


def check_keyed_lines(batches: Iterator[Lines], separator: bytes) -> Iterator[Lines]:
    """Pass on the lines of a text, up to the first one that is no plain key and value.

    A line without the separator passes, because its writer refuses it.

    Raises:
        CommandError: A line would be misread. The earlier ones have been yielded.
    """

    def has_other_encoding(line: bytes) -> bool:
        return not _is_utf8(line.partition(separator)[0])

    rules = _rules(separator)
    seen = 0
    for lines in batches:
        # Searching a whole batch for a rule's mark is much faster than matching each line.
        text = b"\n".join([b"", *lines])
        suspected = [(applies, problem) for mark, applies, problem in rules if mark in text]
        if separator in _TABLE_SEPARATORS and not _is_utf8(text):
            suspected.append((has_other_encoding, _OTHER_ENCODING))
        for index, line in enumerate(lines if suspected else ()):
            for applies, problem in suspected:
                if applies(line):
                    yield lines[:index]
                    number = seen + index + 1
                    raise CommandError(f"line {number:,} {problem} ({EXACT})", Status.USAGE)
        seen += len(lines)
        yield lines


def _is_utf8(text: bytes) -> bool:
    try:
        text.decode()
    except UnicodeDecodeError:
        return False
    return True


def _rules(separator: bytes) -> list[tuple[bytes, Callable[[bytes], object], str]]:
    """Return each kind of refused line: bytes that it contains, its test, and the message."""
    rules = [
        (b"\0", rb"[^\0]*+\0", "has a NUL byte: save the file as UTF-8"),
        (b"\r", rb"[^\r]*+\r", "has a carriage return: end all lines with LF, or all with CRLF"),
        (b"\n" + BOM_UTF8, BOM_UTF8, "begins with a byte order mark: append each file separately"),
    ]
    if separator in _TABLE_SEPARATORS:
        quoted = rb'"(?:[^"]|"")*+'
        cell = rb'(?:%b"|[^"%b]*+)%b' % (quoted, separator, separator)
        rules += [
            (b"\n" + separator, separator + b"+$", "has only empty cells: remove it"),
            (b"\nsep=", b"sep=%b$" % separator, "declares the separator: remove it"),
            (
                separator + b'"',
                b"(?:%b)++%b$" % (cell, quoted),
                "ends within a quoted cell, but each line is one record: convert the file to JSON "
                "Lines, and use --key-field",
            ),
            (
                b'\n"',
                # Before a tab and a JSON object, a quoted key is a JSON string.
                b'"' if separator in _CSV_SEPARATORS else rb'"(?![^"\t]*+"\t\{)',
                "has a quoted key, but --key-sep does not interpret quotes: save the file without "
                "them, or convert it to JSON Lines and use --key-field",
            ),
        ]
    if separator in _CSV_SEPARATORS:
        # With decimal commas, every line of a table with other separators contains a comma.
        rules += [
            (
                other,
                b"[^%b%b]*+%b.*%b" % (separator, other, other, separator),
                f"has {shown(other)} in its key, so it may be a row with other separators: correct "
                "the line or --key-sep",
            )
            for other in (b";", b"\t")
        ]
    return [
        (mark, re.compile(pattern).match, problem)
        for mark, pattern, problem in rules
        if mark not in separator
    ]
