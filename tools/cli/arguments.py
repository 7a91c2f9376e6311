"""Click parameter types for offsets, positions, times and input files."""

from __future__ import annotations

import re
import time
from datetime import datetime
from typing import NoReturn

import click

from corfu.types import OFFSET_MAX, Offset, Position

from .failure import CommandError, Status

PlaceArgument = Offset | Position


def parse_place(text: str) -> PlaceArgument:
    """Parse an offset (`17`) or a position (`17.3`).

    Raises:
        ValueError: The text is neither. Only decimal digits are accepted.
    """
    found = re.fullmatch(r"([0-9]{1,19})(?:\.([0-9]{1,9}))?", text)
    if found is None or int(found[1]) >= OFFSET_MAX:
        raise ValueError(f"{text!r} is not an offset (such as 17) or position (such as 17.3)")
    offset = Offset(int(found[1]))
    return offset if found[2] is None else Position(offset, int(found[2]))


class PlaceType(click.ParamType[PlaceArgument]):
    """Parameter type for an offset, or a position `offset.index`."""

    name = "place"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> PlaceArgument:
        """Parse the argument."""
        try:
            return parse_place(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


_UNIT_S = {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}


def parse_time(text: str) -> float:
    """Parse an ISO 8601 or relative time into Unix seconds. The default zone is local time.

    Raises:
        ValueError: The text is not a time.
    """
    ago = re.fullmatch(r"-([0-9]{1,9}(?:\.[0-9]{1,6})?)([smhd])", text)
    if ago is not None:
        return time.time() - float(ago[1]) * _UNIT_S[ago[2]]
    try:
        return datetime.fromisoformat(text).timestamp()
    except (ValueError, OverflowError):
        raise ValueError(
            f"{text!r} is not a time (such as 2026-05-01T12:00, 2026-05-01T12:00Z or -5m)"
        ) from None


class TimeType(click.ParamType[float]):
    """Parameter type for an ISO 8601 or relative time (-5m), converted to Unix seconds."""

    name = "time"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Parse the argument."""
        try:
            return parse_time(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


class OffsetType(click.ParamType[Offset]):
    """Parameter type for an offset."""

    name = "offset"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> Offset:
        """Parse the argument. Only decimal digits are accepted."""
        if re.fullmatch(r"[0-9]{1,19}", str(value)) is None or int(str(value)) >= OFFSET_MAX:
            self.fail(f"{value!r} is not an offset (0, 1, 2 ...)", param, ctx)
        return Offset(int(str(value)))


OFFSET = OffsetType()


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
