"""Client connections: request framing, response ordering and memory limits.

As in Kafka, a request starts only when all earlier requests on its connection have been answered.
The exception is Produce, which may start behind other Produce requests so that their batches can
share a log entry.

A connection starts requests and sends responses when the gateway's `TurnBudget` admits it.
Decoding, handling and encoding are charged to the connection's `WorkBudget`. While one of them
waits for a time slice, the later requests or responses of that connection wait behind it.

A Produce or Fetch request stays unread while its key's quota for that direction is exceeded.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import cast

from msgspec import Struct

from corfu.core.steps import Steps
from corfu.gateway.core.access import Principal
from corfu.gateway.core.connections import CONNECTIONS_MAX, SMALL_BYTES_MAX, ConnectionSet
from corfu.gateway.core.memory import STALLED_S
from corfu.gateway.core.quotas import REQUEST_BYTES_MIN, TokenBucket
from corfu.gateway.kafka.broker.scheduler import SliceScheduler, WorkBudget
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.keys import Role

from . import wire
from .messages import (
    ApiVersionsRequest,
    Buffer,
    ClientSession,
    EncodedResponses,
    FetchRequest,
    FetchResponse,
    ListOffsetsRequest,
    PlainProduce,
    ProduceRequest,
    ProduceResponse,
    Request,
    RequestContext,
    RequestPipeline,
    Response,
    SaslAuthenticateRequest,
    SaslAuthenticateResponse,
    SaslHandshakeRequest,
)

PIPELINED_BYTES_MAX = 16 << 20
"""A connection that has reserved this much memory starts no further Produce request."""
UNSENT_BYTES_MAX = 256 << 20
"""As unread responses approach this total, Fetch responses shrink, down to a single batch."""
CLIENT_TIMEOUT_S = 30.0
"""Time that a client has to log in, or to read its responses once the connection closes."""

_BATCH_ERRORS = frozenset(
    {
        Code.CORRUPT_MESSAGE,
        Code.INVALID_RECORD,
        Code.INVALID_TIMESTAMP,
        Code.MESSAGE_TOO_LARGE,
        Code.UNSUPPORTED_COMPRESSION_TYPE,
    }
)
"""The Produce errors that concern only the contents of one batch."""

_STORAGE_ERROR_SINCE: dict[type[Response], int] = {ProduceResponse: 4, FetchResponse: 6}
"""The versions from which clients know KAFKA_STORAGE_ERROR."""

_SIZE_BYTES = 4
_API_KEY_INDEX = _SIZE_BYTES + 1
"""The position in a frame of the API key's low byte, which identifies every offered request."""
_VERSION_END = _SIZE_BYTES + 4
_DISCARDED_PRODUCE_BYTES_MAX = 1 << 30
"""A larger Produce is not read to its end. Neither is any other request above Produce's limit."""
_OVERHEAD_BYTES = 4096
"""Estimated memory use of a request in addition to its bytes."""
_PLAIN_REQUESTS_MAX = 64
"""Limit on the plain Produce requests that start together."""
_REQUEST_US = 20
"""Estimated cost of starting a request, in addition to that of its items."""
_PRODUCE_KEY = ProduceRequest.api_key.to_bytes(2)
_FETCH_KEY = FetchRequest.api_key.to_bytes(2)
_KEYS_BEFORE_LOGIN = [
    each.api_key.to_bytes(2) for each in (ApiVersionsRequest, SaslHandshakeRequest)
]
_FETCHES_PER_S = 4
"""A Fetch returns at most this fraction of a second's quota, so that each delay is short."""
_THROTTLE_MS_MAX = 10_000
"""Limit on a reported delay. Clients pause for that long, even if the quota is raised meanwhile."""
_THROTTLED_MAX = 1000
"""A lost connection keeps its unread requests only while fewer than this many wait for a quota."""
_TLS_HELLO = b"\x16\x03"
_DIRECT_HEADER = wire.RequestHeader(ProduceRequest.api_key, 0, 0, "", 0)
_DIRECT_REQUEST = ProduceRequest(acks=-1)
_DIRECT_REQUESTS = (_DIRECT_REQUEST, ListOffsetsRequest())
_BARE_SASL = wire.RequestHeader(SaslAuthenticateRequest.api_key, 0, 0, "", 0)

