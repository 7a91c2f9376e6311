"""The faults of the archive that follow a seed's other checks. See `fault/final_faults.py`."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress

from msgspec.structs import replace

from corfu.admin.placement import retire_archivers
from corfu.archiver.files.manifest import DataFile
from corfu.archiver.rebuild import ManifestRebuild
from corfu.archiver.stores.store import StoreError
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.messages import StoredFile
from corfu.sequencer.handlers.archive import ARCHIVER_DEAD_S
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.fault.base import Faults
from corfu.tools.lab.sim.fault.client_processes import open_log, repeat_on_error
from corfu.tools.lab.sim.fault.final_faults import TIMEOUT_S, check_readable
from corfu.tools.lab.sim.machine.disk import FolderCopy
from corfu.tools.lab.sim.world import Host, World
from corfu.types import Position

from .audit import ArchiveAuditor
from .files import ArchiveFiles, StoredRecord

_HOT_S = 3600
_TABLES = 4
"""With a lowered `STATES_PER_MESSAGE_MAX`, the cluster forgets this many dropped tables."""


class FinalArchiveFaults(Faults):
    """The final faults of archivers and their files."""

    def __init__(self, world: World, files: ArchiveFiles, auditor: ArchiveAuditor) -> None:
        super().__init__(world)
        self._files = files
        self._auditor = auditor

    async def unevicted_file_lost(self, rng: random.Random) -> None:
        """Remove or damage the files above the trim mark, and delete another stream."""
        world, files = self._world, self._files
        async with await open_log(world) as log:
            deadline = log.endpoint.now() + TIMEOUT_S
            old = (await log.archive.status(deadline)).config
            config = replace(old, revision=old.revision + 1, hot_s=_HOT_S, hot_bytes=0)
            await log.archive.configure(config, deadline)
            position = await log.stream("final-kept").append(data := rng.randbytes(8))
            await log.stream("final-deleted").append(b"deleted")
            await _run_archive(log, purges=False)
            choices = random.Random(data)  # noqa: S311
            if choices.random() < 0.25:
                self._stop_archivers()
            await asyncio.sleep(ARCHIVER_DEAD_S + rng.uniform(1, 8))
            mark = self._auditor.trim_mark.last
            lost = [f for f, _ in self._auditor.data_files_from(mark) if f.start >= mark]
            for file in lost:
                flips = choices.random() < 0.5
                self._destroy(file.stored, choices.randrange(file.stored.size) if flips else None)
            files.destroyed += lost
            with suppress(UnavailableError):
                await log.stream("final-deleted").delete(timeout=rng.uniform(1, 4))
            world.start()
            await check_readable(world, position, data)
            await _run_archive(log, purges=True)
        # The archivers' caches may still have the record.
        self._stop_archivers()
        world.start()
        await check_readable(world, position, data)
        files.hidden.clear()
        files.destroyed.clear()

    async def retired_archiver_returns(self, rng: random.Random) -> None:
        """Retire and stop an archiver, and start it again after its grace period."""
        world, placement = self._world, self._files.placement.state
        grace_s = world.options.sequencer.archiver_grace_s
        has_surplus = placement is not None and len(placement.active) > placement.copies
        if not has_surplus or grace_s > TIMEOUT_S:
            return
        world.count("retired_archiver_returns")
        host = rng.choice(self._owners())
        async with await open_log(world) as log:
            await retire_archivers(log, [host.address], TIMEOUT_S)
        host.kill()
        await asyncio.sleep(ARCHIVER_DEAD_S + grace_s + rng.uniform(0, 5))
        host.start()
        await asyncio.sleep(3)
        if host in self._owners():
            raise RuleBroken(f"retired: {host.name} owns files again")

    async def old_archive_restored(self, rng: random.Random) -> None:
        """Put back the folders from before an erasure or a drop, and plan a rebuild from them."""
        world = self._world
        if self._files.store is not None:
            return
        world.count("old_archive_restored")
        async with await open_log(world) as log:
            stream = log.stream("final-erased")
            records = [stream.record(rng.randbytes(8), key=key) for key in ("erased", "kept")]
            erased, _ = await log.append_many(records)
            await _run_archive(log, purges=rng.random() < 0.5)
            tables = [log.table(f"final-{number}") for number in range(_TABLES)]
            erases = rng.random() < 0.5
            removed = [erased] if erases else [await each.put("key", b"row") for each in tables]
            await _run_archive(log, purges=False)
            old_files, old = self._auditor.data_files_from(0), self._folders()
            if erases:
                await stream.erase_key("erased", timeout=world.options.settle_s)
            else:
                for table in tables:
                    await table.drop(timeout=TIMEOUT_S)
            # A later file keeps the manifest's fingerprint from identifying the old ones.
            for _ in range(2):
                await stream.append(b"later")
                await _run_archive(log, purges=True)
            self._stop_archivers()
            # The leader may still choose the worker's last commit.
            await asyncio.sleep(ARCHIVER_DEAD_S)
            current = self._folders()
            self._restore(old)
            await _check_rebuild(log, old_files, removed)
        self._restore(current)

    def _owners(self) -> list[Host]:
        placement = self._files.placement.state
        assert placement is not None
        return [self._world.host_at[each.address] for each in placement.active]

    def _stop_archivers(self) -> None:
        for host in self._world.archiver_hosts:
            host.kill()

    def _folders(self) -> list[FolderCopy]:
        return [host.disk.copy() for host in self._world.archiver_hosts]

    def _restore(self, folders: list[FolderCopy]) -> None:
        for host, folder in zip(self._world.archiver_hosts, folders, strict=True):
            host.kill()
            host.disk.restore(folder)
            host.start()

    def _destroy(self, file: StoredFile, flipped_byte: int | None) -> None:
        """Damage a byte in each copy of a file. With None, remove the copies."""
        world, files = self._world, self._files
        data = files.read(file)
        assert data is not None
        world.count("unevicted_file_lost")
        world.note("nemesis", f"destroys {file.name}")
        files.hidden[file.name], files.has_lost_disk = data, True
        if files.store is None:
            for host in files.holders(file):
                if flipped_byte is None:
                    host.disk.remove(file.name)
                else:
                    host.disk.flip(file.name, flipped_byte, 0)
        elif flipped_byte is None:
            files.replace(file.name, None, [])
        else:
            damaged = bytearray(data)
            damaged[flipped_byte] ^= 1
            files.replace(file.name, bytes(damaged), [])


async def _check_rebuild(
    log: LogClient, old_files: list[tuple[DataFile, list[StoredRecord]]], removed: list[Position]
) -> None:
    """Check that the plan of a rebuild names each stream whose removed records would return."""
    rebuild = ManifestRebuild(log, None, lambda _: None)
    plan = await repeat_on_error(rebuild.plan, StoreError, UnavailableError, pause_s=0.5)
    states, _ = await log.archive.states(log.endpoint.now() + TIMEOUT_S)
    starts = {each.stream: each.start for each in states}
    listed = {file.name for file in plan.manifest.files}
    for record in (each for file, stored in old_files if file.name in listed for each in stored):
        is_readable = record.position.offset >= starts.get(record.stream, 0)
        if is_readable and record.position in removed and record.stream not in plan.revived:
            raise RuleBroken(f"unnamed: a rebuild would bring back the record at {record.position}")


async def _run_archive(log: LogClient, *, purges: bool) -> None:
    run = await log.archive.request_run(log.endpoint.now() + TIMEOUT_S, purges=purges)
    while (await log.archive.status(log.endpoint.now() + TIMEOUT_S)).finished_run < run.number:  # noqa: ASYNC110
        await asyncio.sleep(0.25)
