"""`corfu console`: option checks and startup of the console."""

from __future__ import annotations

import secrets
import socket
from functools import partial
from typing import TYPE_CHECKING

import click

from corfu.cluster.addresses import LOOPBACK_HOSTS, parse_address, parse_addresses
from corfu.cluster.exposure import ListenAddress
from corfu.errors import UsageError
from corfu.keys import Role
from corfu.runtime.listen_check import listening
from corfu.tools.cli.common.compression_options import dictionary_option
from corfu.tools.cli.common.extras import require_packages
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import TIMEOUT_S, cluster_option, own_key, require_role
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.common.single_option import SingleOption
from corfu.tools.cli.common.tls_options import (
    endpoint_of,
    load_tls,
    open_option,
    plaintext_option,
    tls_cert_option,
    tls_key_option,
)

if TYPE_CHECKING:
    from corfu.gateway.tls import TlsContext


@click.command(
    epilog="""\
\b
Examples:
  corfu console                                    http://127.0.0.1:9780
  corfu console --listen 127.0.0.1:8000
  corfu console --listen 0.0.0.0:9780 --token secret --tls-cert host.pem
  corfu console --token secret --allow-admin

The page shows a cluster's health, its streams with their sizes and rates, and its consumer groups
with their lag. It searches records by stream, key and text. /metrics serves Prometheus, and /livez
and /readyz serve process supervisors.

The console is a client of the cluster, and changes nothing without --allow-admin. With that option,
the page can drain, replace and scrub units, transfer leadership, fill holes and trim. It shows the
plan, asks for confirmation and reports the progress. Each request is logged on stderr with its
sender.

Anyone who can open the page can read all records, so a token is required on a non-loopback address.
The page asks for the token, or can be opened as /?token=TOKEN; programs send Authorization: Bearer
TOKEN. Beyond loopback, a console with a key also needs --tls-cert or --plaintext, and one without a
key needs an open cluster or --open.

In a cluster with keys, the console needs a reader key. With an admin key it also lists the keys by
name, and --allow-admin works. A console with a key always requires a token: without --token, it
generates one and prints a link that contains it.
"""
)
@click.option(
    "--listen",
    default="127.0.0.1:9780",
    show_default=True,
    metavar="HOST:PORT",
    help="Listen on this address.",
)
@click.option(
    "--token",
    cls=SingleOption,
    envvar="CORFU_CONSOLE_TOKEN",
    show_envvar=True,
    metavar="TOKEN",
    help="Require this token from every visitor.",
)
@click.option("--allow-admin", is_flag=True, help="Let holders of the token change the cluster.")
@tls_cert_option
@tls_key_option
@open_option
@plaintext_option
@dictionary_option
@cluster_option
def console(
    listen: str,
    token: str | None,
    allow_admin: bool,
    tls_cert: str | None,
    tls_key: str | None,
    is_open: bool,
    plaintext: bool,
    dictionaries: tuple[bytes, ...],
    cluster: str,
) -> None:
    """Serve a web page and metrics for the cluster until Ctrl-C."""
    try:
        parse_addresses(cluster)
        address = parse_address(listen, port_min=0)
    except UsageError as error:
        raise click.UsageError(str(error)) from error
    if address.host not in LOOPBACK_HOSTS and not token:
        raise CommandError(
            f"{address} is reachable from other machines, and the page shows all records. "
            "Give a --token",
            Status.USAGE,
        )
    if allow_admin and not token:
        raise CommandError(
            "--allow-admin lets anyone who opens the page change the cluster. Give a --token",
            Status.USAGE,
        )
    # This also detects an unreadable key file.
    require_role(Role.ADMIN if allow_admin else Role.READER, "--allow-admin")
    tls = load_tls(tls_cert, tls_key)
    endpoint = endpoint_of("console", address, tls, is_open=is_open, plaintext=plaintext)
    run(_serve(cluster, endpoint, token, dictionaries, tls, allow_admin=allow_admin))


async def _serve(
    cluster: str,
    endpoint: ListenAddress,
    token: str | None,
    dictionaries: tuple[bytes, ...],
    tls: TlsContext | None,
    *,
    allow_admin: bool,
) -> None:
    require_packages("console", ("starlette", "uvicorn"))
    from .server import serve

    address, replicas = endpoint.address, parse_addresses(cluster)
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    log = partial(click.echo, err=True)
    async with listening([endpoint], replicas, own_key(), log, TIMEOUT_S):
        with socket.create_server((address.host, address.port), family=family) as bound:
            url = f"{'https' if tls else 'http'}://{address._replace(port=bound.getsockname()[1])}"
            click.echo(url)
            if endpoint.has_key and not token:
                # Other users of this machine must not read the log through the console's key.
                token = secrets.token_urlsafe(24)
                click.echo(f"open {url}/?token={token}")
            await serve(
                cluster, bound, token, allow_admin=allow_admin, dictionaries=dictionaries, tls=tls
            )
