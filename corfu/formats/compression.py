"""Per-entry compression: the choice of codec, level and dictionaries.

This module does no I/O, except that it imports the codec libraries on first use. They are installed
with the `compression` extra. A reader uses the codec that the entry's header names, regardless of
its own settings. An entry is compressed once, by the client that creates it. Its digest covers the
stored bytes. Storage units decompress its labels, and its records only to build partial entries.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from types import ModuleType
from typing import Any, Literal, get_args

import xxhash
from msgspec import Struct

from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import UsageError, WireError
from corfu.formats.entry import (
    CODEC_LZ4,
    CODEC_NONE,
    CODEC_ZSTD,
    CODEC_ZSTD_DICTIONARY,
    ENTRY_HEAD_BYTES,
    FORMAT_VERSION,
    Compressed,
    EntryBody,
    decode_compressed,
    decode_entry,
    encode_compressed,
    encode_entry,
    encode_sizes,
    headers_of,
    record_count_of,
    records_at,
    with_headers,
)
from corfu.formats.labels import Label, columns_of, decode_labels, encode_headers, summary_of

CodecName = Literal["zstd", "lz4"]

DICTIONARY_BYTES_MAX = 1 << 20
"""The maximum dictionary size. zstd's tool makes 110 KiB, so a larger file is likely a mistake."""

LEVELS_MAX = {"zstd": 22, "lz4": 12}

ZSTD_LEVEL = 1
"""The default level.

Level 3, zstd's own default, takes a third longer, and its output for JSON and text is within 5 % of
the same size.
"""

_BYTES_MIN = 256
_BYTES_MIN_DICTIONARY = 64

_LIBRARIES = {
    CODEC_ZSTD: "zstandard",
    CODEC_LZ4: "lz4.block",
    CODEC_ZSTD_DICTIONARY: "zstandard",
}

Expand = Callable[[Compressed], bytes]


@dataclass(frozen=True, slots=True)
class Compression:
    """Compression settings of a client: how it compresses entries, and which it can read."""

    codec: CodecName | None = None
    """The codec for appended entries, or None for no compression."""

    level: int | None = None
    """For zstd, 1 to 22 (default 1). For lz4, 1 to 12 selects high compression over fast mode."""

    bytes_min: int | None = None
    """Smaller entries are not compressed. The default is 256 bytes, or 64 with a dictionary."""

    dictionaries: tuple[bytes, ...] = field(default=(), repr=False)
    """Trained zstd dictionaries. All are used for reading, and the first for zstd appends."""

    def __post_init__(self) -> None:
        if self.codec not in (None, *get_args(CodecName)):
            names = ", ".join(get_args(CodecName))
            raise ValueError(f"compression {self.codec!r} is unknown: expected one of {names}")
        if self.level is not None:
            if self.codec is None:
                raise ValueError(f"compression level {self.level} needs a codec")
            if not 1 <= self.level <= LEVELS_MAX[self.codec]:
                raise ValueError(
                    f"level {self.level} of {self.codec} is not in [1, {LEVELS_MAX[self.codec]}]"
                )
        if self.bytes_min is not None and self.bytes_min < 0:
            raise ValueError(f"bytes_min must be 0 or more, not {self.bytes_min}")
        for dictionary in self.dictionaries:
            if not 0 < len(dictionary) <= DICTIONARY_BYTES_MAX:
                raise ValueError(
                    f"a dictionary of {len(dictionary):,} bytes is invalid: it must have 1 to "
                    f"{DICTIONARY_BYTES_MAX:,} bytes"
                )


class MissingCodec(Struct, frozen=True):
    """The library or dictionary that this process lacks to read an intact entry."""

    library: str = ""
    """The library that is not installed, or "" if a dictionary is missing instead."""

    dictionary: int = 0
    """The id of the missing dictionary."""


