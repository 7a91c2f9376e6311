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
from corfu.tools.cli.common.tls_options import PEM_FILE

from .gateway_options import require_packages

if TYPE_CHECKING:
    from corfu.gateway.core.external_logins import ExternalLoginSettings
    from corfu.gateway.core.tokens import TokenVerifier

LOGINS_HELP = """\
With --oauth-jwks or --tls-login-ca, the name in a token or a client certificate selects the key of
the same name, and the client gets that key's rights and quotas. Mapping rules replace this default.
The first matching rule applies, and a * in NAME matches any text, which replaces a * in KEY. Only a
rule without * can select an admin key."""

_OPTIONS = (
    click.option(
        "--tls-login-ca",
        type=PEM_FILE,
        help="Let clients log in with a certificate that is signed by a CA in this file.",
    ),
    click.option(
        "--tls-login-name",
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
    click.option(
        "--oauth-jwks",
        metavar="FILE|URL",
        help="Let clients log in with an OAuth token (JWT) that is signed by a key in this JWKS.",
    ),
    click.option(
        "--oauth-ca",
        type=PEM_FILE,
        help="Verify the server of the JWKS with the CAs in this file.  [default: the system's]",
    ),
    click.option("--oauth-issuer", metavar="ISSUER", help="Require this iss claim in tokens."),
    click.option(
        "--oauth-audience",
        multiple=True,
        metavar="AUDIENCE",
        help="Accept tokens with this aud claim; may be repeated.",
    ),
    click.option(
        "--oauth-claim",
        metavar="CLAIM",
        help="Identify a token by the name in this claim.  [default: sub]",
    ),
    click.option(
        "--oauth-map",
        multiple=True,
        metavar="NAME=KEY",
        help="Map the names in tokens to keys; may be repeated.",
    ),
    click.option(
        "--passwords/--no-passwords",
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
    oauth_jwks: str | None
    oauth_ca: str | None
    oauth_issuer: str | None
    oauth_audience: tuple[str, ...]
    oauth_claim: str | None
    oauth_map: tuple[str, ...]
    passwords: bool

    def load(self, extra: str, *, has_login_ca: bool) -> ExternalLoginSettings | None:
        """Return the settings, or None if clients log in neither by token nor by certificate.

        `extra` names the gateway's packages. Raises CommandError or UsageError.
        """
        if self.oauth_jwks is None:
            self._refuse_options("oauth_", "--oauth-jwks")
        if not has_login_ca:
            self._refuse_options("tls_login_", "--tls-login-ca")
        if self.oauth_jwks is None and not has_login_ca:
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
            verifier=None if self.oauth_jwks is None else self._verifier(self.oauth_jwks, extra),
            token_rules=tuple(map(MappingRule.parse, self.oauth_map)),
            certificate_field=self.tls_login_name or "cn",
            certificate_rules=tuple(map(MappingRule.parse, self.tls_login_map)),
        )

    def _refuse_options(self, prefix: str, missing: str) -> None:
        for field in fields(self):
            if field.name.startswith(prefix) and getattr(self, field.name):
                raise _usage(f"--{field.name.replace('_', '-')} needs {missing}")

    def _verifier(self, location: str, extra: str) -> TokenVerifier:
        if not (self.oauth_issuer and self.oauth_audience and all(self.oauth_audience)):
            raise _usage(
                "--oauth-jwks needs --oauth-issuer and --oauth-audience, so that tokens for other "
                "services are refused"
            )
        require_packages(extra, ["jwt"])
        from corfu.gateway.core.jwks import NO_USABLE_KEY, JwksCache, parse_jwks
        from corfu.gateway.core.tokens import TokenVerifier
        from corfu.gateway.jwks_source import JwksSource

        source = JwksSource(location, self.oauth_ca)
        # A URL is not checked here, because a gateway must start during an outage of the issuer.
        try:
            problem = None if source.is_url or parse_jwks(source.read_blocking()) else NO_USABLE_KEY
        except (OSError, ValueError) as error:
            problem = str(error)
        if problem:
            raise _usage(f"cannot use the JWKS in {location}: {problem}")
        jwks, claim = JwksCache(source.read, source.refresh_s), self.oauth_claim or "sub"
        return TokenVerifier(jwks, self.oauth_issuer, self.oauth_audience, claim)


def login_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options to a command, which gets `tls_login_ca`, and the others as `logins`."""

    @functools.wraps(command)
    def with_logins(**options: Any) -> None:
        logins = LoginFlags(**{each.name: options.pop(each.name) for each in fields(LoginFlags)})
        command(logins=logins, **options)

    for option in reversed(_OPTIONS):
        option(with_logins)
    return with_logins


def _usage(text: str) -> CommandError:
    return CommandError(text, Status.USAGE)
