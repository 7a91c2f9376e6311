"""Command-line options of the commands that write or read compressed entries."""

from __future__ import annotations

from pathlib import Path
from typing import cast

import click

from corfu.api.opening import dictionaries_of
from corfu.errors import UsageError
from corfu.formats.compression import LEVELS_MAX, CodecName, Compression

from .failure import CommandError, Status
from .options import Command


class DictionaryFile(click.ParamType[bytes]):
    """A zstd dictionary file. An unreadable file is a local failure, not a usage error."""

    name = "file"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> bytes:
        """Read the file."""
        if isinstance(value, bytes):
            return value
        try:
            return dictionaries_of(Path(str(value)))[0]
        except UsageError as error:
            raise CommandError(f"cannot read {error}", Status.LOCAL) from error


def compression_options(command: Command) -> Command:
    """Add `--compression` and `--level`."""
    codec = click.option(
        "--compression",
        type=click.Choice(["none", *LEVELS_MAX]),
        default="none",
        show_default=True,
        help="Compress entries. This helps when the network is the bottleneck.",
    )
    level = click.option(
        "--level",
        type=click.IntRange(1, max(LEVELS_MAX.values())),
        metavar="N",
        help="Set the compression level: zstd 1 to 22, lz4 1 to 12.  "
        "[default: 1 for zstd, fast mode for lz4]",
    )
    return codec(level(command))


def compression_of_options(
    codec: str, level: int | None, dictionaries: tuple[bytes, ...]
) -> Compression:
    """Return the compression settings for the values of the options."""
    try:
        # Click has already validated the codec name.
        return Compression(
            None if codec == "none" else cast("CodecName", codec), level, None, dictionaries
        )
    except ValueError as error:
        raise click.UsageError(str(error)) from error


dictionary_option = click.option(
    "--dictionary",
    "dictionaries",
    type=DictionaryFile(),
    multiple=True,
    metavar="FILE",
    help="Use this zstd dictionary (see `corfu dict train`). Can be repeated.",
)
"""Add `--dictionary`, which may be given more than once."""
