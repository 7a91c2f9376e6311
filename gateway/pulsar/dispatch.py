"""Dispatch of a connection's commands: the handshake, the check of rights, and error responses."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine

from corfu.cluster.rights import Operation
from corfu.errors import CorfuError, UsageError

from .authentication import TokenAuthenticator
from .handlers.consumers import Consumer
from .handlers.retry_topics import hide_denied_retry_topic
from .protocol.errors import ProtocolError, PulsarError, ServerError, not_allowed, not_ready
from .protocol.messages import MESSAGE_BYTES_DEFAULT
from .protocol.names import parse_topic
from .protocol.wire import (
    FEATURE_FLAGS,
    LOOKUP_FAILED,
    METADATA_FAILED,
    NO_REQUEST,
    PROTOCOL_VERSION,
    Command,
    Proto,
)
from .reauthentication import enforce_expiry
from .router import ROUTES, CommandRoute, Resource
from .service import PulsarService
from .session import Session

ATTACHMENTS_MAX = 20_000
"""The limit on the producers and consumers of one connection. Each partition has its own."""

TRANSACTION_COMMANDS = {
    Command.NEW_TXN: Command.NEW_TXN_RESPONSE,
    Command.ADD_PARTITION_TO_TXN: Command.ADD_PARTITION_TO_TXN_RESPONSE,
    Command.ADD_SUBSCRIPTION_TO_TXN: Command.ADD_SUBSCRIPTION_TO_TXN_RESPONSE,
    Command.END_TXN: Command.END_TXN_RESPONSE,
    Command.END_TXN_ON_PARTITION: Command.END_TXN_ON_PARTITION_RESPONSE,
    Command.END_TXN_ON_SUBSCRIPTION: Command.END_TXN_ON_SUBSCRIPTION_RESPONSE,
    Command.TC_CLIENT_CONNECT_REQUEST: Command.TC_CLIENT_CONNECT_RESPONSE,
}
"""The commands of transactions, which are not supported, and their responses."""

UNSUPPORTED = {
    **dict.fromkeys(TRANSACTION_COMMANDS, "the gateway has no Pulsar transactions"),
    Command.WATCH_TOPIC_LIST: "clients must poll the list of topics",
    Command.WATCH_TOPIC_LIST_CLOSE: "clients must poll the list of topics",
}

_ERROR_CODE_RESPONSES = {
    Command.CONSUMER_STATS: Command.CONSUMER_STATS_RESPONSE,
    Command.GET_SCHEMA: Command.GET_SCHEMA_RESPONSE,
    Command.GET_OR_CREATE_SCHEMA: Command.GET_OR_CREATE_SCHEMA_RESPONSE,
}
_FAILED_RESPONSES = {
    Command.LOOKUP_TOPIC: (Command.LOOKUP_TOPIC_RESPONSE, LOOKUP_FAILED),
    Command.PARTITIONED_TOPIC_METADATA: (
        Command.PARTITIONED_TOPIC_METADATA_RESPONSE,
        METADATA_FAILED,
    ),
}
_DENIALS = (ServerError.AUTHENTICATION_ERROR, ServerError.AUTHORIZATION_ERROR)
_ERROR_CHARACTERS_MAX = 2000
_TASK_BYTES = 4096
"""Estimated memory use of a handler's task, in addition to its command."""
_LOGIN_FAILURE_DELAY_S = 0.1
"""Delay of a failed login's response, because some clients retry without a pause."""


