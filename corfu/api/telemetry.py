"""OpenTelemetry spans for the calls that a program makes on a log.

This module is imported only if `tracing` is enabled. It wraps the methods of the traced log
instance, so other logs pay nothing. Span names and attributes follow the semantic conventions for
messaging, and log-specific attributes are named `messaging.corfu.*`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator, Iterator, Mapping
from contextlib import contextmanager
from functools import partial, wraps
from typing import ParamSpec, TypeVar, cast

from opentelemetry import context, trace
from opentelemetry.trace import Span, SpanKind, StatusCode, Tracer, TracerProvider
from opentelemetry.util.types import AttributeValue

from corfu.client.appends.packing import Submitted, exception_of, result_of
from corfu.client.appends.unobserved import FailedCall, UnobservedFailures
from corfu.client.log_client import LogClient
from corfu.errors import CorfuError
from corfu.log import Log
from corfu.places import checked_data
from corfu.runtime.event_loop import background_task
from corfu.streams import Stream
from corfu.types import Position, Record, State

P = ParamSpec("P")
T = TypeVar("T")

_OFFSET = "messaging.corfu.offset"
_EPOCH = "messaging.corfu.epoch"
_COUNT = "messaging.batch.message_count"
_SIZE = "messaging.message.body.size"

_TYPES = {"append": "send", "append_many": "send", "submit": "send", "read": "receive"}
"""The `messaging.operation.type` of each call. The conventions have no type for other calls."""

_CALLS_WITH_OFFSET = ("read", "fill", "trim")
"""Calls that take an offset. It is recorded up front, so that failed spans have it too."""


def trace_calls(log: Log, name: str, provider: TracerProvider | None) -> None:
    """Wrap the methods of an open log so that each call creates a span.

    Args:
        log: The log, which must not be in use yet.
        name: The destination name in spans. Appends to a stream use the stream's name instead.
        provider: The tracer provider, or None for the global one.
    """
    tracer = trace.get_tracer("corfu", tracer_provider=provider)
    ending: set[asyncio.Task[None]] = set()
    spans = _Spans(log, name, tracer, ending)

    def traced_stream(new_stream: Callable[[str], Stream], name: str) -> Stream:
        stream, own = new_stream(name), _Spans(log, name, tracer, ending)
        vars(stream).update(
            append=own.around(stream.append, _appended),
            append_many=own.around(stream.append_many, _all_appended),
            submit=own.around_submit(stream.submit),
        )
        return stream

    vars(log).update(
        _new_stream=partial(traced_stream, log._new_stream),
        transact=spans.around(log.transact, lambda _: {}),
        append=spans.around(log.append, _appended),
        append_many=spans.around(log.append_many, _all_appended),
        read=spans.around(log.read, _was_read),
        trim=spans.around(log.trim, _offset),
        fill=spans.around(log.fill, _filled),
        tail=spans.around(log.tail, _offset),
        seek=spans.around(log.seek, _offset),
        submit=spans.around_submit(log.submit),
        _close=spans.around_close(log._close),
    )


Attributes = Mapping[str, AttributeValue]


def _place_attributes(place: object) -> Attributes:
    if isinstance(place, Position):
        place = place.offset
    return {_OFFSET: place} if isinstance(place, int) else {}


def _appended(position: Position) -> Attributes:
    return {_OFFSET: position.offset}


def _all_appended(positions: list[Position]) -> Attributes:
    return {_COUNT: len(positions), **(_appended(positions[0]) if positions else {})}


def _was_read(found: Record | tuple[Record, ...]) -> Attributes:
    return {_SIZE: len(found.data)} if isinstance(found, Record) else {_COUNT: len(found)}


def _offset(offset: int) -> Attributes:
    return {_OFFSET: offset}


def _filled(state: State) -> Attributes:
    return {"messaging.corfu.state": state.name}


class _Spans:
    """Creates the spans of one log, or of one of its streams."""

    def __init__(
        self, log: Log, name: str, tracer: Tracer, ending: set[asyncio.Task[None]]
    ) -> None:
        self._log = log
        self._name = name
        self._tracer = tracer
        self._batch: _Batch | None = None
        self._ending = ending
        """Tasks that wait for unfinished batches, shared by the log and all its streams."""

    def around(
        self, call: Callable[P, Awaitable[T]], found: Callable[[T], Attributes]
    ) -> Callable[P, Awaitable[T]]:
        """Wrap `call` in a span. `found` converts the call's result to span attributes."""

        @wraps(call)
        async def traced(*args: P.args, **kwargs: P.kwargs) -> T:
            span = self.begin(call.__name__)
            if call.__name__ in _CALLS_WITH_OFFSET:
                place = args[0] if args else kwargs.get("place", kwargs.get("offset"))
                span.set_attributes(_place_attributes(place))
            # The call runs in the span's context. Errors are recorded only by `ending`.
            current = trace.use_span(span, record_exception=False, set_status_on_exception=False)
            with current, self.ending(span):
                result = await call(*args, **kwargs)
                span.set_attributes(found(result))
                return result

        return traced

    def around_submit(self, submit: Callable[..., Submitted]) -> Callable[..., _Submitted]:
        """Wrap `submit` so that all records of one event loop iteration share one span."""

        @wraps(submit)
        def traced(data: bytes | str | None, **options: object) -> _Submitted:
            if isinstance(data, str):
                data = checked_data(data)
            submitted = submit(data, **options)
            batch, now = self._batch, context.get_current()
            if batch is None or batch.context is not now:
                self._batch = batch = _Batch(self.begin("submit"), now)
                asyncio.get_running_loop().call_soon(self._complete, batch)
            return batch.add(submitted, len(data or b""))

        return traced

    def around_close(self, close: Callable[P, Awaitable[None]]) -> Callable[P, Awaitable[None]]:
        """Wrap `close` so that it also waits for all spans to end."""

        @wraps(close)
        async def closing(*args: P.args, **kwargs: P.kwargs) -> None:
            try:
                await close(*args, **kwargs)
            finally:
                # Every record has an outcome by now. The last batch may not have its task yet.
                await asyncio.sleep(0)
                await asyncio.gather(*self._ending)

        return closing

    def _complete(self, batch: _Batch) -> None:
        if self._batch is batch:
            self._batch = None
        task = background_task(asyncio.get_running_loop(), self._end(batch))
        self._ending.add(task)
        task.add_done_callback(self._ending.discard)

    async def _end(self, batch: _Batch) -> None:
        with self.ending(batch.span):
            await batch.settled(self._log.internals.backend.failures)

    def begin(self, operation: str) -> Span:
        """Start the span of a call, as a child of the caller's span."""
        attributes: dict[str, AttributeValue] = {
            "messaging.system": "corfu",
            "messaging.operation.name": operation,
            "messaging.destination.name": self._name,
            "messaging.client.id": self._log.client_id,
        }
        kind = SpanKind.CLIENT
        if (type_ := _TYPES.get(operation)) is not None:
            attributes["messaging.operation.type"] = type_
            kind = SpanKind.CONSUMER if type_ == "receive" else kind
        return self._tracer.start_span(
            f"{operation} {self._name}", kind=kind, attributes=attributes
        )

    @contextmanager
    def ending(self, span: Span) -> Iterator[None]:
        """End the span when the block exits, and record an error if it raised one."""
        try:
            yield
        except BaseException as error:
            _fail(span, error)
            raise
        finally:
            if isinstance(self._log, LogClient):
                span.set_attribute(_EPOCH, self._log.epoch)
            span.end()


