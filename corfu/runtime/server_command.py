"""What `corfu-sequencer` and `corfu-storage` share: arguments, exit statuses and output."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from corfu.cluster.addresses import parse_reachable, parse_server_address
from corfu.errors import CorfuError, PortableError, UsageError
from corfu.keys import ClusterKey
from corfu.runtime.key_manager import check_cluster
from corfu.runtime.server_log import ServerLog, report_error
from corfu.runtime.standard_streams import write_fully
from corfu.types import Address, ClusterId

STATUS_CLEAN = 0
STATUS_REFUSED = 1
STATUS_USAGE = 2
STATUS_FOLDER = 3
STATUS_DISK_FAILED = 75

Value = TypeVar("Value")


class ExitError(PortableError):
    """A failure that ends a server's command with a message and an exit status."""

    def __init__(self, text: str, status: int) -> None:
        super().__init__(text)
        self.status = status


def exit_status(
    program: str,
    work: Callable[[], None],
    explain: Callable[[CorfuError | OSError], ExitError],
    log: ServerLog | None = None,
) -> int:
    """Run `work` and return the exit status. An expected failure is reported in one line."""
    try:
        work()
    except (ExitError, CorfuError, OSError) as error:
        failure = error if isinstance(error, ExitError) else explain(error)
        report_error(f"{program}: {failure}", log)
        return failure.status
    return STATUS_CLEAN


def print_result(text: str) -> None:
    """Print a command's result on standard output.

    Raises:
        CorfuError: The text could not be written completely.
    """
    try:
        write_fully(1, f"{text}\n".encode())
    except OSError as error:
        raise CorfuError(f"{error.filename}: {error.strerror}") from error


class _StoreOnce(argparse.Action):
    """Refuses a second value, where argparse would silently keep the last one."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: object,
        option_string: str | None = None,
    ) -> None:
        if getattr(namespace, self.dest) not in (None, values):
            parser.error(f"{option_string} takes one value: give it only once")
        setattr(namespace, self.dest, values)


def add_key_argument(add_argument: Callable[..., argparse.Action], purpose: str) -> None:
    """Add the `--key` option to a server's command."""
    add_argument(
        "--key",
        action=_StoreOnce,
        metavar="FILE",
        help=f"use this cluster.key from `corfu key init`; {purpose} (default: the file that "
        "CORFU_KEY names, then systemd's credential corfu.key)",
    )


def add_cluster_id_argument(command: argparse.ArgumentParser) -> None:
    """Add the `--cluster-id` option, which `cluster_to_make` evaluates."""
    command.add_argument(
        "--cluster-id",
        metavar="ID",
        type=lambda text: ClusterId(parse_hex(text, 8, "cluster id")),
        help="set the cluster id, 16 hex digits (default: the id in the cluster key)",
    )
    command.set_defaults(usage_error=command.error)


def cluster_to_make(options: argparse.Namespace, keys: tuple[ClusterKey, ...]) -> ClusterId:
    """Return the cluster id from `--cluster-id` or the keys. Raises UsageError if they differ."""
    if options.cluster_id is None and not keys:
        options.usage_error("one of the arguments --cluster-id and --key is required")
    cluster: ClusterId = options.cluster_id or keys[0].cluster
    check_cluster(keys, cluster)
    return cluster


def add_start_arguments(command: argparse.ArgumentParser, cluster_help: str) -> None:
    """Add the data folder, and the options that the `start` commands of both servers have."""
    command.add_argument("folder", type=Path, metavar="DIR")
    add_key_argument(command.add_argument, "every server needs the same file")
    command.add_argument(
        "--open",
        action="store_true",
        help="listen beyond loopback without keys: anyone who can reach it has full access",
    )
    command.add_argument(
        "--advertise",
        type=reachable_address,
        metavar="HOST:PORT",
        help="advertise this address instead of the listening one; a host name is resolved "
        "again whenever it stops replying",
    )
    # Servers ignore CORFU_CLUSTER, which may name another cluster in an operator's shell.
    command.add_argument(
        "--cluster",
        dest="sequencers",
        type=server_addresses,
        default=(),
        metavar="HOST:PORT,...",
        help=f"{cluster_help}; CORFU_CLUSTER is not read",
    )
    # The service files that release 0.6 has generated use this name.
    command.add_argument("--sequencers", type=server_addresses, default=(), help=argparse.SUPPRESS)
    command.add_argument(
        "--datagram-bytes",
        metavar="BYTES",
        type=int,
        help="set the largest UDP payload (default: 1200 to 8972 by path, or 65000 on loopback)",
    )


def argument_type(parse: Callable[[str], Value]) -> Callable[[str], Value]:
    """Return `parse` as an argparse type that prints the message of the error it raises."""

    def convert(text: str) -> Value:
        try:
            return parse(text)
        except (UsageError, ValueError) as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return convert


server_address = argument_type(parse_server_address)
reachable_address = argument_type(parse_reachable)


def server_addresses(text: str) -> tuple[Address, ...]:
    """Parse a comma-separated list of HOST:PORT."""
    return tuple(server_address(part) for part in text.split(",") if part.strip())


def parse_id(text: str, what: str) -> int:
    """Parse the id of a replica or a unit."""
    if not text.isdecimal() or not 0 < int(text) < 2**32:
        raise argparse.ArgumentTypeError(f"invalid {what} {text!r}: expected 1 to {2**32 - 1}")
    return int(text)


def parse_hex(text: str, length: int, what: str) -> bytes:
    """Parse `length` bytes in hexadecimal."""
    try:
        data = bytes.fromhex(text)
    except ValueError:
        data = b""
    if len(data) != length:
        raise argparse.ArgumentTypeError(
            f"invalid {what} {text!r}: expected {2 * length} hex digits"
        )
    return data
