"""Parsing and verifying AWS Signature Version 4, as sent in the `authorization` header."""

from __future__ import annotations

import hashlib
import hmac
import re
from datetime import datetime
from typing import NamedTuple

from corfu.gateway.core.http_exchange import HttpHead
from corfu.text.display import clock_difference_text

from .calls import DEFAULT_REGION
from .errors import ErrorType, KinesisError

SKEW_MINUTES_MAX = 15

_ALGORITHM = "AWS4-HMAC-SHA256"
_REGION = r"[\w-]{1,64}"
_AUTHORIZATION = re.compile(
    rf"{_ALGORITHM} +Credential=([^/]{{1,249}})/(\d{{8}})/({_REGION})/kinesis/aws4_request, *"
    r"SignedHeaders=([^,]+), *Signature=([0-9a-f]{64})",
    re.ASCII,
)
_SCOPE = re.compile(rf"/\d{{8}}/({_REGION})/kinesis/", re.ASCII)
_TIME = re.compile(r"\d{8}T\d{6}Z", re.ASCII)


def signed_region(head: HttpHead) -> str:
    """Return the region for which a client has signed, whether or not the signature is valid."""
    found = _SCOPE.search(head.headers.get("authorization", ""))
    return DEFAULT_REGION if found is None else found[1]


class RequestSignature(NamedTuple):
    """A well-formed, recent signature that has not been verified yet."""

    head: HttpHead
    label: str
    date: str
    region: str
    signed_headers: str
    value: str

    @classmethod
    def parse(cls, head: HttpHead, now_ms: int) -> RequestSignature:
        """Return a request's signature. Raises KinesisError, which never quotes a credential."""
        if (header := head.headers.get("authorization")) is None:
            raise KinesisError(
                ErrorType.MISSING_AUTHENTICATION,
                "the request is not signed: use a key's name as the access key id, and its text as "
                "the secret access key",
            )
        if (found := _AUTHORIZATION.fullmatch(header)) is None:
            raise _incomplete(
                f"the authorization header is not {_ALGORITHM} for the service kinesis"
            )
        signature = cls(head, *found.groups())
        signed = set(signature.signed_headers.split(";"))
        # Without the target, a signed request could be replayed as another operation.
        if not {"x-amz-target", "x-amz-date"} <= signed or not {"host", ":authority"} & signed:
            raise _incomplete("the signature must cover host, x-amz-date and x-amz-target")
        time = head.headers.get("x-amz-date", "")
        if not time.startswith(signature.date) or (time_ms := _parse_time(time)) is None:
            raise _incomplete("x-amz-date must be YYYYMMDDTHHMMSSZ, on the credential's date")
        if abs(time_ms - now_ms) > SKEW_MINUTES_MAX * 60_000:
            # SDKs recognize these words, and correct their clock offset.
            what = "Signature expired" if time_ms < now_ms else "Signature not yet current"
            text = (
                f"{what}: {time} is {clock_difference_text((time_ms - now_ms) / 1000)} the "
                f"gateway's clock, and the limit is {SKEW_MINUTES_MAX} minutes: check the clocks"
            )
            raise KinesisError(ErrorType.INVALID_SIGNATURE, text)
        return signature

    def string_to_sign(self, body: bytes) -> bytes:
        """Return what the client must have signed. The body's hash is never taken from a header."""
        head = self.head
        # HTTP/2 servers pass `:authority` as `host`.
        headers = {**head.headers, ":authority": head.headers.get("host", "")}
        lines = [
            *(head.method, head.path, "&".join(sorted(head.query.split("&")))),
            *(
                f"{n}:{' '.join(headers.get(n, '').split())}"
                for n in self.signed_headers.split(";")
            ),
            *("", self.signed_headers, hashlib.sha256(body).hexdigest()),
        ]
        digest = hashlib.sha256("\n".join(lines).encode("latin-1")).hexdigest()
        scope = f"{self.date}/{self.region}/kinesis/aws4_request"
        return "\n".join((_ALGORITHM, headers["x-amz-date"], scope, digest)).encode()

    def matches(self, signing_key: bytes, string_to_sign: bytes) -> bool:
        """Return True if this key has made the signature."""
        return hmac.compare_digest(
            hmac.digest(signing_key, string_to_sign, "sha256").hex(), self.value
        )


def _parse_time(text: str) -> int | None:
    try:
        return (
            int(datetime.fromisoformat(text).timestamp()) * 1000 if _TIME.fullmatch(text) else None
        )
    except (ValueError, OverflowError):
        return None


def _incomplete(text: str) -> KinesisError:
    return KinesisError(ErrorType.INCOMPLETE_SIGNATURE, text)
