"""The command group `corfu gateway`, with `kafka` and `upgrade`, and other modules' subcommands."""

from __future__ import annotations

import json
from collections import Counter
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from corfu.client.directory.gateway_level import gateway_level
from corfu.client.log_client import LogClient
from corfu.cluster.addresses import LOOPBACK_HOSTS, parse_address, parse_addresses
from corfu.formats.labels import SLOTS
from corfu.gateway.kafka.state.listeners import LISTENERS_MAX, default_listener_name
from corfu.keys import Role
from corfu.messages import KeyHash
from corfu.tools.cli.common.arguments import TIME
from corfu.tools.cli.common.common_options import CommonOptions, common_options
from corfu.tools.cli.common.compression_options import dictionary_option
from corfu.tools.cli.common.extras import require_packages
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import TIMEOUT_S, cluster_option, own_key, require_role
from corfu.tools.cli.common.single_option import SingleOption
from corfu.tools.cli.common.tls_options import (
    PEM_FILE,
    endpoint_of,
    open_option,
    plaintext_option,
    tls_cert_option,
    tls_key_option,
)

from .gateway_kinesis import kinesis
from .gateway_options import (
    NETWORK_HELP,
    address_options,
    advertised_address,
    listen_errors,
)
from .gateway_pulsar import pulsar
from .gateway_release import release
from .listener_option import (
    ALL_MECHANISMS,
    MECHANISMS,
    OAUTHBEARER,
    ROLES,
    ListenerFlags,
    parse_listener,
)
from .login_options import LOGINS_HELP, LoginFlags, login_options
from .oauth_options import OauthCommand

if TYPE_CHECKING:
    from corfu.gateway.kafka.server import ListenerOptions

KAFKA_PORT = 9092

_EXTRA = ("kio", "crc32c", "cramjam", "lz4", "re2", "zstandard")


def require_extra() -> None:
    """Fail at startup if a package of the `kafka` extra is missing, not when a client needs it."""
    require_packages("kafka", _EXTRA)


@click.group(epilog="Example: corfu gateway kafka --listen 127.0.0.1:9092")
def gateway() -> None:
    """Serve the log to Kafka, Kinesis and Pulsar clients."""