class CommandDispatcher:
    """Runs the commands of all connections of one gateway."""

    def __init__(
        self,
        service: PulsarService,
        authenticator: TokenAuthenticator | None = None,
        *,
        version: str = "",
        message_bytes_max: int = MESSAGE_BYTES_DEFAULT,
    ) -> None:
        self.service = service
        self.authenticator = authenticator or TokenAuthenticator(service.log, has_key=False)
        self.message_bytes_max = message_bytes_max
        self.version = version
        self._tasks: set[asyncio.Task[None]] = set()

    def dispatch(self, session: Session, type_: Command, request: Proto, body: memoryview) -> None:
        """Start a command.

        Raises:
            ProtocolError: The connection must be closed.
        """
        route = ROUTES.get(type_)
        try:
            if route is None or not session.is_connected:
                work = self._without_route(session, type_, request)
            else:
                if session.caller.principal is not None:
                    _authorize(session, type_, route, request)
                if type_ is Command.SEND:
                    work = route.handler(self.service, session, request, body)
                else:
                    _check_attachments(session, type_)
                    work = route.handler(self.service, session, request)
        except (PulsarError, CorfuError) as error:
            self._refuse(session, type_, request, error)
            return
        if work is not None:
            size = _TASK_BYTES + 8 * request.ByteSize() + len(body)
            session.hold(size)
            task = asyncio.ensure_future(self._finish(session, type_, request, work, size))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _finish(
        self,
        session: Session,
        type_: Command,
        request: Proto,
        work: Coroutine[object, object, None],
        size: int,
    ) -> None:
        try:
            await work
        except (PulsarError, CorfuError) as error:
            self._refuse(session, type_, request, error)
        except Exception as error:  # noqa: BLE001 - logged; it must not harm other clients
            session.close(error)
        finally:
            session.release(size)

    def _without_route(
        self, session: Session, type_: Command, request: Proto
    ) -> Coroutine[object, object, None] | None:
        if type_ is Command.PING:
            session.send(Command.PONG)
        elif type_ is Command.CONNECT and not session.has_sent_connect:
            session.has_sent_connect = True
            return self._connect(session, request)
        elif type_ is Command.AUTH_RESPONSE and session.auth_response is not None:
            response, session.auth_response = session.auth_response, None
            if not response.cancelled():
                response.set_result(request.response.auth_data.decode("latin-1").strip())
        elif type_ is not Command.PONG:
            if not session.is_connected:
                raise ProtocolError(f"it sent {type_} before its Connect was answered")
            if type_ in UNSUPPORTED:
                raise not_allowed(f"{type_} is not supported: {UNSUPPORTED[type_]}")
            raise ProtocolError(f"it sent an unexpected {type_}")
        return None

    async def _connect(self, session: Session, request: Proto) -> None:
        try:
            if self.authenticator.access.has_key:
                _check_method(request, session)
            token = (
                None if request.auth_method_name == "tls" else request.auth_data.decode("latin-1")
            )
            caller = await self.authenticator.authenticate(token, session.certificate)
        except PulsarError:
            await self.service.log.endpoint.sleep(_LOGIN_FAILURE_DELAY_S)
            raise
        session.caller, session.is_connected = caller, True
        self._watch_expiry(session, request)
        session.message_bytes_max = self.message_bytes_max
        session.client_version = request.client_version[:200]
        session.send(
            Command.CONNECTED,
            server_version=f"corfu-log {self.version}".strip(),
            protocol_version=min(request.protocol_version, PROTOCOL_VERSION),
            max_message_size=self.message_bytes_max,
            feature_flags=FEATURE_FLAGS,
        )

    def _watch_expiry(self, session: Session, request: Proto) -> None:
        external, login = self.authenticator.external, session.caller.external_login
        if external is not None and login is not None and not session.is_closed:
            now = self.service.log.endpoint.now
            refreshes = request.feature_flags.supports_auth_refresh
            session.login_expiry = asyncio.ensure_future(
                enforce_expiry(session, external, login, now, supports_refresh=refreshes)
            )

    def _refuse(
        self, session: Session, type_: Command, request: Proto, cause: PulsarError | CorfuError
    ) -> None:
        counts = self.service.counts
        if isinstance(cause, PulsarError):
            error = cause
        else:
            error = (not_allowed if isinstance(cause, UsageError) else not_ready)(str(cause))
        counts["refused" if isinstance(cause, PulsarError | UsageError) else "failed"] += 1
        counts["denied"] += error.code in _DENIALS
        is_answered = send_error(session, type_, request, error)
        if type_ is Command.CONNECT:
            session.close(ProtocolError(f"its login failed: {error}"))
        elif not is_answered and error.code is not ServerError.CONSUMER_NOT_FOUND:
            # The client would never learn that the command had no effect.
            session.close(ProtocolError(f"its {type_} failed: {error}"))