_StartDirect = Callable[["ClientConnection", int, memoryview, int], bool]
_StartPlain = Callable[
    [ClientSession, WorkBudget, tuple[memoryview, memoryview], int],
    PlainProduce | asyncio.Event | None,
]
_StartFetch = Callable[["ClientConnection", wire.RequestHeader, FetchRequest], bool]


class CloseConnectionError(Exception):
    """A client's behavior requires its connection to be closed."""


class ConnectionManager(ConnectionSet["ClientConnection"]):
    """All connections of a Kafka gateway. Most requests keep their memory until the response."""

    def __init__(
        self,
        offered: Iterable[type[Request]],
        handle: Callable[[Request, RequestContext], Awaitable[Response]],
        scheduler: SliceScheduler,
        start_direct: _StartDirect = lambda *_: False,
        start_empty_fetch: _StartFetch = lambda *_: False,
        start_plain: _StartPlain = lambda *_: None,
    ) -> None:
        super().__init__(CloseConnectionError, wire.MalformedError)
        self.scheduler = scheduler
        self.offered = {kind.api_key: kind for kind in offered}
        self.handle = handle
        self.start_direct = start_direct
        """Starts the received bytes as a direct request with an API key, or returns False."""
        self.start_empty_fetch = start_empty_fetch
        """Lets a Fetch wait without being dispatched, or returns False."""
        self.start_plain = start_plain
        """Starts a plain Produce, and up to a total number of them from the following bytes.

        Returns None for any other request, and an event if earlier ones must be queued first.
        """
        self.accepted = 0
        self.fetch_codec = wire.fetch_codec() if FetchRequest in self.offered.values() else None
        self.produce_codec = (
            wire.produce_codec() if ProduceRequest in self.offered.values() else None
        )


class _DecodingRequest(Struct):
    """A request whose decoding has exceeded the connection's budget, or has to wait."""

    header: wire.RequestHeader
    request: asyncio.Task[Request]
    reserved_bytes: int


class _OversizedRequest(Struct):
    """A request that is discarded as it arrives. Clients read a response only after sending."""

    header: wire.RequestHeader
    request: Request
    reason: str
    bytes_left: int


class _InFlightRequest(Struct):
    """A request that has started. `encoding` is set if encoding its response exceeds the budget."""

    header: wire.RequestHeader
    request: Request
    response: asyncio.Future[Response]
    reserved_bytes: int
    encoding: asyncio.Task[list[Buffer]] | None = None


