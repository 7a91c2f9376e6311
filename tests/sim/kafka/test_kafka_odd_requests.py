"""Well-formed requests of every kind with unusual values must all be answered without a crash."""

import asyncio
import random
import struct
import typing
from collections.abc import Sequence

import pytest
from msgspec import Struct

from corfu.formats.batches import make_batch
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka import wire
from tests.sim.gateways import Scenario
from tests.size import sized

pytestmark = pytest.mark.sized

NUMBERS = [-(2**63), -(2**31), -(2**15), -2, 2**15 - 1, 2**31 - 1, 2**63 - 1, 4, 32, 10_000, 10_000]
TEXTS = ["", "(", "é\0", "x" * 32_767, "kafka:notes", "consumer", "cleanup.policy", "compact", "1"]
MAY_WAIT = (m.FetchRequest, m.JoinGroupRequest, m.SyncGroupRequest)


class Odd:
    """Draws field values, reusing those from responses so that requests pass the first checks."""

    def __init__(self, seed):
        self.chance = random.Random(seed)
        self.seen_values = {}

    def hear(self, part):
        for name in getattr(part, "__struct_fields__", ()):
            value = getattr(part, name)
            if isinstance(value, list):
                for item in value:
                    self.hear(item)
            elif name.endswith(("_id", "_epoch")) and value not in (None, "", -1, m.NO_ID):
                self.seen_values[name] = value

    def value(self, annotation, name=""):
        chance, inner = self.chance, typing.get_args(annotation)
        name = name.removeprefix("v3_and_below_").removesuffix("_or_member_epoch")
        usual = chance.random() < 0.8
        if usual and name in self.seen_values:
            return self.seen_values[name]
        if typing.get_origin(annotation) is Sequence:
            return [self.value(inner[0]) for _ in range(chance.choice([0, 1, 1, 2]))]
        if inner:
            return None if chance.random() < 0.3 else self.value(inner[0], name)
        if issubclass(annotation, Struct):
            fields = typing.get_type_hints(annotation)
            return annotation(*(self.value(fields[n], n) for n in annotation.__struct_fields__))
        if annotation is memoryview:
            return make_batch([(None, b"x", (), 0)])[: None if usual else chance.randrange(70)]
        common, rare = {
            bool: ([False], [True]),
            float: ([1000.0], [-1.0, 0.5, 1e300, float("nan"), float("inf")]),
            int: ([10_000] if name.endswith("_ms") else [-1, 0, 0, 1, 2], NUMBERS),
            str: (["t", "t", "u"], TEXTS),
            bytes: ([bytes(16)], [b"", b"\xff" * 16]),
        }[annotation]
        return chance.choice(common if usual else rare)


@pytest.mark.parametrize("seed", range(sized(1, 3, 100)))
def test_odd_requests_are_answered(seed):
    async def test_body(scenario):
        odd, (host,) = Odd(seed), scenario.gateways
        kinds = list(host.gateway.connections.offered.values())
        await scenario.create("t", 2)
        for kind in odd.chance.choices(kinds, k=sized(300, 1000, 2000)):
            request, version = odd.value(kind), odd.chance.randint(*kind.versions)
            try:
                wire.write_request(request, version, 0, "")
            except struct.error:
                continue  # A number is too large for its field.
            line = host.connect()
            try:
                odd.hear(await asyncio.wait_for(line.ask(request, version), 0.5))
            except TimeoutError:
                assert kind in MAY_WAIT, request
            line.close()
        state = host.gateway.broker.state
        assert state.unpack(state.pack()) == state

    Scenario(seed=seed).play(test_body)
