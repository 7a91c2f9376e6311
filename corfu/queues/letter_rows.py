"""The rows that record where a queue's dead letters are, and which were replayed. No I/O.

A row is written after the letters that it describes, so a trim removes those first.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from operator import itemgetter

from msgspec.structs import replace

from corfu.errors import WireError
from corfu.queues.claims import DEAD_STREAM_PREFIX
from corfu.queues.position_ranges import Range, merge_ranges
from corfu.stream_records import StreamRecord
from corfu.types import Position

REPLAY_PREFIX = ORIGINS_KEY = b"L"
"""The prefix of the replayed ranges is also the whole key of the inherited origins."""

Origin = tuple[str, str]
"""The queue and the stream that a dead letter's headers name."""

_POSITION = struct.Struct(">QI")
_DELETED_ROWS_MAX = 500


def letter_origin(letter: StreamRecord) -> Origin:
    """Return the origin of a dead letter. Any other record has empty names."""
    headers = dict(letter.headers)
    queue, stream = headers.get("corfu.group") or b"", headers.get("corfu.stream") or b""
    return queue.decode(errors="replace"), stream.decode(errors="replace")


def is_omitted(letter: StreamRecord) -> bool:
    """Return True if a dead letter lacks its job's data and headers."""
    return letter.headers[-1][0] == "corfu.omitted"


def dead_stream_row(stream: str) -> dict[bytes, bytes]:
    """Return the row that names a dead-letter stream."""
    return {DEAD_STREAM_PREFIX + stream.encode(): b"1"}


def range_row(stream: str, start: Position, end: Position) -> dict[bytes, bytes]:
    """Return the row that marks a stream's letters in `[start, end)` as replayed."""
    return {_range_key(stream, end): _POSITION.pack(*start) + stream.encode()}


def _range_key(stream: str, end: Position) -> bytes:
    # With a long name in each key, the rows of a replay would not fit one entry's labels.
    return REPLAY_PREFIX + _POSITION.pack(*end) + blake2b(stream.encode(), digest_size=8).digest()


def origins_row(origins: Mapping[Origin, str]) -> dict[bytes, bytes]:
    """Return the row with which a promoted queue inherits the letters of its source."""
    return {ORIGINS_KEY: "\n".join(" ".join((*k, own)) for k, own in origins.items()).encode()}


class LetterRows:
    """The decoded rows of one queue. Raises WireError for an invalid row.

    Attributes:
        streams: The names of its dead-letter streams.
        origins: The origins of its letters, each with the present name of the job's stream.
        inherits: Whether it has letters that are older than its table.
    """

    def __init__(self, queue: str, inputs: Iterable[str], rows: Mapping[bytes, bytes]) -> None:
        self.streams: list[str] = []
        self.origins = {(queue, stream): stream for stream in inputs}
        self.inherits = ORIGINS_KEY in rows
        self._stored: dict[str, list[Range]] = {}
        for key in sorted(key for key in rows if key[:1] in (DEAD_STREAM_PREFIX, REPLAY_PREFIX)):
            try:
                self._decode(key, rows[key])
            except (ValueError, struct.error) as error:
                raise WireError(f"the row {key!r:.60} of a queue is invalid: {error}") from error
        self._replayed = {stream: merge_ranges(ranges) for stream, ranges in self._stored.items()}

    def _decode(self, key: bytes, value: bytes) -> None:
        if key.startswith(DEAD_STREAM_PREFIX):
            self.streams.append(key[1:].decode())
        elif key == ORIGINS_KEY:
            lines = map(str.split, value.decode().splitlines())
            self.origins |= {(queue, stream): own for queue, stream, own in lines}
        else:
            start, stream = Position(*_POSITION.unpack_from(value)), value[_POSITION.size :]
            end = Position(*_POSITION.unpack_from(key, len(REPLAY_PREFIX)))
            self._stored.setdefault(stream.decode(), []).append((start, end))

    def replayed(self, stream: str) -> list[Range]:
        """Return the disjoint ranges in which all letters of a stream were replayed, in order."""
        return self._replayed.get(stream, [])

    def unreplayed(self, stream: str, start: Position, end: Position) -> list[Range]:
        """Return the other parts of `[start, end)`."""
        parts = []
        for first, last in (*self.replayed(stream), (end, end)):
            parts.append((start, min(first, end)))
            start = max(start, last)
        return [(first, last) for first, last in parts if first < last]

    def is_replayed(self, letter: StreamRecord) -> bool:
        """Return True if a dead letter was replayed."""
        ranges = self.replayed(letter.stream)
        at = bisect_right(ranges, letter.position, key=itemgetter(0))
        return at > 0 and letter.position < ranges[at - 1][1]

    def mark_replayed(self, stream: str, ranges: Iterable[Range]) -> dict[bytes, bytes | None]:
        """Return the rows that add some ranges of replayed letters."""
        old = self._stored.get(stream, [])
        new = set(merge_ranges([*old, *ranges]))
        # The new rows cover these, so it does no harm if some remain.
        obsolete = [each for each in old if each not in new][:_DELETED_ROWS_MAX]
        rows: dict[bytes, bytes | None] = {_range_key(stream, end): None for _, end in obsolete}
        for start, end in sorted(new.difference(old)):
            rows |= range_row(stream, start, end)
        return rows

    def job_of(self, letter: StreamRecord) -> StreamRecord | None:
        """Return the job that a letter has copied, at the letter's position; None if foreign."""
        if (stream := self.origins.get(letter_origin(letter))) is None:
            return None
        added = max(at for at, (name, _) in enumerate(letter.headers) if name == "corfu.group")
        return replace(letter, stream=stream, headers=letter.headers[:added])
