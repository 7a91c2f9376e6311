"""`corfu console`: option checks and startup of the console."""

from __future__ import annotations

import socket

import click

from corfu.addresses import LOOPBACK_HOSTS, parse_address, parse_addresses
from corfu.errors import UsageError
from corfu.keys import Role
from corfu.tools.cli.compression_options import dictionary_option
from corfu.tools.cli.failure import CommandError, Status
from corfu.tools.cli.options import cluster_option, require_role
from corfu.tools.cli.runner import run
from corfu.types import Address


@click.command(
    epilog="""\
\b
Examples:
  corfu console                                    http://127.0.0.1:9780
  corfu console --listen 127.0.0.1:8000
  corfu console --listen 0.0.0.0:9780 --token secret
  corfu console --token secret --allow-admin

A page with the chains, rates, records and past layouts of a cluster; /metrics for Prometheus,
/livez and /readyz for who looks after processes. It is a client of the cluster, and changes nothing
without --allow-admin. With that the page can drain, replace and scrub units, have another replica
lead, fill holes and trim: it shows the plan, asks, and tells how far it is; who asked for what
stands on stderr.

Whoever may open it reads all records. Where others reach it, it wants a token: the page asks for
it, or is opened as /?token=TOKEN; a program sends Authorization: Bearer TOKEN. It speaks plain
HTTP: put a proxy with TLS before it, or use ssh -L.

In a cluster with keys it needs a reader's. With an admin's it also lists the keys, by name, and
--allow-admin works. Without a token, all users of this machine read through that key.
"""
)
@click.option(
    "--listen", default="127.0.0.1:9780", show_default=True, metavar="HOST:PORT", help="Where."
)
@click.option(
    "--token",
    envvar="CORFU_CONSOLE_TOKEN",
    show_envvar=True,
    metavar="TOKEN",
    help="What whoever looks has to know.",
)
@click.option("--allow-admin", is_flag=True, help="Let whoever knows the token change the cluster.")
@dictionary_option
@cluster_option
def console(
    listen: str, token: str | None, allow_admin: bool, dictionaries: tuple[bytes, ...], cluster: str
) -> None:
    """Serve a web page and metrics for the cluster until Ctrl-C."""
    try:
        parse_addresses(cluster)
        address = parse_address(listen, port_min=0)
    except UsageError as error:
        raise click.UsageError(str(error)) from error
    if address.host not in LOOPBACK_HOSTS and not token:
        raise CommandError(
            f"others reach {address}: whoever opens the page reads all records. Give a --token",
            Status.USAGE,
        )
    if allow_admin and not token:
        raise CommandError(
            "--allow-admin lets whoever opens the page change the cluster. Give a --token",
            Status.USAGE,
        )
    # This also detects an unreadable key file.
    require_role(Role.ADMIN if allow_admin else Role.READER, "--allow-admin")
    run(_serve(cluster, address, token, dictionaries, allow_admin=allow_admin))


async def _serve(
    cluster: str,
    address: Address,
    token: str | None,
    dictionaries: tuple[bytes, ...],
    *,
    allow_admin: bool,
) -> None:
    try:
        from .server import serve
    except ImportError as error:
        raise CommandError(
            f"{error.name} is missing: pip install 'corfu-log[console]'", Status.USAGE
        ) from error
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    with socket.create_server((address.host, address.port), family=family) as listening:
        host = f"[{address.host}]" if ":" in address.host else address.host
        click.echo(f"http://{host}:{listening.getsockname()[1]}")
        await serve(cluster, listening, token, allow_admin=allow_admin, dictionaries=dictionaries)
