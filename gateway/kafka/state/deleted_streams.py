"""The streams of deleted topics, on their way to being removed from the directory (level 2).

A removal has three steps, so that no topic is ever created on a stream that the directory removes.
`BeginStreamRemoval` moves streams from `waiting` to `removing`, which blocks their use. A gateway
then asks the directory to remove them, and `EndStreamRemoval` drops them from the state.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct, field

from corfu.types import StreamId


class DeletedStreams(Struct):
    """The streams of deleted topics that only Kafka clients have written to.

    Attributes:
        waiting: Names by stream id, in the order of deletion. A new topic can reuse such a stream.
        removing: Names by stream id of the streams that the directory may already have removed.
        highest_removed: The highest id of any removed stream.
        removed_at: The log offset of the newest `EndStreamRemoval`.
    """

    waiting: dict[StreamId, str] = field(default_factory=dict)
    removing: dict[StreamId, str] = field(default_factory=dict)
    highest_removed: int = 0
    removed_at: int = -1

    def __len__(self) -> int:
        return len(self.waiting) + len(self.removing)

    def begin_removal(self, streams: Iterable[StreamId]) -> None:
        """Block the use of those streams that are still waiting."""
        for stream in streams:
            if stream in self.waiting:
                self.removing[stream] = self.waiting.pop(stream)

    def may_be_removed(self, stream: StreamId, seen: int) -> bool:
        """Return True if a stream may be gone that existed after the log reached `seen`."""
        return stream in self.removing or (
            stream <= self.highest_removed and seen <= self.removed_at
        )
