"""AWS's profiles and credentials, which botocore resolves as it does for AWS's own tools.

Errors name a variable or profile, but never repeat a value that may be secret.
"""

from __future__ import annotations

import os
import re
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

from botocore.credentials import ContainerProvider, Credentials, RefreshableCredentials
from botocore.exceptions import BotoCoreError, ClientError, NoCredentialsError
from botocore.session import Session

from .store import StoreError

if TYPE_CHECKING:
    from obstore.store import S3Credential

_KEY_VARIABLES = "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"
_WEB_IDENTITY_VARIABLES = "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"
_CONTAINER_VARIABLES = (
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
)
_VARIABLES_BY_METHOD = {
    "env": _KEY_VARIABLES,
    "assume-role-with-web-identity": _WEB_IDENTITY_VARIABLES,
    "container-role": _CONTAINER_VARIABLES,
}

_CREDENTIALS_LIFETIME = timedelta(minutes=6)
"""obstore asks for credentials five minutes before they expire, so it asks once a minute."""

_NO_CREDENTIALS = (
    "there are no credentials for S3: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or "
    "AWS_PROFILE, or AWS_EC2_METADATA_DISABLED=false to use the role of an EC2 instance"
)

_FAILURES = BotoCoreError, ClientError, OSError, RuntimeError, ValueError, KeyError, TypeError


class CredentialChain:
    """The selected profile, and obstore's credential provider.

    Attributes:
        settings: The profile's settings, including those of its `services` section for S3.
        is_unsigned: Whether requests are sent without credentials.
        problem: Why the last call has returned no credentials, or "".
    """

    def __init__(self) -> None:
        """Read the variables and the profile. This sends no request. Raises StoreError."""
        # Compose and CI systems pass unset variables as empty ones.
        self._variables = variables = {name: value for name, value in os.environ.items() if value}
        for name in (*_KEY_VARIABLES, "AWS_SESSION_TOKEN"):
            if not _is_header(variables.get(name, "")):
                raise StoreError(f"{name} has a line break or another invalid character: remove it")
        self._profile = variables.get("AWS_PROFILE") or variables.get("AWS_DEFAULT_PROFILE")
        self._credentials: Credentials | None = None
        self._method = ""
        """botocore's name of the source that was asked last."""
        # Outside EC2, a request to the instance metadata service is slow and ends in a misleading
        # error, so it needs an explicit setting.
        self._has_instance_role = variables.get("AWS_EC2_METADATA_DISABLED", "").lower() == "false"
        self.is_unsigned = variables.get("AWS_SKIP_SIGNATURE", "").lower() == "true"
        self.problem = ""
        self.settings = self._read_settings()

    def _read_settings(self) -> dict[str, str]:
        try:
            files = self.new_session().full_config
        except BotoCoreError:
            raise StoreError("AWS's config or credentials file is malformed: correct it") from None
        if (own := files["profiles"].get(self._profile or "default")) is not None:
            for_s3 = files.get("services", {}).get(own.get("services"), {}).get("s3")
            return {**own, **(for_s3 if isinstance(for_s3, dict) else {})}
        if self._profile is not None:
            text = f"the AWS profile {self._profile!r} does not exist: correct AWS_PROFILE"
            raise StoreError(text)
        has_source = any(map(self._variables_of, _VARIABLES_BY_METHOD))
        if not (has_source or self._has_instance_role or self.is_unsigned):
            raise StoreError(_NO_CREDENTIALS)
        return {}

    def new_session(self) -> Session:
        """Return a session with the selected profile, which reads the files again."""
        session = Session()
        config = session.get_component("config_store")
        config.set_config_variable("profile", self._profile)
        for setting, name in (
            ("region", "AWS_REGION"),
            ("ec2_metadata_service_endpoint", "AWS_METADATA_ENDPOINT"),
        ):
            if name in self._variables:
                config.set_config_variable(setting, self._variables[name])
        return session

    def __call__(self) -> S3Credential:
        """Return current credentials. This blocks, and obstore calls it from its own thread."""
        try:
            keys = self._load().get_frozen_credentials()
        except _FAILURES as error:
            self.problem = self._explain(error)
            raise StoreError(self.problem) from None
        self.problem = ""
        return {
            "access_key_id": keys.access_key,
            "secret_access_key": keys.secret_key,
            "token": keys.token,
            "expires_at": datetime.now(UTC) + _CREDENTIALS_LIFETIME,
        }

    def _load(self) -> Credentials:
        """Return credentials that renew themselves, or else ask the sources again."""
        if not isinstance(self._credentials, RefreshableCredentials):
            self._credentials = self._resolve()
        if not all(map(_is_header, filter(None, self._credentials.get_frozen_credentials()))):
            raise ValueError("a key has an invalid character")
        return self._credentials

    def _resolve(self) -> Credentials:
        chain = self.new_session().get_component("credential_provider")
        chain.remove("container-role")
        chain.insert_before("iam-role", ContainerProvider(self._variables))
        if not self._has_instance_role:
            chain.remove("iam-role")
        for source in chain.providers:
            self._method = source.METHOD
            if (credentials := source.load()) is not None:
                return credentials
        raise NoCredentialsError

    def _variables_of(self, method: str) -> list[str]:
        return [each for each in _VARIABLES_BY_METHOD.get(method, ()) if each in self._variables]

    def _explain(self, error: Exception) -> str:
        cause = type(error).__name__
        if isinstance(error, OSError) and error.filename:
            cause = f"{error.filename}: {error.strerror}"
        elif isinstance(error, ClientError):
            cause = error.response.get("Error", {}).get("Code", cause)
        elif "legal header" in str(error):
            cause = "the token has a line break"
        if self._method == "env":
            return f"the keys are not usable ({cause}): set both {' and '.join(_KEY_VARIABLES)}"
        if self._method == "iam-role":
            return f"the EC2 instance provides no credentials ({cause}): check its role"
        if names := self._variables_of(self._method):
            return f"the role provides no credentials ({cause}): check {' and '.join(names)}"
        return (
            f"the AWS profile {self._profile or 'default'!r} provides no credentials ({cause}): "
            "correct it, or log in again"
        )


def _is_header(value: str) -> bool:
    return re.fullmatch(r"[ -~]*", value) is not None