def dictionary_id(dictionary: bytes) -> int:
    """Return the id by which entries refer to a dictionary: a digest of its contents.

    zstd's own dictionary id is not used, because it can be chosen freely. Two dictionaries with the
    same id would silently decode to wrong records.
    """
    return xxhash.xxh3_64_intdigest(dictionary)


def dictionary_of(entry: bytes) -> int | None:
    """Return the id of the dictionary that an entry needs, if any. Accepts malformed entries."""
    if len(entry) <= ENTRY_HEAD_BYTES or entry[0] != FORMAT_VERSION:
        return None
    try:
        if entry[1] == CODEC_ZSTD_DICTIONARY:
            return decode_compressed(entry).dictionary
        summary_of(headers := headers_of(entry))
        columns = columns_of(headers)
    except WireError:
        return None
    return columns.dictionary if columns.codec == CODEC_ZSTD_DICTIONARY else None


class EntryCodec:
    """Encodes and decodes entries with one client's compression settings. Not thread-safe."""

    encode: Callable[[Sequence[bytes], int], bytes]
    """Encodes records and a timestamp in microseconds as an entry, like `encode_entry`."""

    def __init__(self, compression: Compression, native: ModuleType | None = None) -> None:
        """Load the codec and dictionaries. `native` is the fast path module, used for decoding.

        Raises:
            UsageError: The required library is not installed, or a dictionary is invalid.
        """
        self.native = native
        self.dictionaries = compression.dictionaries
        self._decode: Callable[[bytes], EntryBody] = (
            decode_entry if native is None else native.decode_entry
        )
        self._expand: dict[tuple[int, int], Expand] = {}
        """The decompressor for each (codec, dictionary id), created on first use."""
        for dictionary in compression.dictionaries:
            zstandard = _require_library(CODEC_ZSTD)
            expand = _zstd_expand(zstandard, _load_dictionary(zstandard, dictionary, ZSTD_LEVEL))
            self._expand[CODEC_ZSTD_DICTIONARY, dictionary_id(dictionary)] = expand
        self._compressor = None if compression.codec is None else _Compressor(compression)
        self.encode = encode_entry if self._compressor is None else self._compressor.encode

    def encode_labelled(
        self, records: Sequence[bytes], timestamp_us: int, labels: Sequence[Label]
    ) -> bytes:
        """Encode an entry that holds `records` and their labels."""
        return self.compress(encode_entry(records, timestamp_us, encode_headers(labels)))

    def compress(self, entry: bytes) -> bytes:
        """Compress the records and the label columns of an uncompressed entry of native records.

        Each of the two is compressed only if that makes it smaller.
        """
        return entry if self._compressor is None else self._compressor.compress(entry)

    def encode_with_headers(
        self, records: Sequence[bytes], timestamp_us: int, headers: bytes
    ) -> bytes:
        """Encode an entry that holds `records` and headers that are already encoded."""
        if self._compressor is None:
            return encode_entry(records, timestamp_us, headers)
        return self._compressor.encode(records, timestamp_us, headers)

    def decode(self, data: bytes) -> EntryBody | MissingCodec:
        """Decode an entry, or return what is missing to decompress it.

        No input can expand to more than ENTRY_BYTES_MAX.

        Raises:
            WireError: The data is not exactly one valid entry.
        """
        if data[1:2] == b"\0":
            return self._decode(data)
        packed = decode_compressed(data)
        body = self.expand(packed)
        return (
            body
            if isinstance(body, MissingCodec)
            else self._decode(packed.uncompressed_head + body)
        )

    def decode_labels(self, data: bytes) -> tuple[Label, ...] | MissingCodec:
        """Decode the labels of a valid entry, or return what is missing to decompress them.

        Raises:
            WireError: The headers are malformed, or from a newer version.
        """
        headers, count = headers_of(data), record_count_of(data)
        if not headers:
            return (Label(),) * count
        summary, columns = summary_of(headers), self.columns(headers)
        if isinstance(columns, MissingCodec):
            return columns
        return decode_labels(summary, columns, count)

    def columns(self, headers: bytes) -> bytes | MissingCodec:
        """Decompress the columns of headers whose summary is valid. May raise WireError."""
        packed = columns_of(headers)
        return bytes(packed.data) if packed.codec == CODEC_NONE else self.expand(packed)

    @cached_property
    def has_zstd(self) -> bool:
        """Whether zstd's library is installed."""
        try:
            _require_library(CODEC_ZSTD)
        except UsageError:
            return False
        return True

    def pack(self, data: memoryview) -> bytes:
        """Return a codec byte, its size fields, and `data` as that codec encodes it."""
        if self._compressor is None:
            return bytes((CODEC_NONE,)) + data
        return self._compressor.pack(data)

    def expand(self, packed: Compressed) -> bytes | MissingCodec:
        """Decompress bytes, or return what is missing for that. May raise WireError."""
        expand = self._expand.get((packed.codec, packed.dictionary))
        if expand is None:
            made = self._make_expand(packed)
            if isinstance(made, MissingCodec):
                return made
            expand = made
        body = expand(packed)
        if len(body) != packed.expanded_bytes:
            raise WireError(f"an entry of {len(body)} bytes that says {packed.expanded_bytes}")
        return body

    def _make_expand(self, packed: Compressed) -> Expand | MissingCodec:
        library = _LIBRARIES[packed.codec]
        try:
            module = importlib.import_module(library)
        except ImportError:
            return MissingCodec(library.partition(".")[0])
        if packed.codec == CODEC_ZSTD_DICTIONARY:
            # All supplied dictionaries were loaded when the client was opened.
            return MissingCodec(dictionary=packed.dictionary)
        expand = _zstd_expand(module) if packed.codec == CODEC_ZSTD else _lz4_expand(module)
        self._expand[packed.codec, 0] = expand
        return expand


