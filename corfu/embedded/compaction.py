"""Compaction of an embedded log: removes each record that a later one of its key has replaced."""

from __future__ import annotations

from collections.abc import Mapping

from corfu.embedded.catalog import SegmentCatalog
from corfu.embedded.manifest import LocalManifest, StoredStream, key_digest
from corfu.embedded.row_reader import RowReader
from corfu.embedded.rows import UNREADABLE, OpenRow, stream_sizes
from corfu.errors import CorfuError
from corfu.formats.archived_entry import Row
from corfu.formats.filters import Filter
from corfu.messages import UNKNOWN_STREAM, StreamPolicy
from corfu.types import Offset, StreamId

Policies = Mapping[StreamId, StreamPolicy]

_KEYS_MAX = 1 << 20
"""A pass ends early at this many keys, which take about 150 MB."""

_DIGEST_BYTES = 32
_INDEX_BITS = 32


class StalePolicyError(Exception):
    """A policy has changed since the cleaner based a step on it. The step has no effect."""


def check_policies(
    before: LocalManifest, now: LocalManifest, streams: Mapping[StreamId, object]
) -> None:
    """Raise StalePolicyError if one of the streams has another policy than before."""
    if any(before.state_of(each).policy != now.state_of(each).policy for each in streams):
        raise StalePolicyError


