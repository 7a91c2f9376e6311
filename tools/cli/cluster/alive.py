"""`corfu alive`: a liveness probe of one server, for process supervisors."""

from __future__ import annotations

import socket
import time

import click

from corfu.cluster.addresses import is_name, parse_address, parse_addresses
from corfu.errors import UsageError
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.single_option import SingleOption
from corfu.types import Address

HANDSHAKE = (
    bytes.fromhex("c0f002f1 00000000 00010000 00000005 00000005")
    + bytes(48)
    + bytes.fromhex("03eca6ad8f9839c2 00 00000001")
)
"""A client handshake in a frame without a cluster id (FragmentProbe in the formats reference).

It is a constant because importing the encoder takes longer than the rest of this command, which
supervisors run every few seconds.
"""

ACK_PREFIX = bytes.fromhex("c0f002f0")
"""Start of the normal reply: magic, version, FragmentAck."""

REFUSAL = bytes.fromhex("c0f002f2")
"""Start of the reply of a server that requires keys. It also proves that the server is alive."""

_RETRY_S = 0.5
"""Interval between retransmissions, in case a datagram is lost."""


@click.command(
    epilog="""\
\b
Examples:
  corfu alive 127.0.0.1:9710                  for a liveness probe
  corfu alive 127.0.0.1:9710 --whole          before you stop the next server

The probe is a handshake, which a server answers from its event loop regardless of the state of the
cluster. With --whole, the cluster must also have all its servers and all copies of its data, and
every replica must be able to vote. Until then, do not stop another server.
Exit status: 0 alive, 1 the cluster is degraded, 3 no response.
"""
)
@click.argument("server", metavar="HOST:PORT")
@click.option("--whole", is_flag=True, help="Also check that the cluster is not degraded.")
@click.option("--archive", is_flag=True, help="Also check that the archive has all its copies.")
@click.option(
    "--cluster",
    envvar="CORFU_CLUSTER",
    show_envvar=True,
    metavar="HOST:PORT,...",
    help="Connect to these sequencer replicas for --whole.",
)
@click.option(
    "--key",
    cls=SingleOption,
    metavar="FILE",
    help="Use this access key for --whole.  [env var: CORFU_KEY]",
)
@click.option(
    "--timeout",
    type=click.FloatRange(min=0, min_open=True),
    default=2.0,
    show_default=True,
    metavar="SECONDS",
    help="Wait at most this long for a response.",
)
def alive(
    server: str, whole: bool, archive: bool, cluster: str | None, key: str | None, timeout: float
) -> None:
    """Check whether one replica, storage unit or archiver responds."""
    try:
        address = parse_address(server)
    except UsageError as error:
        raise click.UsageError(str(error)) from error
    if whole and not cluster:
        raise click.UsageError("--whole needs --cluster, or CORFU_CLUSTER")
    if archive and not cluster:
        raise click.UsageError("--archive needs --cluster, or CORFU_CLUSTER")
    if not probe(address, timeout):
        raise CommandError(f"no server answers at {address}", Status.UNAVAILABLE)
    if archive and cluster:
        from .archive_copies import require_all_copies

        require_all_copies(cluster, key, timeout)
    if whole and cluster:
        # Imported here to keep the plain probe cheap: it runs every few seconds.
        from corfu.tools.cli.common.connections import with_any_key
        from corfu.tools.cli.common.options import use_key
        from corfu.tools.cli.common.runner import run

        if key is not None:
            use_key(key)
        query = with_any_key(
            parse_addresses(cluster), lambda client: client.health(cluster, timeout)
        )
        missing = run(query).missing
        if missing:
            raise CommandError(f"degraded: {missing[0]}", Status.NO)


def probe(server: Address, budget_s: float) -> bool:
    """Return True if a server replies to a handshake within `budget_s`.

    Raises:
        OSError: The host name does not resolve, or there is no route to the host.
    """
    hosts = [str(each[4][0]) for each in socket.getaddrinfo(*server, type=socket.SOCK_DGRAM)]
    if is_name(server) and hosts[0].startswith("127.0."):
        # This is the machine's own name. A server that listens on all addresses replies from
        # 127.0.0.1, even to a request for 127.0.1.1.
        hosts.insert(0, "127.0.0.1")
    hosts = list(dict.fromkeys(hosts))
    return any(_probe_at(Address(host, server.port), budget_s / len(hosts)) for host in hosts)


def _probe_at(server: Address, budget_s: float) -> bool:
    family = socket.AF_INET6 if ":" in server.host else socket.AF_INET
    deadline = time.monotonic() + budget_s
    with socket.socket(family, socket.SOCK_DGRAM) as connection:
        # A connected socket receives only from this server, and reports a closed port at once.
        connection.connect(server)
        while (remaining_s := deadline - time.monotonic()) > 0:
            connection.settimeout(min(remaining_s, _RETRY_S))
            try:
                connection.send(HANDSHAKE)
                answer = connection.recv(65536)
            except TimeoutError:
                continue
            except ConnectionRefusedError:
                return False
            if answer.startswith((ACK_PREFIX, REFUSAL)):
                return True
    return False
