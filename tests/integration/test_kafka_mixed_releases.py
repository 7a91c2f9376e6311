"""Kafka gateways and archivers of 8c6af613, whose state is not packed, run beside today's."""

import contextlib
import random
import subprocess
import sys

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient, NewTopic
from msgspec import msgpack

from corfu.formats.value import data_value
from corfu.gateway.kafka.state.commands import apply_entry
from corfu.gateway.kafka.state.model import GatewayState
from tests.integration.gateways import ANY_PORT, gateway
from tests.integration.releases import old_environment
from tests.integration.running import (
    DEADLINE_S,
    background,
    command,
    corfu,
    environment,
    eventually,
    small_cluster,
    succeeded,
)
from tests.unit.gateway.kafka.command_harness import CODEC
from tests.unit.gateway.kafka.random_logs import first_state, random_entry

pytestmark = [pytest.mark.processes, pytest.mark.more]

PARTITIONS = 6

REPLAY = """
import sys
from msgspec import msgpack
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.value import data_value
from corfu.gateway.kafka.state.commands import apply_entry
from corfu.gateway.kafka.state.model import GatewayState

codec, states = EntryCodec(Compression()), []
for before, entries in msgpack.decode(sys.stdin.buffer.read()):
    state = GatewayState.unpack(before)
    for entry in entries:
        apply_entry(state, state.parse_entry(data_value(state.at, entry, codec), codec))
    states.append(state.pack())
sys.stdout.buffer.write(msgpack.encode(states))
"""


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return old_environment("8c6af613", tmp_path_factory.mktemp("old")) | {"CORFU_LANE": "off"}


def test_both_releases_write_the_same_checkpoints_for_random_logs(old):
    rng, steps, expected = random.Random(1), [], []
    for run in range(20):
        state = first_state()
        for _ in range(10):
            steps.append((state.pack(), entries := []))
            state = GatewayState.unpack(state.pack())
            for _ in range(30):
                entries.append(random_entry(state, rng, 0.1 * (run % 2)))
                value = data_value(state.at, entries[-1], CODEC)
                apply_entry(state, state.parse_entry(value, CODEC))
            expected.append(state.pack())
    output = subprocess.check_output(
        [sys.executable, "-c", REPLAY], input=msgpack.encode(steps), env=old, timeout=DEADLINE_S
    )
    assert msgpack.decode(output) == expected


def settings(address):
    return {"bootstrap.servers": address, "log_level": 0}


def produce_round(address, gateways, offset):
    """Wait until so many gateways lead equal shares, and send one record to each partition."""
    producer = confluent_kafka.Producer(settings(address) | {"enable.idempotence": True})

    def shares():
        topic = producer.list_topics("t", DEADLINE_S).topics["t"]
        leaders = [each.leader for each in topic.partitions.values()]
        return [leaders.count(each) for each in set(leaders) - {-1}]

    eventually(shares, lambda found: found == [PARTITIONS // gateways] * gateways)
    for number in range(PARTITIONS):
        producer.produce("t", b"%d" % offset, partition=number)
    assert producer.flush(DEADLINE_S) == 0
    with contextlib.closing(confluent_kafka.Consumer(settings(address) | {"group.id": "g"})) as own:
        own.assign([confluent_kafka.TopicPartition("t", n, 0) for n in range(PARTITIONS)])
        records = own.consume(PARTITIONS * (offset + 1), DEADLINE_S)
    found = sorted((each.partition(), each.offset(), each.value()) for each in records)
    assert found == [(n, at, b"%d" % at) for n in range(PARTITIONS) for at in range(offset + 1)]


def test_gateways_and_archivers_continue_from_the_checkpoints_of_the_other_release(old, tmp_path):
    def start(env):
        return stack.enter_context(gateway(None, "kafka", *ANY_PORT, "--cluster", cluster, env=env))

    def stop(process):
        process.terminate()
        assert process.wait(DEADLINE_S) == 0

    def start_archiver(env):
        options = "--data", tmp_path / "archive", "--cluster", cluster, *ANY_PORT
        argv = command("archive", "serve", *options)
        process = stack.enter_context(background(argv, env=env, stdout=subprocess.PIPE))
        assert process.stdout.readline()
        for words in (("on", "--hot", "0"), ("run",)):
            succeeded(corfu("archive", *words, cluster=cluster))
        return process

    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(small_cluster(tmp_path / "data", "--no-archive")).cluster
        new = environment(None)
        first, address = start(new)
        admin = AdminClient(settings(address))
        admin.create_topics([NewTopic("t", PARTITIONS)])["t"].result(DEADLINE_S)
        produce_round(address, 1, 0)
        archiver = start_archiver(old)

        _, address = start(old)
        produce_round(address, 2, 1)
        stop(first)
        produce_round(address, 1, 2)
        stop(archiver)
        start_archiver(new)

        start(new)
        start(new)
        produce_round(address, 3, 3)
