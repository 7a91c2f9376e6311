"""Reads an OAuth issuer's JWKS from a file or a URL, without blocking the event loop."""

from __future__ import annotations

import http.client
import re
import ssl
import urllib.request
from http import HTTPStatus
from urllib.parse import urlsplit

from corfu.cluster.addresses import LOOPBACK_HOSTS
from corfu.errors import UsageError
from corfu.runtime.small_files import read_small_file
from corfu.runtime.threads import in_background_thread

JWKS_BYTES_MAX = 1 << 20

_FILE_REFRESH_S = 2.0
_URL_REFRESH_S = 300.0
_SOCKET_TIMEOUT_S = 10.0


class JwksSource:
    """The location of a JWKS.

    Attributes:
        is_url: Whether it is on an HTTP server.
        refresh_s: The interval at which it should be read.
    """

    def __init__(
        self, location: str, ca_file: str | None = None, token_file: str | None = None
    ) -> None:
        """Check a path or a URL, and the files with its CAs and bearer token. Raises UsageError."""
        if location.startswith("file:/"):
            location = urllib.request.url2pathname(urlsplit(location).path)
        self.is_url = "://" in location
        self.refresh_s = _URL_REFRESH_S if self.is_url else _FILE_REFRESH_S
        self._location, self._ca_file = location, ca_file
        if self.is_url:
            _check_url(location)
        elif token_file is not None:
            raise UsageError(f"--oauth-token-file needs a JWKS with a URL, unlike {location}")
        self._token_file = token_file
        if ca_file is not None:
            try:
                ssl.create_default_context(cafile=ca_file)
            except OSError as error:
                raise UsageError(f"{ca_file} must hold PEM certificates: {error}") from error

    async def read(self) -> bytes:
        """Call `read_blocking` in a daemon thread, so that a hung server cannot delay the exit."""
        return await in_background_thread("jwks", self.read_blocking)

    def read_blocking(self) -> bytes:
        """Return the document, or raise OSError."""
        if self.is_url:
            document = self._download()
        else:
            with open(self._location, "rb") as file:
                document = file.read(JWKS_BYTES_MAX + 1)
        if len(document) > JWKS_BYTES_MAX:
            raise OSError(f"it has more than {JWKS_BYTES_MAX:,} bytes")
        return document

    def _download(self) -> bytes:
        # The default opener would follow a redirect from HTTPS to HTTP.
        opener = urllib.request.OpenerDirector()
        opener.addheaders = [("User-Agent", "corfu-log")]
        if self._token_file is not None:
            # The file is read each time, because Kubernetes renews its tokens.
            opener.addheaders.append(("Authorization", f"Bearer {_read_token(self._token_file)}"))
        opener.add_handler(urllib.request.HTTPHandler())
        context = ssl.create_default_context(cafile=self._ca_file)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        opener.add_handler(urllib.request.HTTPSHandler(context=context))
        if urlsplit(self._location).hostname not in LOOPBACK_HOSTS:
            opener.add_handler(urllib.request.ProxyHandler())
        try:
            with opener.open(self._location, timeout=_SOCKET_TIMEOUT_S) as response:
                if response.status != HTTPStatus.OK:
                    raise OSError(f"the server answered with status {response.status}, not 200")
                return bytes(response.read(JWKS_BYTES_MAX + 1))
        except http.client.HTTPException as error:
            raise OSError(f"the HTTP request failed: {error!r:.200}") from error


def _read_token(file: str) -> str:
    token = read_small_file(file).strip()
    # The HTTP client's own error would quote the token.
    if not re.fullmatch(rb"[!-~]+", token):
        raise OSError(f"{file} must hold one bearer token")
    return token.decode()


def _check_url(url: str) -> None:
    try:
        parts = urlsplit(url)
        is_valid = bool(parts.hostname) and parts.port != 0 and parts.username is None
        schemes = ("https", "http") if parts.hostname in LOOPBACK_HOSTS else ("https",)
        is_valid = is_valid and parts.scheme in schemes
    except ValueError:
        is_valid = False
    if not is_valid:
        # The URL is not repeated, because it may contain a password.
        raise UsageError(
            "the URL of a JWKS must be https://HOST[:PORT]/PATH, without credentials; "
            "http:// is accepted only for this machine"
        )