class ClientConnection(asyncio.BufferedProtocol):
    """The asyncio protocol of one client connection, over any transport."""

    def __init__(
        self,
        manager: ConnectionManager,
        role: Role | None,
        log_in_by_certificate: Callable[[ClientSession], Awaitable[None]] | None = None,
    ) -> None:
        """Start with `role`, or with None if the client must log in.

        Without `log_in_by_certificate`, a client's certificate grants nothing.
        """
        self._manager = manager
        self._log_in_by_certificate = log_in_by_certificate
        self._certificate_login: asyncio.Future[None] | None = None
        self._loop = asyncio.get_running_loop()
        manager.accepted += 1
        self.session = ClientSession(role, self.close, connection_number=manager.accepted)
        self.session.release_request = self._release_request
        self._transport: asyncio.Transport | None = None
        """None once nothing more can be sent."""
        self._unread = memoryview(b"")
        self._large: memoryview | None = None
        """The dedicated buffer into which a large request is being received."""
        self.missing_bytes = 0
        self._oversized: _OversizedRequest | None = None
        self._budget = WorkBudget(manager.scheduler)
        self._decoding: _DecodingRequest | None = None
        self._pipeline: RequestPipeline | None = None
        self._in_flight: deque[_InFlightRequest] = deque()
        self._direct: asyncio.Future[Response] = self._loop.create_future()
        """The response of a direct Produce or ListOffsets in `_in_flight`. It is never done."""
        self._placeholders = {
            each.api_key: _InFlightRequest(_DIRECT_HEADER, each, self._direct, 0)
            for each in _DIRECT_REQUESTS
        }
        self._empty_fetch: asyncio.Future[Response] = self._loop.create_future()
        """The response of an empty Fetch in `_in_flight`. Only a lost connection completes it."""
        self._throttled_by: TokenBucket | None = None
        self._reserved_bytes = 0
        self._unsent_bytes = 0
        self._reading = True
        self._closing = False
        self._deadline: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the connection, enforce the connection limit, and start the login timer."""
        self._transport = cast("asyncio.Transport", transport)
        self.session.host = (transport.get_extra_info("peername") or ("",))[0]
        if self._log_in_by_certificate and (certificate := transport.get_extra_info("peercert")):
            self.session.role, self.session.certificate = None, certificate
        self._manager.open[self] = None
        if len(self._manager.open) > CONNECTIONS_MAX:
            self._close_with_error(
                CloseConnectionError(f"there are {CONNECTIONS_MAX} connections already")
            )
        elif self.session.role is None:
            self._deadline = self._loop.call_later(CLIENT_TIMEOUT_S, self._check_login)

    def connection_lost(self, exc: Exception | None) -> None:
        """Stop sending, but still process complete Produce requests: acks=0 clients do not wait."""
        self._transport = None
        self._manager.open.pop(self, None)
        self._clear_deadline()
        if self._in_flight and isinstance(self._in_flight[0].request, FetchRequest):
            self._in_flight[0].response.cancel()
        self.session.is_lost = True
        while self.session.on_closed:
            self.session.on_closed.pop()()
        if self.missing_bytes:
            self.close()
        self.resume_writing()

    def pause_writing(self) -> None:
        """Start no new request until the client has read its responses."""
        if self._transport is not None:
            self._unsent_bytes = self._transport.get_write_buffer_size()
            self._manager.unsent_bytes += self._unsent_bytes
            self._manager.leave_queue(self)

    def resume_writing(self) -> None:
        """Resume starting requests."""
        self._manager.unsent_bytes -= self._unsent_bytes
        self._unsent_bytes = 0
        self.advance_soon()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the rest of a large request's buffer, or else the shared buffer."""
        if self._large is not None and self.missing_bytes:
            return self._large[-self.missing_bytes :]
        return self._manager.scratch

    def buffer_updated(self, nbytes: int) -> None:
        """Account for received bytes, and start the requests that are complete."""
        manager = self._manager
        if (
            not (self._in_flight or self._unread or self._large or self._decoding)
            and self._oversized is None
            and (api_key := manager.scratch[_API_KEY_INDEX]) in self._placeholders
            and not (self._closing or self._unsent_bytes or self.session.sends_bare_sasl)
            and manager.start_direct(self, api_key, manager.scratch, nbytes)
        ):
            self._in_flight.append(self._placeholders[api_key])
            return
        self._budget.refill()
        if self.missing_bytes:
            self.missing_bytes -= nbytes
        elif not self._closing:
            self._unread = memoryview(b"".join((self._unread, manager.scratch[:nbytes])))
        self.advance()

    def close(self) -> None:
        """Close the connection once the requests in progress have been answered."""
        self._closing = True
        self._manager.leave_queue(self)
        if self._throttled_by is not None:
            self._throttled_by.leave(self._advance)
        if self._large is not None:
            self._manager.end_transfer(self)
            self._release(len(self._large) + _OVERHEAD_BYTES)
        self._unread, self._large, self.missing_bytes = memoryview(b""), None, 0
        self.advance_soon()

    def abort(self) -> None:
        """Close the connection without answering the requests in progress."""
        self.close()
        self._close_transport()

    def advance_soon(self) -> None:
        """Call `advance` in the next turn of the event loop."""
        self._loop.call_soon(self.advance)

    def advance(self, _done: object = None) -> None:
        """Send the responses that are ready, in order, and start the requests that may start."""
        kind: object = None
        if self._in_flight and self._in_flight[0].response.done():
            kind = type(self._in_flight[0].request)
        elif len(self._unread) > _API_KEY_INDEX:
            kind = self._unread[_API_KEY_INDEX]
        if kind is None or self._manager.scheduler.admit(kind, self._advance):
            self._advance()
        else:
            self._update_transport()

    def _advance(self) -> None:
        if self._in_flight:
            self._send_responses()
        try:
            while self._decoding is None or self._start_decoded(self._decoding):
                has_input = self._unread or self._large is not None
                if self._closing or not (has_input and self._start_next()):
                    break
        except Exception as error:  # noqa: BLE001 - logged; it must not harm other clients
            self._close_with_error(error)
        if self._in_flight and self._in_flight[0].response.done():
            # A Fetch of cached batches is answered before the gateway reads ahead for it.
            self._send_responses()
        self._update_transport()

    def _update_transport(self) -> None:
        """Close the transport once nothing is left to send, or pause or resume its reading."""
        if self._transport is None:
            return
        if self._closing and not self._in_flight and self._decoding is None:
            self._close_transport()
        elif self._reading != (len(self._unread) < _SIZE_BYTES + SMALL_BYTES_MAX):
            self._reading = not self._reading
            if self._reading:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()

    # Requests

    def _start_next(self) -> bool:
        """Make progress on the next request. Return False if it has to wait."""
        if self._large is not None:
            if self.missing_bytes:
                return False
            frame, self._large = self._large, None
            self._manager.end_transfer(self)
            self._start(frame, len(frame) + _OVERHEAD_BYTES)
            return True
        size = self._next_size() if self._oversized is None else None
        if self._oversized is not None:
            self._discard(self._oversized)
            return True
        principal = self.session.principal
        metered = principal if principal is not None and principal.is_metered else None
        if size is None or (metered is not None and self._is_throttled(metered)):
            self._manager.leave_queue(self)
            return False
        reserved = size + _OVERHEAD_BYTES if self._in_flight or size > SMALL_BYTES_MAX else 0
        if not reserved:
            self._manager.leave_queue(self)
        elif not self._manager.reserve(self, reserved):
            return False
        self._reserved_bytes += reserved
        if metered is not None:
            self._charge_request(metered, size)
        end = _SIZE_BYTES + size
        frame = self._unread[_SIZE_BYTES:end]
        self._consume(end)
        if len(frame) == size:
            self._start(frame, reserved)
        else:
            self._large = memoryview(bytearray(size))
            self._large[: len(frame)] = frame
            self.missing_bytes = size - len(frame)
            self._manager.begin_transfer(self, reserved)
        return True

    def _consume(self, size: int) -> None:
        self._unread = self._unread[size:]
        if self._pipeline is not None:
            self._pipeline.bytes_left -= size
            if self._pipeline.bytes_left < 0:
                self._pipeline = None

    def _next_size(self) -> int | None:
        """Return the next request's size, if it may start and enough of it has arrived."""
        unread = self._unread
        if len(unread) < _SIZE_BYTES or self._unsent_bytes:
            return None
        if self._in_flight and not (
            unread[_SIZE_BYTES : _SIZE_BYTES + 2] == _PRODUCE_KEY
            and isinstance(self._in_flight[0].request, ProduceRequest)
            and self._reserved_bytes < PIPELINED_BYTES_MAX
        ):
            return None
        if self.session.certificate is not None and self._awaits_certificate_login():
            return None
        size = int.from_bytes(unread[:_SIZE_BYTES])
        if size > SMALL_BYTES_MAX:
            self._check_size(size)
        # A client that only announces a large request gets no memory for it.
        enough = size if self._transport is None else min(size, SMALL_BYTES_MAX // 2)
        return (
            size
            if len(unread) - _SIZE_BYTES >= (enough if size > SMALL_BYTES_MAX else size)
            else None
        )

    def _check_size(self, size: int) -> None:
        """If the next request is too large, set `_oversized` or raise CloseConnectionError."""
        api_key = self._unread[_SIZE_BYTES : _SIZE_BYTES + 2]
        kind = self._manager.offered.get(int.from_bytes(api_key)) if len(api_key) == 2 else None
        limit = SMALL_BYTES_MAX if self.session.role is None else (kind or ProduceRequest).bytes_max
        if size <= limit:
            return
        if self._unread[:2] == _TLS_HELLO:
            raise CloseConnectionError("it speaks TLS, and this port does not")
        reason = f"it announced a request of {size} bytes, and the limit is {limit}"
        if kind is None or self.session.role is None:
            raise CloseConnectionError(reason)
        reason += f" for {kind.__name__}"
        is_produce = kind is ProduceRequest
        if size > (_DISCARDED_PRODUCE_BYTES_MAX if is_produce else ProduceRequest.bytes_max):
            raise CloseConnectionError(reason)
        if len(self._unread) < _VERSION_END:
            return
        version = int.from_bytes(self._unread[_SIZE_BYTES + 2 : _VERSION_END])
        is_offered = kind.versions[0] <= version <= kind.versions[1]
        if not (is_offered and (is_produce or wire.has_error_code(kind, version))):
            raise CloseConnectionError(reason)
        if len(self._unread) >= SMALL_BYTES_MAX // 2:
            header = wire.read_header(start := self._unread[_SIZE_BYTES:])
            # The response to a Produce must name each of its partitions.
            request = wire.read_produce_start(header, start) if is_produce else kind()
            if request is None:
                raise CloseConnectionError(reason)
            self._oversized = _OversizedRequest(header, request, reason, _SIZE_BYTES + size)

    def _discard(self, request: _OversizedRequest) -> None:
        """Drop the received part of an oversized request, and refuse it after the last part."""
        count = min(request.bytes_left, len(self._unread))
        self._unread, self._pipeline = self._unread[count:], None
        request.bytes_left -= count
        if not request.bytes_left:
            self._oversized = None
            self._refuse(request.header, request.request, request.reason)

    def _refuse_items(self, header: wire.RequestHeader, error: wire.RequestLimitError) -> None:
        """Answer a request that has too many items. Raise the error if that is not possible."""
        kind = self._manager.offered[header.api_key]
        if self.session.role is None or not wire.has_error_code(kind, header.version):
            raise error
        self._refuse(header, kind(), str(error))

    def _refuse(self, header: wire.RequestHeader, request: Request, reason: str) -> None:
        self._manager.warn(f"refused a request from {self.session.host}: {reason}")
        response = self._loop.create_future()
        response.set_result(wire.too_large_response(request, reason))
        self._in_flight.append(_InFlightRequest(header, request, response, 0))
        self.advance_soon()

    def _awaits_certificate_login(self) -> bool:
        """Return True if the next request must wait for the login, which then calls `advance`.

        The login starts only when that request shows that the client does not use SASL.
        """
        api_key = self._unread[_SIZE_BYTES : _SIZE_BYTES + 2]
        if len(api_key) < 2:
            return True
        if api_key in _KEYS_BEFORE_LOGIN:
            return False
        if self._certificate_login is None:
            self._certificate_login = self._loop.create_task(self._log_in())
        return True

    async def _log_in(self) -> None:
        assert self._log_in_by_certificate is not None
        try:
            await self._log_in_by_certificate(self.session)
        except Exception as error:  # noqa: BLE001 - logged; it must not harm other clients
            self._close_with_error(error)
        self.session.certificate = None
        self.advance()

    def _is_throttled(self, principal: Principal) -> bool:
        """Return True if the next request must wait for a quota, which then resumes it."""
        api_key = self._unread[_SIZE_BYTES : _SIZE_BYTES + 2]
        if api_key not in (_PRODUCE_KEY, _FETCH_KEY):
            return False
        bucket = principal.produce if api_key == _PRODUCE_KEY else principal.fetch
        if bucket.admit(self._advance):
            return False
        self._throttled_by = bucket
        if self._transport is None and bucket.waiting_count > _THROTTLED_MAX:
            self.close()
        return True

    def _charge_request(self, principal: Principal, size: int) -> None:
        """Charge the next request before it is received, so that other connections wait for it."""
        api_key = self._unread[_SIZE_BYTES : _SIZE_BYTES + 2]
        if api_key == _PRODUCE_KEY:
            principal.charge_produce(size)
        elif api_key == _FETCH_KEY:
            principal.fetch.charge(REQUEST_BYTES_MIN)

    def _start(self, frame: memoryview, reserved: int) -> None:
        if not self._in_flight:
            self._budget.refill()
        try:
            manager, is_bare = self._manager, self.session.sends_bare_sasl
            if frame[:2] == _PRODUCE_KEY and not is_bare and self._start_plain(frame, reserved):
                return
            codec = manager.fetch_codec if frame[:2] == _FETCH_KEY else manager.produce_codec
            if codec is not None and not is_bare and (decoded := codec.read_request(frame)):
                header, decoded_request, items = decoded
                if self._budget.try_spend(_REQUEST_US + items):
                    if (
                        type(decoded_request) is FetchRequest
                        and not reserved
                        and manager.start_empty_fetch(self, header, decoded_request)
                    ):
                        waiting = _InFlightRequest(header, decoded_request, self._empty_fetch, 0)
                        self._in_flight.append(waiting)
                    else:
                        self._handle(header, decoded_request, reserved)
                    return
            header = _BARE_SASL if is_bare else wire.read_header(frame)
            request = self._budget.start(self._read(header, frame))
            if isinstance(request, asyncio.Task):
                self._decoding = _DecodingRequest(header, request, reserved)
                request.add_done_callback(self.advance)
            else:
                self._handle(header, request, reserved)
        except wire.RequestLimitError as error:
            self._release(reserved)
            self._refuse_items(wire.read_header(frame), error)
        except BaseException:
            self._release(reserved)
            raise

    def _start_plain(self, frame: memoryview, reserved: int) -> bool:
        """Start a plain Produce, with those that follow it if memory is free, or return False."""
        manager, following = self._manager, self._unread
        has_room = manager.has_room(len(following) + _PLAIN_REQUESTS_MAX * _OVERHEAD_BYTES)
        count_max = _PLAIN_REQUESTS_MAX if has_room else 1
        started = manager.start_plain(self.session, self._budget, (frame, following), count_max)
        if started is None:
            return False
        if isinstance(started, asyncio.Event):
            # If this request were delayed too, so would all later ones of a busy producer.
            header = wire.read_header(frame)
            request = self._loop.create_task(self._read_after(started, header, frame))
            self._decoding = _DecodingRequest(header, request, reserved)
            request.add_done_callback(self.advance)
            return True
        self._consume(started.following_bytes)
        more = started.following_bytes + (started.count - 1) * _OVERHEAD_BYTES
        manager.reserved_bytes += more
        self._reserved_bytes += more
        if not self._in_flight:
            started.responses.add_done_callback(self.advance)
        responses = cast("asyncio.Future[Response]", started.responses)
        in_flight = _InFlightRequest(_DIRECT_HEADER, _DIRECT_REQUEST, responses, reserved + more)
        self._in_flight.append(in_flight)
        return True

    async def _read_after(
        self, event: asyncio.Event, header: wire.RequestHeader, frame: memoryview
    ) -> Request:
        await event.wait()
        return await self._budget.run(self._read(header, frame))

    def _start_decoded(self, decoding: _DecodingRequest) -> bool:
        """Start the request that was being decoded. Return False if it has to wait."""
        if not decoding.request.done():
            return False
        self._decoding = None
        try:
            self._handle(decoding.header, decoding.request.result(), decoding.reserved_bytes)
        except asyncio.CancelledError:
            # Only the shutdown of the event loop cancels the task.
            self._release(decoding.reserved_bytes)
            self.close()
        except wire.RequestLimitError as error:
            self._release(decoding.reserved_bytes)
            self._refuse_items(decoding.header, error)
        except BaseException:
            self._release(decoding.reserved_bytes)
            raise
        return True

    def _handle(self, header: wire.RequestHeader, request: Request, reserved: int) -> None:
        # A client must not choose for how long its request holds shared memory.
        if reserved and type(request) is FetchRequest:
            request.max_wait_ms = min(request.max_wait_ms, int(STALLED_S * 1000))
        response = self._dispatch(request, header)
        if not self._in_flight and (self._unread or not response.done()):
            # Responses are sent in order, so only the first request in flight has a callback.
            # `_advance` itself sends one that is complete.
            response.add_done_callback(self.advance)
        self._in_flight.append(_InFlightRequest(header, request, response, reserved))

    def _read(self, header: wire.RequestHeader, frame: memoryview) -> Steps[Request]:
        yield _REQUEST_US
        if header is _BARE_SASL:
            return SaslAuthenticateRequest(bytes(frame))
        kind = self._manager.offered.get(header.api_key)
        if kind is not None and kind.versions[0] <= header.version <= kind.versions[1]:
            return (yield from wire.read_request(kind, header, frame))
        if kind is ApiVersionsRequest:
            return ApiVersionsRequest()
        name = f"request {header.api_key}" if kind is None else kind.__name__
        raise CloseConnectionError(f"{name} is not offered in version {header.version}")

    def _dispatch(self, request: Request, header: wire.RequestHeader) -> asyncio.Future[Response]:
        if isinstance(request, FetchRequest):
            room = (UNSENT_BYTES_MAX - self._manager.unsent_bytes) // 8
            request.max_bytes = min(request.max_bytes, max(room, SMALL_BYTES_MAX))
            if (principal := self.session.principal) is not None and principal.fetch.rate:
                request.max_bytes = min(
                    request.max_bytes, principal.fetch.rate // _FETCHES_PER_S + 1
                )
            if self._transport is None:
                # The client is gone, so do not read any records or keep a session.
                request.topics, request.session_epoch = (), -1
        session, pipeline = self.session, self._pipeline
        if not self._unread:
            self._pipeline = None
        elif pipeline is None and isinstance(request, ListOffsetsRequest):
            pipeline = self._pipeline = RequestPipeline(len(self._unread), {})
        context = RequestContext(
            header.version, header.client_id, session.host, session, self._budget, pipeline
        )
        try:
            response = self._manager.handle(request, context)
        except RefusedError as error:
            failed = self._loop.create_future()
            failed.set_exception(error)
            return failed
        if isinstance(response, asyncio.Future):
            return response
        return asyncio.ensure_future(response, loop=self._loop)

    # Responses

    def send_direct(self, frame: bytes) -> None:
        """Send the response to a direct request. Later requests continue in the next turn."""
        assert self._in_flight[0].response is self._direct
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(frame)
        self._in_flight.popleft()
        if self._in_flight:
            self._in_flight[0].response.add_done_callback(self.advance)
        elif self._unread or self._closing:
            self.advance_soon()

    def fail_direct(self, header: wire.RequestHeader, response: ProduceResponse) -> None:
        """Answer a direct Produce with a response that has an error."""
        assert self._in_flight[0].response is self._direct
        failed = self._loop.create_future()
        failed.set_result(response)
        self._in_flight[0] = _InFlightRequest(header, _DIRECT_REQUEST, failed, 0)
        self.advance_soon()

    def send_empty_fetch(self, header: wire.RequestHeader, response: FetchResponse) -> None:
        """Send the response to an empty Fetch. Later requests continue in the next turn."""
        codec, waiting = self._manager.fetch_codec, self._in_flight.popleft()
        assert waiting.response is self._empty_fetch
        buffers = codec and codec.write_response(header.version, header.correlation_id, response)
        assert buffers is not None
        if self._transport is not None and not self._transport.is_closing():
            self._transport.writelines(buffers)
        if self._unread or self._closing:
            self.advance_soon()

    def dispatch_waiting(self, header: wire.RequestHeader, request: Request) -> None:
        """Pass an empty Fetch or a direct ListOffsets to its ordinary handler."""
        waiting = self._in_flight.popleft()
        assert waiting.response in (self._empty_fetch, self._direct)
        self._budget.refill()
        try:
            self._handle(header, request, 0)
        except Exception as error:  # noqa: BLE001 - logged; it must not harm other clients
            self._close_with_error(error)
        self._advance()

    def _send_responses(self) -> None:
        buffers: list[Buffer] = []
        failed = False
        while self._in_flight and self._in_flight[0].response.done():
            try:
                if (written := self._encoded(self._in_flight[0])) is None:
                    break
            except asyncio.CancelledError:
                failed |= self._transport is not None
            except Exception as error:  # noqa: BLE001 - logged; it must not harm other clients
                self._manager.log_close(self.session.host, error)
                failed = True
            else:
                # After a failure, drop later responses: they would be taken for the missing one.
                buffers += () if failed else written
            self._release(self._in_flight.popleft().reserved_bytes)
            if self._in_flight and not (following := self._in_flight[0].response).done():
                following.add_done_callback(self.advance)
        if buffers and self._transport is not None and not self._transport.is_closing():
            self._transport.writelines(buffers)
        if failed:
            self.abort()

    def _encoded(self, in_flight: _InFlightRequest) -> list[Buffer] | None:
        """Return a completed request's encoded response, or None while it is being encoded."""
        if in_flight.encoding is None:
            if (buffers := self._encode_on_fast_path(in_flight)) is not None:
                return buffers
            written = self._budget.start(self._encode_response(in_flight))
            if not isinstance(written, asyncio.Task):
                return written
            in_flight.encoding = written
            written.add_done_callback(self.advance)
        return in_flight.encoding.result() if in_flight.encoding.done() else None

    def _encode_on_fast_path(self, in_flight: _InFlightRequest) -> list[Buffer] | None:
        """Return the encoded response to a Fetch or Produce that no quota applies to, or None."""
        principal = self.session.principal
        if in_flight.response.exception():
            return None
        if isinstance(response := in_flight.response.result(), EncodedResponses):
            return [response.frames]
        if principal is not None and principal.is_metered:
            return None
        request, header, manager = in_flight.request, in_flight.header, self._manager
        fields = header.version, header.correlation_id, response
        if type(request) is FetchRequest and manager.fetch_codec is not None:
            return manager.fetch_codec.write_response(*fields)
        if type(request) is ProduceRequest and request.acks and manager.produce_codec is not None:
            return [frame] if (frame := manager.produce_codec.write_response(*fields)) else None
        return None

    def _encode_response(self, in_flight: _InFlightRequest) -> Steps[list[Buffer]]:
        request = in_flight.request
        try:
            response = in_flight.response.result()
        except RefusedError as error:
            response = yield from wire.error_response(request, error)
        if in_flight.header.version < _STORAGE_ERROR_SINCE.get(type(response), 0):
            yield from _replace_storage_errors(response)
        if (principal := self.session.principal) is not None and principal.is_metered:
            yield from _meter_response(principal, response)
        if in_flight.header is _BARE_SASL:
            assert isinstance(response, SaslAuthenticateResponse)
            # Raw SASL has no way to report an error, so the connection is just closed.
            payload = response.auth_bytes
            return [] if response.error_code else [len(payload).to_bytes(_SIZE_BYTES) + payload]
        if not isinstance(request, ProduceRequest) or request.acks != 0:
            return (yield from wire.write_response(type(request), in_flight.header, response))
        assert isinstance(response, ProduceResponse)
        for topic in response.responses:
            for partition in topic.partition_responses:
                if partition.error_code in _BATCH_ERRORS:
                    # Kafka closes here too, which drops the valid batches that follow.
                    reason = partition.error_message or partition.error_code.name
                    where = f"{self.session.host} for partition {partition.index} of {topic.name}"
                    self._manager.warn(f"dropped a batch with acks=0 from {where}: {reason}")
                elif partition.error_code:
                    # Closing is the only way to make an acks=0 client refresh its metadata.
                    raise CloseConnectionError(
                        f"a Produce with acks=0 met {partition.error_code.name}"
                    )
        return []

    # Cleanup and timeouts

    def _release(self, size: int) -> None:
        if size:
            self._reserved_bytes -= size
            self._manager.release(size)

    def _release_request(self) -> None:
        (request,) = self._in_flight
        self._release(request.reserved_bytes)
        request.reserved_bytes = 0

    def fail_transfer(self, reason: str) -> None:
        """See `QueuedConnection`."""
        self._close_with_error(CloseConnectionError(reason))

    def _clear_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    def _check_login(self) -> None:
        if self.session.role is None:
            self._close_with_error(
                CloseConnectionError(f"it did not log in within {CLIENT_TIMEOUT_S:.0f} s")
            )

    def _close_with_error(self, error: Exception) -> None:
        self._manager.log_close(self.session.host, error)
        self.close()

    def _close_transport(self) -> None:
        transport, self._transport = self._transport, None
        if transport is not None:
            # `close` waits for the client to read the remaining data, which it may never do.
            self._clear_deadline()
            self._deadline = self._loop.call_later(CLIENT_TIMEOUT_S, transport.abort)
            transport.close()


def _replace_storage_errors(response: Response) -> Steps[None]:
    """Replace KAFKA_STORAGE_ERROR with a code that old clients retry, as Kafka does."""
    assert isinstance(response, ProduceResponse | FetchResponse)
    for topic in response.responses:
        parts = (
            topic.partitions
            if isinstance(topic, FetchResponse.Topic)
            else topic.partition_responses
        )
        yield 1 + len(parts) // 4
        for each in parts:
            if each.error_code is Code.KAFKA_STORAGE_ERROR:
                each.error_code = Code.NOT_LEADER_OR_FOLLOWER


def _meter_response(principal: Principal, response: Response) -> Steps[None]:
    """Charge the records of a Fetch response, and report the key's debt in `throttle_time_ms`."""
    if isinstance(response, FetchResponse):
        size = 0
        for topic in response.responses:
            yield 1 + len(topic.partitions) // 4
            size += sum([sum(map(len, each.records)) for each in topic.partitions])
        principal.charge_fetch(size, paid=REQUEST_BYTES_MIN)
        bucket = principal.fetch
    elif isinstance(response, ProduceResponse):
        bucket = principal.produce
    else:
        return
    response.throttle_time_ms = min(int(bucket.delay_s() * 1000), _THROTTLE_MS_MAX)
