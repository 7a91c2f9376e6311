"""Click parameter types for offsets, positions, times, amounts and input files."""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable, Mapping
from datetime import datetime
from decimal import Decimal
from typing import Any, NoReturn, TypeVar

import click

from corfu.types import OFFSET_MAX, Offset, Position

from .failure import CommandError, Status
from .options import Command

PlaceArgument = Offset | Position

Value = TypeVar("Value")


class ParsedType(click.ParamType[Value]):
    """Parameter type for a function that parses the argument, or raises ValueError."""

    def __init__(self, name: str, parse: Callable[[str], Value]) -> None:
        self.name = name
        self.parse = parse

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> Value:
        """Parse the argument."""
        try:
            return self.parse(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


def _without_separators(text: str) -> str:
    """Remove the thousands separators with which commands print offsets."""
    return text.replace(",", "") if re.fullmatch(r"[1-9][0-9]{0,2}(,[0-9]{3})+", text) else text


def parse_place(text: str) -> PlaceArgument:
    """Parse an offset (`17`, `1,024`) or a position (`17.3`).

    Raises:
        ValueError: The text is neither. Only decimal digits are accepted.
    """
    found = re.fullmatch(r"([0-9]{1,19})(?:\.([0-9]{1,9}))?", _without_separators(text))
    if found is None or int(found[1]) >= OFFSET_MAX:
        raise ValueError(f"{text!r} is not an offset (such as 17) or position (such as 17.3)")
    offset = Offset(int(found[1]))
    return offset if found[2] is None else Position(offset, int(found[2]))


PLACE = ParsedType("place", parse_place)


def position_of(place: PlaceArgument) -> Position:
    """Return a place as a position."""
    return place if isinstance(place, Position) else Position(place, 0)


_UNIT_S = {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}


class RelativeTime(float):
    """A Unix time that was given as an age, and computed from this machine's clock."""


def log_time(given: float, wall_time: Callable[[], float]) -> float:
    """Return a result of `parse_time` on the clock of a log's timestamps."""
    return given + wall_time() - time.time() if isinstance(given, RelativeTime) else given


def parse_time(text: str) -> float:
    """Parse an ISO 8601 or relative time into Unix seconds. The default zone is local time.

    Raises:
        ValueError: The text is not a time.
    """
    ago = re.fullmatch(r"-([0-9]{1,9}(?:\.[0-9]{1,6})?)([smhd])", text)
    if ago is not None:
        return RelativeTime(time.time() - float(ago[1]) * _UNIT_S[ago[2]])
    try:
        return datetime.fromisoformat(text).timestamp()
    except (ValueError, OverflowError):
        raise ValueError(
            f"{text!r} is not a time (such as 2026-05-01T12:00, 2026-05-01T12:00Z or -5m)"
        ) from None


POINT_IN_TIME = ParsedType("time", parse_time)


def _parse_offset(text: str) -> Offset:
    text = _without_separators(text)
    if re.fullmatch(r"[0-9]{1,19}", text) is None or int(text) >= OFFSET_MAX:
        raise ValueError(f"{text!r} is not an offset (0, 1, 2 ...)")
    return Offset(int(text))


OFFSET = ParsedType("offset", _parse_offset)


def _amount_type(name: str, units: Mapping[str, int], examples: str) -> ParsedType[int]:
    """Return the type for a number with a unit, converted to an integer in the smallest unit."""

    def parse(text: str) -> int:
        found = re.fullmatch(r"([0-9]+(?:\.[0-9]+)?) ?([A-Za-z]*)", text)
        if found is None or found[2] not in units:
            raise ValueError(f"{text!r} is not a {name}: use a value like {examples}")
        amount = math.ceil(Decimal(found[1]) * units[found[2]])
        if not 0 < amount < 1 << 63:
            raise ValueError(f"{text!r} is out of range: for no limit, omit the option")
        return amount

    return ParsedType(name, parse)


# Bare numbers and capitals are rejected as ambiguous: 7 might mean days, and 6M months.
TIME = _amount_type(
    "time", {"s": 1, "m": 60, "h": 3600, "d": 86400, "w": 604800}, "30m, 12h, 7d or 4w"
)
SIZE = _amount_type(
    "size",
    {"": 1, "B": 1}
    | {
        f"{letter}{ending}": base**power
        for power, letters in enumerate(("Kk", "Mm", "Gg", "Tt"), 1)
        for letter in letters
        for ending, base in (("", 1000), ("B", 1000), ("b", 1000), ("i", 1024), ("iB", 1024))
    },
    "500M, 100G or 2TiB",
)


class OffsetCommand(click.Command):
    """A command that reports a negative number as an invalid offset, not an unknown option."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Reject a negative number that is not the value of an option."""
        for before, argument in zip(["", *args], args, strict=False):
            if re.fullmatch(r"-[0-9]+", argument) and not before.startswith("-"):
                OFFSET.convert(argument, None, ctx)
        return super().parse_args(ctx, args)


class InputFile(click.File):
    """Parameter type for an input file. An unreadable file is a local failure, not misuse."""

    def fail(
        self,
        message: str,
        param: click.Parameter | None = None,
        ctx: click.Context | None = None,
    ) -> NoReturn:
        """Raise the error of `open` as a CommandError."""
        raise CommandError(f"cannot read {message}", Status.LOCAL)


def wait_option(default: str, text: str) -> Callable[[Command], Command]:
    """Add `--wait`, passed as `wait_s`, with this help text."""
    return click.option(
        "--wait", "wait_s", type=TIME, default=default, show_default=True, help=text
    )


def range_options(
    kind: ParsedType[Any], start: str | None, end: str
) -> Callable[[Command], Command]:
    """Add `--from` and `--to`, passed as `start` and `end`. The texts describe their defaults."""
    what, metavar = ("offset", "OFFSET") if kind is OFFSET else ("offset or position", "P")
    start_help = f"Start at this {what}." + (f"  [default: {start}]" if start else "")
    end_help = f"Stop before this {what}.  [default: {end}]"
    first = click.option("--from", "start", type=kind, metavar=metavar, help=start_help)
    last = click.option("--to", "end", type=kind, metavar=metavar, help=end_help)
    return lambda command: first(last(command))
