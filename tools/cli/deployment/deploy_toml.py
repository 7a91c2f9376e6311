"""TOML syntax of the cluster file: decoding, syntax errors, and the line of a setting."""

from __future__ import annotations

import bisect
import codecs
import re
import tomllib
from collections.abc import Mapping
from itertools import accumulate

from corfu.errors import UsageError

KeyPath = tuple[str, ...]
"""Keys from the top level to a setting, such as `("machines", "10.0.0.1", "units")`."""

MACHINE_EXAMPLE = '"10.0.0.1" = {replica = true, units = 2}'

FILE_BYTES_MAX = 256 << 10

_LINE_LENGTH_MAX, _DEPTH_MAX = 4096, 16
_LONG_KEY = re.compile(rf"(?:\.\s*+(?:[\w-]++|STRING)\s*+){{{_DEPTH_MAX}}}")
_BRACKET = re.compile(r"[\[\]{}]")

_SEARCHED_BYTES_MAX = 1 << 20
"""The search for the first line of a statement parses at most this much."""

_POSITION = re.compile(r" \(at (?:line (\d+), column \d+|end of document)\)$")
_STRING_OR_COMMENT = re.compile(r""""(?:[^"\\]|\\.)*"|'[^']*'|#.*""")
_TEXT_SETTINGS = (
    "sync|image|data|zone|gateway_advertise|namespace|disk|storage_class"
    "|archive_store|archiver_data|archiver_disk"
)

_SYNTAX_FIXES = (
    (r"[\u2018\u2019\u201c-\u201e]", 'replace the typographic quotes with straight ones (")'),
    (r"[^\t -~]", "remove the character {0!a}, or replace it with its ASCII form"),
    (r"""["']""", "add the closing quote"),
    (r"^\s*(//|;)|\s(//|;)", "start a comment with #"),
    (r"^\s*\[[^\]]*$", "close the table's name with ]"),
    (r"^[^=]*:[^=]*:[^=]*=", "put the IPv6 address in double quotes"),
    (r"(^|[{,])\s*[\w.-]+\s*:(?!\d+\s*=)", "write NAME = VALUE, with = in place of the colon"),
    (r"=\s*($|[,}])", "add a value after ="),
    (r"=\s*(?!true|false)(?i:true|yes|on)\s*($|[,}])", "write true, in lower case"),
    (r"=\s*(?!true|false)(?i:false|no|off)\s*($|[,}])", "write false, in lower case"),
    (r"=\s*0\d+\s*($|[,}])", "remove the number's leading zero"),
    (rf"\b(?:{_TEXT_SETTINGS})\s*=\s*(?!STRING)([\w/][^\s,{{}}]*)", 'write "{1}", in quotes'),
    (
        r"=\s*\[?\s*(?!(?:true|false|\d+|STRING)(?:$|[\s,}\]]))[\w/]",
        "a value must be a whole number, true, false, or text in quotes",
    ),
    (r"\{[^}]*$", "close the {{ with }} on the same line"),
    (r",\s*\}", "remove the comma before }}"),
    (r"\{.*=\s*\w+\s+\w+\s*=", "put a comma between the settings"),
    (r"=\s*\[[^\]]*$", "close the list with ]"),
)
"""Patterns of common mistakes, each with its fix. They see a line without strings and comments."""


class PlanError(UsageError):
    """An error in the cluster file, at the setting `path` or, for a syntax error, at `line`."""

    def __init__(self, text: str, path: KeyPath = (), line: int | None = None) -> None:
        super().__init__(text)
        self.path = path
        self.line = line


def decode_text(data: bytes) -> str:
    """Decode UTF-8, or UTF-16 with a byte order mark, and normalize the line ends.

    Raises:
        PlanError: The file has another encoding.
    """
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        text = data.decode("utf-16" if is_utf16 else "utf-8").removeprefix("\ufeff")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise PlanError("the text is not UTF-8: save the file as UTF-8", line=line) from error
    if "\0" in text:
        raise PlanError("the text is not UTF-8: save the file as UTF-8", line=1)
    return re.sub(r"\r\n?", "\n", text)


