"""The cost of a search for the last records of a key."""

import pytest

from corfu.scans.last_record import LastRecordQuery, LastRecordSearch
from tests.sim.filtered_reads import run


class EntryByEntry:
    """A source whose scans yield one entry at a time, as if each filled a reply."""

    def __init__(self, scanner):
        self.log, self.require_data, self._scanner = scanner.log, scanner.require_data, scanner
        self.scans = self.entries = 0

    async def joined_scan(self, *arguments):
        self.scans += 1
        lists = [values async for values in self._scanner.joined_scan(*arguments)]
        for value in [value for values in lists for value in values]:
            self.entries += bool(value.headers)
            yield [value]


async def search_key(log, keys, count):
    """Append an entry for each key, check the last records of "k", and return their source."""
    places = [await log.stream("s").append(b"", key=key) for key in keys]
    source = EntryByEntry(log.internals.scanner)
    query = LastRecordQuery(log.directory.known["s"], "s", b"k", "raise", None)
    search = LastRecordSearch(source, query, log.internals.deadline(None))
    records = await search.run_many(0, await log.tail(), count)
    own = [place for place, key in zip(places, keys, strict=True) if key == "k"]
    assert [each.position for each in records] == own[-count:]
    return source


@pytest.mark.more
def test_dense_history_before_sparse_records_is_not_read():
    async def steps(_world, writer, _reader):
        keys = "k" * 200 + "".join("-" * 2**number + "k" for number in reversed(range(7)))
        assert (await search_key(writer, keys, 9)).entries < 40

    run(steps, chains=1)


@pytest.mark.more
def test_many_records_take_few_scans():
    async def steps(_world, writer, _reader):
        assert (await search_key(writer, "k-" * 150, 100)).scans < 15

    run(steps, chains=1)
