"""The warnings about limits, the limits of the embedded log, and the memory of closed clients."""

import gc
import json
import sys
import tracemalloc

import pytest

import corfu
import corfu.sync
from corfu.tools.cli.reports.polling import ClusterPoller
from corfu.tools.console.metrics import exposition
from tests.health import texts
from tests.integration.running import corfu as corfu_command

pytestmark = [pytest.mark.processes, pytest.mark.more]

DATA = bytes(500_000)


async def test_status_and_metrics_report_a_limit_from_80_percent(shared_cluster):
    def status():
        return json.loads(corfu_command("status", "-o", "json", cluster=shared_cluster).stdout)

    async with corfu.connect(shared_cluster.cluster) as log:
        deadline = log.internals.deadline(120)
        missing = 7999 - await log.directory.count_streams(deadline)
        await log.directory.stream_ids([f"s{n}" for n in range(missing)], deadline, create=True)
        assert status()["limits"]["streams"] == {"used": 7999, "max": 10_000, "warning": False}
        await log.stream("last").create()
    warning = "the cluster has 8,000 streams, which is 80 % of the limit of 10,000"
    assert warning in " ".join(status()["remarks"])
    poller = ClusterPoller(shared_cluster.cluster)
    try:
        snapshot = await poller.poll()
    finally:
        await poller.close()
    assert warning in " ".join(texts(snapshot.remarks))
    assert 'corfu_limit_used{limit="streams"} 8000' in exposition(snapshot)


@pytest.fixture
def without_collections():
    gc.disable()
    yield
    tracemalloc.stop()
    gc.enable()


@pytest.mark.usefixtures("without_collections")
def test_closed_client_frees_its_buffers_without_a_collection(shared_cluster):
    for is_measured in (False, True):
        if is_measured:
            tracemalloc.start()
        with corfu.sync.connect(shared_cluster.cluster) as log:
            endpoint = log._log.endpoint._fast_path
            log.read(log.append(DATA))
            log.table("t").put("k", DATA)
            assert log.table("t").get("k") == DATA
            assert len(log.table("t").items()) == 1
    assert tracemalloc.get_traced_memory()[0] < len(DATA)
    # The fast path's memory is not traced.
    references = sys.getrefcount(endpoint)
    assert endpoint is None or references <= 2
    assert log.stats.cache_bytes == 0


async def test_embedded_log_drops_ten_times_its_limit_of_tables_and_queues(tmp_path, monkeypatch):
    monkeypatch.setattr("corfu.embedded.names.STREAMS_MAX", 2)
    for _ in range(2):
        async with corfu.local(tmp_path) as log:
            await log.stream("jobs").append(b"x")
            for number in range(10):
                table = log.table(f"t{number}")
                assert await table.get("k") is None
                await table.put("k", b"v")
                await table.drop()
                async with log.queue(f"q{number}", streams=["jobs"]) as queue:
                    (await anext(queue)).ack()
                await log.drop_queue(f"q{number}")
