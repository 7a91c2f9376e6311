"""The endpoint, credentials and certificates for S3, from `AWS_*` variables or from a profile.

Errors name a variable or profile, but never repeat a value that may be secret.
"""

from __future__ import annotations

import os
import re
import ssl
from http.client import HTTP_PORT
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit
from urllib.request import getproxies_environment, proxy_bypass

from corfu.cluster.exposure import Exposure, ListenAddress
from corfu.types import Address

from .store import StoreError

if TYPE_CHECKING:
    from .s3_credentials import CredentialChain

_ENDPOINT = re.compile(r"https?://([\w.-]+|\[[0-9A-Fa-f:]+\])(:\d{1,5})?(/[\w./-]*)?", re.ASCII)
_ENDPOINT_VARIABLES = "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"
_REGION_VARIABLES = "AWS_REGION", "AWS_DEFAULT_REGION"


class S3Environment(NamedTuple):
    """How to reach S3. An empty value selects the default."""

    endpoint: str
    region: str
    certificates: str
    credentials: CredentialChain
    attempts: int

    @property
    def server(self) -> str:
        """The server's name for error messages, with the variable of its proxy."""
        url = urlsplit(self.endpoint or f"https://s3.{self.region or 'us-east-1'}.amazonaws.com")
        name = url.netloc if self.endpoint else "Amazon S3"
        scheme = next((s for s in (url.scheme, "all") if s in getproxies_environment()), None)
        if scheme is None or proxy_bypass(url.hostname or ""):
            return name
        return f"{name} (through {scheme.upper()}_PROXY)"


def read_environment() -> S3Environment:
    """Return the settings for S3. Raises StoreError for values that obstore would panic on."""
    try:
        from .s3_credentials import CredentialChain
    except ImportError as error:
        raise StoreError("S3 needs the package botocore: pip install 'corfu-log[s3]'") from error
    for name in (*_ENDPOINT_VARIABLES, *_REGION_VARIABLES, "AWS_CA_BUNDLE", "AWS_MAX_ATTEMPTS"):
        if os.environ.get(name) == "":
            # Empty means unset. obstore and botocore read the environment too, and would use it.
            del os.environ[name]
    credentials = CredentialChain()
    profile = credentials.settings
    name, endpoint = _setting(_ENDPOINT_VARIABLES, profile, "endpoint_url")
    match = _ENDPOINT.fullmatch(endpoint)
    if name and (match is None or int((match[2] or ":0")[1:]) > 0xFFFF):
        raise StoreError(f"{name} must be https://HOST[:PORT] or http://HOST[:PORT], or unset")
    name, region = _setting(_REGION_VARIABLES, profile, "region")
    if name and not re.fullmatch(r"[\w-]+", region, re.ASCII):
        raise StoreError(f"{name} must be a region such as eu-west-1, or unset")
    certificates = _certificates(*_setting(("AWS_CA_BUNDLE",), profile, "ca_bundle"))
    name, attempts = _setting(("AWS_MAX_ATTEMPTS",), profile, "max_attempts")
    if attempts and not re.fullmatch(r"[1-9][0-9]{0,5}", attempts):
        raise StoreError(f"{name} must be a number from 1 to 999999, or unset")
    return S3Environment(
        endpoint.rstrip("/"), region, certificates, credentials, int(attempts or 0)
    )


def http_endpoints(role: str) -> list[ListenAddress]:
    """Return the endpoint without TLS, if any, to which a process with a key would send records."""
    try:
        url = urlsplit(read_environment().endpoint)
    except StoreError:
        # No store can be opened either, and `open_s3` reports that if one is needed.
        return []
    if url.scheme != "http":
        return []
    endpoint = ListenAddress(
        role=f"{role}'s S3 endpoint",
        address=Address(str(url.hostname), url.port or HTTP_PORT),
        has_key=True,
        is_open=False,
        is_encrypted=False,
        allows_plaintext=os.environ.get("AWS_ALLOW_HTTP", "").lower() == "true",
        without_tls=Exposure.S3_OVER_HTTP,
    )
    return [endpoint]


def _setting(variables: tuple[str, ...], profile: dict[str, str], key: str) -> tuple[str, str]:
    """Return the source and value of a setting; both are empty if it is unset."""
    for name in variables:
        if name in os.environ:
            return name, os.environ[name]
    if profile.get(key):
        return f"{key} in the AWS profile", str(profile[key])
    return "", ""


def _certificates(source: str, path: str) -> str:
    if not path:
        return ""
    try:
        # Bundles may have comments in any encoding between their certificates.
        text = Path(path).expanduser().read_text("ascii", "ignore")
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=text)
    except (ssl.SSLError, ValueError):
        raise StoreError(f"{source} must name a file of PEM certificates, unlike {path}") from None
    except OSError as error:
        raise StoreError(f"cannot read {path}, which {source} names: {error.strerror}") from None
    return text
