"""Markers and aborted batches in the archive: their compaction, erasure and loss."""

import asyncio

import pytest

from corfu.archiver.files.data_file import FileWriter
from corfu.archiver.worker.cutter import Cutter
from corfu.formats.archived_entry import is_marker_span
from corfu.gateway.kafka import messages as m
from corfu.tools.lab.sim.archive.same_answers import fetched_batches
from corfu.tools.lab.sim.gateway.kafka_transactions import TOPIC
from tests.sim.archive.cluster import archive_test
from tests.sim.archived_topics import consume, produce
from tests.sim.kafka_transactions import consumed, started

pytestmark = pytest.mark.more

HOUR_S = 3600
ABORT_KEY, COMMIT_KEY = b"\0\0\0\0", b"\0\0\0\1"


async def transact(producer, *keys, commits):
    data = b"committed" if commits else b"aborted"
    await producer.write_rows(0, [(key, data, (), 0) for key in keys])
    await producer.end(commits=commits)


async def first_response(scenario):
    kind = m.FetchRequest
    part = kind.Partition(0, fetch_offset=0, partition_max_bytes=1 << 20)
    reply = await scenario.ask(kind(isolation_level=1, topics=[kind.Topic(TOPIC, [part])]))
    return list(fetched_batches(reply.responses[0].partitions[0]))


@archive_test(gateways=1)
async def test_compaction_keeps_the_markers_of_kept_records_and_the_last_one(scenario):
    log = await scenario.archive_on(hot_s=HOUR_S)
    await scenario.create(TOPIC, configs={"cleanup.policy": "compact"})
    producer = await started(scenario)
    for key, commits in (COMMIT_KEY, True), (b"a", True), (b"a", True), (b"a", False):
        await transact(producer, key, commits=commits)
    before = await first_response(scenario)
    await scenario.run_archive(log)
    assert await first_response(scenario) == [before[offset] for offset in (0, 1, 4, 5, 7)]
    assert b"aborted" not in scenario.stored_bytes()
    await produce(scenario, (b"a", b"plain", 0), topic=TOPIC)
    await scenario.run_archive(log)
    assert [batch.offset for batch in await first_response(scenario)] == [0, 1, 8]


@archive_test(gateways=1)
async def test_compaction_finds_the_records_of_markers_in_an_overlapping_file(
    scenario, monkeypatch
):
    class SplittingWriter(FileWriter):
        """Puts markers into a second file, like those that are shared with a compacted topic."""

        def __init__(self, *arguments, **options):
            super().__init__(*arguments, **options)
            self.markers = FileWriter(*arguments, **options)

        def add(self, row, *arguments):
            has_marker = any(map(is_marker_span, row.details.spans))
            (self.markers if has_marker else super()).add(row, *arguments)

        async def finish(self):
            return await super().finish() + await self.markers.finish()

    monkeypatch.setattr("corfu.archiver.worker.cutter.FileWriter", SplittingWriter)
    log = await scenario.archive_on(hot_s=HOUR_S)
    await scenario.create(TOPIC, configs={"cleanup.policy": "compact"})
    producer = await started(scenario)
    for key in (b"a", b"a", b"b", b"c"):
        await transact(producer, key, commits=True)
    before = await first_response(scenario)
    await scenario.run_archive(log)
    assert await first_response(scenario) == before[2:]


@archive_test(gateways=1)
async def test_erasure_keeps_markers_and_the_rest_of_a_batch_stays_aborted(scenario):
    log, producer = await scenario.archive_on(hot_s=HOUR_S), await started(scenario)
    await transact(producer, ABORT_KEY, b"other", commits=False)
    await log.stream(TOPIC).erase_key(ABORT_KEY, timeout=120)
    await scenario.run_archive(log)
    assert await consume(scenario, topic=TOPIC) == {1: (b"other", b"aborted")}
    batches = await first_response(scenario)
    assert [(batch.offset, batch.is_aborted) for batch in batches] == [(1, True), (2, True)]


@pytest.mark.rule("aborts-within-page")
@archive_test(gateways=1)
async def test_abort_without_its_marker_does_not_hide_later_transactions(scenario, monkeypatch):
    for_kafka = Cutter._for_kafka

    def without_markers(cutter, row, state, offsets):
        offsets.markers.clear()
        return for_kafka(cutter, row, state, offsets)

    monkeypatch.setattr(Cutter, "_for_kafka", without_markers)
    log, producer = await scenario.archive_on(hot_s=HOUR_S), await started(scenario)
    for commits in (False, True, False):
        await transact(producer, None, commits=commits)
    await scenario.run_archive(log)
    await transact(producer, None, commits=True)
    assert [batch.offset for batch in await first_response(scenario)] == [0]
    assert await consumed(scenario) == {2: b"committed", 6: b"committed"}


@archive_test(gateways=1)
async def test_marker_of_a_transaction_without_records_is_archived(scenario):
    log, producer = await scenario.archive_on(hot_s=HOUR_S), await started(scenario, version=1)
    await scenario.run_archive(log)
    kind = m.AddPartitionsToTxnRequest
    await scenario.ask(kind(producer.name, *producer.by, [kind.Topic(TOPIC, [0])]), 3)
    await producer.end(commits=False)
    (marker,) = await first_response(scenario)
    # A cut of only commands follows, before an eviction requests a checkpoint.
    await asyncio.sleep(20)
    await scenario.run_archive(log)
    assert await first_response(scenario) == [marker]


@archive_test(gateways=1)
async def test_abort_after_the_deletion_of_a_stream_does_not_list_it_again(scenario):
    log, producer = await scenario.archive_on(), await started(scenario, timeout_ms=10_000)
    # The other record keeps the file of the deleted one from being rewritten.
    await asyncio.gather(log.stream(TOPIC).append(b"old"), log.append(bytes(1000)))
    await scenario.run_archive(log)
    await producer.write(0, b"aborted")
    await log.stream(TOPIC).delete(timeout=100)
    await scenario.run_archive(log)
    assert TOPIC not in await (await scenario.log()).streams()
