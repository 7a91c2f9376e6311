"""Test helpers: streams that mix Kafka batches and native records."""

from corfu.formats.batches import Codec
from tests.sim.members import produce
from tests.unit.corfu.batching import RECORDS, entry_of


def numbered(numbers):
    return [(None, b"%d" % n, (), 7000) for n in numbers]


async def mixed(log):
    """Append the numbers below 10 to "s": in batches beside another stream's, and natively."""
    own = log.directory.known["s"]
    await produce(log, [0])
    parts = (own, 0, numbered([1, 2, 3])), (99, 0, RECORDS), (own, 512, numbered([4, 5]))
    offset = await log.append_entry(entry_of(*parts, codec=Codec.GZIP))
    await log.append_entry(entry_of((own, 0, numbered([6, 7, 8]))))
    await produce(log, [9])
    return offset


async def scanned(log, *span):
    return [record async for record in log.stream("s").scan(*span)]
