"""The names in tokens and client certificates, and the rules that map them to access keys."""

from __future__ import annotations

import ssl
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Self

from corfu.errors import UsageError
from corfu.messages import name_problem

PeerCertificate = Mapping[str, Any]
"""A client certificate that TLS has verified, in the form of `ssl.SSLSocket.getpeercert`."""

CERTIFICATE_FIELDS = ("cn", "dns", "uri", "email")
"""The subject's common name, and the types of subject alternative names."""

CLOCK_SKEW_S = 30
"""A token is accepted this long before its `nbf` and after its `exp`, since clocks differ."""


class LoginError(Exception):
    """A login was refused. The message never quotes a password or a token."""


class ExpiredLoginError(LoginError):
    """The token or the certificate has expired."""


class ExternalIdentity(NamedTuple):
    """The names that an issuer or a CA has confirmed, and the Unix time at which they expire."""

    names: tuple[str, ...]
    expires_s: float


class MappingRule(NamedTuple):
    """A rule NAME=KEY. A `*` in NAME matches any text, which replaces a `*` in KEY."""

    pattern: str
    label: str

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a rule, or raise UsageError."""
        pattern, _, label = text.rpartition("=")
        if not pattern:
            problem: str | None = "expected NAME=KEY, such as '*@example.com=*'"
        elif not label.count("*") <= pattern.count("*") <= 1:
            problem = "NAME may have one '*', and only then may KEY have one"
        else:
            problem = name_problem(label.replace("*", "x"), "key")
        if problem:
            raise UsageError(f"the mapping rule {text!r} is invalid: {problem}")
        return cls(pattern, label)

    @property
    def is_exact(self) -> bool:
        """Whether it matches only one name."""
        return "*" not in self.pattern

    def apply(self, name: str) -> str | None:
        """Return the label of the key for a name, or None if the rule does not match."""
        if self.is_exact:
            return self.label if name == self.pattern else None
        prefix, _, suffix = self.pattern.partition("*")
        if len(name) < len(self.pattern) or not (name.startswith(prefix) and name.endswith(suffix)):
            return None
        return self.label.replace("*", name[len(prefix) : len(name) - len(suffix)])


class MappedName(NamedTuple):
    """An external name, the label of its key, and whether the rule has no wildcard."""

    name: str
    label: str
    is_exact: bool


def map_name(rules: Sequence[MappingRule], names: Sequence[str]) -> MappedName:
    """Apply the first rule that matches one of the names. Without rules, a name is its key's label.

    Raises:
        LoginError: No rule matches, or its result is not a valid label.
    """
    for rule in rules or [MappingRule("*", "*")]:
        for name in names:
            if (label := rule.apply(name)) is None:
                continue
            if name_problem(label):
                raise LoginError(f"{label[:200]!r} cannot be a key's name: add a mapping rule")
            return MappedName(name, label, is_exact=rule.is_exact)
    raise LoginError(f"no mapping rule of the gateway matches {names[0][:200]!r}")


def certificate_identity(certificate: PeerCertificate, field: str) -> ExternalIdentity:
    """Return the names in one of the `CERTIFICATE_FIELDS`, or raise LoginError."""
    if field == "cn":
        attributes = (each for part in certificate.get("subject", ()) for each in part)
        names = tuple(value for kind, value in attributes if kind == "commonName")
        if len(names) != 1:
            raise LoginError(f"the certificate must have one common name, not {len(names)}")
    else:
        alternatives = certificate.get("subjectAltName", ())
        names = tuple(value for kind, value in alternatives if kind.lower() == field)
        if not names:
            raise LoginError(f"the certificate has no subject alternative name of type {field}")
    return ExternalIdentity(names, ssl.cert_time_to_seconds(certificate["notAfter"]))
