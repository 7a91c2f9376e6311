"""Fixtures for the tests that need Kafka's own servers."""

from contextlib import AsyncExitStack

import pytest

from corfu.tools.lab.bench.peers.base import Setup
from corfu.tools.lab.bench.peers.kafka import KafkaServers
from tests.kafka import downloads


@pytest.fixture
async def kafka(tmp_path):
    """The addresses of three Kafka servers."""
    java = [*downloads.JAVA, "-Xmx384m", "-cp", downloads.kafka_jars()]
    async with AsyncExitStack() as stack:
        servers = KafkaServers(Setup(java=tuple(java)), tmp_path)
        await servers.start(stack)
        yield servers.target["brokers"]
