"""Encoding and decoding of Kafka's messages.

The `kio` package provides Kafka's schemas. When a message version is first used, this module
generates a reader and a writer function from its schema and the class in `messages`. It does not
use kio's own readers and writers, because they need separate classes for each version, copy the
records, and take longer than an append. The tests compare the two implementations.

A message may list many items, so the generated functions work in steps (see `corfu.core.steps`).
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import functools
import io
import itertools
import struct
import typing
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from kio.index import load_request_schema, load_response_schema
from kio.schema.api_versions.v3 import response as api_versions
from kio.schema.errors import ErrorCode
from kio.serial import entity_writer
from kio.static.primitive import i16, i32Timedelta, i64
from msgspec import Struct

from corfu.core.steps import Steps, finish
from corfu.fastpath import native
from corfu.gateway.kafka.state.errors import Code, RefusedError

from .messages import (
    FEATURES,
    FETCH_BY_ID_SINCE,
    NO_ID,
    RESPONSES,
    ApiVersionsRequest,
    Buffer,
    FetchRequest,
    FetchResponse,
    FindCoordinatorResponse,
    LeaveGroupResponse,
    MetadataResponse,
    OffsetFetchResponse,
    PartlyEncoded,
    ProduceRequest,
    Request,
    Response,
)

if TYPE_CHECKING:
    from corfu.fastpath._native import FetchCodec, ProduceCodec

_ITEMS_PER_STEP, _STEP_US = 128, 128
_ROWS_MIN = 4
"""Shorter lists are not worth reading in bulk."""
_ERROR_ITEM_US = 5
"""Estimated cost of one item in an error response."""

_INT32_READERS = [struct.Struct(f">{n}i").unpack_from for n in range(_ITEMS_PER_STEP + 1)]
_SIZE = struct.Struct(">i")
_REQUEST_HEADER = struct.Struct(">hhih")
_RESPONSE_START = struct.Struct(">ii")
_STRING_BYTES_MAX = 2**15 - 1
_COPIED_BYTES_MAX = 4096
"""Record buffers up to this size are cheaper to copy than to send separately."""
_FORMATS = {
    "bool": "?",
    "int8": "b",
    "int16": "h",
    "error_code": "h",
    "int32": "i",
    "timedelta_i32": "i",
    "int64": "q",
    "timedelta_i64": "q",
    "datetime_i64": "q",
    "float64": "d",
    "uuid": "16s",
}


class MalformedError(Exception):
    """The bytes are not a valid encoding of the message that they claim to be."""


class RequestLimitError(MalformedError):
    """A request exceeds a limit of the gateway."""


class RequestHeader(Struct, frozen=True):
    """The header of a Kafka request."""

    api_key: int
    version: int
    correlation_id: int
    client_id: str
    end: int
    """The frame offset at which the header fields common to all versions end."""


def produce_codec() -> ProduceCodec[RequestHeader, ProduceRequest] | None:
    """Return the fast path for Produce, if it is available.

    Its methods return None for invalid or unusual input. Their Python fallbacks are `read_request`,
    `write_response` and `corfu.formats.batches.check_batch`.
    """
    module = native()
    return None if module is None else module.ProduceCodec(RequestHeader, ProduceRequest)


def fetch_codec() -> FetchCodec[RequestHeader, FetchRequest] | None:
    """Return the fast path for Fetch from version 11 on, like `produce_codec`."""
    module = native()
    return None if module is None else module.FetchCodec(RequestHeader, FetchRequest)


def read_header(frame: memoryview) -> RequestHeader:
    """Decode the header of a frame without its size prefix, or raise MalformedError."""
    if len(frame) < _REQUEST_HEADER.size:
        raise MalformedError("a request is shorter than its header")
    api_key, version, correlation_id, length = _REQUEST_HEADER.unpack_from(frame)
    end = _REQUEST_HEADER.size + max(length, 0)
    client_id = str(frame[_REQUEST_HEADER.size : end], "utf-8", "replace")
    return RequestHeader(api_key, version, correlation_id, client_id, end)


def read_request(kind: type[Request], header: RequestHeader, frame: memoryview) -> Steps[Request]:
    """Decode a request of a supported version. Its records are views into `frame`.

    Raises:
        RequestLimitError: The request has too many items or names.
        MalformedError: The frame is not a valid request.
    """
    try:
        request: Request = yield from _reader(kind, header.version, kind)(frame, header.end)
    except RequestLimitError as error:
        raise RequestLimitError(f"{kind.__name__} {header.version} is too large: {error}") from None
    except (struct.error, IndexError, ValueError) as error:
        raise MalformedError(f"{kind.__name__} {header.version} is malformed: {error}") from None
    return request


def read_produce_start(header: RequestHeader, start: memoryview) -> ProduceRequest | None:
    """Decode a Produce up to its first records. Return None unless it has just one partition."""
    is_flexible = load_request_schema(header.api_key, header.version).__flexible__
    at = header.end

    def number(layout: str) -> int:
        nonlocal at
        value: int = struct.unpack_from(layout, start, at)[0]
        at += struct.calcsize(layout)
        return value

    def length(layout: str) -> int:
        nonlocal at
        if not is_flexible:
            return number(layout)
        value, at = _read_varint(start, at)
        return value - 1

    def string() -> str:
        nonlocal at
        size = max(0, length(">h"))
        at += size
        return str(start[at - size : at], "utf-8", "replace")

    try:
        has_tags = is_flexible and number(">B")
        transactional_id, acks, timeout_ms = string() or None, number(">h"), number(">i")
        topic_count, name, partition_count = length(">i"), string(), length(">i")
        topic = ProduceRequest.Topic(name, [ProduceRequest.Partition(number(">i"))])
    except (struct.error, IndexError, ValueError):
        return None
    if has_tags or (topic_count, partition_count) != (1, 1):
        return None
    return ProduceRequest(transactional_id, acks, timeout_ms, [topic])


def write_response(
    kind: type[Request], header: RequestHeader, response: Response
) -> Steps[list[Buffer]]:
    """Encode a response, with its size prefix, as buffers to send in order."""
    # An unknown version of ApiVersions is answered in version 0, which every client can read.
    version = header.version if 0 <= header.version <= kind.versions[1] else 0
    message = _for_version(response, version)
    start = bytearray(_RESPONSE_START.size)
    buffers = yield from _writer(kind, version, type(message))(message, start)
    if kind is ApiVersionsRequest and version >= 3:
        start[-1:] = _feature_tags()
    _RESPONSE_START.pack_into(start, 0, sum(map(len, buffers)) - _SIZE.size, header.correlation_id)
    return buffers


def compile_codec(kind: type[Request], response: type[Struct], version: int) -> None:
    """Compile a version's functions now, instead of at their first use."""
    _reader(kind, version, kind)
    _writer(kind, version, response)


