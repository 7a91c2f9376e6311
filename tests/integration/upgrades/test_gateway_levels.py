"""Gateways compute the same state as those of the last release."""

import random
import subprocess
import sys

import pytest
from msgspec import msgpack

from corfu.formats.value import data_value
from corfu.gateway.kafka.state.commands import apply_entry
from corfu.gateway.kafka.state.model import GatewayState
from tests.integration.releases import LAST_RELEASE, old_environment
from tests.integration.running import DEADLINE_S
from tests.unit.gateway.kafka.command_harness import (
    CODEC,
)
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
