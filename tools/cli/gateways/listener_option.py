"""The settings of a gateway's listeners, and the syntax of `--listener`."""

from __future__ import annotations

import re
from dataclasses import dataclass

from corfu.tools.cli.common.failure import CommandError, Status

MECHANISMS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")
"""The SASL mechanisms that use a password."""
OAUTHBEARER = "OAUTHBEARER"
ALL_MECHANISMS = (*MECHANISMS, OAUTHBEARER)
ROLES = ("reader", "writer", "admin")

_NAME = re.compile(r"[A-Za-z0-9_-]{1,32}")
_KEYS = (
    "name",
    "listen",
    "advertise",
    "tls-cert",
    "tls-key",
    "tls-client-ca",
    "tls-login-ca",
    "sasl",
    "anonymous",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ListenerFlags:
    """One listener as the command line gives it. The fields are named after the options."""

    listen: str
    name: str | None = None
    advertise: str | None = None
    tls_cert: str | None = None
    tls_key: str | None = None
    tls_client_ca: str | None = None
    tls_login_ca: str | None = None
    sasl: tuple[str, ...] = ()
    anonymous: str | None = None


def parse_listener(text: str) -> ListenerFlags:
    """Parse the comma-separated KEY=VALUE pairs of a `--listener` option, or raise CommandError."""

    def invalid(rule: str) -> CommandError:
        return CommandError(f"--listener {text}: {rule}", Status.USAGE)

    values: dict[str, str] = {}
    mechanisms: list[str] = []
    for pair in text.split(","):
        key, _, value = pair.partition("=")
        if key not in _KEYS or not value:
            raise invalid(f"{pair!r} is not KEY=VALUE with one of the keys {', '.join(_KEYS)}")
        if key in values:
            raise invalid(f"{key} is given twice, and only sasl may be repeated")
        choices = {"sasl": ALL_MECHANISMS, "anonymous": ROLES}.get(key)
        if choices and value not in choices:
            raise invalid(f"{key} must be one of {', '.join(choices)}")
        if key == "sasl":
            mechanisms.append(value)
        else:
            values[key] = value
    if "listen" not in values:
        raise invalid("the address is missing: add listen=HOST:PORT")
    if "name" in values and not _NAME.fullmatch(values["name"]):
        raise invalid("a name has 1 to 32 letters, digits, '_' or '-'")
    fields = {key.replace("-", "_"): value for key, value in values.items()}
    return ListenerFlags(**fields, sasl=tuple(mechanisms))
