"""The records of a whole-log scan with their streams, keys, headers and event times."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing

from corfu.client.log_client import LogClient
from corfu.errors import ConflictError
from corfu.places import EARLIEST
from corfu.read_batch import Batch, EntrySlice
from corfu.stats import ThroughputCounter
from corfu.stream_records import RecordSelector, StreamRecord
from corfu.types import Offset, Position, StreamId

from .record_formats import AnyRecord


class RecordLabeller:
    """Replaces each `Record` that belongs to a stream with its `StreamRecord`.

    A record stays as it is if it has no stream, or if its stream has been removed.
    """

    def __init__(self, log: LogClient, warn: Callable[[str], None], *, waits: bool) -> None:
        """Unless it `waits` for a leader to name the streams, it raises UnavailableError."""
        self._log = log
        self._warn = warn
        self._waits = waits
        self._names: dict[StreamId, str] = {}
        self._listed_until = Offset(0)
        """The streams of all entries below this offset were created before the last listing."""

    async def labelled(
        self, batches: AsyncGenerator[Batch, None]
    ) -> AsyncGenerator[list[AnyRecord], None]:
        """Yield the records of each batch, in order."""
        async with aclosing(batches):
            async for batch in batches:
                records: list[AnyRecord] = []
                for part in batch.parts:
                    records += await self._records_of(part)
                yield records

    async def _records_of(self, part: EntrySlice) -> Sequence[AnyRecord]:
        if part.value is None:
            return Batch([part])
        found = self._select(part)
        if len(found) < len(part.data) and part.offset >= self._listed_until:
            internals, timeout_s = self._log.internals, self._log.settings.timeout_s
            await internals.ask_until_available(self._list_streams, timeout_s, waits=self._waits)
            found = self._select(part)
        if len(found) == len(part.data):
            return found
        by_position: dict[Position, AnyRecord] = {each.position: each for each in found}
        return [by_position.get(each.position, each) for each in Batch([part])]

    def _select(self, part: EntrySlice) -> list[StreamRecord]:
        """Return those records of `part` whose streams are known."""
        value, end = part.value, part.first + len(part.data)
        assert value is not None
        # Bounds cost a comparison for each record, so give them only for a part of an entry.
        is_whole = part.data is value.records
        selector = RecordSelector(
            self._names,
            None,
            EARLIEST if is_whole else Position(part.offset, part.first),
            None if is_whole else Position(part.offset, end),
            self._log.internals.backend.codec,
        )
        try:
            selector.take(value)
        except ConflictError as error:
            self._warn(f"{error}: its records are printed without stream, key and headers")
        return selector.batch(ThroughputCounter(), 0.0).records

    async def _list_streams(self, deadline: float) -> None:
        tail = await self._log.tail()
        found = await self._log.stream_ids(deadline)
        self._names.update({id_: name for name, id_ in found.items()})
        self._listed_until = tail