@gateway.command(
    cls=OauthCommand,
    epilog=f"""\
\b
Examples:
  corfu gateway kafka                              for clients on this machine
  corfu gateway kafka --listen 0.0.0.0:9092 --advertise kafka1:9092 \\
    --key gateway.key --tls-cert kafka1.crt --tls-key kafka1.key
  corfu gateway kafka --key gateway.key --listen 127.0.0.1:9092 \\
    --listener listen=0.0.0.0:9093,advertise=kafka1:9093,tls-cert=kafka1.pem
  corfu gateway kafka --key gateway.key --tls-cert kafka1.pem --no-passwords \\
    --oauth-jwks https://id.example.com/jwks --oauth-audience corfu \\
    --oauth-issuer https://id.example.com --oauth-map '*@example.com=*'
  corfu gateway kafka --key gateway.key --tls-cert kafka1.pem \\
    --tls-login-ca clients.crt
  kcat -b 127.0.0.1:9092 -P -t clicks <<< hello    then: corfu read --stream clicks

Each topic is a stream. A gateway keeps its state in the log and needs no data folder. Several
gateways share the partitions and groups, and take over when one of them fails.

Each --listener adds a listener with its own address and security. Its keys are name, and listen,
advertise, tls-cert, tls-key, tls-client-ca, tls-login-ca, sasl and anonymous, which mean the same
as the options. The name defaults to SSL with a certificate, and otherwise to PLAINTEXT. Clients are
sent to the listeners with the same name, so give all gateways the same names.

In a cluster with keys, the gateway needs a writer key. Clients then log in with SASL: the user
is a key's name, the password is the key's text, and the client gets the key's role.

{NETWORK_HELP}

{LOGINS_HELP}

The gateway logs to stderr, and prints a line that begins with "ready" once it serves. On Ctrl-C
or SIGTERM it hands its work over to the other gateways and exits with status 0.
""",
)
@address_options(
    KAFKA_PORT,
    "Listen on this address",
    "Advertise this address of the gateway to clients.  [default: the listen address]",
)
@click.option(
    "--node",
    type=click.IntRange(0, 2**31 - 1),
    metavar="ID",
    help="Use this broker id.  [default: this address's previous id, else the lowest free id]",
)
@click.option(
    "--partitions",
    type=click.IntRange(1, SLOTS),
    default=4,
    show_default=True,
    metavar="N",
    help="Set the default number of partitions of new topics.",
)
@click.option(
    "--key-hash",
    type=click.Choice(["murmur2", "crc32"]),
    default="murmur2",
    show_default=True,
    help="Set how native writers partition keys in new topics: like Java (murmur2) or "
    "librdkafka (crc32).",
)
@click.option(
    "--auto-create/--no-auto-create",
    default=True,
    show_default=True,
    help="Create a topic when it is first used.",
)
@click.option(
    "--offsets-retention",
    "offsets_retention_s",
    type=TIME,
    metavar="TIME",
    help="Delete a group and its committed offsets once it has had no members and no commits for "
    "this long, such as 7d. Give all gateways the same time.  [default: never]",
)
@tls_cert_option
@tls_key_option
@click.option(
    "--tls-client-ca",
    cls=SingleOption,
    type=PEM_FILE,
    help="Accept only clients whose certificate is signed by a CA in this file.",
)
@login_options
@click.option(
    "--sasl",
    type=click.Choice(ALL_MECHANISMS),
    multiple=True,
    help="Offer this mechanism; may be repeated.  [default: all, but PLAIN and OAUTHBEARER only "
    "with TLS or on loopback]",
)
@click.option(
    "--anonymous",
    cls=SingleOption,
    type=click.Choice(ROLES),
    help="Give this role to clients that do not log in.  [default: none with a key, else admin]",
)
@click.option(
    "--listener",
    "more_listeners",
    multiple=True,
    metavar="KEY=VALUE,...",
    help="Add a listener; may be repeated. It replaces the default of --listen.",
)
@open_option
@plaintext_option
@dictionary_option
@cluster_option
def kafka(
    node: int | None,
    partitions: int,
    key_hash: str,
    auto_create: bool,
    offsets_retention_s: int | None,
    more_listeners: tuple[str, ...],
    is_open: bool,
    plaintext: bool,
    dictionaries: tuple[bytes, ...],
    cluster: str,
    logins: LoginFlags,
    **listener_options: Any,
) -> None:
    """Run a Kafka gateway until Ctrl-C."""
    parse_addresses(cluster)
    first = ListenerFlags(**listener_options)
    flags = list(map(parse_listener, more_listeners))
    is_given = click.get_current_context().get_parameter_source("listen") != ParameterSource.DEFAULT
    if is_given or not flags:
        flags.insert(0, first)
    elif first != ListenerFlags(listen=first.listen):
        raise CommandError(
            "--advertise, --tls-*, --sasl and --anonymous apply only to the address in --listen: "
            "add --listen, or put them into --listener",
            Status.USAGE,
        )
    require_role(Role.WRITER, "a gateway")
    external_logins = logins.load("kafka", has_login_ca=any(each.tls_login_ca for each in flags))
    listeners = _checked_listeners(flags, logins)
    # Imported late because they are slow to load, and `corfu --help` loads this module.
    from corfu.gateway.kafka.handlers.config_defs import TopicDefaults
    from corfu.gateway.kafka.server import GatewayOptions, serve

    options = GatewayOptions(
        cluster=cluster,
        timeout_s=TIMEOUT_S,
        key=own_key(),
        endpoints=tuple(
            endpoint_of(
                "Kafka gateway", each.listen, each.tls, is_open=is_open, plaintext=plaintext
            )
            for each in listeners
        ),
        listeners=listeners,
        node=node,
        offsets_retention_s=offsets_retention_s or 0,
        defaults=TopicDefaults(partitions, KeyHash[key_hash.upper()], auto_create),
        dictionaries=dictionaries,
        external_logins=external_logins,
    )
    with listen_errors():
        serve(options)


@gateway.command(
    epilog="""\
\b
Examples:
  corfu gateway upgrade
  corfu status                 shows the gateway level

The gateway level is the version of the rules by which Kafka gateways replay the log. A Kafka
gateway raises it when it starts. You need this command only if the cluster no longer runs one, and
a large append, the archive or a tenant is refused because of the level. It cannot be undone.
"""
)
@common_options
def upgrade(opts: CommonOptions) -> None:
    """Raise the gateway level without starting a Kafka gateway."""
    require_role(Role.ADMIN, "raising the gateway level")
    # Imported late because it is slow to load, and `corfu --help` loads this module.
    from corfu.gateway.kafka.broker.upgrade import raise_level

    async def run(log: LogClient) -> tuple[int | None, int | None]:
        before = await raise_level(log)
        return before, gateway_level(
            (await log.directory.cells(log.internals.deadline(None))).values()
        )

    before, level = opts.run(run)
    if opts.as_json:
        click.echo(json.dumps({"level_before": before, "level": level}))
    elif before is None:
        click.echo("no gateway has run in this cluster: the first one sets the level")
    elif before == level:
        click.echo(f"the gateway level is already {level}")
    else:
        click.echo(f"raised the gateway level from {before} to {level}")


