"""The command `corfu append`: its options, and the input format that they select."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, BinaryIO

import click

import corfu
from corfu.client.directory.client import checked_name
from corfu.formats.entry import RECORD_BYTES_MAX
from corfu.formats.labels import Headers
from corfu.formats.large import BASIC_LABEL_BYTES_MAX, LARGE_BYTES_MAX
from corfu.runtime.serving import new_loop
from corfu.tools.cli.common.arguments import InputFile
from corfu.tools.cli.common.common_options import CommonOptions, common_options
from corfu.tools.cli.common.compression_options import (
    compression_of_options,
    compression_options,
    dictionary_option,
)
from corfu.tools.cli.common.failure import CommandError, Status, text_of
from corfu.tools.cli.common.options import own_key_explained
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.common.tables import counted
from corfu.tools.cli.completion import complete_stream

from .appending import InputFormat, Totals, append_records, appended_text
from .json_input import JSON_EXPANSION_MAX, InputRecord, parse_json_lines, parse_keyed_objects
from .keyed_lines import check_keyed_lines
from .record_formats import key_separator_of, unescape
from .record_writers import json_writer, line_writer
from .splitting import Lines, split, split_frames
from .text_input import check_delimiter, decode_text, plain_text, warn_of_bom


@dataclass(frozen=True, slots=True)
class _InputOptions:
    """The options that say how the input becomes records, as the user typed them."""

    stream: str | None
    key_sep: str | None
    key_field: str | None
    record_key: str | None
    headers: tuple[str, ...]
    delimiter: str | None
    binary: bool
    frames: bool
    jsonl: bool


@click.command(
    epilog="""\
\b
Examples:
  corfu append access.log
  tail -f access.log | corfu append
  echo hello | corfu append -o json
  corfu append --compression zstd access.log
  corfu append --stream clicks --key-sep '\\t' clicks.tsv
  corfu append --stream clicks --key-field user clicks.jsonl
  echo mug | corfu append --stream clicks --record-key user-9 --header source=web
  corfu append --stream scans --frames scans.bin
  find . -print0 | corfu append --delimiter '\\0'
  corfu read -o jsonl --cluster A | corfu append --jsonl --cluster B

Each line becomes one record, without its line ending, in input order and exactly once. If the
command fails, it reports on stderr how many records are certainly in the log. A record may have
16 MiB in a stream, and otherwise 1 MiB.

Lines end with LF, or with CRLF if the first line does. A byte order mark is removed, and UTF-16 or
UTF-32 text that has one is converted to UTF-8. --binary, --delimiter and --frames change no byte.

--key-sep stops at a line without the separator. It knows no CSV syntax, so it also stops at a
quoted key or a cell of several lines, and stores a row of column names like any other.

