"""Gateways compute the same state as those of 038a95d at level 1, and of the last release."""

import contextlib
import json
import random
import signal
import subprocess
import sys

import confluent_kafka
import pytest
from msgspec import inspect, msgpack

from corfu.formats.value import data_value
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.state import deferred
from corfu.gateway.kafka.state.commands import COMMAND_LEVELS, RaiseLevel, apply_entry
from corfu.gateway.kafka.state.model import GatewayState
from tests.integration.gateways import ANY_PORT, gateway
from tests.integration.releases import LAST_RELEASE, OLD_GATEWAY, old_environment
from tests.integration.running import DEADLINE_S, corfu, eventually, small_cluster
from tests.planted.kafka import gateway_options
from tests.sim.gateways import Scenario
from tests.sim.harness import passing_run
from tests.sim.kafka_partitions import batch, numbered, produce
from tests.unit.gateway.kafka import command_harness
from tests.unit.gateway.kafka.command_harness import (
    CODEC,
    arbitrary,
    batch_entry,
    command_entry,
    new_state,
)
from tests.unit.gateway.kafka.random_logs import first_state, random_entry

pytestmark = [pytest.mark.processes, pytest.mark.more]

APPLY = """
import sys
from msgspec import msgpack
from corfu.client.chain_reader import Value
from corfu.compression import Compression, EntryCodec
from corfu.tools.kafka.ledger import Ledger
from corfu.types import State

codec, states = EntryCodec(Compression()), []
for before, (offset, records, size, time_us, headers) in msgpack.decode(sys.stdin.buffer.read()):
    ledger = Ledger.unpack(before)
    value = Value(offset, State.DATA, records, 0, time_us, None, headers, size)
    ledger.apply(ledger.open(value, codec))
    states.append(ledger.pack())
sys.stdout.buffer.write(msgpack.encode(states))
"""
"""Loads each checkpoint with the code of 038a95d, applies one entry, and writes a checkpoint."""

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
def old():
    """The environment in which Python imports the gateway of 038a95d."""
    return old_environment("038a95d_gateway")


@pytest.fixture
def check_steps(old, monkeypatch):
    """Record each applied entry. Return a function that compares the results with 038a95d's."""
    steps = {}

    def recording(gateway_state, parsed, defer=None):
        if defer is not None:  # A partial step, which 038a95d does not have.
            return apply_entry(gateway_state, parsed, defer)
        before, value = gateway_state.pack(), parsed.value
        applied = apply_entry(gateway_state, parsed)
        size = value.record_count, value.entry_bytes
        fields = value.offset, list(value.records), size, value.timestamp_us, value.headers
        steps[before, value.offset] = fields, gateway_state.pack(), applied.commands
        return applied

    def check(at_least):
        assert len(steps) >= at_least
        given = msgpack.encode([(before, step[0]) for (before, _), step in steps.items()])
        argv = [sys.executable, "-c", APPLY]
        result = subprocess.run(argv, input=given, env=old, capture_output=True, check=False)
        assert result.returncode == 0, result.stderr.decode()
        for theirs, (_, ours, commands) in zip(
            msgpack.decode(result.stdout), steps.values(), strict=True
        ):
            assert GatewayState.unpack(theirs) == GatewayState.unpack(ours), commands

    for module in (deferred, command_harness):
        monkeypatch.setattr(module, "apply_entry", recording)
    return check


def test_random_commands_of_level_1_have_the_effect_that_they_had_in_038a95d(check_steps):
    rng = random.Random(1)
    types = [each for each, level in COMMAND_LEVELS.items() if level == 1]
    kinds = [inspect.type_info(each) for each in types if each is not RaiseLevel]
    packed = new_state().pack()
    for _ in range(10):
        gateway_state = GatewayState.unpack(packed)
        for _ in range(150):
            entry = command_entry(arbitrary(rng.choice(kinds), rng))
            if rng.random() < 0.3:
                drawn = {name: rng.choice((0, 1, -1)) for name in ("producer", "epoch", "sequence")}
                entry = batch_entry(9, rng.randrange(3), flags=rng.randrange(16), **drawn)
            command_harness.apply(gateway_state, entry)
    check_steps(1400)