def write_item(kind: type[Request], item: Struct, version: int) -> bytes:
    """Encode a small part of a response, for use in a `PartlyEncoded` list."""
    return b"".join(finish(_item_writer(kind, version, type(item))(item, bytearray())))


@functools.cache
def _feature_tags() -> bytes:
    """Return the tagged fields that end an ApiVersions response. No others are ever written."""
    untagged = api_versions.ApiVersionsResponse(
        error_code=ErrorCode.none,
        api_keys=(),
        throttle_time=i32Timedelta.parse(datetime.timedelta()),
    )
    levels = [(name, i16(level)) for name, level in FEATURES.items()]
    tagged = dataclasses.replace(
        untagged,
        supported_features=tuple(
            api_versions.SupportedFeatureKey(
                name=name,
                min_version=level if name == "metadata.version" else i16(1),
                max_version=level,
            )
            for name, level in levels
        ),
        finalized_features_epoch=i64(1),
        finalized_features=tuple(
            api_versions.FinalizedFeatureKey(
                name=name, min_version_level=level, max_version_level=level
            )
            for name, level in levels
        ),
    )
    without, with_tags = io.BytesIO(), io.BytesIO()
    write = entity_writer(api_versions.ApiVersionsResponse)
    write(without, untagged)
    write(with_tags, tagged)
    return with_tags.getvalue()[without.tell() - 1 :]


