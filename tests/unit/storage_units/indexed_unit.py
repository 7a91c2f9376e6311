"""Test harness: a unit with its `IndexWriter`, and the records that it must return."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.filters import ALL_SLOTS
from corfu.formats.labels import Label
from corfu.formats.record_keys import key_hash
from corfu.journal.execute import execute_all
from corfu.messages import Entries, ReadFiltered, ReadKeyed, ReadLast
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage.index_writer import IndexWriter
from corfu.types import State
from tests.unit.storage_units.unit_bench import LEADER, Bench, layout, request, write

SETTINGS = UnitSettings(journal_file_bytes=1 << 16, index_flush_offsets=1, cache_bytes_max=0)


def keyed_entry(records, codec=None):
    """Return an entry with a record for each (stream, key)."""
    labels = [Label(stream, 0, key) for stream, key in records]
    return EntryCodec(Compression(codec, bytes_min=0)).encode_labelled(
        [b""] * len(labels), 0, labels
    )


class IndexedUnit:
    """The only unit of the first of `chains` chains. It is also its writer's clock and worker."""

    def __init__(self, chains=1, **settings):
        self.bench = Bench.fresh(1, replace(SETTINGS, **settings))
        self.step, self.epoch, self.closed, self.end = chains, 0, 0, 0
        self.records = {}
        self.requests = 0
        self.restart()

    def restart(self, earlier=()):
        self.bench.start()
        self.index = self.bench.unit.stream_index
        self.index.open(self.bench.disk, earlier)
        self.writer = IndexWriter(self.index, self.bench.unit, self, self)
        self.epoch += 1
        chains = [[1 + number] for number in range(self.step)]
        self.bench.epoch(layout(self.epoch, *chains), closed_until=self.closed)

    @property
    def names(self):
        return [name for name in self.bench.disk.names() if name.startswith("postings-")]

    def take_offset(self):
        self.end += self.step
        return self.end - self.step

    def put(self, *records, offset=None, codec=None):
        offset = self.take_offset() if offset is None else offset
        self.records[offset] = records
        return self.bench.give(write(offset, offset + 1, self.epoch, keyed_entry(records, codec)))

    def close(self, until=None):
        self.closed = self.end if until is None else until
        self.bench.give(self.bench.probe_message(self.closed), LEADER)

    def write_index(self):
        """Run the writer, and wait until it has released the buffered postings."""
        for _ in range(2):
            if self.writer.poll():
                asyncio.run(self.writer.run())
            self.bench.now += 20

    def message(self, stream, key, start, end, kind=ReadKeyed):
        fields = request(), self.epoch, start, end, 1 << 20, 0, 0, ALL_SLOTS, (stream,)
        if key is None and kind is ReadKeyed:
            return ReadFiltered(*fields)
        return kind(*fields, () if key is None else (key_hash(key),))

    def ask(self, message):
        self.requests += 1
        return [each.message for each in self.bench.give(message) if type(each.message) is Entries]

    def scan(self, stream, key=None, start=0, end=None):
        """Return the states of the listed offsets, with EMPTY for each one that stops a reply."""
        found, end, self.requests = {}, end or self.end, 0
        while (start := start + -start % self.step) < end:
            parts = self.ask(self.message(stream, key, start, end))
            found |= {each.offset: each.state for part in parts for each in part.entries}
            if parts[-1].end == start:
                found[start] = State.EMPTY
            start = max(parts[-1].end, start + 1)
        return found

    def last(self, stream, key=None, start=0, end=None):
        """Return the states of the listed offsets from the last match on."""
        found, end, self.requests = {}, end or self.end, 0
        while start < end and not {State.DATA, State.TRIMMED} & set(found.values()):
            (reply,) = self.ask(self.message(stream, key, start, end, ReadLast))
            assert start <= reply.offset < reply.end == end
            found |= {each.offset: each.state for each in reply.entries}
            end = reply.offset
        return found

    def expected(self, stream, key=None):
        return {
            offset: State.DATA
            for offset, records in self.records.items()
            if any(own == stream and key in (None, own_key) for own, own_key in records)
        }

    # The ports.

    def now(self):
        return self.bench.now

    async def sleep(self, seconds):
        self.bench.now += seconds

    def background(self, operations, done):
        try:
            execute_all(self.bench.disk, operations)
        except OSError as error:
            done(error)
        else:
            done(None)

    def fetch(self, name, position, length, done, *, fresh):
        disk = self.bench.disk
        done(disk.read(name, position, length) if name in disk.names() else None)