gateway.add_command(kinesis)
gateway.add_command(pulsar)
gateway.add_command(release)


def _checked_listeners(
    flags: list[ListenerFlags], logins: LoginFlags
) -> tuple[ListenerOptions, ...]:
    if len(flags) > LISTENERS_MAX:
        text = f"a gateway has at most {LISTENERS_MAX} listeners, not {len(flags)}"
        raise CommandError(text, Status.USAGE)
    enabled = (MECHANISMS if logins.passwords else ()) + ((OAUTHBEARER,) if logins.issuers else ())
    listeners = tuple(_checked_listener(each, enabled) for each in flags)
    if logins.issuers and not any(OAUTHBEARER in each.mechanisms for each in listeners):
        raise CommandError(
            "no listener offers OAUTHBEARER, which by default needs TLS: add --tls-cert, or "
            "--sasl OAUTHBEARER",
            Status.USAGE,
        )
    for each in listeners:
        if each.anonymous is None and not (each.mechanisms or each.has_certificate_logins):
            raise CommandError(
                f"with --no-passwords, no client could log in at {each.listen}: give this listener "
                "OAUTHBEARER or tls-login-ca",
                Status.USAGE,
            )
    [(name, count)] = Counter(each.name for each in listeners).most_common(1)
    if count > 1:
        text = f"{count} listeners are named {name}: add a different name=NAME to each --listener"
        raise CommandError(text, Status.USAGE)
    return listeners


def _checked_listener(flags: ListenerFlags, enabled: tuple[str, ...]) -> ListenerOptions:
    address = parse_address(flags.listen, port_min=0)
    advertised = advertised_address(address, flags.advertise, ", or with advertise= in --listener")
    certificate, client_ca = flags.tls_cert, flags.tls_client_ca or flags.tls_login_ca
    if flags.tls_login_ca not in (None, client_ca):
        text = (
            "a listener has one set of CAs: give --tls-client-ca and --tls-login-ca the same file"
        )
        raise CommandError(text, Status.USAGE)
    if certificate is None and (flags.tls_key or client_ca):
        raise CommandError(
            "TLS needs the gateway's certificate: add --tls-cert, or tls-cert= in --listener",
            Status.USAGE,
        )
    role, mechanisms = _authentication(
        flags.anonymous,
        flags.sasl,
        enabled,
        is_private=bool(certificate) or address.host in LOOPBACK_HOSTS,
    )
    require_extra()
    from corfu.gateway.kafka.server import ListenerOptions
    from corfu.gateway.tls import TlsContext

    tls = None
    if certificate:
        is_required = flags.tls_client_ca is not None
        tls = TlsContext(certificate, flags.tls_key, client_ca, requires_certificate=is_required)
    return ListenerOptions(
        name=(flags.name or default_listener_name(tls=bool(certificate))).upper(),
        listen=address,
        advertise=None if flags.advertise is None else advertised,
        anonymous=role,
        mechanisms=mechanisms,
        tls=tls,
        has_certificate_logins=flags.tls_login_ca is not None,
    )


def _authentication(
    anonymous: str | None,
    sasl: tuple[str, ...],
    enabled: tuple[str, ...] = MECHANISMS,
    *,
    is_private: bool,
) -> tuple[Role | None, tuple[str, ...]]:
    """Return the role of anonymous clients, and the SASL mechanisms to offer."""
    role = None if anonymous is None else Role[anonymous.upper()]
    for each in sasl:
        if each not in enabled:
            problem = (
                "needs --oauth-jwks" if each == OAUTHBEARER else "conflicts with --no-passwords"
            )
            raise CommandError(f"--sasl {each} {problem}", Status.USAGE)
    if own_key() is not None:
        # The other mechanisms send the key or the token itself, which an eavesdropper could use.
        return role, sasl or tuple(e for e in enabled if is_private or e.startswith("SCRAM"))
    if sasl:
        raise CommandError(
            "--sasl checks the cluster's keys, so the gateway needs one: add --key", Status.USAGE
        )
    return role or Role.ADMIN, ()