def newest_version(request: Request) -> int:
    """Return the newest version in which a client can send this request."""
    has_names = isinstance(request, FetchRequest) and any(each.topic for each in request.topics)
    return FETCH_BY_ID_SINCE - 1 if has_names else request.versions[1]


def write_request(request: Request, version: int, correlation_id: int, client_id: str) -> bytes:
    """Encode a request, with its size prefix, as a client sends it."""
    name = client_id.encode()
    start = _REQUEST_HEADER.pack(request.api_key, version, correlation_id, len(name)) + name
    write = _writer(type(request), version, type(request))
    frame = b"".join(finish(write(request, bytearray(start))))
    return _SIZE.pack(len(frame)) + frame


def read_response(kind: type[Request], version: int, frame: memoryview) -> Response:
    """Decode a response frame without its size prefix, as a client does."""

    def read(into: type[Struct]) -> Any:
        return finish(_reader(kind, version, into)(frame, _SIZE.size))

    expected = RESPONSES[kind]
    if expected is FindCoordinatorResponse and version < 4:
        return FindCoordinatorResponse([read(FindCoordinatorResponse.Coordinator)])
    if expected is OffsetFetchResponse and version < 8:
        return OffsetFetchResponse([read(OffsetFetchResponse.Group)])
    response: Response = read(expected)
    return response


def _for_version(response: Response, version: int) -> Struct:
    """Return the struct to encode. Old versions have one result where newer ones have a list."""
    match response:
        case FindCoordinatorResponse() if version < 4:
            return response.coordinators[0]
        case OffsetFetchResponse() if version < 8:
            return response.groups[0]
        case LeaveGroupResponse() if version < 3 and response.members and not response.error_code:
            return response.members[0]
    return response


# Error responses

_KEY_FIELDS = {
    *("name", "topic", "topic_id", "group_id", "key", "transactional_id"),
    *("index", "partition", "partition_index", "resource_type", "resource_name", "entity"),
}
"""The fields that identify which part of the request a part of a response belongs to."""

_WITH_ITEM_ERRORS = FetchResponse, MetadataResponse
"""Clients expect errors in the items of these. Only their newer versions have a top-level code."""


def has_error_code(kind: type[Request], version: int) -> bool:
    """Return True if a supported version's response has an error code for the whole request."""
    schema = load_response_schema(kind.api_key, version)
    fields = RESPONSES[kind].__struct_fields__, schema.__dataclass_fields__
    return all("error_code" in each for each in fields)


def too_large_response(request: Request, reason: str) -> Response:
    """Return the response to a request that is too large, given what little of it was decoded."""
    code = Code.MESSAGE_TOO_LARGE if isinstance(request, ProduceRequest) else Code.INVALID_REQUEST
    response = finish(error_response(request, RefusedError(code, reason)))
    if isinstance(response, _WITH_ITEM_ERRORS):
        response.error_code = code
    return response


def error_response(request: Request, error: RefusedError) -> Steps[Response]:
    """Return the response that rejects a whole request.

    If the response has no top-level error code, each requested topic, partition or group gets one.
    """
    response: Response = yield from _error_struct(RESPONSES[type(request)], request, error)
    return response


def error_item(kind: type[Response], field: str, item: object, error: RefusedError) -> Steps[Any]:
    """Return the part of a response, for its list `field`, that rejects one item of a request."""
    return _error_struct(_nested_structs(kind)[field], item, error)


def _error_struct(kind: type[Struct], requested: Any, error: RefusedError) -> Steps[Any]:
    yield _ERROR_ITEM_US
    names = kind.__struct_fields__
    codes = [n for n in names if n.endswith("error_code") and kind not in _WITH_ITEM_ERRORS]
    fields: dict[str, Any] = dict.fromkeys(codes, error.code)
    if "error_message" in names:
        fields["error_message"] = error.text or None
    for name in _KEY_FIELDS.intersection(names):
        if not isinstance(requested, Struct):
            fields[name] = requested
        elif hasattr(requested, source := "partition" if kind is FetchResponse.Partition else name):
            fields[name] = getattr(requested, source)
    # The first version of OffsetFetch has no group-level error code.
    if not codes or kind is OffsetFetchResponse.Group:
        name, part = list(_nested_structs(kind).items())[-1]
        values = (getattr(requested, field) for field in requested.__struct_fields__)
        items = next((value for value in values if isinstance(value, list | tuple)), ())
        parts = fields[name] = []
        for item in items:
            parts.append((yield from _error_struct(part, item, error)))  # noqa: PERF401 - it yields
    return kind(**fields)


