"""The options and startup checks that the gateways' commands share."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import click

from corfu.cluster.addresses import is_unspecified, parse_reachable
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import Command
from corfu.types import Address

NETWORK_HELP = """\
Beyond loopback, a gateway with a key needs --tls-cert or --plaintext. One without a key accepts
every client, so it needs an open cluster or --open."""


def address_options(port: int, listen: str, advertise: str) -> Callable[[Command], Command]:
    """Return the options `--listen` and `--advertise`, with these help texts."""
    listen_option = click.option(
        "--listen",
        default=f"127.0.0.1:{port}",
        show_default=True,
        metavar="HOST:PORT",
        help=f"{listen}; port 0 picks a free port.",
    )
    advertise_option = click.option("--advertise", metavar="HOST:PORT", help=advertise)
    return lambda command: listen_option(advertise_option(command))


def advertised_address(listen: Address, given: str | None, advice: str = "") -> Address:
    """Return the value of `--advertise`, or else `listen`, which must not be a wildcard."""
    if given is None and is_unspecified(listen):
        raise CommandError(
            f"clients cannot connect to the wildcard address {listen}: give this gateway's "
            f"reachable address with --advertise HOST:PORT{advice}",
            Status.USAGE,
        )
    return listen if given is None else parse_reachable(given)


@contextmanager
def listen_errors() -> Iterator[None]:
    """Report an address that a gateway cannot listen on as a local failure."""
    # Imported late because it is slow to load, and `corfu --help` loads this module.
    from corfu.gateway.hosting import ListenError

    try:
        yield
    except ListenError as error:
        raise CommandError(str(error), Status.LOCAL) from error


def on_lost_option(rows: str) -> Callable[[Command], Command]:
    """Return the option `--on-lost` of a gateway whose tables hold `rows`."""
    return click.option(
        "--on-lost",
        type=click.Choice(["raise", "skip"]),
        default="raise",
        show_default=True,
        help=f"Choose what to do if trimmed or lost offsets may have held {rows}.",
    )
