"""The two encodings of request and response bodies, and the framing of event streams."""

from __future__ import annotations

import abc
import io
import struct
import zlib
from collections.abc import Callable
from functools import cache
from typing import ClassVar, TypeVar

import cbor2
import msgspec

from .errors import ErrorType, KinesisError

T = TypeVar("T")

_CBOR_READS_MAX = 30_000
"""Bounds the decoded objects, which can be 60 times larger than their encoding.

The decoder reads at least once for each object. A full PutRecords takes under 10,000 reads.
"""
_CBOR_DEPTH_MAX = 16
_TIME_TAG = 1


class BodyEncoding(abc.ABC):
    """An encoding of bodies. A response has the encoding of its request."""

    content_type: ClassVar[bytes]

    def decode(self, body: bytes, kind: type[T]) -> T:
        """Return a validated request. Raises KinesisError."""
        try:
            return self._decode(body, kind)
        except msgspec.ValidationError as error:
            text = str(error)[:500]
            has_wrong_type = (", got `" in text and "got `null`" not in text) or "base64" in text
            type_ = ErrorType.SERIALIZATION if has_wrong_type else ErrorType.VALIDATION
            raise KinesisError(type_, text) from None
        except (msgspec.DecodeError, cbor2.CBORDecodeError, ValueError, RecursionError) as error:
            text = f"the body is not valid {self.content_type.decode()}: {error.__cause__ or error}"
            raise KinesisError(ErrorType.SERIALIZATION, text[:500]) from None

    @abc.abstractmethod
    def _decode(self, body: bytes, kind: type[T]) -> T: ...

    @abc.abstractmethod
    def encode(self, value: object) -> bytes:
        """Return the body of a response."""

    @abc.abstractmethod
    def timestamp(self, time_ms: int) -> float:
        """Convert Unix milliseconds to a timestamp of a response."""

    @abc.abstractmethod
    def time_ms(self, timestamp: float) -> int:
        """Convert a timestamp of a request to Unix milliseconds."""

    def event(self, name: str, value: object, *, is_error: bool = False) -> bytes:
        """Return one message of an `application/vnd.amazon.eventstream` response."""
        headers = _event_headers(b"exception" if is_error else b"event", name, self.content_type)
        payload = self.encode(value)
        prelude = struct.pack(">II", 16 + len(headers) + len(payload), len(headers))
        head = prelude + zlib.crc32(prelude).to_bytes(4) + headers
        return b"".join((head, payload, zlib.crc32(payload, zlib.crc32(head)).to_bytes(4)))


@cache
def _event_headers(kind: bytes, name: str, content_type: bytes) -> bytes:
    return b"".join(
        struct.pack(f">B{len(key)}sBH", len(key), key, 7, len(text)) + text
        for key, text in (
            (b":message-type", kind),
            (b":%b-type" % kind, name.encode()),
            (b":content-type", content_type),
        )
    )


class _Json(BodyEncoding):
    content_type = b"application/x-amz-json-1.1"

    def _decode(self, body: bytes, kind: type[T]) -> T:
        return msgspec.json.decode(body or b"{}", type=kind)

    def encode(self, value: object) -> bytes:
        return msgspec.json.encode(value)

    def timestamp(self, time_ms: int) -> float:
        return time_ms / 1000

    def time_ms(self, timestamp: float) -> int:
        return round(timestamp * 1000)


class _LimitedReader(io.RawIOBase):
    def __init__(self, data: bytes) -> None:
        self._data = io.BytesIO(data)
        self._reads = 0

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1, /) -> bytes:
        self._reads += 1
        if self._reads > _CBOR_READS_MAX:
            raise ValueError("it has more items than any request")
        return self._data.read(size)


class _TagDecoders(dict[int, Callable[[object, bool], object]]):
    """Refuses unlisted tags, from which cbor2 would build regular expressions and the like."""

    def __missing__(self, tag: int) -> Callable[[object, bool], object]:
        raise ValueError(f"no request has the tag {tag}")


class _Cbor(BodyEncoding):
    content_type = b"application/x-amz-cbor-1.1"

    # Amazon's SDKs put milliseconds under this tag, where RFC 8949 has seconds.
    _tags = _TagDecoders({_TIME_TAG: lambda value, _immutable: value})

    def _decode(self, body: bytes, kind: type[T]) -> T:
        value = cbor2.load(
            io.BytesIO(b"\xa0") if not body else _LimitedReader(body),  # type: ignore[arg-type]
            semantic_decoders=self._tags,
            max_depth=_CBOR_DEPTH_MAX,
        )
        return msgspec.convert(value, kind, builtin_types=(bytes,))

    def encode(self, value: object) -> bytes:
        return cbor2.dumps(value)

    def timestamp(self, time_ms: int) -> float:
        return time_ms

    def time_ms(self, timestamp: float) -> int:
        return round(timestamp)


JSON: BodyEncoding = _Json()
CBOR: BodyEncoding = _Cbor()

ENCODINGS = {each.content_type: each for each in (JSON, CBOR)}
"""The encodings by content type."""
