"""Writes the folders in `833f009a_levels.tar.xz`: simulated clusters at gateway levels 1 and 2.

Run it with that release's `corfu` and `tests` on the path, and the target file as its argument.
Each gateway is killed, so it stays registered, and its last entries follow its checkpoint.
"""

import asyncio
import io
import sys
import tarfile

import pytest
from msgspec.structs import replace

from corfu.formats.labels import Label, encode_headers
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.sequencer.state import directory
from tests.sim.gateways import OPTIONS, Scenario
from tests.sim.kafka_admin import codes
from tests.sim.kafka_partitions import broker_of


async def empty_topic(scenario):
    await scenario.create("t")


async def large_append(scenario):
    await scenario.create("t")
    log, label = await scenario.log(), Label(broker_of(scenario).state.topic("t").stream)
    await log.stream("t").append(b"first")
    await log.append_large([b"x" * 3000], encode_headers([label]), 0)


async def used_up_names(scenario):
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(directory._LIMITS, directory.Kind.STREAM, ("streams", 2))
        patch.setattr("corfu.refusals.STREAMS_MAX", 2)
        create = m.CreateTopicsRequest([m.CreateTopicsRequest.Topic(name, 1, -1) for name in "ab"])
        assert not any(codes((await scenario.ask(create)).topics))
        delete = m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic(name) for name in "ab"])
        assert not any(codes((await scenario.ask(delete)).responses))
        reply = await scenario.ask(m.CreateTopicsRequest([m.CreateTopicsRequest.Topic("c", 1, -1)]))
        assert reply.topics[0].error_code.name == "POLICY_VIOLATION"


async def tables(scenario):
    log = await scenario.log()
    await log.table("stock").put("mug", "1")
    await log.stream("empty", guarded=True).create()
    await log.stream("in").append(b"x")
    async with log.group("g", streams=["in"], idle_timeout=1) as member:
        await member.process(lambda tx, _: tx.delete(log.table("stock"), "mug"))
    assert [each.name for each in (await scenario.ask(m.MetadataRequest(None))).topics] == ["in"]


async def with_keys(scenario):
    await scenario.create("t")


def store(archive, write, level, **options):
    async def run(scenario):
        await write(scenario)
        scenario.gateways[0].kill()
        await asyncio.sleep(0.1)
        for host in (*scenario.replicas, *scenario.units):
            for name, data in host.disk.copy().files.items():
                member = tarfile.TarInfo(f"{write.__name__}_{level}/{host.name}/{name}")
                member.size = len(data)
                archive.addfile(member, io.BytesIO(data))

    client = replace(OPTIONS.client, large=True, part_bytes=1024)
    Scenario(settings=BrokerSettings(initial_level=level), client=client, **options).play(run)


if __name__ == "__main__":
    with tarfile.open(sys.argv[1], "w:xz") as target:
        for each in empty_topic, large_append, used_up_names:
            store(target, each, 1)
        for each in empty_topic, tables:
            store(target, each, 2)
        store(target, with_keys, 2, keys="on")
