"""Gateways compute the same state as those of the last release, and run beside them."""

import contextlib
import random
import subprocess
import sys

import confluent_kafka
import pytest
from msgspec import msgpack

from corfu.formats.value import data_value
from corfu.gateway.kafka.state.commands import apply_entry
from corfu.gateway.kafka.state.model import GatewayState
from tests.integration.gateways import ANY_PORT, create_topic, gateway
from tests.integration.releases import old_environment, on_free_ports, unpacked
from tests.integration.running import DEADLINE_S, dev, json_of, output_of
from tests.unit.gateway.kafka.command_harness import CODEC
from tests.unit.gateway.kafka.random_logs import first_state, random_entry

pytestmark = [pytest.mark.processes, pytest.mark.more]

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


def without_fields_of_level_4(checkpoint):
    """The last release ignores these fields, so below level 4 they must have their defaults."""
    fields = msgpack.decode(checkpoint)
    assert fields.pop("restored_floor") == 0
    for topic in (*fields["topics"].values(), *fields["unnamed"].values()):
        assert topic.pop("skipped") == {}
    return msgpack.encode(fields)


def test_last_release_writes_the_same_checkpoints_for_random_logs(tmp_path):
    last = old_environment()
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
            expected.append(without_fields_of_level_4(state.pack()))
    output = subprocess.check_output(
        [sys.executable, "-c", REPLAY], input=msgpack.encode(steps), env=last, timeout=DEADLINE_S
    )
    assert msgpack.decode(output) == expected


def send(address, value):
    settings = {"bootstrap.servers": address, "transactional.id": "id", "log_level": 0}
    producer = confluent_kafka.Producer(settings | {"message.max.bytes": 10_000_000})
    producer.init_transactions(DEADLINE_S)
    producer.begin_transaction()
    producer.produce("new", value, partition=0)
    producer.commit_transaction(DEADLINE_S)


def received(address, count):
    settings = {"bootstrap.servers": address, "group.id": "g", "log_level": 0}
    with contextlib.closing(confluent_kafka.Consumer(settings)) as consumer:
        consumer.assign([confluent_kafka.TopicPartition("new", 0, 0)])
        return [(each.offset(), each.value()) for each in consumer.consume(count, DEADLINE_S)]


@pytest.mark.parametrize(("stored", "level"), [("038a95d", 1), ("261f050", 2)])
def test_gateway_raises_the_level_beside_one_of_the_last_release(stored, level, tmp_path):
    folder, large = on_free_ports(unpacked(stored, tmp_path) / "cluster"), bytes(1_100_000)
    with dev(folder) as running, contextlib.ExitStack() as stack:
        options = "kafka", *ANY_PORT, "--cluster", running.cluster
        program = sys.executable, "-m", "corfu.tools", "gateway"
        last = old_environment()
        _, old_address = stack.enter_context(gateway(None, *options, program=program, env=last))
        create_topic(old_address, "new", configs={"max.message.bytes": "2000000"})
        send(old_address, b"old")
        assert json_of(running, "status")["gateway_level"] == level

        new, address = stack.enter_context(gateway(None, *options))
        assert output_of(running, "gateway", "upgrade") == "the gateway level is already 3\n"
        send(address, large)
        assert received(address, 2) == [(0, b"old"), (2, large)]

        new.terminate()
        assert new.wait(DEADLINE_S) == 0
        send(old_address, b"last")
        assert received(old_address, 3) == [(0, b"old"), (2, large), (4, b"last")]
