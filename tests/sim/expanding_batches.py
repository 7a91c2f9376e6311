"""Test helpers: an entry that expands further than a gateway allows, as release 0.6 stored them."""

import asyncio

from corfu import stream_records
from corfu.formats.batches import Codec, make_batch
from corfu.formats.entry import encode_entry
from corfu.formats.labels import BatchLabel, encode_batch_headers
from corfu.types import Position

BATCHES, BATCH_BYTES = 6, 9 << 20
VALUES = [b"%d" % number for number in range(2 * BATCHES)]


async def append_expanding(log, name, per_batch=2):
    """Append one entry with the `VALUES`, and return their positions."""
    await log.stream(name).create()
    stream = await log.directory.find_stream(name, log.internals.deadline(None))
    rows = [(b"k" + each, each, (("h", bytes(BATCH_BYTES // 2)),), 0) for each in VALUES]
    starts = range(0, len(rows), per_batch)
    batches = [make_batch(rows[at : at + per_batch], codec=Codec.ZSTD) for at in starts]
    labels = [BatchLabel(stream, 0, stream, stream, 0, 0, per_batch, len(b), 0) for b in batches]
    await log.append_entry(encode_entry(batches, 1, encode_batch_headers(labels)))
    offset = await log.tail() - 1
    return [Position(offset, len(batches) + number) for number in range(len(VALUES))]


class ExpansionMeter:
    """Counts the batches that readers expand: in total, and the most in one turn of the loop."""

    def __init__(self, monkeypatch, owner=stream_records, name="expand_batch"):
        self.total = self.most_per_turn = self._in_turn = 0
        self._expand = getattr(owner, name)
        monkeypatch.setattr(owner, name, self._counted)

    def _counted(self, *arguments):
        self.total, self._in_turn = self.total + 1, self._in_turn + 1
        self.most_per_turn = max(self.most_per_turn, self._in_turn)
        asyncio.get_running_loop().call_soon(setattr, self, "_in_turn", 0)
        return self._expand(*arguments)
