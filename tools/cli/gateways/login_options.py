"""The options of the Kafka and Pulsar gateways for logins by OAuth token or client certificate."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any

import click

from corfu.gateway.core.identities import CERTIFICATE_FIELDS, MappingRule
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import own_key
from corfu.tools.cli.common.single_option import SingleOption
from corfu.tools.cli.common.tls_options import PEM_FILE

from .oauth_options import OAUTH_OPTIONS, IssuerFlags

if TYPE_CHECKING:
    from corfu.gateway.core.external_logins import ExternalLoginSettings

LOGINS_HELP = """\
With --oauth-jwks or --tls-login-ca, the name in a token or a client certificate selects the key of
the same name, and the client gets that key's rights and quotas. Mapping rules replace this default.
The first matching rule applies, and a * in NAME matches any text, which replaces a * in KEY. Only a
rule without * can select an admin key or a gateway's key."""

_OPTIONS = (
    click.option(
        "--tls-login-ca",
        cls=SingleOption,
        type=PEM_FILE,
        help="Let clients log in with a certificate from a CA in this file, or from a CA below it.",
    ),
    click.option(
        "--tls-login-name",
        cls=SingleOption,
        type=click.Choice(CERTIFICATE_FIELDS),
        help="Identify a certificate by its common name, or by its alternative names of this "
        "type.  [default: cn]",
    ),
    click.option(
        "--tls-login-map",
        multiple=True,
        metavar="NAME=KEY",
        help="Map the names in certificates to keys; may be repeated.",
    ),
    *OAUTH_OPTIONS,
    click.option(
        "--passwords/--no-passwords",
        cls=SingleOption,
        default=True,
        show_default=True,
        help="Let clients log in with the text of a key.",
    ),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class LoginFlags:
    """The login options that apply to all listeners. The fields are named after the options."""

    tls_login_name: str | None
    tls_login_map: tuple[str, ...]
    issuers: tuple[IssuerFlags, ...]
    passwords: bool

    def load(self, extra: str, *, has_login_ca: bool) -> ExternalLoginSettings | None:
        """Return the settings, or None if clients log in neither by token nor by certificate.

        `extra` names the gateway's packages. Raises CommandError or UsageError.
        """
        if not has_login_ca and (self.tls_login_name or self.tls_login_map):
            option = "--tls-login-name" if self.tls_login_name else "--tls-login-map"
            raise _usage(f"{option} needs --tls-login-ca")
        if not (self.issuers or has_login_ca):
            if not self.passwords:
                raise _usage("--no-passwords needs --oauth-jwks or --tls-login-ca")
            return None
        if own_key() is None:
            raise _usage("tokens and certificates map to keys, so the gateway needs one: add --key")
        # Imported late because they are slow to load, and `corfu --help` loads this module.
        from corfu.gateway.core.external_logins import ExternalLoginSettings
        from corfu.gateway.hosting import wall_ms

        return ExternalLoginSettings(
            wall_ms,
            verifiers=tuple(each.load(extra) for each in self.issuers),
            certificate_field=self.tls_login_name or "cn",
            certificate_rules=tuple(map(MappingRule.parse, self.tls_login_map)),
        )


def login_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options to an `OauthCommand`, which gets them as `tls_login_ca` and `logins`."""

    @functools.wraps(command)
    def with_logins(**options: Any) -> None:
        logins = LoginFlags(**{each.name: options.pop(each.name) for each in fields(LoginFlags)})
        command(logins=logins, **options)

    for option in reversed(_OPTIONS):
        option(with_logins)
    return with_logins


def _usage(text: str) -> CommandError:
    return CommandError(text, Status.USAGE)
