"""Escaping of control characters in text that users or clients have supplied.

A terminal executes such characters: they can clear it, set its title or reverse the order of text.
"""

from __future__ import annotations

import re

_CONTROLS = (
    r"\x00-\x08\x0b-\x1f\x7f-\x9f"  # C0 except tab and newline, DEL and C1
    r"\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069"  # bidirectional controls
    r"\u2028\u2029"  # line and paragraph separators
    r"\ud800-\udfff"  # surrogates, which stand for invalid bytes in arguments and file names
)
_IN_TEXT = re.compile(f"[{_CONTROLS}]")
_IN_NAME = re.compile(rf"[\t\n{_CONTROLS}]")
_IN_LABEL = re.compile(rf"[\t{_CONTROLS}]|\\(?=[xu])")


def escape_text(text: str) -> str:
    r"""Replace each control character, except tab and newline, with an escape such as `\x1b`."""
    return _IN_TEXT.sub(_escape, text)


def escape_name(name: str) -> str:
    """Like `escape_text`, but also replace tabs and newlines, so that the result is one line."""
    return _IN_NAME.sub(_escape, name)


def escape_bytes(data: bytes, encoding: str = "utf-8") -> bytes:
    """Like `escape_text`, for text in `encoding`. Invalid bytes are replaced too."""
    return escape_text(data.decode(encoding, "backslashreplace")).encode(encoding)


def escape_value(data: bytes, encoding: str = "utf-8") -> bytes:
    """Like `escape_bytes`, but also replace newlines, so that a value cannot start another row."""
    return escape_bytes(data, encoding).replace(b"\n", rb"\x0a")


def escape_key(data: bytes, encoding: str = "utf-8") -> bytes:
    """Like `escape_value`, but also replace tabs, so that a key cannot start another column."""
    return escape_name(data.decode(encoding, "backslashreplace")).encode(encoding)


def escape_label(value: str) -> str:
    """Return a label's value as it is written between quotes in Prometheus's text format.

    That format has escapes only for backslash, quote and newline, so other control characters are
    replaced in the value itself. So is a backslash that would look like such a replacement:
    different values must stay different, because Prometheus rejects duplicate series.
    """
    replaced = _IN_LABEL.sub(_escape, value)
    return replaced.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")


def _escape(found: re.Match[str]) -> str:
    code = ord(found[0])
    return rf"\x{code:02x}" if code < 0x80 else rf"\u{code:04x}"
