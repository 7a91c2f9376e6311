"""The section [logins] of the cluster file: OAuth tokens and client certificates."""

from __future__ import annotations

import msgspec

from .deploy_toml import KeyPath, PlanError

JWKS_FILE = "jwks.json"
_FILES = {
    "oauth_ca": "oauth-ca.pem",
    "oauth_token_file": "oauth-token",
    "tls_login_ca": "login-ca.pem",
}
"""The files that the operator provides if a setting is true."""


class IssuerPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An OAuth issuer. The fields are named after the gateways' options.

    Attributes:
        oauth_jwks: A URL, or `JWKS_FILE`.
        oauth_ca: Whether the operator provides the CAs of that URL.
        oauth_token_file: Whether the operator provides a bearer token for that URL.
    """

    oauth_jwks: str | None = None
    oauth_ca: bool = False
    oauth_token_file: bool = False
    oauth_issuer: str | None = None
    oauth_audience: str | tuple[str, ...] = ()
    oauth_audience_claim: str | None = None
    oauth_claim: str | None = None
    oauth_map: tuple[str, ...] = ()


class LoginPlan(IssuerPlan, frozen=True):
    """The logins of Kafka and Pulsar gateways, with an optional issuer that has no name.

    Attributes:
        tls_login_ca: Whether the operator provides the CAs of client certificates.
        issuers: Further issuers by name. The names of their files begin with it.
    """

    tls_login_ca: bool = False
    tls_login_name: str | None = None
    tls_login_map: tuple[str, ...] = ()
    passwords: bool = True
    issuers: dict[str, IssuerPlan] = {}

    @property
    def _sections(self) -> dict[str, IssuerPlan]:
        return {"": self, **self.issuers}

    @property
    def has_oauth(self) -> bool:
        """Whether clients may log in by token."""
        return any(each.oauth_jwks for each in self._sections.values())

    @property
    def is_enabled(self) -> bool:
        """Whether clients may log in by token or by certificate."""
        return self.has_oauth or self.tls_login_ca

    @property
    def has_secret_files(self) -> bool:
        """Whether `files` includes a bearer token."""
        return any(each.oauth_token_file for each in self._sections.values())

    @property
    def files(self) -> list[str]:
        """The names of the files that the operator must provide."""
        return [file for each in self._sections.items() for file in _files_of(*each).values()]

    def options(self, folder: str) -> list[str]:
        """Return a gateway's options, given the folder in which the platform puts `files`."""
        found = [] if self.passwords else ["--no-passwords"]
        for name, section in self._sections.items():
            paths = {key: f"{folder}/{file}" for key, file in _files_of(name, section).items()}
            for setting, value in (_settings_of(section) | paths).items():
                repeated = value if isinstance(value, tuple) else (value,)
                found += [f"--{setting.replace('_', '-')}={each}" for each in repeated]
        return found

    def check(self) -> None:
        """Raise PlanError for a setting that lacks another one."""
        has_rules = any(each.oauth_map for each in self._sections.values())
        for name, section in self._sections.items():
            path = ("logins", "issuers", name) if name else ("logins",)
            _check_section(section, path)
            if has_rules and section.oauth_jwks and not section.oauth_map:
                text = 'set oauth_map for every issuer or for none: the default rule is ["*=*"]'
                raise PlanError(text, path)
        if not (self.passwords or self.is_enabled):
            text = "without passwords, no client could log in: set oauth_jwks or tls_login_ca"
            raise PlanError(text, ("logins", "passwords"))


def _settings_of(section: IssuerPlan) -> dict[str, object]:
    """Return the settings that are set, and that become options with a value."""
    values = msgspec.structs.asdict(section).items()
    return {name: value for name, value in values if value and name.startswith(("oauth_", "tls_"))}


def _files_of(name: str, section: IssuerPlan) -> dict[str, str]:
    files = {"oauth_jwks": JWKS_FILE} if section.oauth_jwks == JWKS_FILE else {}
    files |= {setting: _FILES[setting] for setting in _settings_of(section) if setting in _FILES}
    return {setting: f"{name}-{file}" if name else file for setting, file in files.items()}


def _check_section(section: IssuerPlan, path: KeyPath) -> None:
    values = _settings_of(section)
    needs = [("oauth_jwks", "oauth_issuer"), ("oauth_jwks", "oauth_audience")]
    needs += [
        (each, "oauth_jwks" if each.startswith("oauth_") else "tls_login_ca") for each in values
    ]
    for setting, needed in needs:
        if setting in values and needed not in values:
            text = f"{setting} needs {needed}: set it under [{'.'.join(path)}]"
            raise PlanError(text, (*path, setting))
    if section.oauth_token_file and section.oauth_jwks == JWKS_FILE:
        raise PlanError("oauth_token_file needs a URL in oauth_jwks", (*path, "oauth_token_file"))
