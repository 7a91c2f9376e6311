"""The state of one client connection that handlers use. It needs no socket."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Protocol, TypeVar

from corfu.gateway.core.access import Principal
from corfu.gateway.core.identities import PeerCertificate

from .authentication import PulsarCaller
from .protocol.errors import PulsarError, ServerError, not_allowed
from .protocol.names import NAME_BYTES_MAX
from .protocol.wire import Buffer, Command, Proto, encode_command

_PROPERTIES_BYTES_MAX = 4096


def check_attachment(kind: str, name: str, properties: Iterable[Proto]) -> None:
    """Raise PulsarError if the name or the properties of a producer or consumer are too large."""
    if (size := len(name.encode())) > NAME_BYTES_MAX:
        raise not_allowed(f"a {kind}'s name has {size:,} bytes: use at most {NAME_BYTES_MAX}")
    if (size := sum(each.ByteSize() for each in properties)) > _PROPERTIES_BYTES_MAX:
        raise not_allowed(
            f"a {kind}'s properties have {size:,} bytes: use at most {_PROPERTIES_BYTES_MAX:,}"
        )


class Attachment(Protocol):
    """A producer or a consumer of a session."""

    @property
    def stream(self) -> str:
        """The name of the topic's stream, on which the client's rights are checked."""

    def detach(self) -> None:
        """Release it, because the connection has closed."""


A = TypeVar("A", bound=Attachment)


class SessionLink(Protocol):
    """The connection below a session."""

    def write(self, *buffers: Buffer) -> None:
        """Queue bytes. All that are queued in one turn of the event loop are sent together."""

    def hold(self, size: int) -> None:
        """Add to the memory that the connection's sends use. A negative size releases memory."""

    def close(self, error: Exception | None = None) -> None:
        """Send what is queued, and close the connection. Log `error` as the reason."""


class Session:
    """One client connection.

    Attributes:
        address: The client's host and port.
        caller: The client's rights. Handlers run only after Connect has set them.
        certificate: The client's verified certificate, if it has sent one.
        login_expiry: The task that closes the connection when its login expires.
        auth_response: Receives the token with which the client answers the latest AuthChallenge.
        client_version: The name and version of the client's library.
        message_bytes_max: The message size that the reply to Connect has advertised.
        producers: By producer id. A handler adds and removes them, and checks `is_closed` first
            if it has waited for anything.
        consumers: Likewise, by consumer id.
        is_connected: Whether Connect has succeeded.
        is_closed: Whether the connection has closed. Sending then does nothing.
    """

    def __init__(self, link: SessionLink) -> None:
        self.address = ""
        self.caller = PulsarCaller()
        self.certificate: PeerCertificate | None = None
        self.login_expiry: asyncio.Task[None] | None = None
        self.auth_response: asyncio.Future[str] | None = None
        self.client_version = ""
        self.message_bytes_max = 0
        self.producers: dict[int, Attachment] = {}
        self.consumers: dict[int, Attachment] = {}
        self.has_sent_connect = False
        self.is_connected = False
        self.is_closed = False
        self._link = link
        self._is_paused = False
        self._waiting: dict[Callable[[], None], None] = {}

    @property
    def metered(self) -> Principal | None:
        """The caller's principal, if its traffic is counted."""
        principal = self.caller.principal
        return principal if principal is not None and principal.is_metered else None

    def producer(self, producer_id: int, class_: type[A]) -> A | None:
        """Return the producer with this id, or None if there is none of that class."""
        found = self.producers.get(producer_id)
        return found if isinstance(found, class_) else None

    def consumer(self, consumer_id: int, class_: type[A]) -> A | None:
        """Return the consumer with this id, or None if there is none of that class."""
        found = self.consumers.get(consumer_id)
        return found if isinstance(found, class_) else None

    def require_consumer(self, consumer_id: int, class_: type[A]) -> A:
        """Like `consumer`, but raise PulsarError if there is none."""
        if (found := self.consumer(consumer_id, class_)) is None:
            text = f"this connection has no consumer {consumer_id}"
            raise PulsarError(ServerError.CONSUMER_NOT_FOUND, text)
        return found

    def send(self, type_: Command, /, **fields: Any) -> None:
        """Send a command with the fields in `fields.py`. A nested message may be a dict."""
        self._link.write(encode_command(type_, **fields))

    def send_message(self, body: bytes, /, **fields: Any) -> None:
        """Send a Message command with a body from `messages.py`, and charge the fetch quota."""
        if self.metered is not None:
            self.metered.charge_fetch(len(body))
        self._link.write(encode_command(Command.MESSAGE, len(body), **fields), body)

    def can_deliver(self, resume: Callable[[], None]) -> bool:
        """Return True if `send_message` may be called now. Otherwise call `resume` later, once.

        Deliveries wait while the client does not read, and while it exceeds its fetch quota.
        """
        if self.is_closed:
            return False
        if not self._is_paused and (
            self.metered is None or self.metered.fetch.admit(self._resume_deliveries)
        ):
            return True
        self._waiting[resume] = None
        return False

    def hold(self, size: int) -> None:
        """Account for the memory of a send until it is answered. Too much of it pauses reading."""
        self._link.hold(size)

    def release(self, size: int) -> None:
        """Undo `hold`. This is required even if the session has closed meanwhile."""
        self._link.hold(-size)

    def close(self, error: Exception | None = None) -> None:
        """Close the connection. The client reconnects all its producers and consumers."""
        self._link.close(error)

    # Calls from the connection

    def set_paused(self, is_paused: bool) -> None:
        """Record whether too many bytes wait to be sent."""
        self._is_paused = is_paused
        if self._waiting and not is_paused:
            # The transport may be in the middle of a write.
            asyncio.get_running_loop().call_soon(self._resume_deliveries)

    def handle_close(self) -> None:
        """Detach all producers and consumers, because the connection has closed."""
        self.is_closed = True
        self._waiting.clear()
        if self.login_expiry is not None:
            self.login_expiry.cancel()
        if self.caller.principal is not None:
            self.caller.principal.fetch.leave(self._resume_deliveries)
        for attached in (self.producers, self.consumers):
            while attached:
                attached.popitem()[1].detach()

    def _resume_deliveries(self) -> None:
        waiting, self._waiting = list(self._waiting), {}
        # The order rotates, so that one consumer cannot take the whole quota or send buffer.
        for resume in waiting[1:] + waiting[:1]:
            resume()