--jsonl reads the fields stream, key, headers, time and data, with key_base64 and base64 for bytes
that are not UTF-8. An object with "table": true is a row of a table. With --jsonl, --stream
replaces the stream or table of every record.
"""
)
@click.argument("file", type=InputFile("rb"), default="-")
@click.option(
    "--stream",
    metavar="NAME",
    shell_complete=complete_stream,
    help="Append to this stream, creating it if necessary.",
)
@click.option(
    "--key-sep",
    metavar="S",
    help="Use the text before the first S as the record key. Every line must contain S.",
)
@click.option(
    "--key-field",
    metavar="NAME",
    help="Read JSON Lines, and use this field of each object as its record key.",
)
@click.option("--record-key", metavar="KEY", help="Give every record this key.")
@click.option(
    "-H",
    "--header",
    "headers",
    multiple=True,
    metavar="NAME=VALUE",
    help="Add this header to every record. Can be repeated.",
)
@click.option(
    "--delimiter", metavar="D", help=r"Split records at D, such as \0.  [default: newline]"
)
@click.option("--binary", is_flag=True, help="Split at LF, and store every other byte unchanged.")
@click.option("--frames", is_flag=True, help="Read the output of `corfu read -o frames`.")
@click.option("--jsonl", is_flag=True, help="Read the output of `corfu read -o jsonl`.")
@compression_options
@dictionary_option
@common_options
def append(
    file: BinaryIO, compression: str, level: int | None, opts: CommonOptions, **input_options: Any
) -> None:
    """Append each line of FILE, or of standard input, as a record."""
    key = own_key_explained("to give the records a key, use --record-key, --key-sep or --key-field")
    chosen = compression_of_options(compression, level, opts.dictionaries)
    options = _InputOptions(**input_options)
    _check_combination(options)
    is_json = options.jsonl or options.key_field is not None
    form: InputFormat[Any] = _json_format(options) if is_json else _line_format(options)
    # With `ordered`, nothing is appended after a failure, so the log has a prefix of the input.
    opener = corfu.connect(
        opts.cluster,
        key=key,
        ordered=True,
        timeout=opts.timeout,
        compression=chosen,
    )
    # Each `submit` reads the loop's clock, which is a Python function except in uvloop.
    totals = run(append_records(opener, file, form), new_loop)
    try:
        opts.report(totals.as_json(), _summary(totals))
    except BrokenPipeError:
        raise
    except OSError as error:
        # Report the totals, so that the user does not append the records again.
        raise CommandError(f"{text_of(error)}; {appended_text(totals)}", Status.LOCAL) from error


def _check_combination(options: _InputOptions) -> None:
    given = {
        "--delimiter": options.delimiter is not None,
        "--frames": options.frames,
        "--binary": options.binary,
        "--key-sep": options.key_sep is not None,
        "--record-key": options.record_key is not None,
    }
    conflicts = [("--delimiter", "--frames"), ("--key-sep", "--record-key")]
    conflicts += [(json, name) for json in ("--key-field", "--jsonl") for name in given]
    given |= {"--jsonl": options.jsonl, "--key-field": options.key_field is not None}
    for one, other in conflicts:
        if given[one] and given[other]:
            raise click.UsageError(f"{one} and {other} cannot be combined")
    if options.stream is not None:
        checked_name(options.stream)
    elif options.key_field is not None:
        raise click.UsageError("only the records of a stream have keys: add --stream")
    elif not options.jsonl:
        for is_given, what in (
            (options.record_key is not None, "have keys"),
            (options.headers, "have headers"),
        ):
            if is_given:
                raise click.UsageError(f"only the records of a stream {what}: add --stream")


def _parse_headers(texts: tuple[str, ...]) -> Headers:
    headers = []
    for text in texts:
        name, found, value = text.partition("=")
        if not (found and name and name.isprintable()):
            raise click.UsageError(f"--header takes NAME=VALUE, such as source=web, not {text!r}")
        headers.append((name, os.fsencode(value)))
    return tuple(headers)


def _line_format(options: _InputOptions) -> InputFormat[bytes]:
    separator = key_separator_of(options.key_sep, has_stream=options.stream is not None)
    key = None if options.record_key is None else os.fsencode(options.record_key)
    delimiter = b"\n" if options.delimiter is None else unescape(options.delimiter)
    if not delimiter:
        raise click.UsageError("--delimiter must not be empty")
    bytes_max = RECORD_BYTES_MAX
    if options.stream is not None:
        # A line may hold a key too. The client checks the key and the data separately.
        bytes_max = LARGE_BYTES_MAX + BASIC_LABEL_BYTES_MAX * bool(separator)

    def parse(chunks: Iterator[bytes]) -> Iterator[Lines]:
        if options.frames:
            return split_frames(chunks, bytes_max)
        batches = split(_checked_text(chunks, options, delimiter), delimiter, bytes_max)
        if separator is None or options.binary or options.delimiter is not None:
            return batches
        return check_keyed_lines(batches, separator)

    headers = _parse_headers(options.headers)
    writer = partial(
        line_writer, name=options.stream, separator=separator, key=key, headers=headers
    )
    return InputFormat(parse, writer, "record" if options.frames else "line")


def _checked_text(
    chunks: Iterator[bytes], options: _InputOptions, delimiter: bytes
) -> Iterator[bytes]:
    if options.binary:
        return chunks
    if options.delimiter is None:
        chunks = plain_text(chunks, _report)
    else:
        chunks = warn_of_bom(chunks, _report)
    return check_delimiter(chunks, delimiter, _report)


def _json_format(options: _InputOptions) -> InputFormat[InputRecord]:
    headers = _parse_headers(options.headers)
    bytes_max = JSON_EXPANSION_MAX * (LARGE_BYTES_MAX + BASIC_LABEL_BYTES_MAX)

    def parse(chunks: Iterator[bytes]) -> Iterator[list[InputRecord]]:
        # The encoding and the line endings of JSON do not affect the records.
        lines = split(decode_text(chunks, lambda _: None), bytes_max=bytes_max)
        if options.key_field is None:
            return parse_json_lines(lines, options.stream, headers, _report)
        assert options.stream is not None
        return parse_keyed_objects(lines, options.key_field, options.stream, headers)

    return InputFormat(parse, partial(json_writer, is_renamed=options.stream is not None), "record")


def _report(message: str) -> None:
    # Unlike `click.echo`, this lets the progress display print the line above itself.
    sys.stderr.write(f"{message}\n")


def _summary(totals: Totals) -> str:
    if totals.first is None:
        return "appended nothing"
    return (
        f"appended {counted(totals.records, 'record')} ({counted(totals.bytes, 'byte')}) "
        f"at {totals.first} to {totals.last} in {totals.seconds:.3f} s"
    )
