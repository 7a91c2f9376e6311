"""The gateways' options for OAuth issuers. Their order decides which issuer each belongs to."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from corfu.errors import UsageError
from corfu.gateway.core.identities import MappingRule
from corfu.tools.cli.common.extras import require_packages
from corfu.tools.cli.common.tls_options import PEM_FILE

if TYPE_CHECKING:
    from corfu.gateway.core.tokens import TokenVerifier

_PREFIX = "oauth_"
_REPEATABLE = "audience", "map"
_STARTS_ISSUER = "jwks", "issuer"

_SETTINGS: dict[str, dict[str, Any]] = {
    "jwks": {
        "metavar": "FILE|URL",
        "help": "Let clients log in with an OAuth token (JWT) that is signed by a key in this "
        "JWKS. For several issuers, repeat it, each time followed by that issuer's options.",
    },
    "ca": {
        "type": PEM_FILE,
        "help": "Verify the server of the JWKS with the CAs in this file.  [default: the system's]",
    },
    "token-file": {
        "type": click.Path(exists=True, dir_okay=False),
        "help": "Send the bearer token in this file to the server of the JWKS.",
    },
    "issuer": {"metavar": "ISSUER", "help": "Require this iss claim in tokens."},
    "audience": {
        "metavar": "AUDIENCE",
        "help": "Accept tokens for this audience; may be repeated.",
    },
    "audience-claim": {
        "metavar": "CLAIM",
        "help": "Read a token's audience from this claim.  [default: aud]",
    },
    "claim": {
        "metavar": "CLAIM",
        "help": "Identify a token by the name in this claim.  [default: sub]",
    },
    "map": {"metavar": "NAME=KEY", "help": "Map the names in tokens to keys; may be repeated."},
}

OAUTH_OPTIONS = tuple(
    click.option(f"--oauth-{name}", multiple=True, **each) for name, each in _SETTINGS.items()
)


@dataclass(frozen=True, slots=True, kw_only=True)
class IssuerFlags:
    """The options of one issuer. The fields are named after them."""

    jwks: str
    ca: str | None = None
    token_file: str | None = None
    issuer: str = ""
    audience: tuple[str, ...] = ()
    audience_claim: str = ""
    claim: str = ""
    map: tuple[str, ...] = ()

    def load(self, extra: str) -> TokenVerifier:
        """Return the verifier. `extra` names the gateway's packages. Raises UsageError."""
        if not (self.issuer and self.audience and all(self.audience)):
            raise UsageError(
                "each --oauth-jwks needs --oauth-issuer and --oauth-audience, so that tokens for "
                "other services are refused"
            )
        require_packages(extra, ["jwt"])
        from corfu.gateway.core.jwks import NO_USABLE_KEY, JwksCache, parse_jwks
        from corfu.gateway.core.tokens import TokenVerifier
        from corfu.gateway.jwks_source import JwksSource

        source = JwksSource(self.jwks, self.ca, self.token_file)
        # A URL is not checked here, because a gateway must start during an outage of the issuer.
        try:
            problem = None if source.is_url or parse_jwks(source.read_blocking()) else NO_USABLE_KEY
        except (OSError, ValueError) as error:
            problem = str(error)
        if problem:
            raise UsageError(f"cannot use the JWKS in {self.jwks}: {problem}")
        return TokenVerifier(
            JwksCache(source.read, source.refresh_s, self.issuer),
            self.issuer,
            self.audience,
            self.claim or "sub",
            audience_claim=self.audience_claim or "aud",
            rules=tuple(map(MappingRule.parse, self.map)),
        )


class OauthCommand(click.Command):
    """A command with the `OAUTH_OPTIONS`, which it receives as one argument, `issuers`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments, and group the options by issuer."""
        _, _, order = self.make_parser(ctx).parse_args(list(args))
        rest = super().parse_args(ctx, args)
        if not ctx.resilient_parsing:
            names = [name for name in ctx.params if name.startswith(_PREFIX)]
            values = {name: iter(ctx.params.pop(name)) for name in names}
            given = [each.name for each in order if each.name in values]
            ctx.params["issuers"] = _group_by_issuer(
                [(name.removeprefix(_PREFIX), next(values[name])) for name in given]
            )
        return rest


def _group_by_issuer(options: Sequence[tuple[str, str]]) -> tuple[IssuerFlags, ...]:
    issuers: list[dict[str, Any]] = []
    for name, value in options:
        if not issuers or (name in _STARTS_ISSUER and name in issuers[-1]):
            issuers.append({})
        current = issuers[-1]
        if name in _REPEATABLE:
            current[name] = (*current.get(name, ()), value)
        elif current.setdefault(name, value) != value:
            raise UsageError(f"{_option(name)} takes one value: give it only once for each issuer")
    for each in issuers:
        _check_issuer(each, issuers)
    return tuple(IssuerFlags(**each) for each in issuers)


def _check_issuer(own: Mapping[str, object], issuers: Sequence[Mapping[str, object]]) -> None:
    first = next(iter(own))
    if "jwks" not in own:
        raise UsageError(f"{_option(first)} needs --oauth-jwks, once for each issuer")
    if len(issuers) > 1 and first not in _STARTS_ISSUER:
        raise UsageError(f"with several issuers, {_option(first)} must follow its --oauth-jwks")
    # Rules that were meant for all issuers would leave the others with the default rule.
    if "map" not in own and any("map" in each for each in issuers):
        raise UsageError(
            "--oauth-map applies only to the issuer that it follows: give it for every issuer, "
            "with '*=*' for the default rule"
        )


def _option(name: str) -> str:
    return f"--oauth-{name.replace('_', '-')}"
