"""`ArchiverConnection.query` repeats a read whose result the archiver has dropped."""

from functools import partial

import pytest

from corfu.archiver_connection import ArchiverConnection
from corfu.formats.archive_results import FileChunk, encode_result
from corfu.messages import ArchivePart, ReadArchiveFile
from corfu.messages.overloads import RunTaskStep
from corfu.ports import UnansweredError
from corfu.types import RequestId

READ = partial(ReadArchiveFile, name="file", position=0, length=4)


class BusyArchiver:
    """An endpoint whose results expire during the first second."""

    def __init__(self):
        self.time, self.queries = 0.0, 0

    def now(self):
        return self.time

    async def sleep(self, seconds):
        self.time += seconds

    def new_request(self):
        return RequestId(bytes(16), self.queries)

    async def ask_parts(self, _to, message, _budget_s, _gap_s, on_reply):
        self.queries += 1
        assert self.queries < 10
        result = b"" if self.time < 1 else encode_result(FileChunk(b"data"))
        return on_reply(ArchivePart(message.request, 0, len(result), result))

    async def query(self, make, budget_s):
        return await ArchiverConnection(self, 0, 0.1).query(None, make, budget_s)


async def test_read_is_repeated_with_pauses():
    assert await BusyArchiver().query(READ, 5) == FileChunk(b"data")


async def test_read_ends_within_its_budget():
    archiver = BusyArchiver()
    with pytest.raises(UnansweredError, match="expired"):
        await archiver.query(READ, 0.5)
    assert 0 < archiver.time < 0.5


async def test_step_of_a_task_is_not_repeated():
    archiver = BusyArchiver()
    with pytest.raises(UnansweredError, match="expired"):
        await archiver.query(lambda id_, burst: RunTaskStep(id_, burst, b"step"), 5)
    assert archiver.queries == 1