# Schemas


class _Field(Struct, frozen=True):
    """A field in the schema of one message version."""

    name: str
    form: str
    """Kafka's name for the type of the field or its items; empty for a nested struct."""
    schema: Any
    """The schema of a nested struct, or None."""
    many: bool
    nullable: bool
    default: object


def _fields(schema: Any) -> Iterator[_Field]:
    """Yield a schema's fields in wire order, omitting tagged fields, which are optional."""
    for field in dataclasses.fields(schema):
        if "tag" in field.metadata:
            continue
        form = field.metadata.get("kafka_type", "")
        within = list(_walk_annotation(field.type))
        many = any(typing.get_origin(each) is tuple for each in within)
        default: object = field.default
        if isinstance(default, datetime.timedelta):
            default = default // datetime.timedelta(milliseconds=1)
        elif default is dataclasses.MISSING or default is None:
            absent = {"uuid": NO_ID, "datetime_i64": -1}.get(form, 0)
            default = absent if form in _FORMATS and not many else None
        yield _Field(
            # kio drops the unit suffix from the names of time fields.
            name=field.name + ("_ms" if form.startswith(("timedelta", "datetime")) else ""),
            form=form,
            schema=next(filter(dataclasses.is_dataclass, within), None),
            many=many,
            nullable=type(None) in typing.get_args(field.type),
            default=default,
        )


def _is_number(field: _Field) -> bool:
    """Return True if a field has a fixed size."""
    return field.form in _FORMATS and not field.many


def _walk_annotation(annotation: Any) -> Iterator[Any]:
    yield annotation
    for argument in typing.get_args(annotation):
        yield from _walk_annotation(argument)


@functools.cache
def _nested_structs(kind: type[Struct]) -> dict[str, type[Struct]]:
    """Return the class of each field that holds a nested struct or a list of them."""
    return {
        name: each
        for name, annotation in typing.get_type_hints(kind).items()
        for each in _walk_annotation(annotation)
        if isinstance(each, type) and issubclass(each, Struct)
    }


class _CodeGenerator:
    """Builds and compiles the source code of a function for one message version."""

    def __init__(self, kind: type[Request], version: int, *, response: bool) -> None:
        load = load_response_schema if response else load_request_schema
        self.schema = load(kind.api_key, version)
        self.kind, self.response = kind, response
        self.flexible = self.schema.__flexible__
        # A client must be able to read ApiVersions before it knows which versions are supported.
        self.header_has_tags = self.flexible and not (response and kind is ApiVersionsRequest)
        self._lines: list[str] = []
        self._depth = 0
        self._values: dict[str, Any] = {}

    def name(self, value: object = None) -> str:
        """Return a fresh identifier for a variable, or one that is bound to `value`."""
        name = f"v{len(self._values)}"
        self._values[name] = value
        return name

    def add(self, *lines: str) -> None:
        self._lines += [" " * self._depth + line for line in lines]

    @contextlib.contextmanager
    def block(self, line: str) -> Iterator[None]:
        self.add(line)
        self._depth += 1
        yield
        self._depth -= 1

    @contextlib.contextmanager
    def generator(self, line: str) -> Iterator[None]:
        """Open the definition of a function that returns `Steps`, even if it has no loop."""
        with self.block(line):
            self.add(f"left = {_ITEMS_PER_STEP}", "if False: yield")
            yield

    @contextlib.contextmanager
    def loop(self, line: str) -> Iterator[None]:
        """Open a loop over items. A step ends after every `_ITEMS_PER_STEP` items of all loops."""
        with self.block(line):
            self.add(f"if not (left := left - 1): left = {_ITEMS_PER_STEP}; yield {_STEP_US}")
            yield

    def function(self, name: str) -> Any:
        code = compile("\n".join(self._lines), f"<{self.schema.__module__}>", "exec")
        exec(code, self._values)  # noqa: S102 - made of kio's schemas alone
        return self._values[name]


