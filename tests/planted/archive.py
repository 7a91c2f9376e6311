"""Planted bugs in the archive: in archivers, the sequencer, units and readers."""

from __future__ import annotations

from msgspec.structs import replace

from corfu.archiver.archive import Archive
from corfu.archiver.copies.copies import Copies
from corfu.archiver.files.entries import OpenEntry
from corfu.archiver.reads import reads
from corfu.archiver.stores.store import FolderStore
from corfu.archiver.worker import compaction
from corfu.archiver.worker.compaction import Compaction
from corfu.archiver.worker.cutter import Cutter
from corfu.archiver.worker.inventory import Inventory
from corfu.archiver.worker.kafka_offsets import KafkaOffsets
from corfu.client.cluster_backend import ClusterBackend
from corfu.client.settings import ClientSettings
from corfu.groups.group_readers import GroupReaders
from corfu.sequencer.handlers.changes import AdminChanges
from corfu.sequencer.leader.archive import ArchiveManager
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state import archive as archive_state
from corfu.sequencer.state import policies
from corfu.sequencer.state.archive import ReplaceManifest
from corfu.sequencer.state.policies import ChangeStream
from corfu.sequencer.state.retention import OffsetAges
from corfu.storage_units.handlers.selection import Selector
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.machine.network import NetworkSettings
from corfu.tools.lab.sim.options import SMALL_ARCHIVER

from .bug import LOSSY, NEVER_S, Bug, sim_options
from .planting import edit


def archive_options(*kinds, steps=(), **changes):
    """Return the options of a run with an archive, and only these faults and admin commands."""
    own = {
        "archivers": 1,
        "replicas": 1,
        "units_per_chain": 1,
        "clients": 0,
        "soon": True,
        "seconds": 3.0 if kinds else 1.5,
        "fault_gap_s": 0.7 if kinds else NEVER_S,
        "client": ClientSettings(part_bytes=1024, cache_bytes=0),
        "sequencer": SequencerSettings(hole_sweep_s=0.1, sample_s=0.5),
        "archive_step_gap_s": 0.15,
    }
    return sim_options(
        archive_kinds=kinds, archive_fault_share=1.0, archive_steps=steps, **own | changes
    )


def _with_gateways(**changes):
    quiet = {"archive_append_gap_s": 1.0, "archive_read_gap_s": 3.0, "produce_gap_s": 3.0}
    return archive_options(**{"gateways": 1, "seconds": 3.0, **quiet, **changes})


_COMPACTIONS = archive_options(steps=("compact",), archive_append_gap_s=0.05)

