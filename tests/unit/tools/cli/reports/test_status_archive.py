"""The archive and the last backup in `corfu status`, `corfu top` and the metrics."""

import asyncio
from dataclasses import replace

import pytest
from msgspec import structs

from corfu.admin.archive_status import read_archive, without_archived
from corfu.cluster.layout import Segment
from corfu.health.archive import LAG_S_MAX
from corfu.health.archive_report import ArchiveLoss, ArchiveReport
from corfu.health.checks import assess
from corfu.health.problems import ProblemCode
from corfu.health.status import NewestBackup
from corfu.messages import (
    REQUIRED_COPIES_COUNTER,
    UNKNOWN_STREAM,
    ArchiveIs,
    ArchiveMember,
    ArchiveMembership,
    ArchivePlacement,
)
from corfu.tools.cli.cluster.status import version_lines
from corfu.tools.cli.reports.snapshot_json import snapshot_json
from corfu.tools.cli.reports.status_archive import (
    archive_json,
    archive_lines,
    copies_text,
    sizes_of,
)
from corfu.tools.console.archive_metrics import STREAM_SERIES_MAX
from corfu.tools.console.metrics import exposition
from corfu.types import Range
from tests.health import status_with, texts
from tests.unit.tools.cli.cluster.snapshots import shown, snapshot_at
from tests.unit.tools.cli.reports.archive_reports import (
    CONFIG,
    SIZES,
    STATUS,
    archive_snapshot,
    archiver,
    report,
    usage,
)
from tests.unit.tools.statuses import ASKED, HEALTHY

HEALTH = assess(ASKED, HEALTHY)
IN_S3 = structs.replace(CONFIG, store="s3://bucket/shop")


@pytest.mark.parametrize(
    ("archive", "copies", "problem"),
    [
        (report(), 3, None),
        (report(4), 4, None),
        (report(lag_s=LAG_S_MAX), 3, None),
        (report(last={"manifest": 498}), 3, None),
        (ArchiveReport(STATUS, None), None, None),
        (report(0), 0, "no archiver is running"),
        (report(2), 2, "only 2 of 3 archivers are running: start"),
        (report(1), 1, "only 1 of 3 archivers is running, so nothing is archived"),
        (report(1, config=IN_S3), 1, "only 1 of 3 archivers is running: start"),
        (report(last={"missing_files": 2}), 2, "a:3 lacks 2 files of the archive: wait"),
        (report(last={"missing_files": 1}, config=IN_S3), 2, "1 file missing or damaged in the"),
        (report(last={"manifest": 0}), 2, "a:3 has not loaded the current manifest"),
        (report(last={"problem": "cut: no\nspace"}), 3, r"a:3 reports: cut: no\x0aspace"),
        (report(last={"problem": "files: full", "manifest": 499}), 2, "a:3 reports: files: full"),
        (report(lag_s=7200), 3, "2 h 0 min behind, and the units keep all offsets from 80 on"),
    ],
)
def test_archive_is_degraded_by_missing_copies_lag_and_problems(archive, copies, problem):
    problems = texts(status_with(HEALTH, archive=archive).problems)
    assert archive.copies == copies
    assert [problem in each for each in problems] == ([True] if problem else [])


def test_only_archiver_has_no_peer_to_copy_from_and_counts_the_required_copies():
    only = archiver(1, missing_files=1)
    placement = ArchivePlacement(1, 3, (ArchiveMember(only.id, 0, only.address, "", ""),))
    status = structs.replace(STATUS, config=structs.replace(CONFIG, copies=1))
    archive = ArchiveReport(
        status, (only,), members=ArchiveMembership(placement), required_copies=3
    )
    assert (
        "start an archiver that has them"
        in texts(status_with(HEALTH, archive=archive).problems)[-1]
    )
    assert copies_text(archive) == "0 of 3"


def test_idle_archive_with_too_few_archivers_is_a_note():
    counts = {ASKED[0]: {REQUIRED_COPIES_COUNTER: 3}}
    assert not status_with(HEALTH, counts, idle_archivers=report(3).archivers).findings
    health = status_with(HEALTH, counts, idle_archivers=report(1).archivers)
    assert not health.problems
    assert "only 1 of the 3 copies" in texts(health.remarks)[-1]


def test_paused_archive_is_a_note():
    health = status_with(HEALTH, archive=report(config=structs.replace(CONFIG, is_paused=True)))
    assert not health.problems
    assert "paused" in texts(health.remarks)[0]


class Replicas:
    """An admin client whose replicas all report the archive."""

    def __init__(self):
        self.asked = []

    async def fetch(self, to, _kind, _request):
        self.asked.append(to)
        return ArchiveIs(None, 1, STATUS, ())


def test_replicas_without_an_archive_are_not_asked():
    client = Replicas()
    counts = {ASKED[0]: {"has_archive": 0}, ASKED[1]: {}}
    assert asyncio.run(read_archive(client, status_with(HEALTH, counts))) is None
    assert not client.asked


def test_archivers_are_unknown_without_a_leader():
    counts = {address: {"has_archive": 1} for address in ASKED}
    assert asyncio.run(read_archive(Replicas(), status_with(HEALTH, counts))).archivers == ()
    leaderless = replace(HEALTH, leader=None)
    assert asyncio.run(read_archive(Replicas(), status_with(leaderless, counts))).archivers is None


