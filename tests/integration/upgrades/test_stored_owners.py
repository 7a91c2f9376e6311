"""The streams of release 3368f5f5 have the right owners, and a stored cell lists deleted topics.

That release created each stream through the interface in its name. Kinesis requests then shortened
and erased two Pulsar topics, and Kafka configured a third. A later gateway added the cell.
"""

import pytest

import corfu
from corfu.gateway.core.catalog_entries import Interface
from corfu.gateway.core.deleted_topics import DELETED_TOPICS_CELL, decode_deleted_topics
from corfu.gateway.core.stream_registry import StreamRegistry
from tests.integration.releases import on_free_ports, unpacked
from tests.integration.running import DEADLINE_S, dev, json_of

pytestmark = [pytest.mark.processes, pytest.mark.more]

NAMES = (
    *("native", "kafka", "kinesis", "pulsar"),
    *("pulsar-twice", "pulsar-shortened", "pulsar-erased", "pulsar-configured"),
)


@pytest.fixture
def cluster(tmp_path):
    with dev(on_free_ports(unpacked("2d8eaeb1", tmp_path) / "cluster")) as running:
        yield running.cluster


async def test_stored_streams_belong_to_their_creators(cluster):
    async with corfu.connect(cluster) as log:
        registry = StreamRegistry(log, Interface.NATIVE)
        deadline = log.internals.deadline(DEADLINE_S)
        owners = [(await registry.ownership(name, deadline)).owner.lower() for name in NAMES]
        assert owners == [name.partition("-")[0] for name in NAMES]
        deleted = decode_deleted_topics((await log.directory.cells(deadline))[DELETED_TOPICS_CELL])
        assert deleted == {await log.directory.find_stream("kafka-deleted", deadline)}
    for command, set_by in (("show", None), ("off", "gateway")):
        policy = json_of(cluster, "retention", command, "--stream", "pulsar-twice")
        assert policy["set_by"] == set_by
