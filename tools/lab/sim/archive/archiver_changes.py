"""An operator who adds, loses and retires archivers during faults, and the check of the moves."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial

from msgspec import structs

from corfu.admin.placement import retire_archivers, set_retiring, start_placement
from corfu.archiver.files.manifest import DATA
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError, UsageError
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.fault.client_processes import open_log, repeat_on_error
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.tools.lab.sim.machine.object_store import STORE_URL
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.operators.advice import wait_for_advice
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import Host, World

from .archivers import archiver_host
from .audit import ArchiveAuditor
from .files import ArchiveFiles

_SHARE = 0.6
_HOSTS_MAX = 6
_TIMEOUT_S = 3.0
_SHORT_GRACE_S = 5.0


def with_some_archiver_changes(options: Options, seed: int) -> Options:
    """Place the files, and change the archivers, in some seeds whose archive is in folders."""
    rng = generator("archiver changes", seed)
    # A disaster ends the operator's client, and may undo the changes.
    if not options.archivers or options.object_store or options.disasters or rng.random() >= _SHARE:
        return options
    grace_s = rng.choice((_SHORT_GRACE_S, _SHORT_GRACE_S, 600.0))
    sequencer = structs.replace(options.sequencer, archiver_grace_s=grace_s)
    return replace(options, archiver_changes=rng.randint(2, 7), sequencer=sequencer)


class MoveChecker:
    """Checks that no archiver deletes a copy before the file's owners have theirs."""

    def __init__(self, world: World, files: ArchiveFiles, auditor: ArchiveAuditor) -> None:
        self._world = world
        self._files = files
        self._auditor = auditor
        self._disks: dict[int, SimDisk] = {}
        """Also the disks that faults have destroyed, so that only deletions lower a count."""
        self._counts: dict[str, int] = {}

    def check(self) -> None:
        """Raise RuleBroken if deletions have left a listed file with too few durable copies."""
        self._disks |= {id(host.disk): host.disk for host in self._world.archiver_hosts}
        before, self._counts = self._counts, {}
        for name in [f.name for f in self._auditor.files if f.name not in self._files.ever_hidden]:
            count = self._counts[name] = sum(e.is_durable(name) for e in self._disks.values())
            if count < min(before.get(name, 0), self._files.owner_count_min):
                raise RuleBroken(f"moved: {name} had {before[name]} copies, and now has {count}")


class ArchiverOperator:
    """Has the files placed, and then makes `Options.archiver_changes` overlapping changes."""

    def __init__(self, world: World, files: ArchiveFiles, auditor: ArchiveAuditor) -> None:
        self._world = world
        self._files = files
        self._auditor = auditor
        self._rng = generator("archiver operator", world.seed)
        self._number = len(world.archiver_hosts)
        self._leaving: set[str] = set()

    async def run(self) -> None:
        """Make the changes, and return once they are finished."""
        world, rng, count = self._world, self._rng, self._world.options.archiver_changes
        async with await open_log(world) as log:
            await asyncio.sleep(rng.choice((0, 0, 1.5)))
            for _ in range(rng.randint(0, 3)):
                self._add()
            place = partial(start_placement, log, _TIMEOUT_S, copies=1)
            await repeat_on_error(place, UnavailableError, UsageError, pause_s=0.2)
            await asyncio.gather(*(self._change(log) for _ in range(count)))

    async def _change(self, log: LogClient) -> None:
        world, rng = self._world, self._rng
        await asyncio.sleep(rng.uniform(0, world.options.seconds))
        staying = self._staying()
        change = rng.choice((None, self._lose, self._retire, self._retire_and_undo))
        if change is None or len(staying) <= world.options.units_per_chain:
            self._add()
            return
        self._leaving.add((host := rng.choice(staying)).name)
        await change(log, host)
        if not self._is_member(host, retiring=True):
            self._leaving.remove(host.name)

    def _add(self) -> None:
        world = self._world
        if len(world.archiver_hosts) < _HOSTS_MAX:
            self._number += 1
            settings = structs.replace(world.options.archiver, zone=self._rng.choice("abc"))
            stores = {} if (store := self._files.object_store) is None else {STORE_URL: store}
            world.archiver_hosts.append(
                host := archiver_host(world, self._number, settings, stores)
            )
            world.count("archivers added")
            host.start()

    def _remove(self, host: Host) -> None:
        self._auditor.before_removal()
        host.kill()
        host.is_removed = True
        self._world.archiver_hosts.remove(host)
        self._auditor.erasures.destroyed_archivers.append(str(host.address))

    async def _lose(self, log: LogClient, host: Host) -> None:
        """Destroy a machine. Retire it when the status says so, unless its grace period ends."""
        world = self._world
        if not self._files.can_lose(host, self._auditor.files, self._auditor.number):
            return
        world.note(host.name, "is lost")
        world.count("archivers lost")
        self._files.has_lost_disk = True
        self._remove(host)
        # The leader may still add it, from its last heartbeat.
        await asyncio.sleep(1 if self._is_member(host, retiring=False) else 10)
        is_member = partial(self._is_member, host, retiring=False)
        lost = [str(host.address)]
        while await wait_for_advice(world, "archive retire", is_member, lambda each: each == lost):
            if world.options.sequencer.archiver_grace_s <= _SHORT_GRACE_S:
                await asyncio.sleep(1.0)
            with self._following_refusals():
                await set_retiring(log, [host.address], _TIMEOUT_S)
            await asyncio.sleep(0.5)

    @contextmanager
    def _following_refusals(self) -> Iterator[None]:
        """Suppress the failure of a retirement, and start an archiver if it asks for one."""
        try:
            yield
        except (UnavailableError, UsageError) as error:
            state = self._files.placement.state
            # One that was just started may not be a member yet.
            is_short = state is not None and len(self._staying()) < state.copies
            if is_short and "start another archiver first" in str(error):
                self._add()

    def _staying(self) -> list[Host]:
        return [each for each in self._world.archiver_hosts if each.name not in self._leaving]

    async def _retire(self, log: LogClient, host: Host) -> None:
        world, files = self._world, self._files
        while True:
            disk = host.disk
            with self._following_refusals():
                await retire_archivers(log, [host.address], _TIMEOUT_S)
                # After a wipe, or a long absence, it joins as a new member.
                if host.disk is disk and self._is_member(host, retiring=True):
                    break
            await asyncio.sleep(0.3)
        if files.can_lose(host, self._auditor.files, self._auditor.number):
            # The auditor's checks now fail if a file depends on this disk.
            world.count("archivers retired")
            self._remove(host)
        elif not self._auditor.may_lack_copies:
            for file in self._auditor.files:
                if file.name.endswith(DATA) and files.holders(file) == [host]:
                    raise RuleBroken(f"moved: only the retired {host.name} has {file.name}")

    async def _retire_and_undo(self, log: LogClient, host: Host) -> None:
        """Change the placement and change it back, so that the archivers disagree about it."""
        with suppress(UnavailableError, UsageError):
            await set_retiring(log, [host.address], _TIMEOUT_S)
        await asyncio.sleep(self._rng.uniform(0, 1))
        while self._is_member(host, retiring=True):
            with suppress(UnavailableError, UsageError):
                await set_retiring(log, [host.address], _TIMEOUT_S, undo=True)
            await asyncio.sleep(0.2)

    def _is_member(self, host: Host, *, retiring: bool) -> bool:
        state = self._files.placement.state
        members = () if state is None else state.members
        return any((e.address, e.is_retiring) == (host.address, retiring) for e in members)