def _fail(span: Span, error: BaseException) -> None:
    span.record_exception(error)
    span.set_status(StatusCode.ERROR, str(error))
    span.set_attribute("error.type", type(error).__name__)


class _Batch:
    """The records that one caller submitted in one event loop iteration."""

    def __init__(self, span: Span, context: context.Context) -> None:
        self.span = span
        self.context = context
        self._submitted: list[_Submitted] = []
        self._size = 0

    def add(self, submitted: Submitted, size: int) -> _Submitted:
        """Add a record, and return the awaitable for the program."""
        self._submitted.append(own := _Submitted(submitted))
        self._size += size
        return own

    async def settled(self, failures: UnobservedFailures) -> None:
        """Wait for the outcome of every record, and record the results in the span."""
        submitted, self._submitted = self._submitted, []
        self.span.set_attributes({_COUNT: len(submitted), _SIZE: self._size})
        first: Position | None = None
        has_failed = False
        for each in submitted:
            try:
                position = await each.untraced
                first = first or position
            except CorfuError as error:
                if not each.is_observed:
                    # This wait has observed the failure in place of the program.
                    each.failed = failures.add(error, 1)
                if not has_failed:
                    _fail(self.span, error)
                    has_failed = True
        if first is not None:
            self.span.set_attributes(_appended(first))


class _Submitted:
    """See `corfu.client.appends.packing.Submitted`."""

    __slots__ = ("failed", "is_observed", "untraced")

    def __init__(self, submitted: Submitted) -> None:
        self.untraced = submitted
        self.is_observed = False
        self.failed: FailedCall | None = None

    def done(self) -> bool:
        """See `Submitted`."""
        return self.untraced.done()

    def result(self) -> Position:
        """See `Submitted`."""
        return result_of(cast("Submitted", self))

    def exception(self) -> CorfuError | None:
        """See `Submitted`."""
        return exception_of(cast("Submitted", self))

    def add_done_callback(self, callback: Callable[[_Submitted], object]) -> None:
        """See `Submitted`."""
        self.untraced.add_done_callback(lambda _: callback(self))

    def __await__(self) -> Generator[object, None, Position]:
        try:
            return (yield from self.untraced.__await__())
        except CorfuError:
            self.is_observed = True
            if self.failed is not None:
                self.failed.observe(0)
            raise
