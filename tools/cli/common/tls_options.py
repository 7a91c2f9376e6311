"""The options that protect the listeners of the gateways and the console."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from corfu.cluster.exposure import ListenAddress
from corfu.types import Address

from .failure import CommandError, Status
from .options import own_key
from .single_option import SingleOption

if TYPE_CHECKING:
    from corfu.gateway.tls import TlsContext

PEM_FILE = click.Path(exists=True, dir_okay=False)

tls_cert_option = click.option(
    "--tls-cert",
    cls=SingleOption,
    type=PEM_FILE,
    help="Enable TLS with this PEM certificate chain, and reload it when it changes.",
)
tls_key_option = click.option(
    "--tls-key",
    cls=SingleOption,
    type=PEM_FILE,
    help="Read the TLS private key from this file.  [default: the --tls-cert file]",
)
open_option = click.option(
    "--open",
    "is_open",
    is_flag=True,
    help="Listen beyond loopback without a key, although the cluster is not open.",
)
plaintext_option = click.option(
    "--plaintext",
    is_flag=True,
    help="Listen beyond loopback with a key but without TLS, if the network is encrypted.",
)


def endpoint_of(
    role: str, address: Address, tls: TlsContext | None, *, is_open: bool, plaintext: bool
) -> ListenAddress:
    """Return one address of a gateway or console, with the values of these options."""
    return ListenAddress(
        role=role,
        address=address,
        has_key=own_key() is not None,
        is_open=is_open,
        is_encrypted=tls is not None,
        allows_plaintext=plaintext,
    )


def load_tls(
    certificate: str | None, key: str | None, login_ca: str | None = None
) -> TlsContext | None:
    """Load the files of `--tls-cert`, `--tls-key` and `--tls-login-ca`, if any."""
    if certificate is None:
        if key is not None or login_ca is not None:
            raise CommandError("TLS needs a certificate: add --tls-cert", Status.USAGE)
        return None
    from corfu.gateway.tls import TlsContext

    return TlsContext(certificate, key, login_ca, requires_certificate=False)