# Reading


@functools.cache
def _reader(
    kind: type[Request], version: int, into: type[Struct]
) -> Callable[[memoryview, int], Steps[Any]]:
    source = _ReaderGenerator(kind, version, response=into is not kind)
    with source.generator("def read(data, at):"):
        source.add("items = text_bytes = 0")
        if source.header_has_tags:
            source.tags()
        message = source.part(source.schema, into)
        source.fail_if("at > len(data)", "it ends too early")
        source.add(f"return {message}")
    return typing.cast("Callable[[memoryview, int], Steps[Any]]", source.function("read"))


class _ReaderGenerator(_CodeGenerator):
    """Generates a decoder.

    Each method emits lines that read from `data` and advance `at`. Most return the name of the
    variable that holds the value.
    """

    def fail_if(self, condition: str, reason: str, error: type[Exception] = ValueError) -> None:
        self.add(f"if {condition}: raise {self.name(error)}({reason!r})")

    def count(self, items: str) -> None:
        if not self.response:
            limit = self.kind.items_max
            self.add(f"items += {items}")
            reason = f"it lists more than the limit of {limit:,} items"
            self.fail_if(f"items > {limit}", reason, RequestLimitError)

    def count_text(self, length: str) -> None:
        """Keep the larger limit of a request for its data, because responses repeat names."""
        if not self.response and self.kind.bytes_max > (limit := Request.bytes_max):
            self.add(f"text_bytes += {length}")
            reason = f"its names exceed the limit of {limit:,} bytes"
            self.fail_if(f"text_bytes > {limit}", reason, RequestLimitError)

    def tags(self) -> None:
        self.add("if not data[at]: at += 1")
        with self.block("else:"):
            self.add(f"tags, at = {self.name(_read_varint)}(data, at)")
            self.count("tags")
            with self.loop("for _ in range(tags):"):
                self.add(f"at = {self.name(_skip_tag)}(data, at)")

    def fixed(self, layout: str) -> str:
        value, packing = self.name(), struct.Struct(">" + layout)
        self.add(f"{value}, = {self.name(packing.unpack_from)}(data, at)", f"at += {packing.size}")
        return value

    def length(self, layout: str) -> str:
        if not self.flexible:
            return self.fixed(layout)
        value = self.name()
        self.add(
            f"{value} = data[at] - 1",
            f"if {value} < 127: at += 1",
            f"else: {value}, at = {self.name(_read_varint)}(data, at); {value} -= 1",
        )
        return value

    def part(self, schema: Any, kind: type[Struct]) -> str:
        arguments: list[str] = []
        for is_number, run in itertools.groupby(_fields(schema), _is_number):
            if is_number:
                packing, names, found = self.numbers(run, kind)
                unpack = self.name(packing.unpack_from)
                self.add(f"[{names}] = {unpack}(data, at)", f"at += {packing.size}")
                arguments += found
                continue
            for field in run:
                inner = _nested_structs(kind).get(field.name, Struct)
                value = self.many(field, inner) if field.many else self.one(field, inner)
                if field.name in kind.__struct_fields__:
                    arguments.append(f"{field.name}={value}")
        if self.flexible:
            self.tags()
        return f"{self.name(kind)}({', '.join(arguments)})"

    def numbers(
        self, fields: Iterable[_Field], kind: type[Struct], padding: str = ""
    ) -> tuple[struct.Struct, str, list[str]]:
        """Return the layout of adjacent numbers, their variables, and the arguments for `kind`."""
        layout, names, arguments = ">", [], []
        for field in fields:
            if field.name not in kind.__struct_fields__:
                layout += "x" * struct.calcsize(">" + _FORMATS[field.form])
                continue
            layout += _FORMATS[field.form]
            names.append(value := self.name())
            value = f"{self.name(Code)}({value})" if field.form == "error_code" else value
            arguments.append(f"{field.name}={value}")
        return struct.Struct(layout + padding), ", ".join(names), arguments

    def many(self, field: _Field, kind: type[Struct]) -> str:
        count = self.length("i")
        with self.unless_null(count, field.name, field.nullable) as value:
            self.count(count)
            self.add(f"{value} = []")
            if field.schema and all(map(_is_number, _fields(field.schema))):
                self.rows(field.schema, kind, count, value)
            elif field.form == "int32":
                with self.block(f"if {count} <= {_ITEMS_PER_STEP}:"):
                    self.add(
                        f"{value} += {self.name(_INT32_READERS)}[{count}](data, at)",
                        f"at += 4 * {count}; {count} = 0",
                    )
            with self.loop(f"for _ in range({count}):"):
                self.add(f"{value}.append({self.one(field, kind)})")
        return value

    def rows(self, schema: Any, kind: type[Struct], count: str, value: str) -> None:
        """Read a long list of structs of numbers in bulk, until one has tagged fields.

        The variable `count` is reduced by the number of items that were added to `value`.
        """
        packing, names, arguments = self.numbers(_fields(schema), kind, "x" * self.flexible)
        size, rows = packing.size, f"{self.name(packing.iter_unpack)}(rows)"
        items = f"[{self.name(kind)}({', '.join(arguments)}) for [{names}] in {rows}]"
        if arguments == list(map("{}={}".format, kind.__struct_fields__, names.split(", "))):
            items = f"{self.name(itertools.starmap)}({self.name(kind)}, {rows})"
        with self.block(f"while {count} >= {_ROWS_MIN}:"):
            self.add(f"n = min({count}, {_ITEMS_PER_STEP})", f"rows = data[at : at + n * {size}]")
            has_tags = f"any(rows[{size - 1}::{size}])" if self.flexible else "False"
            self.add(
                f"if len(rows) < n * {size} or {has_tags}: break",
                f"{value} += {items}",
                f"at += len(rows); {count} -= n",
                "yield n // 2",
            )

    def one(self, field: _Field, kind: type[Struct]) -> str:
        if field.form in _FORMATS:
            value = self.fixed(_FORMATS[field.form])
            return f"{self.name(Code)}({value})" if field.form == "error_code" else value
        nullable = field.nullable and not field.many
        if field.schema:
            if not nullable:
                return self.part(field.schema, kind)
            with self.unless_null(self.fixed("b"), field.name, nullable) as value:
                self.add(f"{value} = {self.part(field.schema, kind)}")
            return value
        length = self.length("h" if field.form == "string" else "i")
        view = f"data[at : at + {length}]"
        with self.unless_null(length, field.name, nullable) as value:
            if field.form == "string":
                self.fail_if(f"{length} > {_STRING_BYTES_MAX}", f"{field.name} is too long")
                self.count_text(length)
                view = f"str({view}, 'utf-8', 'replace')"
            elif field.form == "bytes":
                view = f"bytes({view})"
            elif self.response:
                view = f"[{view}] if {length} else []"
            self.add(f"{value} = {view}", f"at += {length}")
        return value

    @contextlib.contextmanager
    def unless_null(self, length: str, name: str, nullable: bool) -> Iterator[str]:
        value = self.name()
        if nullable:
            self.add(f"if {length} < 0: {value} = None")
        else:
            self.fail_if(f"{length} < 0", f"{name} is null")
        with self.block("else:"):
            yield value


