"""`EntryEncoder`: gives each new entry its id, its timestamp and its encoded body."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from corfu.client.appends.large_writer import LargeEntry
from corfu.client.appends.packing import (
    EARLIER_APPEND_FAILED,
    Call,
    Encode,
    OutgoingEntry,
    data_of,
    encode_calls,
)
from corfu.client.cluster import Cluster
from corfu.client.directory.client import DirectoryClient
from corfu.client.directory.gateway_level import check_large_allowed
from corfu.errors import NotAppendedError
from corfu.formats.entry_ids import EntryIds
from corfu.formats.labels import NewRecord, encode_new_headers, slot_of
from corfu.formats.large import LargeAppend
from corfu.refusals import StreamRefusedError


class EntryEncoder:
    """Encodes calls whose streams have known ids, and encodes an entry again if it loses calls."""

    def __init__(
        self, cluster: Cluster, names: DirectoryClient, ids: EntryIds, wall_us: Callable[[], int]
    ) -> None:
        """`wall_us` returns Unix time in microseconds."""
        self._cluster = cluster
        self._names = names
        self.ids = ids
        self.wall_us = wall_us
        self.encode: Encode = partial(
            encode_calls, cluster.codec, names.known, shapes=names.placements
        )
        self.check_large = partial(check_large_allowed, names)
        """The `check` of a `LargeEntry`."""

    def large_entry(self, call: Call) -> LargeEntry:
        """Return the main entry for a call that does not fit in one entry."""
        names, now_us, slot = self._names, self.wall_us(), slot_of(self.ids.new())
        headers = encode_new_headers(
            call.records, names.known, names.placements, slot, now_us, call.slots
        )
        contents = LargeAppend(data_of([call]), headers, now_us)
        ordered = self._cluster.settings.ordered
        return LargeEntry(call, self.ids, contents, ordered=ordered, check=self.check_large)

    def remove_abandoned_calls(self, entry: OutgoingEntry) -> bool:
        """See `OutgoingEntry`. Also fail the calls whose streams have other ids by now.

        The new encoding would write streams that the entry's token has not named. In ordered mode,
        the entry's later calls fail too. Returns True if any call has failed.
        """
        if len(entry.calls) == 1 and not entry.calls[0].future.done():
            return False
        has_failed = False
        is_changing = entry.unsettled is None and any(call.future.done() for call in entry.calls)
        if is_changing and (streams := entry.streams(self._cluster.codec)) is not None:
            for call in entry.calls:
                if has_failed and entry.ordered:
                    call.fail(NotAppendedError(EARLIER_APPEND_FAILED))
                for name in {each.stream for each in call.records if isinstance(each, NewRecord)}:
                    if self._names.known.get(name) not in streams and not call.future.done():
                        call.fail(NotAppendedError(f"stream {name} was deleted during the append"))
                        has_failed = True
        entry.remove_abandoned_calls(self.ids.new, self.wall_us, self.encode)
        return has_failed

    def remove_released(self, entry: OutgoingEntry, error: StreamRefusedError) -> bool:
        """Fail an entry's calls that use a refused stream (rule `released-id-is-refused`).

        Returns True if the entry now lacks that stream, and False if it must fail as a whole.
        """
        stream, names, codec = error.stream, self._names, self._cluster.codec
        if stream is None:
            return False
        if stream not in (entry.streams(codec) or (stream,)):
            return True
        names.expire_released(stream)
        # The remaining calls are encoded again, so all their streams need valid ids.
        refused = [
            call
            for call in entry.calls
            if any(
                isinstance(e, NewRecord) and e.stream not in names.permanent for e in call.records
            )
        ]
        if entry.ordered or len(refused) in (0, len(entry.calls)):
            return False
        for call in refused:
            call.fail(type(error)(str(error)))
        self.remove_abandoned_calls(entry)
        return stream not in (entry.streams(codec) or ())
