"""Checks the archive's number of copies at each eviction, and while the status is healthy."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

from corfu.sequencer.process import ReplicaProcess
from corfu.sequencer.state.archive import config_of
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.marks import EVICT_UNTIL, mark_of
from corfu.sequencer.state.retention import retention_of
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.checks.status import health_with_archive
from corfu.tools.lab.sim.world import World
from corfu.types import Position

from .audit import ArchiveAuditor
from .files import ArchiveFiles, StoredRecord

NOTICE_S = 10.0
"""Time in which the leader must learn that a copy is gone. Simulated archivers scrub every 2 s."""

_FREE_BYTES_MIN = 1 << 30
"""A unit with less free space may evict a record that has only one copy in the archive."""


@dataclass(slots=True)
class _FileHistory:
    """A current or former data file whose records are not all evicted.

    Attributes:
        records: Its records.
        end: The offset after its range.
        copies_min: The fewest copies that would have allowed an eviction while it was listed.
        intact_at: When each place last had an intact copy.
    """

    records: list[StoredRecord]
    end: int
    copies_min: int
    intact_at: dict[str, float] = field(default_factory=dict)


class RedundancyAuditor:
    """Compares the intact copies with the promised number. Its checks raise RuleBroken."""

    def __init__(self, world: World, files: ArchiveFiles, auditor: ArchiveAuditor) -> None:
        self._world = world
        self._files = files
        self._auditor = auditor
        self._histories: dict[str, _FileHistory] = {}
        self._required_copies = self._configured_copies = 1
        self._has_deadline = False
        """Whether a policy evicts records at some age, whatever their copies."""
        self._requested_until = self._checked_until = 0
        self._unreported_since: dict[str, float] = {}
        auditor.before_removal, auditor.after_command = self.observe, self._follow

    def _follow(self, directory: Directory, chain_copies: int) -> None:
        """Take the promises from the directory after a command, and check any new eviction."""
        config, auditor = config_of(directory), self._auditor
        assert config is not None
        self._required_copies = 1 if self._world.options.accept_few_archivers else chain_copies
        self._configured_copies = config.copies
        has_lag = any(each.policy.lag_s_max for each in auditor.states.values())
        self._has_deadline = has_lag or bool(retention_of(directory).time_s)
        self._requested_until = max(self._requested_until, mark_of(directory, EVICT_UNTIL))
        self.observe()
        if (end := auditor.trim_mark.last) > self._checked_until:
            self._check_eviction(range(self._checked_until, end))
            self._checked_until = end
            self._histories = {name: e for name, e in self._histories.items() if e.end > end}

    def observe(self) -> None:
        """Record the present copies. Call this before a fault or a commit removes any."""
        world = self._world
        free_bytes = [host.disk.free_bytes() for host in world.units]
        for host in world.replicas:
            if isinstance(host.process, ReplicaProcess):
                core = host.process.core
                requested = core.archive_handler.requested_eviction
                self._requested_until = max(self._requested_until, requested)
                replies = map(
                    core.tracker.last_reply, core.state.active.units if core.leads else ()
                )
                free_bytes += (each.probed.free_bytes for each in replies if each is not None)
        is_urgent = self._has_deadline or min(free_bytes) < _FREE_BYTES_MIN
        copies = 1 if is_urgent else self._copies_for_eviction()
        for file, records in self._auditor.data_files_from(self._checked_until):
            history = self._histories.setdefault(file.name, _FileHistory(records, file.end, copies))
            history.copies_min = min(history.copies_min, copies)
            history.intact_at |= dict.fromkeys(self._files.places(file.stored), world.loop.now)

    def _copies_for_eviction(self) -> int:
        """Rules `evict-when-replicated` and `one-number-of-copies`."""
        if self._files.store is not None:
            return 1
        if (placement := self._files.placement.state) is not None:
            return max(self._required_copies, placement.owner_count)
        return self._required_copies

    def _check_eviction(self, offsets: range) -> None:
        since = self._world.loop.now - NOTICE_S
        histories = defaultdict[Position, list[_FileHistory]](list)
        for history in self._histories.values():
            for record in history.records:
                if record.position.offset in offsets and not self._auditor.is_deleted(record):
                    histories[record.position].append(history)
        for position, own in histories.items():
            places = {place for each in own for place, at in each.intact_at.items() if at >= since}
            is_requested = position.offset < self._requested_until
            needed = 1 if is_requested else min(each.copies_min for each in own)
            if len(places) < needed and position in self._auditor.records:
                raise RuleBroken(
                    f"evicted: the record at {position} has {len(places)} of {needed} copies in "
                    "the archive"
                )

    def check_health(self) -> None:
        """Check that the status does not stay healthy while a file lacks a copy."""
        files, now = self._files, self._world.loop.now
        owners = 0 if files.placement.state is None else files.placement.state.owner_count
        in_folders = max(self._required_copies, self._configured_copies, owners)
        promised = in_folders if files.store is None else 1
        listed = [*self._auditor.files, *(each.stored for each in self._auditor.placeholders)]
        counts = {file.name: len(files.places(file)) for file in listed}
        lacking = [name for name, count in counts.items() if count < promised]
        health = health_with_archive(self._world) if lacking else None
        unreported = [] if health is None or health.missing else lacking
        self._unreported_since = {e: self._unreported_since.get(e, now) for e in unreported}
        for name, since in self._unreported_since.items():
            if now - since > NOTICE_S:
                raise RuleBroken(f"false-health: {name} has {counts[name]} of {promised} copies")
