"""The options that the commands of `corfu bench` share."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import wraps
from pathlib import Path
from typing import Any

import click

from corfu.client.directory.client import checked_name
from corfu.client.settings import ClientSettings
from corfu.config import Scalar, parse_settings
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import (
    copies_option,
    key_option,
    number_option,
    option,
    output_option,
)
from corfu.types import SyncMode

from .target import ClusterSpec

Command = Callable[..., None]
Decorator = Callable[[Command], Command]

SIZE_MAX = 1_000_000
"""Maximum record size in bytes. An entry is limited to 1 MiB, including its header."""

FOLDER = click.Path(path_type=Path, exists=True, file_okay=False, resolve_path=True)


def combine(*decorators: Decorator) -> Decorator:
    """Return one decorator that adds several options, in this order."""

    def add(command: Command) -> Command:
        for decorator in reversed(decorators):
            command = decorator(command)
        return command

    return add


def seconds_option(name: str, default: float, text: str, minimum: float = 0.1) -> Decorator:
    """Return a decorator that adds an option for a duration."""
    return option(name, type=click.FloatRange(minimum), default=default, help=text)


def size_option(default: int = 1024, minimum: int = 1) -> Decorator:
    """Return a decorator that adds `--size`."""
    kind, text = click.IntRange(minimum, SIZE_MAX), "Use random records of this size."
    return option("--size", type=kind, default=default, metavar="BYTES", help=text)


def clients_option(text: str, default: int = 1) -> Decorator:
    """Return a decorator that adds `--clients`."""
    return number_option("--clients", 256, default, text)


def inflight_option(text: str, default: int) -> Decorator:
    """Return a decorator that adds `--inflight`."""
    return number_option("--inflight", 1_000_000, default, text)


def sync_option(default: SyncMode | None, text: str) -> Decorator:
    """Return a decorator that adds `--sync`."""
    modes, value = click.Choice([mode.value for mode in SyncMode]), default and default.value
    return click.option("--sync", type=modes, default=value, show_default=True, help=text)


def names_option(flag: str, known: tuple[str, ...], text: str) -> Decorator:
    """Return a decorator that adds an option for some of the `known` names, by default all."""

    def parse(_context: object, _parameter: object, given: str) -> list[str]:
        return parse_names(flag, given, known)

    return option(
        flag, type=str, default=",".join(known), metavar="NAME,...", callback=parse, help=text
    )


data_option = option(
    "--data",
    type=FOLDER,
    metavar="DIR",
    help="Create the temporary files under DIR.  [default: the temporary folder]",
)
compared_sync_option = sync_option(
    SyncMode.OS, "Acknowledge records after fsync (always) or from the page cache (os)."
)
"""`--sync` for comparisons. It defaults to `os`, as the other systems do."""

rate_option = option(
    "--rate",
    type=click.FloatRange(min=0),
    default=0.0,
    help="Start N calls per second in each producer, regardless of latency, up to --inflight. "
    "With 0, start a call as soon as one is acknowledged.",
)
set_option = click.option(
    "--set",
    multiple=True,
    metavar="NAME=VALUE",
    callback=lambda _context, _parameter, texts: parse_client_settings(texts),
    help="Override a client setting, such as entry_bytes_target=30000. Can be repeated.",
)
stream_options = combine(
    click.option("--stream", metavar="NAME", help="Use this stream."),
    option(
        "--keys",
        type=click.IntRange(1, 10_000_000),
        help="Give each record one of N 8-byte keys. Requires --stream.",
    ),
)
duration_options = combine(
    seconds_option("--seconds", 10.0, "Measure for N seconds."),
    seconds_option("--warmup", 2.0, "Warm up for N seconds before measuring.", minimum=0),
    output_option,
)


def _with_cluster_spec(command: Command) -> Command:
    """Pass the values of `target_options` to a command as one argument, `spec`."""

    @wraps(command)
    def call(cluster: str | None = None, **values: Any) -> None:
        names = ("sequencers", "chains", "replicas", "sync", "data")
        shape = {name: value for name in names if (value := values.pop(name)) is not None}
        if values.pop("sealed"):
            shape["sealed"] = True
        if cluster is not None and shape:
            options = click.get_current_context().command.params
            flag = next(each.opts[0] for each in options if each.name in shape)
            raise CommandError(
                f"{flag} configures a temporary cluster and cannot be used with --cluster",
                Status.USAGE,
            )
        if "sync" in shape:
            shape["sync"] = SyncMode(shape["sync"])
        parent = shape.pop("data", None)
        command(spec=ClusterSpec(cluster=cluster, parent=parent, **shape), **values)

    return call


temporary_cluster_options = combine(
    click.option(
        "--require-keys",
        "sealed",
        is_flag=True,
        help="Make the temporary cluster require keys, as corfu dev --require-keys does.",
    ),
    option("--sequencers", type=int, help="Start N sequencer replicas: 1, 3 or 5.  [default: 3]"),
    option("--chains", type=int, help="Start N chains.  [default: 2]"),
    copies_option(type=int, help="Start N units per chain.  [default: 3]"),
    sync_option(
        None,
        "Acknowledge appends after fsync (always) or from the page cache (os).  [default: always]",
    ),
    data_option,
    _with_cluster_spec,
)
"""The options that describe a temporary cluster. The command receives them as `spec`."""

target_options = combine(
    click.option(
        "--cluster",
        metavar="HOST:PORT,...",
        help="Use an existing cluster. CORFU_CLUSTER is ignored, so that a production log is "
        "never loaded by mistake.  [default: a temporary cluster]",
    ),
    key_option,
    temporary_cluster_options,
)
"""Like `temporary_cluster_options`, with the alternative of an existing cluster."""


def parse_names(flag: str, text: str, known: tuple[str, ...]) -> list[str]:
    """Parse a comma-separated list of known names, keeping order and dropping duplicates."""
    names = list(dict.fromkeys(part.strip() for part in text.split(",")))
    for name in names:
        if name not in known:
            raise CommandError(
                f"unknown {flag} value {name!r}: expected one of {', '.join(known)}", Status.USAGE
            )
    return names


def parse_integers(flag: str, text: str, most: int = SIZE_MAX) -> tuple[int, ...]:
    """Parse a comma-separated list of sizes, keeping order and dropping duplicates."""
    parts = [part.strip() for part in text.split(",")]
    if not all(part.isdecimal() and 1 <= int(part) <= most for part in parts):
        raise CommandError(
            f"invalid {flag} {text!r}: expected numbers from 1 to {most:,}, separated by commas",
            Status.USAGE,
        )
    return tuple(dict.fromkeys(map(int, parts)))


def parse_client_settings(texts: Iterable[str]) -> dict[str, Scalar]:
    """Parse `--set` values such as `entry_bytes_target=30000`. Raises CommandError."""
    try:
        return parse_settings(ClientSettings(), texts)
    except ValueError as error:
        raise CommandError(f"--set {error}", Status.USAGE) from error


def parse_stream_options(values: dict[str, Any]) -> tuple[str, int]:
    """Return `--stream` and `--keys`, and drop unset ones so that the result omits them."""
    for name in ("stream", "keys"):
        if values[name] is None:
            del values[name]
    if "stream" in values:
        return checked_name(values["stream"]), values.get("keys", 0)
    if "keys" in values:
        raise click.UsageError("--keys requires --stream: only stream records have keys")
    return "", 0
