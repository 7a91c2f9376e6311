"""`corfu gateway kinesis`."""

from __future__ import annotations

import socket

import click

from corfu.cluster.addresses import is_unspecified, parse_address, parse_addresses, parse_reachable
from corfu.keys import Role
from corfu.places import OnLost
from corfu.tools.cli.common.compression_options import dictionary_option
from corfu.tools.cli.common.extras import require_packages
from corfu.tools.cli.common.options import TIMEOUT_S, cluster_option, own_key, require_role
from corfu.tools.cli.common.tls_options import (
    endpoint_of,
    load_tls,
    open_option,
    plaintext_option,
    tls_cert_option,
    tls_key_option,
)
from corfu.types import Address

from .gateway_options import (
    NETWORK_HELP,
    address_options,
    listen_errors,
    on_lost_option,
)

KINESIS_PORT = 4567

_EXTRA = ("granian", "cramjam", "lz4", "zstandard")


def require_kinesis_extra() -> None:
    """Fail at startup if a package of the `kinesis` extra is missing."""
    require_packages("kinesis", _EXTRA)


@click.command(
    epilog=f"""\
\b
Examples:
  corfu gateway kinesis                  for clients on this machine
  corfu gateway kinesis --listen 0.0.0.0:4567 --key gateway.key --tls-cert host.pem
  aws kinesis list-streams --endpoint-url http://127.0.0.1:4567

Each Kinesis stream is the stream of that name. A gateway keeps its state in the log and needs no
data folder. Any gateway answers any request, so several can run behind a load balancer.

In a cluster with keys, the gateway needs an admin's key, or a writer's with the gateway mark
(corfu key gateway add). Clients then sign their requests: the access key id is a key's name, and
the secret access key is the key's text.

{NETWORK_HELP}

The gateway logs to stderr, and prints a line that begins with "ready" once it serves. On Ctrl-C
or SIGTERM it finishes the requests in progress and exits with status 0.
"""
)
@address_options(
    KINESIS_PORT,
    "Listen on this address",
    "Show this address in corfu status.  [default: the listen address, or the host's name]",
)
@tls_cert_option
@tls_key_option
@open_option
@plaintext_option
@on_lost_option("the shards of streams")
@dictionary_option
@cluster_option
def kinesis(
    listen: str,
    advertise: str | None,
    tls_cert: str | None,
    tls_key: str | None,
    is_open: bool,
    plaintext: bool,
    on_lost: OnLost,
    dictionaries: tuple[bytes, ...],
    cluster: str,
) -> None:
    """Run a Kinesis gateway until Ctrl-C."""
    parse_addresses(cluster)
    address = parse_address(listen, port_min=0)
    advertised = None if advertise is None else parse_reachable(advertise)
    if advertised is None and is_unspecified(address) and address.port:
        advertised = Address(socket.gethostname(), address.port)
    tls = load_tls(tls_cert, tls_key)
    require_role(Role.WRITER, "a gateway")
    require_kinesis_extra()
    # Imported late because it is slow to load, and `corfu --help` loads this module.
    from corfu.gateway.kinesis.server import KinesisOptions, serve

    endpoint = endpoint_of("Kinesis gateway", address, tls, is_open=is_open, plaintext=plaintext)
    options = KinesisOptions(
        cluster=cluster,
        timeout_s=TIMEOUT_S,
        key=own_key(),
        endpoints=(endpoint,),
        listen=address,
        advertise=advertised,
        tls=tls,
        on_lost=on_lost,
        dictionaries=dictionaries,
    )
    with listen_errors():
        serve(options)
