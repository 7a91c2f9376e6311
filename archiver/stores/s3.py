"""An `ArchiveStore` in an S3 bucket, through the package obstore.

Errors quote only the status and the code of a response, since its text may repeat credentials.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from corfu.runtime.native_threads import wait_for_native_threads_at_exit
from corfu.text.display import clock_difference_text

from .s3_environment import S3Environment, read_environment
from .store import ArchiveStore, BadFileError, FileFilter, OfflineFileError, StoreError, any_file

if TYPE_CHECKING:
    from obstore.store import ClientConfig, S3Config
    from obstore.store import S3Store as Client

_T = TypeVar("_T")

_URL = re.compile(r"s3://([A-Za-z0-9][\w.-]{1,254})((?:/[\w.=+-]+)*)/?", re.ASCII)

_SMALL_BYTES = 1 << 20
"""A larger transfer may take longer than the time within which obstore retries a request."""

_INVALID_PATH = "InvalidPath"
"""obstore's error for a key that is not a valid path."""

_UNLIMITED = timedelta(days=1)

_CHECKSUM_REFUSALS = {"NotImplemented", "InvalidArgument", "InvalidRequest", "400", "501"}
"""The codes with which a store may refuse a checksum header that it does not know."""

_THROTTLING_CODES = (
    "SlowDown",
    "Throttling",
    "ThrottlingException",
    "ThrottledException",
    "RequestThrottled",
    "RequestThrottledException",
    "TooManyRequestsException",
    "RequestLimitExceeded",
    "BandwidthLimitExceeded",
    "LimitExceededException",
)
_CONFLICT_CODES = "OperationAborted", "PriorRequestNotComplete", "ConditionalRequestConflict"
_TRANSIENT_CODES = {
    *_THROTTLING_CODES,
    *_CONFLICT_CODES,
    "RequestTimeout",
    "RequestTimeoutException",
}
"""The codes that are retried with any status. obstore decides by the status alone."""

_CHECK_KEYS = "check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN, or the profile"
_CHECK_ENDPOINT = "check AWS_ENDPOINT_URL, AWS_REGION and the network"
_WRONG_KEYS = f"the credentials are not accepted: {_CHECK_KEYS}"
_WRONG_REGION = "the bucket is in another region: set AWS_REGION"
_THROTTLED = "the server limits the request rate: try again later"
_EXPLANATIONS = {
    "NoSuchBucket": "the bucket does not exist: create it, or correct the URL",
    "InvalidBucketName": "the bucket's name is not valid: correct the URL",
    "InvalidAccessKeyId": _WRONG_KEYS,
    "SignatureDoesNotMatch": _WRONG_KEYS,
    "InvalidToken": _WRONG_KEYS,
    "ExpiredToken": "the credentials have expired: renew them",
    "AccessDenied": "access is denied: allow that in the policies of the user and the bucket",
    "RequestTimeTooSkewed": "this machine's clock differs from the server's: set the clock",
    "AuthorizationHeaderMalformed": _WRONG_REGION,
    "InvalidObjectState": "the file is in an offline storage class: restore it",
    "RequestTimeout": "the server has waited too long for the data: check the network",
    **dict.fromkeys(_THROTTLING_CODES, _THROTTLED),
    **dict.fromkeys(_CONFLICT_CODES, "another request is changing the file: try again later"),
    "429": _THROTTLED,
    "401": _WRONG_KEYS,
    "403": f"access is denied: {_CHECK_KEYS}, and the bucket's policy",
    "404": "the server does not know that bucket: check the URL and AWS_ENDPOINT_URL",
    "507": "the server has no space left: free some",
}
"""By S3's error code, or else by the HTTP status."""