def _read_varint(data: memoryview, at: int) -> tuple[int, int]:
    value = 0
    for index in range(5):
        byte = data[at + index]
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return value, at + index + 1
    raise ValueError("a number is too long")


def _skip_tag(data: memoryview, at: int) -> int:
    _, at = _read_varint(data, at)
    length, at = _read_varint(data, at)
    return at + length


# Writing


_Writer = Callable[[Struct, bytearray], Steps[list[Buffer]]]

_ENCODED_ITEMS: dict[type[Struct], tuple[str, ...]] = {
    FetchResponse.Topic: ("responses",),
    FetchResponse.Partition: ("responses", "partitions"),
    MetadataResponse.Topic: ("topics",),
    OffsetFetchResponse.Partition: ("groups", "topics", "partitions"),
}
"""The items that may be in a `PartlyEncoded` list, and their paths. A version may lack a level."""


@functools.cache
def _writer(kind: type[Request], version: int, written: type[Struct]) -> _Writer:
    source = _WriterGenerator(kind, version, response=written is not kind)
    with source.generator("def write(message, out):"):
        source.add("buffers = [out]")
        if source.header_has_tags:
            source.add("out.append(0)")
        source.part(source.schema, written, "message")
        source.add("return buffers")
    return typing.cast("_Writer", source.function("write"))


