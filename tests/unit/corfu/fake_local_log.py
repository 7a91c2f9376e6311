"""Test helpers: an embedded log on a simulated disk whose commits can be stalled."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from corfu.embedded.folder import open_store
from corfu.embedded.local_log import LocalLog
from corfu.formats.entry_ids import ClientId
from corfu.journal.execute import execute_all
from corfu.journal.format import JournalSettings
from corfu.ports import DiskOperation
from corfu.tools.lab.sim.machine.disk import SimDisk


class StallingWorker:
    """A disk worker whose commits complete only when the test releases them."""

    def __init__(self, disk: SimDisk) -> None:
        self.disk = disk
        self.stalled: list[Callable[[], None]] | None = None
        self.stalled_one = asyncio.Event()
        self.runs = 0

    def run(self, operations: Sequence[DiskOperation], done: Callable[[], None]) -> bool:
        self.runs += 1

        def work() -> None:
            execute_all(self.disk, operations)
            done()

        if self.stalled is None:
            asyncio.get_running_loop().call_soon(work)
        else:
            self.stalled.append(work)
            self.stalled_one.set()
        return False

    def background(
        self, operations: Sequence[DiskOperation], done: Callable[[OSError | None], None]
    ) -> None:
        failure: OSError | None = None
        try:
            execute_all(self.disk, operations)
        except OSError as error:
            failure = error
        asyncio.get_running_loop().call_soon(done, failure)

    def fetch(
        self,
        name: str,
        position: int,
        length: int,
        done: Callable[[bytes | None], None],
        *,
        fresh: bool = False,
    ) -> None:
        data = self.disk.read(name, position, length)
        asyncio.get_running_loop().call_soon(done, data)


def fake_log(
    disk: SimDisk, on_close: Callable[[], None] = lambda: None
) -> tuple[LocalLog, StallingWorker]:
    settings = JournalSettings(file_bytes=1 << 16, spares_wanted=2)
    store = open_store(disk, "folder", settings, lambda count: bytes(range(count)))
    worker = StallingWorker(disk)
    log = LocalLog(
        store,
        worker,
        loop=asyncio.get_running_loop(),
        client_id=ClientId(b"client"),
        pid=lambda: 1,
        wall_us=lambda: 0,
        on_close=on_close,
    )
    return log, worker