class S3Limits(Struct, frozen=True):
    """The bounds on one call to the store.

    Attributes:
        request_s: A request fails after this long without a byte of its response.
        retries: How often a request is repeated after throttling or a server or network error.
        retry_s: After this time, a small request is not repeated, and a transfer only once.
        backoff_s: The first pause before a retry. Later ones grow to 20 times as much.
        bytes_per_s_min: An upload gets `request_s`, plus its duration at its share of this rate,
            because obstore does not report its progress. Its retry gets twice that duration.
    """

    request_s: float = 10.0
    retries: int = 5
    retry_s: float = 15.0
    backoff_s: float = 0.1
    bytes_per_s_min: int = 256 << 10


def open_s3(url: str, limits: S3Limits | None = None) -> ArchiveStore:
    """Return the store at `s3://bucket/prefix`. It sends no request until it is used.

    Raises:
        StoreError: The URL or a variable is not valid, or obstore is not installed.
    """
    bucket, prefix = parse_s3_url(url)
    environment = read_environment()
    try:
        from obstore.exceptions import BaseError
        from obstore.store import S3Store as Client
    except ImportError as error:
        raise StoreError("S3 needs the package obstore: pip install 'corfu-log[s3]'") from error
    wait_for_native_threads_at_exit()
    bounds = limits or S3Limits()
    if environment.attempts:
        bounds = replace(bounds, retries=environment.attempts - 1)
    credentials = environment.credentials
    errors = BaseError, OSError, ValueError

    def connect(*, uploads: bool, has_checksum: bool = False) -> Client:
        backoff = timedelta(seconds=bounds.backoff_s)
        config, options = _client_settings(environment)
        if has_checksum:
            config["checksum_algorithm"] = "SHA256"
        if not uploads:
            # This timer would also run while a request's body is sent.
            options["read_timeout"] = timedelta(seconds=bounds.request_s)
        return Client(
            bucket,
            prefix=prefix or None,
            config=config,
            client_options=options,
            credential_provider=None if credentials.is_unsigned else credentials,
            retry_config={
                "max_retries": bounds.retries,
                "retry_timeout": timedelta(seconds=bounds.retry_s),
                "backoff": {"init_backoff": backoff, "max_backoff": 20 * backoff, "base": 2},
            },
        )

    try:
        clients = _Clients(
            connect(uploads=False), connect(uploads=True, has_checksum=True), connect(uploads=True)
        )
    except errors:
        raise StoreError(f"cannot open {url}: an AWS_* variable has an invalid value") from None
    return S3Store(url.rstrip("/"), environment, clients, bounds, errors)


def _client_settings(environment: S3Environment) -> tuple[S3Config, ClientConfig]:
    # Files are deleted one at a time, and some stores lack the request for several.
    config: S3Config = {"disable_bulk_delete": True}
    options: ClientConfig = {
        "allow_http": environment.endpoint.startswith("http:"),
        "timeout": _UNLIMITED,
    }
    if environment.endpoint:
        config["endpoint"] = environment.endpoint
    if environment.region:
        config["region"] = environment.region
    if environment.certificates:
        options["root_certificate"] = environment.certificates
    return config, options


def parse_s3_url(url: str) -> tuple[str, str]:
    """Return the bucket and the prefix of a URL. Raises StoreError if it is not valid."""
    if "@" in url or "?" in url:
        raise StoreError(
            "the URL of a store cannot have credentials or options: write s3://BUCKET/PREFIX, "
            "and set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL"
        )
    match = _URL.fullmatch(url)
    if match is None or {".", ".."} & set(match[2].split("/")):
        raise StoreError(
            f"{url!r} is not the URL of a store: write s3://BUCKET/PREFIX, "
            "with letters, digits and . _ - = + between the slashes"
        )
    return match[1], match[2].lstrip("/")


class _RequestError(StoreError):
    """A failed call. `code` is S3's error code, or else the HTTP status, or else ""."""

    def __init__(self, text: str, code: str) -> None:
        super().__init__(text)
        self.code = code


class _Clients(NamedTuple):
    general: Client
    upload: Client
    upload_without_checksum: Client


