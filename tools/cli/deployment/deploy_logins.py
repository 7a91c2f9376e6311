"""The section [logins] of the cluster file: OAuth tokens and client certificates."""

from __future__ import annotations

import msgspec

from .deploy_toml import PlanError

JWKS_FILE = "jwks.json"
_OAUTH_CA_FILE = "oauth-ca.pem"
_LOGIN_CA_FILE = "login-ca.pem"


class LoginPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The logins of Kafka and Pulsar gateways. The fields are named after their options.

    Attributes:
        oauth_jwks: A URL, or `JWKS_FILE`.
        oauth_ca: Whether the operator provides the CAs of that URL.
        tls_login_ca: Whether the operator provides the CAs of client certificates.
    """

    oauth_jwks: str | None = None
    oauth_ca: bool = False
    oauth_issuer: str | None = None
    oauth_audience: str | tuple[str, ...] = ()
    oauth_claim: str | None = None
    oauth_map: tuple[str, ...] = ()
    tls_login_ca: bool = False
    tls_login_name: str | None = None
    tls_login_map: tuple[str, ...] = ()
    passwords: bool = True

    @property
    def is_enabled(self) -> bool:
        """Whether clients may log in by token or by certificate."""
        return self.oauth_jwks is not None or self.tls_login_ca

    @property
    def files(self) -> dict[str, str]:
        """The names of the files that the operator must provide, by setting."""
        needed = {
            "oauth_jwks": self.oauth_jwks == JWKS_FILE and JWKS_FILE,
            "oauth_ca": self.oauth_ca and _OAUTH_CA_FILE,
            "tls_login_ca": self.tls_login_ca and _LOGIN_CA_FILE,
        }
        return {setting: file for setting, file in needed.items() if file}

    def options(self, folder: str) -> list[str]:
        """Return a gateway's options, given the folder in which the platform puts `files`."""
        values = msgspec.structs.asdict(self)
        values |= {setting: f"{folder}/{file}" for setting, file in self.files.items()}
        found = [] if values.pop("passwords") else ["--no-passwords"]
        for setting, value in values.items():
            repeated = value if isinstance(value, tuple) else (value,)
            found += [f"--{setting.replace('_', '-')}={each}" for each in repeated if each]
        return found

    def check(self) -> None:
        """Raise PlanError for a setting that lacks another one."""
        values = msgspec.structs.asdict(self)
        needs = [("oauth_jwks", "oauth_issuer"), ("oauth_jwks", "oauth_audience")]
        needs += [(each, "oauth_jwks") for each in values if each.startswith("oauth_")]
        needs += [(each, "tls_login_ca") for each in values if each.startswith("tls_login_")]
        for setting, needed in needs:
            if values[setting] and not values[needed]:
                text = f"{setting} needs {needed}: set it under [logins]"
                raise PlanError(text, ("logins", setting))
        if not (self.passwords or self.is_enabled):
            text = "without passwords, no client could log in: set oauth_jwks or tls_login_ca"
            raise PlanError(text, ("logins", "passwords"))
