"""The terms under which the stream index lists an entry.

A term is a 40-bit number. An entry has one for each of its streams, and one for each pair of stream
and record key. Two further kinds mark entries whose streams or keys cannot be decoded. They are the
lowest terms, so a file's first posting shows whether it has any. Terms are stored, and must never
change.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, islice

from corfu.core.steps import Steps
from corfu.errors import WireError
from corfu.formats.batches import expand_steps, open_steps
from corfu.formats.compression import Compression, EntryCodec, MissingCodec
from corfu.formats.entry import ENTRY_HEAD_BYTES, FORMAT_VERSION, decode_entry, headers_of
from corfu.formats.filters import Filter, streams_in
from corfu.formats.labels import decode_runs_and_keys, summary_of
from corfu.formats.large import listed_keys
from corfu.formats.record_keys import key_hash, stream_key_hash

_UNKNOWN_STREAMS = 0
_UNKNOWN_KEYS = 1 << 32
_STREAM = 2 << 32
_KEY = 1 << 39

_KEY_TERMS_MAX = 256
"""The keys of a filter are ignored if it has more pairs of stream and key."""

_BATCHES_US_MAX = 50_000
"""The keys of an entry's Kafka batches are unknown if decoding them is estimated to take longer."""

_EXPANSION_MAX = 64
"""They are also unknown if a batch expands by this factor, so a small write costs little time."""

_NO_DICTIONARIES = Compression()


def key_term(stream: int, hash_: int) -> int:
    """Return the term of a stream and a `key_hash`."""
    return _KEY | stream_key_hash(stream, hash_)


def filter_terms(only: Filter) -> list[int]:
    """Return the ascending terms of which an entry needs one to match a filter with streams."""
    terms = [_UNKNOWN_STREAMS]
    for stream in only.streams:
        if 0 < len(only.streams) * len(only.keys) <= _KEY_TERMS_MAX:
            terms += _UNKNOWN_KEYS | stream, *[key_term(stream, each) for each in only.keys]
        else:
            terms.append(_STREAM | stream)
    return sorted(terms)


def has_term(entry: bytes, terms: Sequence[int]) -> bool:
    """Return True if an entry has one of these ascending terms."""
    return not entry_terms(entry).isdisjoint(terms)


def entry_terms(entry: bytes) -> set[int]:
    """Return the terms of an entry. Accepts malformed entries."""
    # An entry without headers has no streams. Reading their length here saves three calls.
    if len(entry) > ENTRY_HEAD_BYTES and entry[0] == FORMAT_VERSION and not any(entry[4:6]):
        return set()
    streams, slots = streams_in(entry)[:2]
    if not slots:
        return set()
    if streams and (listed := listed_keys(entry)) is not None:
        return {_STREAM | stream for stream in streams} | {_KEY | each for each in listed}
    return (
        _decoded_terms(entry)
        or {kind | stream for stream in streams for kind in (_STREAM, _UNKNOWN_KEYS)}
        or {_UNKNOWN_STREAMS}
    )


def _decoded_terms(entry: bytes) -> set[int] | None:
    """Return the terms in an entry's label columns, or None if those cannot be decoded."""
    if len(entry) <= ENTRY_HEAD_BYTES or entry[0] != FORMAT_VERSION:
        return None
    headers = headers_of(entry)
    try:
        summary, columns = summary_of(headers), EntryCodec(_NO_DICTIONARIES).columns(headers)
        if isinstance(columns, MissingCodec):
            return None
        runs, keys = decode_runs_and_keys(summary, columns)
    except WireError:
        return None
    terms = {_STREAM | stream for stream, _ in runs}
    if keys is None:
        return terms | _batch_terms(entry, runs)
    remaining = iter(keys)
    for stream, count in runs:
        own = islice(remaining, count)
        terms.update([key_term(stream, key_hash(key)) for key in own if key is not None])
    return terms


def _batch_terms(entry: bytes, runs: Sequence[tuple[int, int]]) -> set[int]:
    """Return the terms of the keys in an entry's Kafka batches, or those of unknown keys.

    The fast path decodes larger entries than this. Either result matches every key of the entry.
    """
    terms: set[int] = set()
    try:
        costs_us = accumulate(_add_batch_terms(entry, runs, terms))
        is_known = all(spent_us <= _BATCHES_US_MAX for spent_us in costs_us)
    except (WireError, ImportError):
        # The entry then matches every key, so its readers report the error.
        is_known = False
    return terms if is_known else {_UNKNOWN_KEYS | stream for stream, _ in runs}


def _add_batch_terms(entry: bytes, runs: Sequence[tuple[int, int]], terms: set[int]) -> Steps[None]:
    batches = decode_entry(entry).records
    if len(batches) != sum(count for _, count in runs):
        raise WireError(f"streams of an entry that have other batches than its {len(batches)}")
    remaining = iter(batches)
    for stream, count in runs:
        for batch in islice(remaining, count):
            expanded = yield from expand_steps(batch, _EXPANSION_MAX * len(batch))
            records = yield from open_steps(expanded)
            keys = {record.key for record in records}
            terms.update([key_term(stream, key_hash(key)) for key in keys if key is not None])
