"""Test helpers: reports and snapshots of a cluster with an archive."""

from dataclasses import replace

from msgspec import structs

from corfu.formats.archive_results import ArchiveUsage, StreamUsage
from corfu.health.archive_report import ArchiveReport
from corfu.messages import ArchiveConfig, ArchiverInfo, ArchiveRun, ArchiveStatus
from corfu.tools.cli.reports.status_archive import sizes_of
from corfu.types import Address
from tests.unit.tools.cli.cluster.snapshots import snapshot_at

CONFIG = ArchiveConfig(1, "", 0, 0, 3)

STATUS = ArchiveStatus(
    config=CONFIG, log_start=0, trim_mark=50, archived=80, closed_until=100, evict_until=0,
    uncounted_until=0, lag_s=42, number=500, manifest=None, revision=0, stream_count=0,
    run=ArchiveRun(), finished_run=0, abandoned=(), copies_min=2, keys_revision=0,
    has_gateways=False,
)  # fmt: skip


def usage(sizes):
    streams = tuple(StreamUsage(id_, size, 0, 0) for id_, size in sizes.items())
    return ArchiveUsage(4, 9_000_000, 1000, streams)


SIZES = sizes_of(usage({0: 10, 1: 2000, 2: 7_000_000, 3: 0}), {1: "clicks", 2: "orders", 3: "old"})


def archiver(number, **changes):
    info = ArchiverInfo(bytes([number]) * 16, Address("a", number), "1.0", 500, 0, 9, 10**9, "")
    return structs.replace(info, **changes)


def report(count=3, last=None, **status):
    """Return an archive with `count` archivers, of which the last has the changes in `last`."""
    archivers = [archiver(n, **(last or {} if n == count else {})) for n in range(1, count + 1)]
    return ArchiveReport(structs.replace(STATUS, **status), tuple(archivers))


def archive_snapshot(counts=None):
    counts = {"backup_age_s": 300, "backup_offset": 70, **(counts or {})}
    return replace(snapshot_at(1.0, 300, counts), archive=report())
