"""The streams that `discover_topics` must examine, so that a request need not visit all topics."""

from __future__ import annotations

from itertools import takewhile

from corfu.client.directory.client import DirectoryClient
from corfu.gateway.kafka.state.model import GatewayState
from corfu.types import StreamId


class DiscoveryIndex:
    """Tracks the streams that have never had a topic, except for internal ones."""

    def __init__(self, directory: DirectoryClient) -> None:
        self._directory = directory
        self._names: dict[str, None] = {}
        self._is_complete = False
        self._unnamed: dict[StreamId, None] = {}
        self._internal: set[StreamId] = set()
        """The streams that stay in `GatewayState.unnamed`, such as the tables of queues."""
        self._read_only: list[int] | None = None
        directory.on_cached = self._add_stream

    def reset(self) -> None:
        """Rebuild the index at its next use, because the state is new."""
        self._is_complete, self._internal, self._read_only = False, set(), None

    def add_read_only(self, generation: int) -> None:
        """Record that a guarded stream or a table may have got a topic."""
        if self._read_only is not None:
            self._read_only.append(generation)

    def _add_stream(self, name: str) -> None:
        self._names[name] = None

    def streams_without_topics(self, state: GatewayState) -> dict[str, StreamId]:
        """Return the known streams and tables that have no generation in the state."""
        known = self._directory.known
        streams = {
            name: known[name]
            for name in (self._names if self._is_complete else known)
            if name in known and known[name] not in state.generations and ":" not in name
        }
        self._names, self._is_complete = dict.fromkeys(streams), True
        return streams

    def unnamed(self, state: GatewayState) -> dict[str, StreamId]:
        """Return the known streams and tables that have records but no topic."""
        names, internal = self._directory.names, self._internal
        # New streams are last, so an earlier call has seen those before a known internal one.
        new = list(takewhile(lambda id_: id_ not in internal, reversed(state.unnamed)))
        found = [id_ for id_ in (*self._unnamed, *reversed(new)) if id_ in state.unnamed]
        internal.update(id_ for id_ in found if ":" in names.get(id_, ""))
        self._unnamed = {id_: None for id_ in found if id_ not in internal}
        return {names[id_]: id_ for id_ in self._unnamed if id_ in names}

    def read_only_names(self, state: GatewayState) -> list[str]:
        """Return the topics of guarded streams and tables."""
        topics = state.topics
        candidates = topics if self._read_only is None else self._read_only
        self._read_only = [id_ for id_ in candidates if id_ in topics and topics[id_].is_read_only]
        return [topics[id_].name for id_ in self._read_only]