def send_error(session: Session, type_: Command, request: Proto, error: PulsarError) -> bool:
    """Send the error response of a command. Return False if it gets no response."""
    code, text = int(error.code), str(error)[:_ERROR_CHARACTERS_MAX]
    if type_ is Command.SEND:
        ids = {"producer_id": request.producer_id, "sequence_id": request.sequence_id}
        session.send(Command.SEND_ERROR, error=code, message=text, **ids)
    elif type_ is Command.CONNECT:
        if error.code is ServerError.SERVICE_NOT_READY:
            # Before 4.2, the C++ client gives up after any error here. It retries a disconnection.
            return False
        session.send(Command.ERROR, request_id=NO_REQUEST, error=code, message=text)
    elif not (hasattr(request, "request_id") and request.HasField("request_id")):
        return False
    elif response := _ERROR_CODE_RESPONSES.get(type_):
        session.send(response, request_id=request.request_id, error_code=code, error_message=text)
    else:
        fields = {"request_id": request.request_id, "error": code, "message": text}
        response = TRANSACTION_COMMANDS.get(type_, Command.ERROR)
        if type_ is Command.ACK:
            response, fields["consumer_id"] = Command.ACK_RESPONSE, request.consumer_id
        elif type_ in _FAILED_RESPONSES:
            response, fields["response"] = _FAILED_RESPONSES[type_]
        session.send(response, **fields)
    return True


def lost_right(session: Session) -> str | None:
    """Return why a session may no longer continue, or None if it still has all its rights."""
    caller = session.caller
    if caller.principal is not None and not caller.is_valid:
        is_expired = caller.principal.is_expired
        return "its rights cannot be confirmed" if is_expired else "its key was revoked"
    attached = (Operation.WRITE, session.producers), (Operation.READ, session.consumers)
    for operation, attachments in attached:
        for each in attachments.values():
            if not caller.allows(operation, each.stream):
                return f"it may no longer {operation} stream {each.stream}"
            if isinstance(each, Consumer) and not each.has_subscription_right():
                return f"it may no longer use its subscription of stream {each.stream}"
    return None


def _authorize(session: Session, type_: Command, route: CommandRoute, request: Proto) -> None:
    if route.resource is Resource.TOPIC:
        name, is_metadata = parse_topic(request.topic), type_ is Command.PARTITIONED_TOPIC_METADATA
        if is_metadata and not request.metadata_auto_creation_enabled:
            hide_denied_retry_topic(session.caller, name)
        session.caller.require(route.operation, name.stream)
    elif route.resource is not Resource.LISTING:
        is_producer = route.resource is Resource.PRODUCER
        attachments = session.producers if is_producer else session.consumers
        found = attachments.get(request.producer_id if is_producer else request.consumer_id)
        # A command for an unknown id concerns no stream.
        if found is not None:
            session.caller.require(route.operation, found.stream)


def _check_attachments(session: Session, type_: Command) -> None:
    is_full = len(session.producers) + len(session.consumers) >= ATTACHMENTS_MAX
    if is_full and type_ in (Command.PRODUCER, Command.SUBSCRIBE):
        raise not_allowed(f"a connection has at most {ATTACHMENTS_MAX:,} producers and consumers")


def _check_method(request: Proto, session: Session) -> None:
    text = ""
    if request.auth_method_name == "tls" and not session.certificate:
        text = (
            "authentication by 'tls' needs a certificate from a CA in the gateway's --tls-login-ca"
        )
    elif request.auth_method_name not in ("", "none", "token", "tls"):
        text = f"authentication by {request.auth_method_name[:50]!r} is not supported: use a token"
    elif request.HasField("original_principal"):
        text = "a Pulsar proxy is not supported, because its clients would get the proxy's rights"
    if text:
        raise PulsarError(ServerError.AUTHENTICATION_ERROR, text)