def due_streams(
    catalog: SegmentCatalog, policies: Policies, now_us: int, bytes_min: int
) -> Policies:
    """Return those of the compacted streams whose segments need a pass.

    Without a deadline, a stream waits until its new records are as large as its compacted ones,
    and the new records are a quarter of the segments to rewrite. Each byte is thus copied only a
    few times.
    """
    late, grown = [], {}
    for stream, policy in policies.items():
        state, summaries = catalog.manifest.state_of(stream), catalog.summaries_of(stream)
        new = [each for each in summaries if each.last >= state.compacted_until]
        new_bytes = sum(each.size - each.bytes_below(state.compacted_until) for each in new)
        waited_s = (now_us - min((each.oldest_us for each in new), default=now_us)) / 1e6
        if 0 < policy.lag_s_max <= waited_s or _expired_tombstones(state, policy, now_us):
            late.append(stream)
        elif new and 2 * new_bytes >= sum(each.size for each in summaries):
            grown[stream] = new_bytes
    cost = sum(each.file.size for each in catalog.segments if each.streams.keys() & grown.keys())
    due = [*late, *grown] if sum(grown.values()) >= max(bytes_min, cost // 4) else late
    return {stream: policies[stream] for stream in due}


def _expired_tombstones(state: StoredStream, policy: StreamPolicy, now_us: int) -> int:
    """Return the offset below which tombstones are removed (rule `tombstone-goes-last`)."""
    expired_us = now_us - 1_000_000 * policy.tombstones_s
    return max((until for until, since_us in _delays(state) if since_us <= expired_us), default=0)


def _delays(state: StoredStream) -> list[tuple[Offset, int]]:
    """Return each offset below which tombstones wait for their removal, and since when."""
    first = state.tombstones_until, state.tombstones_since_us
    return [first, *state.later_tombstones] if state.tombstones_until else []


def _with_delay(
    delays: list[tuple[Offset, int]], until: Offset, now_us: int, delay_s: int
) -> list[tuple[Offset, int]]:
    """Begin the delay of the tombstones below `until`.

    The end of each delay costs a pass. Those that begin within a tenth of their length, or within
    a minute, therefore end together. The oldest one is never prolonged.
    """
    step_us = 1_000_000 * max(1, delay_s // 10, min(delay_s, 60))
    if len(delays) > 1 and delays[-1][1] // step_us >= now_us // step_us:
        return [*delays[:-1], (until, max(now_us, delays[-1][1]))]
    return [*delays, (until, now_us)]


def _short(key: bytes) -> bytes:
    return key if len(key) < _DIGEST_BYTES else key_digest(key)


class CompactionPass:
    """One pass over some streams: `find_latest`, and then `compact` for the rows to rewrite.

    Attributes:
        end: The records below this offset replace earlier ones.
        unreadable: The error of an entry that may have records of the streams.
    """

    def __init__(self, catalog: SegmentCatalog, policies: Policies, now_us: int) -> None:
        self.end = Offset(0)
        self.unreadable: CorfuError | None = None
        self._codec = catalog.codec
        self._based_on = catalog.manifest
        self._policies = policies
        self._latest: dict[StreamId, dict[bytes, int]] = {stream: {} for stream in policies}
        self._expired = {
            stream: _expired_tombstones(catalog.manifest.state_of(stream), policy, now_us)
            for stream, policy in policies.items()
        }
        self._changed: set[StreamId] = set()
        self._last_tombstone: dict[StreamId, int] = {}
        self._dropped: dict[StreamId, Offset] = {}

    async def find_latest(self, reader: RowReader, start: Offset, end: Offset) -> None:
        """Find each key's last record among those of a range that are not compacted yet."""
        done = {each: self._based_on.state_of(each).compacted_until for each in self._latest}
        only, keys = Filter(frozenset(done)), 0
        self.end = max(start, min(done.values(), default=end))
        while self.end < end and keys < _KEYS_MAX:
            rows, self.end = await reader.page(only, self.end, end)
            for opened in filter(None, map(self._open, rows)):
                offset = opened.value.offset
                records = zip(opened.streams, opened.columns.keys, opened.indexes, strict=True)
                for stream, key, index in records:
                    if key is not None and offset >= done.get(stream, end):
                        latest, short = self._latest[stream], _short(key)
                        keys += short not in latest
                        latest[short] = offset << _INDEX_BITS | index

    def compact(self, row: Row) -> Row | None:
        """Return what stays of a row: the same object if it is unchanged."""
        if (opened := self._open(row)) is None:
            return row
        offset, nulls, kept = row.offset, opened.columns.nulls, []
        records = zip(opened.streams, opened.columns.keys, opened.indexes, strict=True)
        for number, (stream, key, index) in enumerate(records):
            if key is None or stream not in self._latest:
                kept.append(number)
            elif self._latest[stream].get(_short(key), 0) > offset << _INDEX_BITS | index:
                self._changed.add(stream)
            elif number in nulls and offset < self._expired[stream]:
                self._changed.add(stream)
                self._dropped[stream] = Offset(offset + 1)
            else:
                kept.append(number)
                if number in nulls:
                    self._last_tombstone[stream] = max(offset, self._last_tombstone.get(stream, 0))
        return opened.with_only(kept)

    def _open(self, row: Row) -> OpenRow | None:
        streams = stream_sizes(row, self._codec) if row.entry and self._latest else ()
        if any(each in self._latest or each == UNKNOWN_STREAM for each in streams):
            try:
                return OpenRow(row, self._codec)
            except UNREADABLE as error:
                self.unreadable = error
        return None

    def record_removals(self, manifest: LocalManifest) -> None:
        """Edit the manifest that lists compacted rows. Raises StalePolicyError."""
        check_policies(self._based_on, manifest, self._latest)
        for stream in sorted(self._changed):
            state = manifest.state_of(stream)
            until = max(self.end, state.replaced_until, state.compacted_until)
            manifest.update(stream, replaced_until=until)
            if stream in self._dropped:
                until = max(state.dropped_until, self._dropped.pop(stream))
                manifest.update(stream, dropped_until=until, dropped_revision=manifest.revision)

    def record_completion(self, now_us: int, manifest: LocalManifest) -> None:
        """Edit the manifest after all segments of the streams have been compacted."""
        for stream in self._latest:
            state = manifest.state_of(stream)
            until = max(state.compacted_until, self.end)
            has_unreadable = state.has_unreadable or self.unreadable is not None
            manifest.update(stream, compacted_until=until, has_unreadable=has_unreadable)
            if state.policy.compacts:
                # As in a cluster, transactions then refuse the history even if it is still whole.
                manifest.update(stream, replaced_until=max(state.replaced_until, until))
            delays = [each for each in _delays(state) if each[0] > self._expired[stream]]
            covered = delays[-1][0] if delays else 0
            # An unreadable entry may have the key of any tombstone.
            if covered <= self._last_tombstone.get(stream, -1) and not has_unreadable:
                delays = _with_delay(delays, until, now_us, self._policies[stream].tombstones_s)
            (until, since_us), *later = delays or [(Offset(0), 0)]
            manifest.update(
                stream,
                tombstones_until=until,
                tombstones_since_us=since_us,
                later_tombstones=tuple(later),
            )