def test_last_backup_is_the_newest_that_a_replica_knows():
    old, new = {"backup_age_s": 900, "backup_offset": 5}, {"backup_age_s": 7, "backup_offset": 9}
    assert status_with(
        HEALTH, dict(zip(ASKED, [old, new, {}], strict=True))
    ).backup == NewestBackup(7, 9)
    assert status_with(HEALTH, {ASKED[0]: {"has_archive": 1}}).backup is None


def test_text_lists_the_largest_streams_and_the_versions():
    assert archive_lines(report(), SIZES) == [
        "archive: archived below 80, lag 42 s, evicted below 50, copies: 3 of 3",
        "archive size: 9 MB in 4 files, of which 1 kB are deleted records",
        "archived streams: orders 7 MB, clicks 2 kB, (no stream) 10 B",
    ]
    many = sizes_of(usage({UNKNOWN_STREAM: 99, **{n: n for n in range(1, 8)}}), {})
    last = archive_lines(report(), many)[-1]
    assert "(unreadable entries) 99 B, (stream 7) 7 B" in last
    assert "and 3 more" in last
    assert "size: unknown" in archive_lines(report(), None)[1]
    assert version_lines(replace(HEALTH, archive=report(last={"version": "2.0"})))[:2] == [
        "version 1.0: archivers a:1, a:2",
        "version 2.0: archiver a:3",
    ]


def test_json_has_lag_copies_archivers_and_streams():
    found = archive_json(report(last={"missing_files": 2}), SIZES, 1)
    assert [found[name] for name in ("lag_s", "lag_offsets", "copies")] == [42, 20, 2]
    assert [(each["worker"], each["state"]) for each in found["archivers"]] == [
        (True, "up"),
        (False, "up"),
        (False, "lacks 2 files"),
    ]
    assert found["size"]["stream_count"] == 3
    assert [(each["name"], each["bytes"]) for each in found["size"]["streams"]] == [
        ("orders", 7_000_000)
    ]


def test_top_and_metrics_show_the_archive_and_the_backup():
    snapshot = archive_snapshot()
    text = shown(snapshot, snapshot)
    assert "lag 42 s, evicted below 50, copies: 3 of 3" in text
    assert "last backup: 5 min ago, below offset 70" in text
    assert snapshot_json([snapshot])["backup"] == {"age_s": 300, "offset": 70}
    assert {
        "corfu_archive_lag_seconds 42",
        "corfu_archive_copies 3",
        'corfu_archiver_info{archiver="a:1",version="1.0"} 1',
        'corfu_archive_stream_bytes{stream="orders"} 7000000',
        "corfu_backup_age_seconds 300",
    } <= set(exposition(snapshot, sizes=SIZES).splitlines())


def test_cluster_without_archive_or_backup_mentions_neither():
    snapshot = snapshot_at(1.0, 300, {"has_archive": 0})
    text = shown(snapshot, snapshot) + exposition(snapshot)
    assert "archiv" not in text
    assert "backup" not in text


def test_metrics_have_no_duplicate_series_and_a_bounded_number_of_streams():
    twice = ArchiveReport(STATUS, (archiver(1), archiver(1, id=bytes(16))))
    sizes = sizes_of(usage({n: n for n in range(1, STREAM_SERIES_MAX + 9)}), {})
    lines = exposition(replace(archive_snapshot(), archive=twice), sizes=sizes).splitlines()
    assert len(lines) == len(set(lines))
    assert sum(each.startswith("corfu_archive_stream_bytes") for each in lines) == STREAM_SERIES_MAX


@pytest.mark.parametrize(
    ("loss", "lost"),
    [
        (ArchiveLoss(), ["lost: offsets 80 to 89"]),
        (None, ["lost: offsets 60 to 89"]),
        (
            ArchiveLoss((Range(7, 9),), is_all=False),
            [
                "lost in the archive: offsets 7 to 8, and later ones",
                "lost: offsets 80 to 89",
            ],
        ),
    ],
)
def test_offsets_that_units_lost_after_they_were_archived_are_not_lost(loss, lost):
    answers = [structs.replace(each, lost=(Range(60, 90),)) for each in HEALTHY]
    health = status_with(assess(ASKED, answers), archive=replace(report(), loss=loss))
    assert list(texts(health.problems)) == health.texts(ProblemCode.OFFSETS_LOST) == lost


def test_abandoned_chain_is_not_reported_once_its_offsets_are_archived():
    layout = HEALTHY[0].layout
    segments = Segment(0, 70, ((),)), structs.replace(layout.open_segment, start=70)
    layout = structs.replace(layout, segments=segments)
    health = assess(ASKED, [structs.replace(each, layout=layout) for each in HEALTHY])
    assert health.texts(ProblemCode.OFFSETS_LOST)
    assert not status_with(health, archive=replace(report(), loss=ArchiveLoss())).problems


def test_lost_ranges_omit_only_what_the_archive_is_known_to_have():
    lost = (Range(52, 55), Range(60, 90))
    archive = replace(report(), loss=ArchiveLoss((Range(3, 5), Range(61, 63))))
    assert without_archived(lost, archive) == (Range(61, 63), Range(80, 90))
    assert without_archived(lost, report()) == lost
