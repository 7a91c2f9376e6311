"""Training of a zstd dictionary, and its evaluation on held-out records. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from corfu.errors import UsageError
from corfu.formats.compression import Compression, EntryCodec, dictionary_id
from corfu.formats.entry import encode_entry, packed_bytes
from corfu.tools.cli.common.failure import CommandError, Status

HELD_OUT = 5
"""One record in this many is held out for evaluation.

The last records are held out, because a dictionary is only used for records written after its
training.
"""

RECORDS_MIN = 50
"""Fewest records from which the result says anything about other records."""

ENTRY_BYTES = (0, 4_000, 60_000)
"""Entry sizes to evaluate. 0 means one record per entry; a busy client packs 60,000 bytes."""


@dataclass(frozen=True, slots=True)
class CompressionSizes:
    """Bytes per record, including the entry header, for entries of one size."""

    entry_bytes: int
    plain: float
    compressed: float
    with_dictionary: float


@dataclass(frozen=True, slots=True)
class TrainedDictionary:
    """A trained dictionary, and its compression of the held-out records."""

    dictionary: bytes
    records: int
    record_bytes: int
    held_out: int
    gains: tuple[CompressionSizes, ...]

    @property
    def id(self) -> int:
        """The id by which entries refer to the dictionary."""
        return dictionary_id(self.dictionary)


def train(records: Sequence[bytes], dictionary_bytes: int, level: int) -> TrainedDictionary:
    """Train a dictionary on the first records and evaluate it on the rest.

    Args:
        records: The records, in append order.
        dictionary_bytes: Maximum size of the dictionary.
        level: The zstd level for training and evaluation.

    Raises:
        CommandError: There are too few records, or they have too little in common.
        UsageError: zstandard is not installed.
    """
    if len(records) < RECORDS_MIN:
        raise CommandError(
            f"too few records to train on: got {len(records):,}, need at least {RECORDS_MIN}",
            Status.NO,
        )
    zstandard = _zstandard()
    cut = len(records) - len(records) // HELD_OUT
    training, held_out = list(records[:cut]), records[cut:]
    try:
        dictionary = zstandard.train_dictionary(dictionary_bytes, training, level=level).as_bytes()
    except zstandard.ZstdError as error:
        raise CommandError(
            f"cannot train a dictionary on {len(training):,} records of "
            f"{sum(map(len, training)):,} bytes: they are too few, too short or have too little "
            f"in common ({error})",
            Status.NO,
        ) from error
    without = EntryCodec(Compression("zstd", level=level, bytes_min=0))
    dictionary_codec = EntryCodec(
        Compression("zstd", level=level, bytes_min=0, dictionaries=(dictionary,))
    )
    gains = tuple(_measure(held_out, size, without, dictionary_codec) for size in ENTRY_BYTES)
    return TrainedDictionary(
        dictionary, len(training), sum(map(len, training)), len(held_out), gains
    )


def _zstandard() -> Any:
    try:
        import zstandard
    except ImportError as error:
        raise UsageError(
            "training needs the package zstandard: pip install 'corfu-log[compression]'"
        ) from error
    return zstandard


def _measure(
    records: Sequence[bytes],
    entry_bytes: int,
    without: EntryCodec,
    dictionary_codec: EntryCodec,
) -> CompressionSizes:
    plain = compressed = with_dictionary = 0
    for entry in entries_of(records, entry_bytes):
        plain += len(encode_entry(entry, 0))
        compressed += len(without.encode(entry, 0))
        with_dictionary += len(dictionary_codec.encode(entry, 0))
    count = len(records)
    return CompressionSizes(entry_bytes, plain / count, compressed / count, with_dictionary / count)


def entries_of(records: Sequence[bytes], entry_bytes: int) -> list[list[bytes]]:
    """Group records into entries of about `entry_bytes`, with at least one record each."""
    entries: list[list[bytes]] = []
    size = 0
    for record in records:
        if not entries or size + packed_bytes(record) > entry_bytes:
            entries.append([])
            size = 0
        entries[-1].append(record)
        size += packed_bytes(record)
    return entries
