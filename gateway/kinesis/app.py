"""The gateway as an ASGI application: it authenticates, decodes and routes requests. No I/O."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import aclosing, suppress
from http import HTTPStatus

from corfu.errors import CorfuError
from corfu.gateway.core.http_exchange import (
    AsgiMessage,
    BufferBudget,
    ClientGoneError,
    HttpError,
    HttpExchange,
    Receive,
    Send,
    refuse_web_pages,
)
from corfu.gateway.core.reports import address_in, key_counters
from corfu.gateway.core.tasks import LOG, SERVE_TASK, run_until_first
from corfu.gateway.core.usage import KeyUsage
from corfu.messages import KinesisCounters, KinesisGatewayStatus, ServiceKind, ServiceReport
from corfu.types import Address

from .authentication import Authenticator
from .calls import ACCOUNT, KinesisCall, KinesisCaller, KinesisReply
from .encodings import ENCODINGS, JSON, BodyEncoding
from .errors import ErrorType, KinesisError
from .handlers.subscriptions import ShardEvents
from .router import find_route
from .service import KinesisService
from .signatures import RequestSignature, signed_region

BUFFER_BYTES_MAX = 128 << 20
"""The limit on the bodies of all requests in progress, and separately on those of responses."""

_ANYONE = KinesisCaller()
_FAILURE_LOG_S = 1.0
_BYTES_PER_US = 100
"""Estimated speed of decoding and handling a request's body."""
_ERROR_TYPES = {
    HTTPStatus.FORBIDDEN: ErrorType.ACCESS_DENIED,
    HTTPStatus.MISDIRECTED_REQUEST: ErrorType.ACCESS_DENIED,
    HTTPStatus.REQUEST_ENTITY_TOO_LARGE: ErrorType.VALIDATION,
    HTTPStatus.REQUEST_TIMEOUT: ErrorType.REQUEST_TIMEOUT,
    HTTPStatus.SERVICE_UNAVAILABLE: ErrorType.THROUGHPUT_EXCEEDED,
}
_DENIALS = frozenset(
    {
        *(ErrorType.ACCESS_DENIED, ErrorType.UNRECOGNIZED_CLIENT, ErrorType.INVALID_SIGNATURE),
        *(ErrorType.MISSING_AUTHENTICATION, ErrorType.INCOMPLETE_SIGNATURE),
    }
)
_STREAM_ERRORS = (ErrorType.NOT_FOUND, ErrorType.INTERNAL_FAILURE)
"""The errors that SDKs can decode inside an event stream."""

_FORM = b"application/x-www-form-urlencoded"
_CALLER_IDENTITY = (
    '<GetCallerIdentityResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/">'
    f"<GetCallerIdentityResult><Arn>arn:aws:iam::{ACCOUNT}:root</Arn><UserId>{ACCOUNT}</UserId>"
    f"<Account>{ACCOUNT}</Account></GetCallerIdentityResult></GetCallerIdentityResponse>"
).encode()
"""Some versions of KPL ask STS for the account of their ARNs. The answer is the same for all."""


