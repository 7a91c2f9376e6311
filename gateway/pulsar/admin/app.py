"""The admin API as an ASGI application: it authenticates, authorizes and routes requests."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from http import HTTPStatus
from urllib.parse import parse_qsl

import msgspec

from corfu.cluster.rights import Operation
from corfu.errors import AccessError, CorfuError, UsageError
from corfu.gateway.core.http_exchange import (
    PEER_CERTIFICATE,
    AsgiMessage,
    BufferBudget,
    ClientGoneError,
    HttpError,
    HttpExchange,
    HttpHead,
    Receive,
    Send,
    refuse_web_pages,
)
from corfu.gateway.core.identities import PeerCertificate
from corfu.gateway.pulsar.authentication import PulsarCaller
from corfu.gateway.pulsar.handlers.retry_topics import hide_denied_retry_topic
from corfu.gateway.pulsar.protocol.errors import PulsarError, ServerError
from corfu.gateway.pulsar.protocol.names import stream_prefix
from corfu.gateway.pulsar.retries import retry_request
from corfu.gateway.pulsar.service import PulsarService
from corfu.gateway.pulsar.topics.catalog import TopicExistsError

from .calls import AdminCall, AdminResponse
from .routes import Access, Route, find_route

BODY_BYTES_MAX = 1 << 20
BUFFER_BYTES_MAX = 32 << 20
"""The limit on the bodies of all requests in progress, and separately on those of responses."""

_STATUSES = {
    ServerError.AUTHENTICATION_ERROR: HTTPStatus.UNAUTHORIZED,
    ServerError.AUTHORIZATION_ERROR: HTTPStatus.FORBIDDEN,
    ServerError.TOPIC_NOT_FOUND: HTTPStatus.NOT_FOUND,
    ServerError.SUBSCRIPTION_NOT_FOUND: HTTPStatus.NOT_FOUND,
    ServerError.INCOMPATIBLE_SCHEMA: HTTPStatus.CONFLICT,
    ServerError.CONSUMER_BUSY: HTTPStatus.PRECONDITION_FAILED,
    ServerError.INVALID_TOPIC_NAME: HTTPStatus.PRECONDITION_FAILED,
    ServerError.NOT_ALLOWED_ERROR: HTTPStatus.PRECONDITION_FAILED,
    ServerError.TOO_MANY_REQUESTS: HTTPStatus.TOO_MANY_REQUESTS,
    ServerError.SERVICE_NOT_READY: HTTPStatus.SERVICE_UNAVAILABLE,
}
_JSON = {"content-type": "application/json"}


class AdminApp:
    """Serves admin requests and HTTP lookups."""

    def __init__(
        self,
        service: PulsarService,
        authenticate: Callable[[str | None, PeerCertificate | None], Awaitable[PulsarCaller]],
        hosts: Collection[str] | None = None,
        *,
        is_local: bool = False,
    ) -> None:
        """Serve the requests that `authenticate` accepts.

        Args:
            service: The gateway.
            authenticate: Takes a bearer token and a certificate, and may raise PulsarError.
            hosts: The gateway's own names, if it needs no login. Browsers must use one of them.
            is_local: Whether it listens only on loopback, so that all clients must.
        """
        self._hosts, self._is_local = hosts, is_local
        self._service = service
        self._authenticate = authenticate
        self._budgets = BufferBudget(BUFFER_BYTES_MAX), BufferBudget(BUFFER_BYTES_MAX)

    async def __call__(self, scope: AsgiMessage, receive: Receive, send: Send) -> None:
        """Serve one request."""
        if scope["type"] != "http":
            return
        exchange = HttpExchange(scope, receive, send, self._budgets)
        with suppress(ClientGoneError):
            try:
                await _respond(exchange, await self._serve(exchange, scope.get(PEER_CERTIFICATE)))
            except (HttpError, PulsarError, CorfuError) as error:
                with suppress(HttpError):
                    await exchange.discard_body()
                reason = msgspec.json.encode({"reason": str(error)[:2000]})
                await _respond(exchange, AdminResponse(reason, _JSON, _status_of(error)))
            finally:
                exchange.release()

    async def _serve(
        self, exchange: HttpExchange, certificate: PeerCertificate | None
    ) -> AdminResponse:
        head, service = exchange.head, self._service
        # On a network, programs also use names that the gateway cannot know. They send no Origin.
        refuse_web_pages(head, self._hosts if self._is_local or "origin" in head.headers else None)
        if (found := find_route(head.method, head.path)) is None:
            text = f"this gateway does not implement {head.method} {head.path[:500]}"
            raise HttpError(HTTPStatus.NOT_IMPLEMENTED, text)
        route, variables = found
        if route.right is Access.ANYONE:
            return await _run_handler(route, AdminCall(service, PulsarCaller(), {}, {}, b""))
        body: bytes | None = None
        may_repeat = True

        async def attempt() -> AdminResponse:
            nonlocal body, may_repeat
            caller = await self._authenticate(_bearer_token(head), certificate)
            if body is None:
                body = await exchange.read_body(BODY_BYTES_MAX)
            call = AdminCall(service, caller, variables, dict(parse_qsl(head.query)), body)
            _authorize(route, call)
            if route.needs_owner:
                owner = await service.ownership.find(call.topic.stream)
                if owner != service.ownership.urls:
                    location = f"{owner.http}{head.path}?{head.query}".removesuffix("?")
                    return AdminResponse(b"", {"location": location}, HTTPStatus.TEMPORARY_REDIRECT)
            # A failed change may have taken effect. Repeating a skip would lose messages.
            may_repeat = head.method == "GET"
            return await _run_handler(route, call)

        # Admin clients retry no status, and neither do the HTTP lookups of C++, Python and Go.
        return await retry_request(service.log, attempt, lambda: may_repeat)


async def _run_handler(route: Route, call: AdminCall) -> AdminResponse:
    if (result := await route.handler(call)) is None:
        return AdminResponse(status=HTTPStatus.NO_CONTENT)
    if isinstance(result, AdminResponse):
        return result
    return AdminResponse(msgspec.json.encode(result), _JSON)


def _bearer_token(head: HttpHead) -> str | None:
    scheme, _, token = head.headers.get("authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else None


def _authorize(route: Route, call: AdminCall) -> None:
    if "topic" in call.path and call.query.get("checkAllowAutoCreation") == "false":
        hide_denied_retry_topic(call.caller, call.topic)
    if isinstance(route.right, Operation):
        stream = call.topic.stream if "topic" in call.path else stream_prefix(call.namespace)
        call.caller.require(route.right, stream)
    elif route.right is Access.ADMIN and not call.caller.is_admin:
        raise HttpError(HTTPStatus.FORBIDDEN, "this request needs an admin's key")


def _status_of(error: HttpError | PulsarError | CorfuError) -> HTTPStatus:
    if isinstance(error, HttpError):
        return error.status
    if isinstance(error, TopicExistsError):
        return HTTPStatus.CONFLICT
    if isinstance(error, PulsarError):
        return _STATUSES.get(error.code, HTTPStatus.INTERNAL_SERVER_ERROR)
    if isinstance(error, AccessError):
        return HTTPStatus.FORBIDDEN
    if isinstance(error, UsageError):
        return HTTPStatus.PRECONDITION_FAILED
    return HTTPStatus.SERVICE_UNAVAILABLE


async def _respond(exchange: HttpExchange, response: AdminResponse) -> None:
    headers = [(name.encode(), text.encode("latin-1")) for name, text in response.headers.items()]
    await exchange.respond(int(response.status), headers, response.body)