def load_toml(text: str) -> dict[str, object]:
    """Parse TOML.

    Raises:
        PlanError: The syntax is invalid, or the values are nested too deeply.
    """
    _check_size(text)
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        lines = text.rstrip().split("\n")
        position = _POSITION.search(str(error))
        last = int(position[1]) if position and position[1] else len(lines)
        # An unclosed list or string is detected only on a later line.
        first = _statement_start(lines, min(last, len(lines)))
        reason = _POSITION.sub("", str(error))
        problem = f"{lines[first - 1].strip()!r} is not valid TOML"
        fix = _syntax_fix(lines[first - 1 : last], reason)
        raise PlanError(f"{problem}: {fix}", line=first) from error
    except (ValueError, RecursionError) as error:
        raise PlanError("a number is too long, or a value is nested too deeply") from error


def _check_size(text: str) -> None:
    """Refuse long lines and deep nesting, which take quadratic time or too much recursion."""
    depth = 0
    for number, line in enumerate(text.split("\n"), 1):
        if len(line) > _LINE_LENGTH_MAX:
            raise PlanError(f"a line may have at most {_LINE_LENGTH_MAX:,} characters", line=number)
        code = _code_of(line)
        deltas = (1 if each in "[{" else -1 for each in _BRACKET.findall(code))
        depths = list(accumulate(deltas, initial=depth))
        if max(depths) > _DEPTH_MAX or _LONG_KEY.search(code):
            problem = f"the settings are nested more than {_DEPTH_MAX} levels deep"
            raise PlanError(f"{problem}: write lines such as {MACHINE_EXAMPLE}", line=number)
        depth = depths[-1]


def _code_of(line: str) -> str:
    """Return a line without its comment, and with STRING in place of each string."""
    return _STRING_OR_COMMENT.sub(lambda found: "" if found[0][0] == "#" else "STRING", line)


def line_of(text: str, path: KeyPath) -> int | None:
    """Return the line that defines `path`, or else its closest parent, in valid TOML.

    `tomllib` reports no positions, so this searches for the shortest prefix that has the key.
    """
    lines = text.split("\n")

    def is_defined(count: int) -> bool:
        return _contains(_parse_lines(lines, _statement_start(lines, count + 1) - 1), path)

    while path and not is_defined(len(lines)):
        path = path[:-1]
    if not path:
        return None
    return _statement_start(lines, bisect.bisect_left(range(len(lines) + 1), True, key=is_defined))


def _syntax_fix(lines: list[str], reason: str) -> str:
    if re.search("overwrite|twice|Duplicate|Cannot (mutate|redefine)", reason):
        return "it repeats a name, so remove one of the two definitions"
    if re.search(r"Unescaped '\\'|Invalid hex value", reason):
        return "write / in place of the backslash"
    code = " ".join(map(_code_of, lines))[:_LINE_LENGTH_MAX]
    for pattern, fix in _SYNTAX_FIXES:
        if found := re.search(pattern, code):
            return fix.format(found[0], *found.groups())
    return f"{reason.lower()}; write one NAME = VALUE per line, such as {MACHINE_EXAMPLE}"


def _statement_start(lines: list[str], line: int) -> int:
    """Return the first line of the statement that includes `line`. Lines count from 1.

    In a very long statement, that is `line` itself.
    """
    tries = 1 + _SEARCHED_BYTES_MAX // (1 + sum(map(len, lines)) + len(lines))
    firsts = range(line, 0, -1)[:tries]
    return next((each for each in firsts if _parse_lines(lines, each - 1) is not None), line)


def _parse_lines(lines: list[str], count: int) -> dict[str, object] | None:
    """Parse the first `count` lines. Return None if they end inside a statement."""
    try:
        return tomllib.loads("\n".join(lines[:count]))
    except tomllib.TOMLDecodeError:
        return None


def _contains(table: object, path: KeyPath) -> bool:
    for key in path:
        if not isinstance(table, Mapping) or key not in table:
            return False
        table = table[key]
    return True