class _UploadDeadlines:
    """The deadlines of concurrent uploads, which share the link."""

    def __init__(self, limits: S3Limits) -> None:
        self._limits = limits
        self._running: dict[asyncio.Timeout, tuple[float, int]] = {}

    async def run(self, upload: Awaitable[object], size: int) -> None:
        """Wait for an upload. Raises TimeoutError."""
        limits, running = self._limits, self._running
        async with asyncio.timeout(None) as own:
            running[own] = asyncio.get_running_loop().time(), size
            for timeout, (began, length) in running.items():
                # The link carries this much until that upload is complete.
                total = sum(min(length, other) for _, other in running.values())
                deadline = began + limits.request_s + total / limits.bytes_per_s_min
                if not timeout.expired():
                    timeout.reschedule(max(deadline, timeout.when() or deadline))
            try:
                await upload
            finally:
                del running[own]


class S3Store:
    """An `ArchiveStore` under a prefix of a bucket. `open_s3` creates it."""

    def __init__(
        self,
        url: str,
        environment: S3Environment,
        clients: _Clients,
        limits: S3Limits,
        errors: tuple[type[Exception], ...],
    ) -> None:
        self._url = url
        self._server = environment.server
        self._environment = environment
        self._client, self._uploader, self._uploader_without_checksum = clients
        self._deadlines = _UploadDeadlines(limits)
        self._limits = limits
        self._errors = errors

    async def put(self, name: str, data: bytes, *, frees_space: bool = False) -> None:
        """See `ArchiveStore`."""
        client, fallback = self._uploader, self._uploader_without_checksum
        try:
            await self._upload(client, name, data)
        except _RequestError as error:
            # Object Lock requires a checksum, but some other stores refuse one.
            if error.code not in _CHECKSUM_REFUSALS or client is fallback:
                raise
            await self._upload(fallback, name, data)
            self._uploader = fallback

    async def _upload(self, client: Client, name: str, data: bytes) -> None:
        sizes = iter([len(data)])

        def attempt() -> Awaitable[None]:
            # The parts of an interrupted multipart upload would be billed, but not listed.
            upload = client.put_async(name, data, use_multipart=False)
            return self._deadlines.run(upload, next(sizes, 2 * len(data)))

        await self._call(f"write {name} to", attempt, len(data))

    async def get(self, name: str, position: int, length: int, *, fresh: bool = False) -> bytes:
        """See `ArchiveStore`."""
        if not length:
            # HTTP has no empty range.
            if (await self.sizes(name)).get(name, -1) < position:
                raise BadFileError(name, f"is missing from {self._url}, or too short")
            return b""
        too_short = BadFileError(name, f"ends before byte {position + length:,} in {self._url}")
        try:
            data = await self._call(
                f"read {name} from",
                lambda: self._client.get_range_async(name, start=position, length=length),
                length,
            )
        except _RequestError as error:
            # A 404 with another code is about the bucket or the endpoint, and not about the file.
            if error.code == "NoSuchKey":
                raise BadFileError(name, f"is missing from {self._url}") from None
            if error.code == "InvalidObjectState":
                raise OfflineFileError(name, str(error)) from None
            if error.code in ("InvalidRange", "416"):
                raise too_short from None
            raise
        if len(data) < length:
            raise too_short
        return bytes(data)

    async def sizes(self, prefix: str = "", *, where: FileFilter = any_file) -> dict[str, int]:
        """See `ArchiveStore`."""
        # obstore selects by whole path segments only.
        folder = prefix.rpartition("/")[0] or None

        async def list_pages() -> dict[str, int]:
            sizes: dict[str, int] = {}
            # SeaweedFS lists nothing if the offset is not within the folder.
            after = prefix[:-1] if prefix.rpartition("/")[2][:-1].strip(".") else None
            async for page in self._client.list(folder, offset=after, chunk_size=1000):
                found = {file["path"]: file["size"] for file in page if file["path"]}
                sizes |= {
                    name: size
                    for name, size in found.items()
                    if name.startswith(prefix) and where(name, size)
                }
                # Directory buckets list in no order, and must be read to the end.
                names = list(found)
                if names and names[-1][: len(prefix)] > prefix and names == sorted(names):
                    break
            return sizes

        try:
            return await self._call("list", list_pages)
        except _RequestError as error:
            if error.code != _INVALID_PATH:
                raise
        from .s3_listing import list_valid_names

        arguments = self._environment, *parse_s3_url(self._url), prefix, where
        return await self._call("list", lambda: asyncio.to_thread(list_valid_names, *arguments))

    async def delete(self, name: str) -> None:
        """See `ArchiveStore`."""
        try:
            await self._call(f"delete {name} from", lambda: self._client.delete_async(name))
        except _RequestError as error:
            if error.code != "NoSuchKey":
                raise

    async def _call(self, doing: str, call: Callable[[], Awaitable[_T]], size: int = 0) -> _T:
        """Make a call, and repeat it after the failures that obstore does not retry."""
        limits, now, may_repeat = self._limits, asyncio.get_running_loop().time, True
        code = why = ""
        for attempt in range(1 + limits.retries):
            if attempt:
                await asyncio.sleep(limits.backoff_s * min(2 ** (attempt - 1), 20))
            began = now()
            try:
                return await call()
            except self._errors as error:
                code, why = _explain(error, self._server)
                is_transient = code in _TRANSIENT_CODES and not _is_temporary(error)
                was_long = size > _SMALL_BYTES and now() - began >= limits.retry_s
                is_unretried = isinstance(error, TimeoutError) or (
                    was_long and _is_temporary(error)
                )
            if not code and (problem := self._environment.credentials.problem):
                why = problem
                break
            if not is_transient:
                if not (is_unretried and may_repeat):
                    break
                may_repeat = False
        # This is outside the handler, so that no traceback shows the response.
        raise _RequestError(f"cannot {doing} {self._url}: {why}", code)


