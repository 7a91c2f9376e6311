"""Restores the backup of a finished run into new clusters, and compares them with its history."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from corfu.client.log_client import LogClient
from corfu.errors import UsageError
from corfu.formats.labels import only_stream_of
from corfu.formats.large import is_part
from corfu.messages import INTERNAL_STREAMS
from corfu.places import EARLIEST
from corfu.read_batch import Batch, EntrySlice
from corfu.scans.scanner import ScanOptions
from corfu.tools.backup.catalog import Catalog, read_catalog, verify
from corfu.tools.backup.files import NO_GATEWAYS, RestorePoint, StreamGap
from corfu.tools.backup.plan import first_offset_after
from corfu.tools.backup.restore import Restorer
from corfu.tools.backup.selection import Selection, Selector
from corfu.tools.lab.history.operations import Append, Operation
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.checks.watchdog import expect_progress
from corfu.tools.lab.sim.fault.client_processes import open_log
from corfu.tools.lab.sim.machine.object_store import SimObjectStore
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World
from corfu.tools.lab.workload.records import key_of
from corfu.types import Offset, Position

from .archivers import archiver_host
from .backups import SimulatedBackups
from .model import PLAIN, ArchiveModel, Written
from .restores import restore_into

RULES = {
    "backup-point": "a point has all that was acknowledged before it, and stays for its --keep",
    "backup-gap": "a point names the records that were deleted before it could copy them",
    "restore-prefix": "a restore has the records below its end, or names what it lacks",
    "restore-erased": "a restore lacks the records whose erasure the backup has seen",
    "restore-skips": "a restored log continues above every position of the original",
    "restore-time": "a restore to a time has what was acknowledged by then, and nothing later",
    "restore-refused": "only Kafka's state, a table or a lack of records prevents a restore",
}

_LOSS_FAULTS = "lost chain", "files abandoned"


@dataclass(frozen=True, slots=True)
class _Known:
    """A record of the run: a digest of its data, and bounds on the time of its append."""

    digest: str
    sent: float = -math.inf
    acknowledged: float = math.inf
    written: Written | None = None


async def _read_all(log: LogClient) -> dict[Position, str]:
    """Return the records of the whole log, including the rows of internal and dropped tables."""
    await log.directory.learn_new_streams(log.internals.deadline(None))
    of_gateways = set(map(log.directory.known.get, INTERNAL_STREAMS))

    def is_compared(part: EntrySlice) -> bool:
        headers = b"" if part.value is None else part.value.headers
        return not (is_part(headers) or only_stream_of(headers) in of_gateways)

    options = ScanOptions(EARLIEST, on_lost="skip", hides_internal=False)
    return {
        record.position: key_of(record.data)
        async for batch in log.internals.scanner.log_batches(options)
        for record in Batch(list(filter(is_compared, batch.parts)))
    }


def _is_named(gaps: Iterable[StreamGap], offset: Offset, known: _Known) -> bool:
    own = (gap for gap in gaps if known.written is None or gap.stream == known.written.stream)
    return any(gap.start <= offset < gap.end for gap in own)


class BackupChecker:
    """Checks `RULES`. Its methods raise RuleBroken."""

    def __init__(self, world: World, backups: SimulatedBackups, model: ArchiveModel | None) -> None:
        self._world, self._backups, self._model = world, backups, model
        self._rng = generator("restores", world.seed)
        self._known: dict[Position, _Known] = {}
        self._final: Mapping[Position, str] = {}
        self._stamp_error_s = world.delay_error_s_max / 2
        """Timestamps decide a restore to a time. One has the error of one clock, a delay of two."""

    async def finish(self, history: Sequence[Operation]) -> None:
        """Add the last point, collect the run's records, and check all points."""
        await self._backups.finish()
        async with await open_log(self._world) as log:
            self._final = await _read_all(log)
        known = self._known = {at: _Known(digest) for at, digest in self._final.items()}
        for append in (each for each in history if isinstance(each, Append)):
            for digest, place in zip(append.records, append.places, strict=True):
                if place is not None:
                    times = append.invoked, append.completed or math.inf
                    known[Position(Offset(place[0]), place[1])] = _Known(digest, *times)
        for at, written in () if self._model is None else self._model.placed():
            known[at] = _Known(
                key_of(written.data or b""), -math.inf, written.acknowledged, written
            )
        catalog = await read_catalog(self._backups.store)
        if problems := await verify(self._backups.store, catalog, lambda _: None):
            raise RuleBroken(f"backup-point: {problems[0]}")
        self._check_points(catalog.points())
        self._check_gaps(catalog)

    def _check_points(self, points: Sequence[RestorePoint]) -> None:
        added, keep_s = self._backups.added, self._backups.settings.keep_s or math.inf
        since = added[-1].ended - keep_s / self._world.fastest_replica_clock
        for point, began, _ in added:
            if began > since and point not in points:
                raise RuleBroken(f"backup-point: the point from {began:.3f} s is gone")
            for at, known in self._known.items():
                if known.acknowledged < began and at.offset >= point.end:
                    raise RuleBroken(f"backup-point: the point from {began:.3f} s lacks {at}")

    def _check_gaps(self, catalog: Catalog) -> None:
        coverage, began = catalog.coverage(), {p: at for p, at, _ in self._backups.added}
        compacted = {} if self._model is None else self._model.compacted()
        for last, point in pairwise(catalog.points()):
            for at, known in self._known.items():
                offset = at.offset
                if not last.end <= offset < point.end or coverage.reach(offset) > offset:
                    continue
                if offset < point.log_start:
                    is_missed = point.missed_from is None
                else:
                    is_deleted = offset < self._start_of(known, began.get(point, 0.0))
                    # A record that compaction removed before the deletion is no gap.
                    is_deleted &= at not in compacted
                    is_missed = is_deleted and not _is_named(point.gaps, offset, known)
                if is_missed:
                    raise RuleBroken(f"backup-gap: the point at {point.end} does not name {at}")

    def _start_of(self, known: _Known, time: float) -> int:
        if self._model is None or known.written is None:
            return 0
        return self._model.start_of(known.written.stream, time)

    def check_restores(self) -> None:
        """After the run, restore the newest point, an offset and a time."""
        rng, times = self._rng, [each.acknowledged for each in self._known.values()]
        times = [each for each in times if each < math.inf] or [rng.uniform(1, 5)]
        offsets = [at.offset for at in self._known if at.offset < self._backups.added[-1].point.end]
        self._restore(None, None)
        self._restore(rng.choice(offsets or [Offset(self._world.options.first_offset)]), None)
        # A whole millisecond could be the time of a point, which a wrong clock may have made.
        self._restore(None, math.ceil(1000 * rng.choice(times)) / 1000 + 0.0005)

    def _restore(self, offset: Offset | None, time: float | None) -> None:
        options = Options(
            replicas=1, chains=self._rng.randint(1, 2), units_per_chain=1, spares=0,
            keys=self._world.options.keys,
            unit_journal_bytes=self._world.options.unit_journal_bytes,
        )  # fmt: skip
        target = World(-2 - self._world.seed, options)
        target.loop.events_max = self._world.loop.events_max
        try:
            target.loop.run(self._restore_in(target, offset, time))
        finally:
            target.loop.close()
        target.check()

    async def _restore_in(self, target: World, offset: Offset | None, time: float | None) -> None:
        world, store = self._world, SimObjectStore(target)
        store.objects = self._backups.store.objects
        if (found := await self._select(store, offset, time)) is None:
            world.count("restores refused")
            return
        first_offset = first_offset_after((await read_catalog(store)).points(), world.loop.now)
        plan, restorer = found.plan, Restorer(store, found.plan, first_offset, lambda _: None)
        world.note(
            "restore", f"to {offset or time}: {plan.point.end} to {plan.end}, {plan.evicted}"
        )
        world.count("restores" if plan.evicted is None else "restores of evicted offsets")
        if plan.requires_keys is not (world.options.keys == "on"):
            raise RuleBroken(f"backup-point: requires_keys is {plan.requires_keys}")
        if await restorer.has_archive():
            target.archiver_hosts.append(archiver_host(target, 1, world.options.archiver, {}))
        await restore_into(target, target.archiver_hosts, restorer)
        target.start()
        violation = "liveness: the restored cluster does not serve"
        restored = expect_progress(target, violation, limit_s=world.options.settle_s)
        async with restored, await open_log(target) as log:
            self._check_prefix(found, await _read_all(log))
            if offset not in (None, plan.end):
                raise RuleBroken(f"restore-prefix: the restore to {offset} ends at {plan.end}")
            new = await log.append(b"new")
            if new <= (last := max(self._known, default=Position(plan.end, -1))):
                raise RuleBroken(f"restore-skips: the log continues at {new}, not above {last}")
        if time is not None:
            self._check_time(found, time)

    async def _select(
        self, store: SimObjectStore, offset: Offset | None, time: float | None
    ) -> Selection | None:
        catalog = await read_catalog(store)
        selector, points = Selector(store, catalog, lambda _: None), catalog.points()
        try:
            if time is not None:
                return await selector.to_time(round(time * 1e6))
            return selector.to_end() if offset is None else await selector.to_offset(offset)
        except UsageError as error:
            if time is not None:
                before = time - self._stamp_error_s
                has_records = any(self._known[at].acknowledged < before for at in self._final)
            else:
                has_records = offset is None or offset >= points[-1].log_start
            options = self._world.options
            is_for_table = (options.has_tables or options.archive_table) and "tables" in str(error)
            if has_records and points[-1].gateway_era == NO_GATEWAYS and not is_for_table:
                raise RuleBroken(f"restore-refused: {error}") from error
            return None

    def _check_prefix(self, found: Selection, restored: Mapping[Position, str]) -> None:
        plan = found.plan
        for at, digest in restored.items():
            known = self._known.get(at)
            if at.offset >= plan.end or (known is not None and known.digest != digest):
                raise RuleBroken(f"restore-prefix: the restore to {plan.end} has a wrong {at}")
            written, seen = known and known.written, self._backups.added[-1].began
            if self._model is not None and written and self._model.was_erased(written, seen):
                raise RuleBroken(f"restore-erased: the restore to {plan.end} has the erased {at}")
        # A killed backup may have added a point without acknowledging it, but before the next one.
        added = self._backups.added
        later = (each.ended for each in added if each.point.end > plan.point.end)
        made = next((e.ended for e in added if e.point == plan.point), next(later, math.inf))
        for at in self._known:
            is_missing = at.offset < plan.end and at not in restored
            if is_missing and not self._may_lack(found, at, made):
                raise RuleBroken(f"restore-prefix: the restore to {plan.end} silently lacks {at}")

    def _may_lack(self, found: Selection, at: Position, made: float) -> bool:
        """Return True if a record was gone at the restored point, or the restore has named it."""
        plan, known, model = found.plan, self._known[at], self._model
        if at in self._final:
            return False
        if _is_named(found.gaps, at.offset, known) or self._has_losses:
            return True
        start = max(plan.point.log_start, self._start_of(known, made))
        if model is not None and known.written is None:
            # The log's retention also deletes the plain records of the availability check.
            start = max(start, model.start_of(PLAIN, made))
        if at.offset < start and not plan.is_rewound:
            return True
        if model is None or (written := known.written) is None:
            return False
        if model.was_erased(written, math.inf):
            return True
        # Compaction removes a tombstone, and a record that one below the end has replaced.
        replacements = (
            later
            for later, other in model.placed()
            if (other.stream, other.key) == (written.stream, written.key) and later > at
        )
        is_replaced = any(later.offset < plan.end for later in replacements)
        return written.key is not None and (written.data is None or is_replaced)

    @property
    def _has_losses(self) -> bool:
        world = self._world
        return bool(world.options.disasters) or not world.faults.keys().isdisjoint(_LOSS_FAULTS)

    def _check_time(self, found: Selection, time: float) -> None:
        plan, error_s = found.plan, self._stamp_error_s
        for at, known in self._known.items():
            if at.offset >= plan.end:
                is_kept = at in self._final
                is_named = _is_named(found.gaps, at.offset, known) or self._has_losses
                if known.acknowledged < time - error_s and (is_kept or not is_named):
                    raise RuleBroken(f"restore-time: the restore to {time:.4f} s lacks {at}")
            # Of a point whose clock was behind, only the last entry's time is compared.
            elif known.sent > time + error_s and at in self._final and plan.point.time_ms > 0:
                raise RuleBroken(f"restore-time: the restore to {time:.4f} s has {at}")
