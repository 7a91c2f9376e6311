"""Paging through the directory's streams while streams may be removed. No I/O."""

from __future__ import annotations

from corfu.messages import NAMES_PER_MESSAGE_MAX, NamedStream, StreamsAre


class StreamListing:
    """The progress of a listing with `ListStreams`.

    The leader counts streams from the oldest, so a removal moves later streams to earlier pages.
    Ids ascend in that order. Each page therefore starts with a stream that was already listed, and
    a page that starts with a higher id shows that the listing must go back.

    Attributes:
        found: The streams listed so far, oldest first.
        skip: The `ListStreams.skip` of the next request.
        last_id: The highest id listed so far, including by the listing that this one resumed.
    """

    def __init__(self, skip: int = 0, last_id: int = 0) -> None:
        self.found: list[NamedStream] = []
        self.skip = skip
        self.last_id = last_id

    def resume(self) -> StreamListing:
        """Return a listing of the streams that were created after those of this one."""
        return StreamListing(self.skip, self.last_id)

    def add_page(self, page: StreamsAre) -> bool:
        """Process the reply to the request for `skip`. Return True if the listing is complete."""
        if self.skip and not (page.streams and page.streams[0].id <= self.last_id):
            self.skip = max(0, min(self.skip, page.total) - NAMES_PER_MESSAGE_MAX + 1)
            return False
        self.found += [each for each in page.streams if each.id > self.last_id]
        if self.found:
            self.last_id = self.found[-1].id
        end = self.skip + len(page.streams)
        self.skip = max(0, end - 1)
        return end >= page.total