class _Compressor:
    """Compresses entries with one codec."""

    def __init__(self, compression: Compression) -> None:
        with_dictionary = compression.codec == "zstd" and bool(compression.dictionaries)
        self._dictionary = 0
        self._bytes_min = _BYTES_MIN_DICTIONARY if with_dictionary else _BYTES_MIN
        if compression.bytes_min is not None:
            self._bytes_min = compression.bytes_min
        if compression.codec == "lz4":
            self._codec = CODEC_LZ4
            self._compress = _lz4_compress(_require_library(CODEC_LZ4), compression.level)
            return
        zstandard = _require_library(CODEC_ZSTD)
        self._codec = CODEC_ZSTD
        loaded = None
        level = compression.level or ZSTD_LEVEL
        if with_dictionary:
            self._codec = CODEC_ZSTD_DICTIONARY
            self._dictionary = dictionary_id(compression.dictionaries[0])
            loaded = _load_dictionary(zstandard, compression.dictionaries[0], level)
        self._compress = zstandard.ZstdCompressor(
            level=level,
            dict_data=loaded,
            # The entry's header already names the dictionary, and entries have their own digest.
            write_dict_id=False,
            write_checksum=False,
            write_content_size=True,
        ).compress

    def encode(self, records: Sequence[bytes], timestamp_us: int, headers: bytes = b"") -> bytes:
        """Encode an entry that holds `records`, compressed only if that makes it smaller."""
        return self._compress_records(encode_entry(records, timestamp_us, headers))

    def compress(self, entry: bytes) -> bytes:
        """See `EntryCodec.compress`."""
        if headers := headers_of(entry):
            entry = with_headers(entry, self._compress_columns(headers))
        return self._compress_records(entry)

    def pack(self, data: memoryview) -> bytes:
        """See `EntryCodec.pack`."""
        sizes = encode_sizes(self._codec, len(data), self._dictionary)
        return b"".join((bytes((self._codec,)), sizes, self._compress(data)))

    def _compress_records(self, uncompressed: bytes) -> bytes:
        if len(uncompressed) - records_at(uncompressed) + ENTRY_HEAD_BYTES < self._bytes_min:
            return uncompressed
        data = self._compress(memoryview(uncompressed)[records_at(uncompressed) :])
        packed = encode_compressed(uncompressed, self._codec, self._dictionary, data)
        return packed if len(packed) < len(uncompressed) else uncompressed

    def _compress_columns(self, headers: bytes) -> bytes:
        columns = columns_of(headers).data
        if len(columns) < self._bytes_min:
            return headers
        packed = headers[: -len(columns) - 1] + self.pack(columns)
        return packed if len(packed) < len(headers) else headers


