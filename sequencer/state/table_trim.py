"""The directory's part of a trim that keeps tables (rule `trim-keeps-tables`). No I/O."""

from __future__ import annotations

from msgspec.structs import replace

from corfu.formats.labels import NO_STREAM
from corfu.messages import ARCHIVE_IS_OFF, UNKNOWN_STREAM
from corfu.types import Offset, StreamId

from .directory import Directory, DirectoryCommand, Kind
from .guarded_rows import all_guarded, all_tables
from .marks import EVICT_UNTIL, raise_mark
from .policies import state_of, store_state


def trimmable_streams(directory: Directory) -> list[StreamId]:
    """Return the streams that are not tables, with stream 0 last.

    Those with a state are in the order of their revisions, which a trim thus preserves.
    `UNKNOWN_STREAM` is left out, because the readers of tables must still learn of lost offsets.
    """
    keys = (*directory.entries(Kind.POLICY), *directory.entries(Kind.STREAM).values())
    streams = [StreamId(int.from_bytes(key, "little")) for key in keys]
    streams += [each.id for each in all_guarded(directory)]
    omitted = {NO_STREAM, UNKNOWN_STREAM, *(each.id for each in all_tables(directory))}
    return [*(each for each in dict.fromkeys(streams) if each not in omitted), NO_STREAM]


class TrimStreams(DirectoryCommand, frozen=True):
    """Command that raises the starts of some `trimmable_streams` to `mark`, which is closed."""

    mark: Offset
    streams: tuple[StreamId, ...]

    def apply(self, directory: Directory) -> str | None:
        """Raise the starts. With stream 0, which comes last, have the units drop those offsets."""
        if not directory.has_archive:
            return ARCHIVE_IS_OFF
        named = {*directory.entries(Kind.STREAM).values()}
        named.update(row[:8] for row in directory.entries(Kind.GUARDED).values())
        for stream in self.streams:
            old = state_of(directory, stream)
            new = replace(old, start=max(old.start, self.mark))
            if stream == NO_STREAM:
                store_state(directory, new.with_trimmed_until(max(old.trimmed_until, self.mark)))
                raise_mark(directory, EVICT_UNTIL, self.mark)
            # A late command must not bring back the state of a removed stream.
            elif old.revision or stream.to_bytes(8, "little") in named:
                store_state(directory, new)
        return None