def _is_temporary(error: Exception) -> bool:
    return re.search(r"status code: (5\d\d|408|429)|HTTP error", str(error)) is not None


def _clock_difference(response: str) -> str | None:
    """Return the explanation of a refused signature, if the response has both clocks' times."""
    found = re.findall(r"<(RequestTime|ServerTime)>([0-9T:.-]{15,32}Z)<", response)
    try:
        times = {name: datetime.fromisoformat(text) for name, text in found}
        ahead_s = (times["RequestTime"] - times["ServerTime"]).total_seconds()
    except (KeyError, ValueError):
        return None
    return f"this machine's clock is {clock_difference_text(ahead_s)} the server's: set the clock"


def _explain(error: Exception, server: str) -> tuple[str, str]:
    """Return the code of a failure, and its cause with a remedy. obstore has both only as text."""
    text = str(error)
    if type(error).__name__.startswith(_INVALID_PATH):
        return _INVALID_PATH, "a key is not a valid path"
    status = match[1] if (match := re.search(r"status code: (\d{3})", text)) else ""
    code = (
        match[1] if (match := re.search(r"(?:<Code>|\(code: )([A-Za-z]{1,40})[<)]", text)) else ""
    )
    if status or code:
        is_temporary = status.startswith("5")
        other = "has failed: try again later" if is_temporary else f"refuses it: {_CHECK_ENDPOINT}"
        why = _EXPLANATIONS.get(code) or _EXPLANATIONS.get(status) or f"{server} {other}"
        if code == "RequestTimeTooSkewed":
            why = _clock_difference(text) or why
        return code or status, f"{why} ({f'{status} {code}'.strip()})"
    if "redirect" in text:
        return "", _WRONG_REGION
    if isinstance(error, TimeoutError) or "TimedOut" in text:
        return "", f"{server} does not answer in time: {_CHECK_ENDPOINT}"
    if "InvalidCertificate" in text:
        return "", f"the certificate of {server} is not trusted: name its CA in AWS_CA_BUNDLE"
    if "HTTP error" in text:
        what = "cannot be reached" if "Connect" in text else "has closed the connection"
        return "", f"{server} {what}: {_CHECK_ENDPOINT}"
    return "", f"the response of {server} is not valid for S3: check AWS_ENDPOINT_URL"
