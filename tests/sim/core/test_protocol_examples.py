"""A simulated cluster sends the messages of the examples in docs/internals/protocol.md."""

import asyncio
import enum
import re

import pytest

from corfu.messages import Accept, LayoutIs
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.model import decode
from tests.rules import ROOT
from tests.sim.cluster import ClusterScenario
from tests.sim.core.recorder import MessageRecorder

PAGE = (ROOT / "docs/internals/protocol.md").read_text().partition("\n## Rules\n")[0]
APPEND, ELECTION, EPOCH, RETRY, CLOSE = re.findall(r"```text\n(.*?)```", PAGE, re.DOTALL)
UNITS = "head", "middle", "tail"


def field_text(message, path):
    """Return a field as the page shows it. An Accept also has the fields of its command."""
    value = message
    if isinstance(message, Accept) and path != "slot":
        value = decode(message.value)
        if path == "value":
            return type(value).__name__
    for name in path.split("."):
        value = value[int(name)] if name.isdigit() else getattr(value, name)
    return value.name if isinstance(value, enum.Enum) else str(value)


def require_in_order(example, trace):
    """Check that the trace has the example's messages, in that order."""
    remaining = iter(trace)
    for line in example.splitlines():
        _, source, _, target, kind, *fields = line.split()
        expected = dict(field.split("=") for field in fields)
        assert any(
            (sender, receiver, type(message).__name__) == (source, target, kind)
            and all(field_text(message, path) == text for path, text in expected.items())
            for sender, receiver, message in remaining
        ), line


async def append_and_fail_over(world):
    world.network.tap = recorder = MessageRecorder()
    log = await world.log()
    await asyncio.sleep(1)
    recorder.messages.clear()
    first = await log.append(b"first")
    leader = world.leader
    leader.kill()
    second = await log.append(b"second", timeout=20)
    await asyncio.sleep(0.2)

    hosts = {"leader": leader, "new": world.leader, "follower": world.follower}
    hosts |= zip(UNITS, world.units, strict=True)
    names = {host.address: name for name, host in hosts.items()}
    names[world.client_addresses[0]] = "client"
    trace = [(names[source], names[target], each) for source, target, each in recorder.messages]
    assert re.findall(r"`(\d+\.\d+)`", PAGE) == [str(first), str(second)]
    for unit in UNITS:
        require_in_order(APPEND + ELECTION + EPOCH.replace("units", unit) + CLOSE, trace)
    replica = next(s for s, _, each in trace if isinstance(each, LayoutIs) and each.epoch == 2)
    require_in_order(RETRY.replace("replica", replica), trace)


@pytest.mark.more
@pytest.mark.parametrize("native_share", [0, 1])
def test_append_and_failover_send_the_documented_messages(native_share):
    defaults = SequencerSettings()
    ClusterScenario(
        units_per_chain=3,
        native_share=native_share,
        window_offsets_min=defaults.window_offsets_min,
        snapshot_slots=defaults.snapshot_slots,
    ).play(append_and_fail_over)