BUGS = (
    Bug(
        name="commit-before-sync",
        broken="An archiver acknowledges a file that it has not synced.",
        edits=(
            edit(
                FolderStore,
                "_write",
                (
                    "replace_file(name, data)",
                    "planted([o for o in replace_file(name, data) if type(o).__name__ != 'Sync'])",
                ),
            ),
        ),
        options=archive_options(seconds=0.3),
    ),
    Bug(
        name="commit-before-copies",
        broken="The worker commits a manifest although too few archivers have copied its files.",
        edits=(
            edit(Copies, "_require_copies", ("< copies_min:", "< copies_min and not planted():")),
        ),
        options=archive_options("archiver_disk_full", archivers=2, units_per_chain=2),
    ),
    Bug(
        name="commit-without-compare",
        broken="A former worker's manifest replaces one that it is not based on.",
        edits=(
            edit(
                ReplaceManifest,
                "apply",
                ("!= progress.number + 1:", "!= progress.number + 1 and not planted():"),
            ),
        ),
        options=archive_options("worker_changes", archivers=2, object_store=True, seconds=5.0),
    ),
    Bug(
        name="deletion-under-old-policy",
        broken="The worker's deletion takes effect although the policy has changed meanwhile.",
        edits=(
            edit(
                policies,
                "stale_policy",
                ("directory, stream))", "directory, stream)) and planted(None)"),
            ),
        ),
        options=archive_options(
            steps=("compact", "limit_size", "keep"), object_store=True, archive_step_gap_s=0.05
        ),
    ),
    Bug(
        name="future-garbage-deleted",
        broken="An archiver deletes the files of a manifest that is about to be committed.",
        edits=(
            edit(
                Copies,
                "delete_garbage",
                ("number <= view.manifest.number", "(number <= view.manifest.number or planted())"),
            ),
        ),
        options=archive_options(object_store=True),
    ),
    Bug(
        name="evicted-before-archived",
        broken="The units drop closed offsets that the archive does not have yet.",
        edits=(
            edit(
                ArchiveManager,
                "_evict",
                (
                    "mark_of(context.core.directory, ARCHIVED)",
                    "planted(context.state.closed_until)",
                ),
            ),
            edit(archive_state, "capped_trim_mark", ("if directory.has_archive", "if False")),
        ),
        options=archive_options(seconds=0.3),
    ),
    Bug(
        name="overtaken-read-without-stop",
        broken="A unit sends no stop entry if an eviction overtakes its disk read.",
        edits=(
            edit(
                Selector,
                "answer",
                ("context = self._context", "context = self._context; state = context.unit_state"),
                ("    def then(", "    before = state.trim_mark\n\n    def then("),
                (
                    "return self._replies(message, loaded, loaded.cached, sender)",
                    "was = state.uses_archive\n"
                    "        overtaken = planted.when(before <= message.offset < state.trim_mark)\n"
                    "        state.uses_archive = was and not overtaken\n"
                    "        sent = self._replies(message, loaded, loaded.cached, sender)\n"
                    "        state.uses_archive = was\n"
                    "        return sent",
                ),
            ),
        ),
        options=archive_options(
            unit_cache_bytes=0,
            latency=DiskLatency(fetch_s_min=0.01, fetch_s_max=0.1),
            archive_read_gap_s=0.05,
            seconds=3.0,
        ),
    ),
    Bug(
        name="missing-file-read-as-empty",
        broken="An archiver answers a scan with no records for a file that it cannot read.",
        edits=(
            edit(
                reads,
                "read_page",
                ("if last < 0:", "if planted(False):"),
                ("end = Offset(last + 1)", "pass"),
            ),
        ),
        options=archive_options("file_missing", archive_read_gap_s=0.1),
    ),
    Bug(
        name="abandoned-file-read-as-empty",
        broken="The readers of an abandoned file's streams get no error.",
        edits=(edit(reads, "_concerns", ("return any(", "return planted(False) and any(")),),
        options=archive_options("file_abandoned", archive_read_gap_s=0.1),
    ),
    Bug(
        name="unconfirmed-manifest",
        broken="An archiver answers a read from the view that it has, without asking the leader.",
        edits=(
            edit(
                Archive,
                "_read_current",
                (
                    "await self._follower.current_for_read()",
                    "planted(self._follower.latest) or await self._follower.current_for_read()",
                ),
            ),
        ),
        options=archive_options(
            steps=("trim_stream",), archivers=2, object_store=True, archive_read_gap_s=0.05
        ),
    ),
    Bug(
        name="records-renumbered",
        broken="The records that stay in a rewritten entry get new indexes.",
        edits=(
            edit(
                OpenEntry,
                "_sparse",
                ("map(self.original_index, indexes)", "planted(range(len(indexes)))"),
            ),
        ),
        options=_COMPACTIONS,
    ),
    Bug(
        name="gateway-state-from-archive",
        broken="A gateway that has fallen behind replays the archive, which lacks its commands.",
        edits=(
            edit(
                ClusterBackend,
                "scan",
                (
                    "return until_closed(self._tiers.scan_units(start, end, units))",
                    "planted()",
                ),
            ),
        ),
        options=_with_gateways(
            gateways=3,
            gateway_kinds=("gateway_without_units",),
            gateway_fault_share=1.0,
            fault_gap_s=1.0,
        ),
    ),
    Bug(
        name="new-id-after-delete",
        broken="A deleted stream gets a new id, while its writers go on with the old one.",
        edits=(
            edit(
                ChangeStream,
                "apply",
                (
                    "raise_mark(directory, EVICT_UNTIL, change.start)",
                    "raise_mark(directory, EVICT_UNTIL, change.start)\n"
                    "    for name, row in list(directory.entries(Kind.STREAM).items()):\n"
                    "        if planted.when(change.hides and row == _key(change.stream)):\n"
                    "            directory.put_number(Kind.STREAM, name, directory.new_id())",
                ),
            ),
        ),
        options=archive_options(steps=("delete_stream",)),
    ),
    Bug(
        name="repeated-delete-runs-again",
        broken="The leader executes an answered request to delete a stream again.",
        edits=(
            edit(
                AdminChanges,
                "_execute",
                (
                    "envelope)) is not None:",
                    "envelope)) is not None and not planted.when(\n"
                    "        type(message).__name__ == 'DeleteStream'\n"
                    "    ):",
                ),
            ),
        ),
        options=archive_options(
            steps=("delete_stream",), network=LOSSY, seconds=3.0, archive_append_gap_s=0.05
        ),
    ),
    Bug(
        name="cursor-jumps-to-stream-start",
        broken="A group that skips one stream's deleted records also skips the other streams'.",
        edits=(
            edit(
                GroupReaders,
                "_feed",
                ("if error.stream is None:", "if error.stream is None or planted():"),
            ),
        ),
        options=archive_options(
            steps=("trim_stream",), archive_groups=True, archive_step_gap_s=1.0
        ),
    ),
    Bug(
        name="aborted-record-archived",
        broken="The archive serves the batches of aborted transactions as committed.",
        edits=(
            edit(
                KafkaOffsets,
                "_with_outcome",
                ("in aborts[index]:", "in aborts[index] and not planted():"),
            ),
        ),
        options=_with_gateways(transactions=True, seconds=1.5),
    ),
    Bug(
        name="markers-not-archived",
        broken="The archive lacks the markers of transactions.",
        edits=(
            edit(Cutter, "_for_kafka", ("if markers and", "if markers and planted(False) and")),
        ),
        options=_with_gateways(transactions=True, seconds=1.5),
    ),
    Bug(
        name="one-view-compacts-both",
        broken="A record is compacted although only native readers have a later one of its key.",
        edits=(
            edit(
                Compaction,
                "_kept",
                (
                    "for later in later_by_scope:",
                    "for later in planted(later_by_scope[:1]):",
                ),
            ),
        ),
        options=_with_gateways(),
    ),
    Bug(
        name="tombstone-dropped-first",
        broken="A tombstone is removed together with the records that it deletes.",
        edits=(edit(Compaction, "_stamp", ("return max(1, self.now_ms)", "return planted(None)")),),
        options=_COMPACTIONS,
    ),
    Bug(
        name="unadopted-config-applied",
        broken="The configs of a topic from before the archive delete records without adoption.",
        edits=(
            edit(Inventory, "cutoffs", ("cutoff = min(cutoff, shared)", "planted()")),
            edit(
                compaction,
                "due_streams",
                (
                    "state.owner is PolicyOwner.UNADOPTED",
                    "(state.owner is PolicyOwner.UNADOPTED and not planted())",
                ),
            ),
        ),
        options=_with_gateways(archive_late=True),
    ),
    Bug(
        name="cluster-clock-counts-twice",
        broken="The cluster clock runs fast while requests wait, so retention deletes too early.",
        edits=(edit(OffsetAges, "advance", ("max(self._advanced_at, now)", "planted(now)")),),
        options=archive_options(
            steps=("limit_time",),
            replicas=3,
            seconds=3.0,
            network=NetworkSettings(delay_s_max=20e-3),
            archiver=replace(SMALL_ARCHIVER, policy_s=0.1),
            archive_step_gap_s=0.5,
        ),
    ),
)
