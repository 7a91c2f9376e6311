"""The TLS certificate of a gateway or of the console, which is reloaded when its files change."""

from __future__ import annotations

import asyncio
import ssl
import time
from collections import Counter
from collections.abc import Callable

from corfu.errors import UsageError
from corfu.gateway.core.tasks import LOG
from corfu.runtime.small_files import read_small_file
from corfu.types import Address

POLL_INTERVAL_S = 1.0
HANDSHAKE_LOG_INTERVAL_S = 10.0
"""Each reason for a failed handshake is logged at most once in this time."""


class HandshakeLog:
    """Logs failed handshakes at a limited rate. OpenSSL has a fixed set of reasons."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._next_line_at: dict[str, float] = {}
        self._omitted: Counter[str] = Counter()

    def write(self, reason: str) -> None:
        """Log a failure, or count it for the next line with this reason."""
        now = self._now()
        if now < self._next_line_at.get(reason, now):
            self._omitted[reason] += 1
            return
        self._next_line_at[reason] = now + HANDSHAKE_LOG_INTERVAL_S
        omitted = self._omitted.pop(reason, 0)
        more = f" ({omitted:,} earlier ones were not logged)" if omitted else ""
        LOG.warning("a client's TLS handshake failed: %s%s", reason, more)


class _LoggingSslObject(ssl.SSLObject):
    """The server's side of a connection. Event loops do not report why a handshake has failed."""

    failures = HandshakeLog(time.monotonic)

    def do_handshake(self) -> None:
        try:
            super().do_handshake()
        except ssl.SSLCertVerificationError as error:
            self.failures.write(f"its certificate is refused: {error.verify_message}")
            raise
        except ssl.SSLError as error:
            # Other codes mean that the handshake waits for data, or that the client has left.
            if error.errno == ssl.SSL_ERROR_SSL:
                self.failures.write(str(error.reason).lower().replace("_", " "))
            raise


class TlsContext:
    """A server's TLS context, loaded from PEM files that may be renewed while it runs.

    Attributes:
        pem: The contents of the certificate's file and of the key's file, as last loaded.
        expires_s: The Unix time at which the first certificate of the chain expires, if known.
        on_reload: Receives the new `pem` before it is used, and may refuse it with UsageError.
    """

    def __init__(
        self,
        certificate: str,
        key: str | None,
        client_ca: str | None = None,
        *,
        requires_certificate: bool = True,
    ) -> None:
        """Load the files. Raise UsageError if they are unusable.

        With `client_ca`, a client's certificate must be signed by one of those CAs. A client
        without a certificate is accepted only if `requires_certificate` is False.
        """
        self._verify_mode = ssl.CERT_REQUIRED if requires_certificate else ssl.CERT_OPTIONAL
        self._files = certificate, key or certificate, client_ca
        self.on_reload: Callable[[tuple[bytes, bytes]], None] | None = None
        self._load()
        self._polled = self._tried
        self.context = self._newest
        self.context.sni_callback = self._choose
        self.context.sslobject_class = _LoggingSslObject

    def reload(self) -> None:
        """Reload the files for new connections. If they are unusable, keep the old context."""
        try:
            self._load()
        except UsageError as error:
            LOG.warning("keeping the old certificate: %s", error)
        else:
            LOG.info("read the certificate again")

    def poll(self) -> None:
        """Reload the files if they have changed, and are the same as at the previous call.

        A renewal replaces the certificate and the key separately, so they briefly do not match.
        Contents are compared, because a renewal may replace a symbolic link or keep the times.
        """
        before, self._polled = self._polled, self._contents()
        if self._polled == before != self._tried:
            self.reload()

    async def watch(self) -> None:
        """Poll the files until cancelled."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            self.poll()

    def _choose(self, connection: ssl.SSLObject, _name: str | None, _first: object) -> None:
        connection.context = self._newest

    def _contents(self) -> list[bytes]:
        return [_read_if_possible(file) for file in self._files if file is not None]

    def _load(self) -> None:
        while True:
            self._tried: list[bytes] = self._contents()
            context = self._new_context()
            # OpenSSL opens the files itself, and `pem` must be what it has validated.
            if self._contents() == self._tried:
                break
        pem = self._tried[0], self._tried[1]
        if self.on_reload is not None:
            self.on_reload(pem)
        self._newest: ssl.SSLContext = context
        self.pem, self.expires_s = pem, _expiry(pem[0])

    def _new_context(self) -> ssl.SSLContext:
        certificate, key, client_ca = self._files
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        wanted = f"a certificate in {certificate} and its key, unencrypted, in {key}"
        try:
            # Without a password argument, OpenSSL would prompt for one on the terminal.
            context.load_cert_chain(certificate, key, password="")
            if client_ca is not None:
                wanted = f"certificates in {client_ca}"
                context.load_verify_locations(client_ca)
                context.verify_mode = self._verify_mode
                # An issuing CA can then be trusted without its root, and so without its siblings.
                context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
                _warn_of_parent_ca(context, client_ca)
                # A resumed session is not verified again, and tickets can be renewed forever, even
                # after the CA is removed. The session cache of TLS 1.2 expires after two hours.
                context.options |= ssl.OP_NO_TICKET
                context.num_tickets = 0
        except OSError as error:
            reason = (
                (error.reason or "not PEM") if isinstance(error, ssl.SSLError) else error.strerror
            )
            raise UsageError(f"TLS needs {wanted}: {reason}") from error
        return context


def _warn_of_parent_ca(context: ssl.SSLContext, file: str) -> None:
    authorities = context.get_ca_certs()
    parents = [each["issuer"] for each in authorities if each["issuer"] != each["subject"]]
    if any(each["subject"] in parents for each in authorities):
        LOG.warning(
            "%s has an issuing CA and its parent, so the parent's other CAs are trusted too: "
            "remove the parent to trust only the issuing CA",
            file,
        )


def certified_address(address: Address, tls: TlsContext | None) -> Address:
    """Return the address to advertise: localhost for 127.0.0.1, if a certificate has only that.

    Parsing an address replaces that name, but clients compare the host with the certificate.
    """
    if tls is None or address.host != "127.0.0.1":
        return address
    hosts = _hosts(tls.pem[0])
    is_by_name = "localhost" in hosts and address.host not in hosts
    return Address("localhost", address.port) if is_by_name else address


def _hosts(chain: bytes) -> set[str]:
    """Return the hosts that the first certificate names; none if it cannot be parsed."""
    from cryptography import x509

    try:
        certificate = x509.load_pem_x509_certificate(chain)
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return {str(e.value) for e in certificate.subject if e.oid == x509.NameOID.COMMON_NAME}
    except (ValueError, x509.InvalidVersion, x509.UnsupportedGeneralNameType):
        return set()
    return {str(each.value) for each in names}


def _read_if_possible(file: str) -> bytes:
    """Return a file's contents, or none. Loading an unreadable file reports the reason."""
    try:
        return read_small_file(file)
    except OSError:
        return b""


def _expiry(chain: bytes) -> int | None:
    from cryptography import x509

    try:
        times = [each.not_valid_after_utc for each in x509.load_pem_x509_certificates(chain)]
    except (ValueError, x509.InvalidVersion) as error:
        # OpenSSL accepts some encodings that this parser rejects.
        LOG.warning("cannot monitor the certificate's expiry: %s", error)
        return None
    return max(0, int(min(times).timestamp()))