def test_simulated_workload_at_level_1_is_replayed_alike_by_038a95d(check_steps):
    faults = "gateway_stops", "gateway_killed"
    passing_run(1, gateway_options(*faults, gateway_level=1, transactions=True, seconds=4.0))
    check_steps(100)


def test_admin_requests_and_refusals_at_level_1_are_replayed_alike_by_038a95d(check_steps):
    async def play(scenario):
        for _ in range(2):
            await scenario.create("t", configs={"max.message.bytes": "200"})
            line = scenario.gateways[0].connect()
            await produce(line, batch("x" * 200, producer=7, epoch=0, sequence=0), numbered(1))
            await line.ask(m.CreatePartitionsRequest([m.CreatePartitionsRequest.Topic("t", 3)]))
            await (await scenario.log()).stream("t").append(b"native", key=b"k")
            await line.ask(m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic("t")]))

    Scenario(settings=BrokerSettings(initial_level=1)).play(play)
    check_steps(10)


def test_last_release_writes_the_same_checkpoints_for_random_logs(tmp_path):
    last = old_environment(LAST_RELEASE) | {"CORFU_LANE": "off"}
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
        [sys.executable, "-c", REPLAY], input=msgpack.encode(steps), env=last, timeout=DEADLINE_S
    )
    assert msgpack.decode(output) == expected


def send(address, *values):
    settings = {"bootstrap.servers": address, "transactional.id": "id", "log_level": 0}
    producer = confluent_kafka.Producer(settings | {"message.max.bytes": 10_000_000})
    producer.init_transactions(DEADLINE_S)
    producer.begin_transaction()
    for value in values:
        producer.produce("t", value, partition=0)
    producer.commit_transaction(DEADLINE_S)


def received(address, count):
    settings = {"bootstrap.servers": address, "group.id": "g", "log_level": 0}
    with contextlib.closing(confluent_kafka.Consumer(settings)) as consumer:
        consumer.assign([confluent_kafka.TopicPartition("t", 0, 0)])
        return [(each.offset(), each.value()) for each in consumer.consume(count, DEADLINE_S)]


def test_rolling_upgrade_from_038a95d_keeps_offsets_and_then_stops_old_gateways(old, tmp_path):
    def run(*words):
        return corfu(*words, cluster=running.cluster)

    def start(is_old):
        version = {"program": OLD_GATEWAY, "env": old} if is_old else {}
        options = *ANY_PORT, "--cluster", running.cluster
        return stack.enter_context(
            gateway(None, "kafka", *options, stderr=subprocess.PIPE, **version)
        )

    with contextlib.ExitStack() as stack:
        running = stack.enter_context(small_cluster(tmp_path / "data"))
        first, address = start(is_old=True)
        send(address, b"old")
        second, address = start(is_old=False)
        first.terminate()
        assert first.wait(DEADLINE_S) == 0
        send(address, b"new")
        second.terminate()
        assert second.wait(DEADLINE_S) == 0

        # An old gateway starts from a checkpoint of a new one.
        third, old_address = start(is_old=True)
        _, address = start(is_old=False)
        expected = [(0, b"old"), (2, b"new")]
        assert received(old_address, 2) == expected
        refused = run("gateway", "upgrade")
        assert (refused.returncode, old_address in refused.stderr.decode()) == (1, True)
        status = json.loads(run("status", "-o", "json").stdout)
        assert status["gateway_level"] == 1
        assert any("corfu gateway upgrade" in each for each in status["remarks"])

        # A paused gateway counts as dead, so only the command in the log can stop it.
        third.send_signal(signal.SIGSTOP)
        upgraded = eventually(lambda: run("gateway", "upgrade"), lambda done: done.returncode == 0)
        assert upgraded.stdout == b"raised the gateway level from 1 to 3\n"
        third.send_signal(signal.SIGCONT)
        for process in (third, start(is_old=True)[0]):
            assert process.wait(DEADLINE_S)
            assert "upgrade corfu-log here" in process.stderr.read()
        assert b"gateway level: 3\n" in run("status").stdout
        send(address, b"last")
        assert received(address, 3) == [*expected, (4, b"last")]