class KinesisApp:
    """Serves the Kinesis API. Without an authenticator, every client may do everything."""

    def __init__(
        self,
        service: KinesisService,
        authenticator: Authenticator | None,
        buffer_bytes_max: int = BUFFER_BYTES_MAX,
    ) -> None:
        self.service = service
        self.budgets = BufferBudget(buffer_bytes_max), BufferBudget(buffer_bytes_max)
        self._authenticator = authenticator
        self._request_numbers = itertools.count(1)
        self._stopping = asyncio.Event()
        self._logs_failure_at = 0.0
        self._usage: dict[str, KeyUsage] = {}

    def report(self, url: str, version: str, listen: Address | None = None) -> ServiceReport:
        """Return the gateway's report to the leader, with its totals since the start.

        Gateways behind a load balancer have the same `url`, so the name includes `listen`.
        """
        service, authenticator = self.service, self._authenticator
        counters = KinesisCounters(**service.counts, lost_entries=service.cache.lost_entries)
        keys = () if authenticator is None else key_counters(self._usage, authenticator.access)
        status = KinesisGatewayStatus(url, version, service.followers.subscriptions, counters, keys)
        address = address_in(url)
        return ServiceReport(
            ServiceKind.KINESIS,
            str(address) if listen in (None, address) else f"{address}@{listen}",
            version,
            (address,),
            kinesis=status,
            reachability=service.reachability.report,
        )

    def end_subscriptions(self) -> None:
        """End all subscriptions, so that their clients continue at another gateway."""
        self._stopping.set()

    async def __call__(self, scope: AsgiMessage, receive: Receive, send: Send) -> None:
        """Serve one HTTP request."""
        exchange = HttpExchange(scope, receive, send, self.budgets)
        content_type = exchange.head.headers.get("content-type", "").partition(";")[0].strip()
        encoding = ENCODINGS.get(content_type.lower().encode("latin-1", "replace"))
        self.service.counts["requests"] += 1
        with suppress(ClientGoneError):
            try:
                if content_type == _FORM.decode() and "x-amz-target" not in exchange.head.headers:
                    await self._serve_sts(exchange)
                else:
                    await self._serve(exchange, encoding)
            except (KinesisError, HttpError, CorfuError) as error:
                exchange.release()
                await self._refuse(exchange, encoding or JSON, self._counted(error))
            finally:
                exchange.release()

    async def _serve(self, exchange: HttpExchange, encoding: BodyEncoding | None) -> None:
        service, authenticator, head = self.service, self._authenticator, exchange.head
        route = find_route(head.headers.get("x-amz-target", "") if head.method == "POST" else "")
        if encoding is None:
            text = f"the content type must be {' or '.join(map(bytes.decode, ENCODINGS))}"
            raise KinesisError(ErrorType.SERIALIZATION, text)
        if authenticator is None:
            # Browsers send Origin with every POST, and programs may use any name of the gateway.
            refuse_web_pages(head, () if "origin" in head.headers else None)
            body, caller = await exchange.read_body(route.body_bytes_max), _ANYONE
        else:
            signature = RequestSignature.parse(head, service.wall_ms())
            await authenticator.check_label(signature)
            body = await exchange.read_body(route.body_bytes_max)
            caller = await authenticator.verify(signature, body)
        if service.reachability.is_excluded and not service.reachability.reaches_units:
            text = "this gateway cannot reach the storage units, but another one can: try again"
            raise KinesisError(ErrorType.INTERNAL_FAILURE, text)
        await service.turns.wait(route.request)
        service.turns.spent_us += len(body) // _BYTES_PER_US
        request = encoding.decode(body, route.request)
        del body
        call = KinesisCall(
            caller, encoding, signed_region(head), service.log.internals.deadline(None)
        )
        result = await route.handler(service, call, request)
        del request
        exchange.release()
        if isinstance(result, dict):
            body, result = encoding.encode(result), {}
            await exchange.respond(200, self._headers(encoding.content_type), body)
        else:
            await self._serve_events(exchange, encoding, result)

    async def _serve_sts(self, exchange: HttpExchange) -> None:
        if b"Action=GetCallerIdentity" not in (await exchange.read_body(1024)).split(b"&"):
            text = "this is a Kinesis endpoint: of STS it has only GetCallerIdentity"
            raise KinesisError(ErrorType.UNKNOWN_OPERATION, text)
        await exchange.respond(200, self._headers(b"text/xml"), _CALLER_IDENTITY)

    async def _serve_events(
        self, exchange: HttpExchange, encoding: BodyEncoding, events: ShardEvents
    ) -> None:
        async def send_events() -> None:
            await exchange.write(encoding.event("initial-response", {}))
            async with aclosing(events):
                async for event in events:
                    await exchange.write(encoding.event("SubscribeToShardEvent", event))

        last = b""
        await exchange.begin(200, self._headers(b"application/vnd.amazon.eventstream"))
        try:
            await run_until_first(send_events(), exchange.disconnected(), self._stopping.wait())
        except (KinesisError, HttpError, CorfuError) as error:
            # After any other error the stream just ends. Subscribing again reports a lasting one.
            if (failure := self._counted(error)).type in _STREAM_ERRORS:
                last = encoding.event(failure.type, {"message": str(failure)}, is_error=True)
        await exchange.end(last)

    async def _refuse(
        self, exchange: HttpExchange, encoding: BodyEncoding, error: KinesisError
    ) -> None:
        # If the rest of the body is late, the first error is still the one to report.
        with suppress(HttpError):
            await exchange.discard_body()
        reply: KinesisReply = {"__type": error.type.value, "message": str(error)}
        headers = [
            *self._headers(encoding.content_type),
            (b"x-amzn-errortype", error.type.encode()),
        ]
        await exchange.respond(error.type.status, headers, encoding.encode(reply))

    def _counted(self, error: KinesisError | HttpError | CorfuError) -> KinesisError:
        """Count an error, log it if it is not the client's, and return it as Kinesis reports it."""
        if isinstance(error, CorfuError):
            error = KinesisError(ErrorType.INTERNAL_FAILURE, str(error))
        elif isinstance(error, HttpError):
            error = KinesisError(_ERROR_TYPES[error.status], str(error))
        counts, now = self.service.counts, self.service.log.internals.now()
        is_failure = error.type is ErrorType.INTERNAL_FAILURE
        counts["failed" if is_failure else "refused"] += 1
        counts["denied"] += error.type in _DENIALS
        counts["throttled"] += error.type is ErrorType.THROUGHPUT_EXCEEDED
        if is_failure:
            self.service.log.tasks.request_failed(SERVE_TASK, error)
        if is_failure and now >= self._logs_failure_at:
            self._logs_failure_at = now + _FAILURE_LOG_S
            LOG.warning("a request has failed (%d so far): %s", counts["failed"], error)
        return error

    def _headers(self, content_type: bytes) -> list[tuple[bytes, bytes]]:
        request_id = f"{self.service.log.client_id}-{next(self._request_numbers)}"
        headers = [(b"content-type", content_type), (b"x-amzn-requestid", request_id.encode())]
        if self.service.reachability.is_excluded:
            # The load balancer may give the client's next connection to a more capable gateway.
            headers.append((b"connection", b"close"))
        return headers
