"""The endpoint, credentials and certificates for S3, from `AWS_*` variables or from a profile.

Errors name a variable or profile, but never repeat a value that may be secret.
"""

from __future__ import annotations

import os
import re
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit
from urllib.request import getproxies_environment, proxy_bypass

from .store import StoreError

if TYPE_CHECKING:
    from botocore.credentials import Credentials
    from botocore.session import Session
    from obstore.store import S3Credential

_ENDPOINT = re.compile(r"https?://([\w.-]+|\[[0-9A-Fa-f:]+\])(:\d{1,5})?(/[\w./-]*)?", re.ASCII)
_ENDPOINT_VARIABLES = "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"
_KEY_VARIABLES = "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"
_ROLE_SOURCES = (
    ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
)
_REGION_VARIABLES = "AWS_REGION", "AWS_DEFAULT_REGION"
_PROFILE_FILES = {
    "AWS_CONFIG_FILE": "~/.aws/config",
    "AWS_SHARED_CREDENTIALS_FILE": "~/.aws/credentials",
}

_CREDENTIALS_LIFETIME = timedelta(minutes=6)
"""obstore asks for credentials five minutes before they expire, so it asks once a minute."""

_NO_CREDENTIALS = (
    "there are no credentials for S3: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or "
    "AWS_PROFILE, or AWS_EC2_METADATA_DISABLED=false to use the role of an EC2 instance"
)


class Profile:
    """A profile in AWS's shared files, and obstore's credential provider for it.

    Attributes:
        settings: The profile's settings, including those of its `services` section for S3.
        problem: Why the last call has returned no credentials, or "".
    """

    def __init__(self, name: str) -> None:
        """Read the profile's settings. This sends no request. Raises StoreError."""
        try:
            from botocore.exceptions import BotoCoreError
        except ImportError as error:
            text = "AWS profiles need the package botocore: pip install 'corfu-log[s3]'"
            raise StoreError(text) from error
        self._name = name
        self._credentials: Credentials | None = None
        self.problem = ""
        try:
            files = self._session().full_config
        except BotoCoreError:
            raise StoreError("AWS's config or credentials file is malformed: correct it") from None
        if (own := files["profiles"].get(name)) is None:
            missing = f"the AWS profile {name!r} does not exist: correct AWS_PROFILE"
            raise StoreError(_NO_CREDENTIALS if name == "default" else missing)
        for_s3 = files.get("services", {}).get(own.get("services"), {}).get("s3")
        self.settings: dict[str, str] = own | (for_s3 if isinstance(for_s3, dict) else {})

    def _session(self) -> Session:
        from botocore.session import Session

        return Session(profile=self._name)

    def __call__(self) -> S3Credential:
        """Return current credentials. This blocks, and obstore calls it from its own thread."""
        from botocore.exceptions import BotoCoreError, ClientError

        try:
            keys = self._load().get_frozen_credentials()
        except (BotoCoreError, ClientError, OSError, RuntimeError, ValueError) as error:
            self.problem = (
                f"the AWS profile {self._name!r} provides no credentials ({type(error).__name__}): "
                "correct it, or log in again"
            )
            raise StoreError(self.problem) from None
        self.problem = ""
        return {
            "access_key_id": keys.access_key,
            "secret_access_key": keys.secret_key,
            "token": keys.token,
            "expires_at": datetime.now(UTC) + _CREDENTIALS_LIFETIME,
        }

    def _load(self) -> Credentials:
        """Return credentials that renew themselves, or else read the files again."""
        from botocore.credentials import RefreshableCredentials
        from botocore.exceptions import NoCredentialsError

        if not isinstance(self._credentials, RefreshableCredentials):
            session = self._session()
            if not _allows_instance_role():
                session.get_component("credential_provider").remove("iam-role")
            self._credentials = session.get_credentials()
        if self._credentials is None:
            raise NoCredentialsError
        if not all(map(_is_header, filter(None, self._credentials.get_frozen_credentials()))):
            raise ValueError("a key has an invalid character")
        return self._credentials


class S3Environment(NamedTuple):
    """How to reach S3. An empty value leaves the choice to obstore."""

    endpoint: str
    region: str
    certificates: str
    profile: Profile | None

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
    for name in (*_KEY_VARIABLES, "AWS_SESSION_TOKEN"):
        if not _is_header(os.environ.get(name, "")):
            raise StoreError(f"{name} has a line break or another invalid character: remove it")
    profile = _profile()
    name, endpoint = _setting(_ENDPOINT_VARIABLES, profile, "endpoint_url")
    match = _ENDPOINT.fullmatch(endpoint)
    if name and (match is None or int((match[2] or ":0")[1:]) > 0xFFFF):
        raise StoreError(f"{name} must be https://HOST[:PORT] or http://HOST[:PORT], or unset")
    name, region = _setting(_REGION_VARIABLES, profile, "region")
    if name and not re.fullmatch(r"[\w-]+", region, re.ASCII):
        raise StoreError(f"{name} must be a region such as eu-west-1, or unset")
    certificates = _certificates(*_setting(("AWS_CA_BUNDLE",), profile, "ca_bundle"))
    return S3Environment(endpoint.rstrip("/"), region, certificates, profile)


def _setting(variables: tuple[str, ...], profile: Profile | None, key: str) -> tuple[str, str]:
    """Return the source and value of a setting; both are empty if it is unset."""
    for name in variables:
        if name in os.environ:
            return name, os.environ[name]
    if profile is not None and key in profile.settings:
        return f"{key} in the AWS profile", str(profile.settings[key])
    return "", ""


def _profile() -> Profile | None:
    """Return the profile that provides the credentials; None if obstore finds them itself."""
    variables = os.environ
    is_unsigned = variables.get("AWS_SKIP_SIGNATURE", "").lower() == "true"
    if is_unsigned or all(map(variables.get, _KEY_VARIABLES)):
        return None
    if name := variables.get("AWS_PROFILE") or variables.get("AWS_DEFAULT_PROFILE"):
        return Profile(name)
    if _allows_instance_role() or any(all(map(variables.get, each)) for each in _ROLE_SOURCES):
        return None
    paths = (os.path.expanduser(variables.get(*each)) for each in _PROFILE_FILES.items())
    if any(map(os.path.isfile, paths)):
        return Profile("default")
    raise StoreError(_NO_CREDENTIALS)


def _allows_instance_role() -> bool:
    # Outside EC2, a request to the instance metadata service is slow and ends in a misleading
    # error, so it needs an explicit setting.
    return os.environ.get("AWS_EC2_METADATA_DISABLED", "").lower() == "false"


def _is_header(value: str) -> bool:
    return re.fullmatch(r"[ -~]*", value) is not None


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
