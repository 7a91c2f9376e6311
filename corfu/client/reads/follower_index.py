"""`FollowerIndex`: finds the followers for which a value may have records. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, KeysView
from typing import Generic, TypeVar

from corfu.formats.compression import EntryCodec
from corfu.formats.filters import Filter, open_streams
from corfu.formats.record_keys import key_hash
from corfu.formats.token_streams import streams_of_headers
from corfu.formats.value import Value
from corfu.stream_records import keys_in
from corfu.types import State, StreamId

T = TypeVar("T")

GAP_STATES = State.TRIMMED, State.LOST


class FollowerIndex(Generic[T]):
    """Followers by the streams and key hashes of their filters. None stands for every key."""

    def __init__(self, codec: EntryCodec) -> None:
        self._codec = codec
        self._by_stream: dict[StreamId, dict[int | None, dict[T, None]]] = {}

    @property
    def streams(self) -> KeysView[StreamId]:
        """The streams that have followers."""
        return self._by_stream.keys()

    def add(self, follower: T, only: Filter) -> None:
        """Add a follower."""
        for stream in only.streams:
            for key in only.keys or (None,):
                self._by_stream.setdefault(stream, {}).setdefault(key, {})[follower] = None

    def remove(self, follower: T, only: Filter) -> None:
        """Remove a follower that was added with this filter."""
        for stream in only.streams:
            by_key = self._by_stream[stream]
            for key in only.keys or (None,):
                del by_key[key][follower]
                if not by_key[key]:
                    del by_key[key]
            if not by_key:
                del self._by_stream[stream]

    def matching(self, value: Value) -> dict[T, None]:
        """Return the followers for which a value may have records."""
        streams = streams_at(value, self._codec)
        streams = self._by_stream if streams is None else streams
        wanted = [self._by_stream[each] for each in streams if each in self._by_stream]
        has_keys = value.state is State.DATA and any(each.keys() != {None} for each in wanted)
        keys = keys_in(value, self._codec) if has_keys else None
        hashes = None if keys is None else [None, *map(key_hash, keys)]
        found: dict[T, None] = {}
        for by_key in wanted:
            for key in by_key if hashes is None else hashes:
                found.update(by_key.get(key, ()))
        return found


def streams_at(value: Value, codec: EntryCodec) -> Iterable[StreamId] | None:
    """Return the streams that may have records at a value's offset, or None for any stream."""
    if value.state is State.EMPTY:
        return open_streams(value)
    return None if value.state in GAP_STATES else streams_of_headers(value.headers, codec)
