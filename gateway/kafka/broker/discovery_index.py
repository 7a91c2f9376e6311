"""The streams that `discover_topics` must examine, so that a request need not visit all topics."""

from __future__ import annotations

from corfu.client.directory import DirectoryClient
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kafka.state.topics import Topic
from corfu.types import StreamId


class DiscoveryIndex:
    """Tracks the streams that have never had a topic, and the topics of guarded streams."""

    def __init__(self, directory: DirectoryClient) -> None:
        self._directory = directory
        self._names: dict[str, None] = {}
        self._read_only: list[int] | None = None
        self._is_complete = False
        directory.on_cached = self._add_stream

    def reset(self) -> None:
        """Rebuild the index at its next use: the state is new, or has a new read-only topic."""
        self._is_complete, self._read_only = False, None

    def _add_stream(self, name: str) -> None:
        self._names[name] = None

    def streams_without_topics(self, state: GatewayState) -> dict[str, StreamId]:
        """Return the known plain streams that have no generation in the state."""
        known, guarded = self._directory.known, self._directory.guarded
        streams = {
            name: known[name]
            for name in (self._names if self._is_complete else known)
            if name in known and known[name] not in state.generations and name not in guarded
        }
        self._names, self._is_complete = dict.fromkeys(streams), True
        return streams

    def read_only_topics(self, state: GatewayState) -> list[Topic]:
        """Return the topics of guarded streams and tables."""
        if self._read_only is None:
            self._read_only = [id_ for id_, each in state.topics.items() if each.is_read_only]
        return [state.topics[id_] for id_ in self._read_only if id_ in state.topics]