def _require_library(codec: int) -> Any:
    library = _LIBRARIES[codec]
    try:
        return importlib.import_module(library)
    except ImportError as error:
        raise UsageError(
            f"compression needs the package {library.partition('.')[0]}: "
            "pip install 'corfu-log[compression]'"
        ) from error


def _load_dictionary(zstandard: Any, dictionary: bytes, level: int) -> Any:
    """Load a zstd dictionary. Raises UsageError if it is not a trained dictionary."""
    try:
        loaded = zstandard.ZstdCompressionDict(dictionary, dict_type=zstandard.DICT_TYPE_FULLDICT)
        # Without this, a wrong file would be detected only at the first entry, or never.
        loaded.precompute_compress(level=level)
    except zstandard.ZstdError as error:
        raise UsageError(
            f"a dictionary of {len(dictionary):,} bytes is not a trained zstd dictionary"
        ) from error
    return loaded


def _zstd_expand(zstandard: Any, dictionary: Any = None) -> Expand:
    decompressor = zstandard.ZstdDecompressor(dict_data=dictionary, max_window_size=ENTRY_BYTES_MAX)

    def expand(packed: Compressed) -> bytes:
        try:
            # The library allocates the size that the frame declares, so check that size first.
            frame = zstandard.get_frame_parameters(packed.data)
            declared = frame.content_size
            if declared != packed.expanded_bytes or frame.window_size > ENTRY_BYTES_MAX:
                raise WireError(
                    f"an entry of {packed.expanded_bytes} bytes whose zstd frame has {declared}, "
                    f"with a window of {frame.window_size}"
                )
            result: bytes = decompressor.decompress(packed.data, allow_extra_data=False)
        except zstandard.ZstdError as error:
            raise WireError(f"an entry that zstd cannot expand: {error}") from error
        return result

    return expand


def _lz4_expand(lz4: Any) -> Expand:
    def expand(packed: Compressed) -> bytes:
        try:
            result: bytes = lz4.decompress(packed.data, uncompressed_size=packed.expanded_bytes)
        except lz4.LZ4BlockError as error:
            raise WireError(f"an entry that lz4 cannot expand: {error}") from error
        return result

    return expand


def _lz4_compress(lz4: Any, level: int | None) -> Callable[[memoryview], bytes]:
    def fast(data: memoryview) -> bytes:
        result: bytes = lz4.compress(data, store_size=False)
        return result

    def slow(data: memoryview) -> bytes:
        result: bytes = lz4.compress(
            data, store_size=False, mode="high_compression", compression=level
        )
        return result

    return fast if level is None else slow


def compression_of(
    base: Compression,
    compression: CodecName | Compression | None,
    dictionaries: Sequence[bytes],
) -> Compression:
    """Merge the compression arguments of `corfu.connect` into a client's settings.

    Raises:
        UsageError: The arguments are invalid, or need a library that is not installed.
    """
    if isinstance(compression, Compression):
        base, compression = compression, compression.codec
    try:
        return replace(
            base,
            codec=compression or base.codec,
            dictionaries=tuple(dictionaries) or base.dictionaries,
        )
    except ValueError as error:
        raise UsageError(str(error)) from error