@functools.cache
def _item_writer(kind: type[Request], version: int, written: type[Struct]) -> _Writer:
    source = _WriterGenerator(kind, version, response=True)
    schema = source.schema
    for name in _ENCODED_ITEMS[written]:
        schema = next((field.schema for field in _fields(schema) if field.name == name), schema)
    with source.generator("def write(message, out):"):
        source.add("buffers = [out]")
        source.part(schema, written, "message")
        source.add("return buffers")
    return typing.cast("_Writer", source.function("write"))


class _WriterGenerator(_CodeGenerator):
    """Generates an encoder.

    Each method emits lines that write to `out`, the last of `buffers`. None is written as an empty
    value if the field is not nullable in this version.
    """

    def fixed(self, layout: str, *values: str) -> None:
        if values:
            self.add(f"out += {self.name(struct.Struct('>' + layout).pack)}({', '.join(values)})")

    def length(self, layout: str, length: str) -> None:
        if self.flexible:
            self.add(
                f"n = {length} + 1",
                "while n > 127: out.append(n & 127 | 128); n >>= 7",
                "out.append(n)",
            )
        else:
            self.fixed(layout, length)

    def part(self, schema: Any, kind: type[Struct], part: str) -> None:
        layout, numbers = "", []
        for field in _fields(schema):
            known = field.name in kind.__struct_fields__
            value = f"{part}.{field.name}" if known else self.name(field.default)
            if _is_number(field):
                layout += _FORMATS[field.form]
                numbers.append(value)
                continue
            self.fixed(layout, *numbers)
            layout, numbers = "", []
            write = self.many if field.many else self.one
            write(field, _nested_structs(kind).get(field.name, Struct), value)
        self.fixed(layout, *numbers)
        if self.flexible:
            self.add("out.append(0)")

    def many(self, field: _Field, kind: type[Struct], value: str) -> None:
        count = f"({-field.nullable} if {value} is None else len({value}))"
        is_partly_encoded = f"type({value}) is {self.name(PartlyEncoded)}"
        if kind in _ENCODED_ITEMS:
            count += f" + ({value}.encoded_count if {is_partly_encoded} else 0)"
        self.length("i", count)
        item = self.name()
        with self.loop(f"for {item} in {value} or ():"):
            if field.schema:
                self.part(field.schema, kind, item)
            else:
                self.one(field, kind, item)
        if kind in _ENCODED_ITEMS:
            add = self.name(_add_records)
            self.add(f"if {is_partly_encoded}: out = {add}(buffers, out, [{value}.encoded])")

    def one(self, field: _Field, kind: type[Struct], value: str) -> None:
        if field.form in _FORMATS:
            self.fixed(_FORMATS[field.form], value)
        elif field.schema and field.nullable:
            self.fixed("b", f"-1 if {value} is None else 1")
            with self.block(f"if {value} is not None:"):
                self.part(field.schema, kind, value)
        elif field.schema:
            self.part(field.schema, kind, f"({value} or {self.name(kind())})")
        elif field.form == "records" and self.response:
            self.length("i", f"sum(map(len, {value}))")
            self.add(f"if {value}: out = {self.name(_add_records)}(buffers, out, {value})")
        else:
            layout = "h" if field.form == "string" else "i"
            with self.block(f"if {value} is None:"):
                self.length(layout, str(-field.nullable))
            with self.block("else:"):
                # Truncate, because an error message may quote a name of the maximum string length.
                encode = f".encode()[:{_STRING_BYTES_MAX}]" if field.form == "string" else ""
                self.add(f"data = {value}{encode}")
                self.length(layout, "len(data)")
                self.add("out += data")


def _add_records(buffers: list[Buffer], out: bytearray, records: Sequence[Buffer]) -> bytearray:
    for buffer in records:
        if len(buffer) <= _COPIED_BYTES_MAX:
            out += buffer
        else:
            out = bytearray()
            buffers += (buffer, out)
    return out
