"""The TLS options of the gateways and the console."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from .failure import CommandError, Status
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
