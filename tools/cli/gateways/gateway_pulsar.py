"""`corfu gateway pulsar`."""

from __future__ import annotations

import click

from corfu.cluster.addresses import is_unspecified, parse_address, parse_addresses
from corfu.cluster.exposure import ListenPolicy
from corfu.keys import Role
from corfu.places import OnLost
from corfu.runtime.listen_check import tolerated
from corfu.tools.cli.common.compression_options import dictionary_option
from corfu.tools.cli.common.extras import require_packages
from corfu.tools.cli.common.options import TIMEOUT_S, cluster_option, own_key, require_role, warn
from corfu.tools.cli.common.single_option import SingleOption
from corfu.tools.cli.common.tls_options import (
    PEM_FILE,
    endpoint_of,
    load_tls,
    open_option,
    plaintext_option,
    tls_key_option,
)
from corfu.types import Address

from .gateway_options import (
    NETWORK_HELP,
    address_options,
    advertised_address,
    listen_errors,
    on_lost_option,
)
from .login_options import LOGINS_HELP, LoginFlags, login_options
from .oauth_options import OauthCommand

PULSAR_PORT = 6650
PULSAR_HTTP_PORT = 8080

_MESSAGE_BYTES_MAX = 15_000_000
_EXTRA = ("google.protobuf", "crc32c", "granian", "cramjam", "lz4", "zstandard", "mmh3")


def require_pulsar_extra() -> None:
    """Fail at startup if a package of the `pulsar` extra is missing."""
    require_packages("pulsar", _EXTRA)


@click.command(
    cls=OauthCommand,
    epilog=f"""\
\b
Examples:
  corfu gateway pulsar                   clients connect to pulsar://127.0.0.1:6650
  corfu gateway pulsar --listen 0.0.0.0:6651 --advertise pulsar1:6651 \\
    --key gateway.key --tls-cert pulsar1.pem
  corfu gateway pulsar --key gateway.key --tls-cert pulsar1.pem --no-passwords \\
    --oauth-jwks https://id.example.com/jwks --oauth-audience corfu \\
    --oauth-issuer https://id.example.com --tls-login-ca clients.crt
  curl http://127.0.0.1:8080/admin/v2/persistent/public/default

The topic persistent://public/default/x is the stream x, and persistent://t/n/x is the stream t.n.x.
A gateway keeps its state in the log and needs no data folder. Several gateways share the topics,
and take over when one of them fails. Clients are sent to a topic's owner at its advertised address.

In a cluster with keys, the gateway needs an admin's key, or a writer's with the gateway mark
(corfu key gateway add). Clients then use token authentication, and the token is a key's text.

{NETWORK_HELP}

{LOGINS_HELP}

The gateway logs to stderr, and prints a line that begins with "ready" once it serves. On Ctrl-C
or SIGTERM it hands its topics over to the other gateways and exits with status 0.
""",
)
@address_options(
    PULSAR_PORT,
    "Serve Pulsar's binary protocol on this address",
    "Send clients to this address of the gateway.  [default: the listen address]",
)
@click.option(
    "--http-listen",
    metavar="HOST:PORT",
    help="Serve the admin API and HTTP lookups on this address.  "
    f"[default: port {PULSAR_HTTP_PORT} of the --listen host]",
)
@click.option(
    "--http-advertise",
    metavar="HOST:PORT",
    help="Redirect admin requests to this address.  [default: the advertised host, and the "
    "HTTP port]",
)
@click.option(
    "--auto-create/--no-auto-create",
    default=True,
    show_default=True,
    help="Create a topic, without partitions, when it is first used.",
)
@click.option(
    "--deduplication",
    is_flag=True,
    help="Drop repeated messages in topics that have no policy on deduplication.",
)
@click.option(
    "--max-message-bytes",
    type=click.IntRange(1024, _MESSAGE_BYTES_MAX),
    default=_MESSAGE_BYTES_MAX,
    show_default=True,
    metavar="N",
    help="Advertise this size limit. Clients split or refuse larger messages.",
)
@click.option(
    "--tls-cert",
    cls=SingleOption,
    type=PEM_FILE,
    help="Enable TLS on both ports with this PEM certificate chain.",
)
@tls_key_option
@login_options
@open_option
@plaintext_option
# The service files that release 0.6 has generated use this name.
@click.option("--plaintext-tokens", is_flag=True, hidden=True)
@on_lost_option("topics, subscriptions or schemas")
@dictionary_option
@cluster_option
def pulsar(
    listen: str,
    advertise: str | None,
    http_listen: str | None,
    http_advertise: str | None,
    auto_create: bool,
    deduplication: bool,
    max_message_bytes: int,
    tls_cert: str | None,
    tls_key: str | None,
    tls_login_ca: str | None,
    logins: LoginFlags,
    is_open: bool,
    plaintext: bool,
    plaintext_tokens: bool,
    on_lost: OnLost,
    dictionaries: tuple[bytes, ...],
    cluster: str,
) -> None:
    """Run a Pulsar gateway until Ctrl-C."""
    parse_addresses(cluster)
    address = parse_address(listen, port_min=0)
    advertised = advertised_address(address, advertise)
    http = Address(address.host, PULSAR_HTTP_PORT)
    http = http if http_listen is None else parse_address(http_listen, port_min=0)
    http_host = advertised.host if http.host == address.host or is_unspecified(http) else http.host
    tls = load_tls(tls_cert, tls_key, tls_login_ca)
    require_role(Role.WRITER, "a gateway")
    plaintext |= plaintext_tokens
    endpoints = tuple(
        endpoint_of("Pulsar gateway", each, tls, is_open=is_open, plaintext=plaintext)
        for each in (address, http)
    )
    if (key := own_key()) is not None:
        # No earlier release accepted tokens without TLS, so an upgrade has none to tolerate.
        tolerated(endpoints, ListenPolicy.CLOSED, warn)
    require_pulsar_extra()
    if tls_login_ca is not None:
        require_packages("pulsar", ["uvicorn"])
    # Imported late because they are slow to load, and `corfu --help` loads this module.
    from corfu.gateway.pulsar.server import PulsarOptions, serve
    from corfu.gateway.pulsar.service import PulsarTopicSettings

    options = PulsarOptions(
        cluster=cluster,
        timeout_s=TIMEOUT_S,
        key=key,
        endpoints=endpoints,
        listen=address,
        advertise=advertised,
        http_listen=http,
        http_advertise=advertised_address(Address(http_host, http.port), http_advertise),
        tls=tls,
        external_logins=logins.load("pulsar", has_login_ca=tls_login_ca is not None),
        has_certificate_logins=tls_login_ca is not None,
        accepts_passwords=logins.passwords,
        message_bytes_max=max_message_bytes,
        defaults=PulsarTopicSettings(auto_create, deduplication),
        on_lost=on_lost,
        dictionaries=dictionaries,
    )
    with listen_errors():
        serve(options)
