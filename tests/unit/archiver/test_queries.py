"""An overloaded archiver runs only the reads that a client still awaits."""

import asyncio
from types import SimpleNamespace

from corfu.archiver import queries
from corfu.formats.archive_results import FileChunk
from corfu.messages import ReadArchive
from corfu.types import RequestId


class BusyArchiver:
    """A query server whose first read blocks all others until `finish`."""

    def __init__(self):
        self.time, self.started, self.answered, self.tasks = 0.0, [], [], []
        self.may_finish = asyncio.Event()
        network = SimpleNamespace(send=lambda _, part: self.answered.append(part.request.sequence))
        clock = SimpleNamespace(now=lambda: self.time)
        self.server = queries.QueryServer(network, clock, self.answer, self.spawn, 1 << 20)

    def spawn(self, work):
        self.tasks.append(asyncio.create_task(work))

    async def answer(self, query, _page_bytes):
        self.started.append(query.request.sequence)
        await self.may_finish.wait()
        return FileChunk(b"data")

    async def receive(self, *numbers):
        for number in numbers:
            read = ReadArchive(RequestId(bytes(16), number), 1000, 0, 10, 1000, 0, None)
            self.server.on_query(read, None)
        await asyncio.sleep(0)

    async def finish(self):
        self.may_finish.set()
        await asyncio.gather(*self.tasks)


async def test_waiting_read_is_dropped_once_it_is_no_longer_retransmitted(monkeypatch):
    monkeypatch.setattr(queries, "_READS_MAX", 1)
    archiver = BusyArchiver()
    await archiver.receive(1, 2, 3)
    for _ in range(4):
        archiver.time += 2.5
        await archiver.receive(3)
    await archiver.finish()
    assert archiver.started == archiver.answered == [1, 3]

    # The retransmissions of that read were only lost.
    await archiver.receive(2)
    await archiver.finish()
    assert archiver.answered == [1, 3, 2]
