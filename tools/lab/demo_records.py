"""The demo's record format, and the check that all records are read once and in order.

A record is `producer sequence L line`, and `producer count E` marks the end of a producer's
records. No I/O.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field


class MismatchError(Exception):
    """The records read differ from the records appended."""


@dataclass(slots=True)
class ProducerSummary:
    """Count, total size and running digest of one producer's records, in order."""

    records: int = 0
    size: int = 0
    ended: bool = False
    _digest: hashlib._Hash = field(default_factory=hashlib.sha256)

    def add(self, record: bytes) -> None:
        """Count one more record."""
        self.records += 1
        self.size += len(record)
        self._digest.update(record + b"\n")

    @property
    def digest(self) -> str:
        """SHA-256 of all records so far, each followed by a newline."""
        return self._digest.hexdigest()


def numbered_records(
    producer: int, lines: Iterable[bytes], summary: ProducerSummary
) -> Iterator[bytes]:
    """Yield a record for each line, adding it to `summary`, and then the end record."""
    for line in lines:
        record = b"%d %d L %b" % (producer, summary.records, line)
        summary.add(record)
        yield record
    yield b"%d %d E" % (producer, summary.records)


class OrderChecker:
    """Checks that each producer's records appear in the log exactly once and in order."""

    def __init__(self, producers: int) -> None:
        self.streams = [ProducerSummary() for _ in range(producers)]

    @property
    def complete(self) -> bool:
        """True once every producer's end record has been seen."""
        return all(summary.ended for summary in self.streams)

    @property
    def records(self) -> int:
        """Number of lines seen so far, over all producers."""
        return sum(summary.records for summary in self.streams)

    def add(self, record: bytes) -> None:
        """Check and count the next record of the log.

        Raises:
            MismatchError: The record is not the next one expected from its producer.
        """
        producer, sequence, rest = record.split(b" ", 2)
        summary = self.streams[int(producer)]
        if summary.ended or int(sequence) != summary.records:
            expected = "no more records" if summary.ended else f"record {summary.records}"
            raise MismatchError(
                f"producer {int(producer)}: read record {int(sequence)}, expected {expected}"
            )
        if rest[:1] == b"E":
            summary.ended = True
        else:
            summary.add(record)
