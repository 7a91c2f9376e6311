"""Gateways, topics and groups as shown by `corfu top`, the console and its metrics."""

import asyncio
import json

import pytest
from rich.console import Console

from corfu.admin.errors import AdminError
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker import monitor
from corfu.gateway.kafka.broker.monitor import (
    GatewayMonitor,
    GatewaySnapshot,
    KafkaGroupStatus,
    TopicStatus,
)
from corfu.gateway.kafka.rebalance.classic_encoding import write_assignment
from corfu.gateway.kafka.state.commands import RaiseLevel, encode_command
from corfu.gateway.kafka.state.groups import KafkaMember
from corfu.gateway.kafka.state.levels import LATEST_LEVEL
from corfu.keys import Role
from corfu.messages import COMMANDS_STREAM, GroupIs
from corfu.tools.cli.cluster.top import View, screen
from corfu.tools.cli.reports.group_listing import find_group, kafka_group_json, list_groups
from corfu.tools.cli.reports.polling import ClusterPoller
from corfu.tools.console.metrics import exposition
from tests.sim.gateways import scenario_test
from tests.sim.kafka.forced_trim import release_and_trim
from tests.unit.tools.cli.cluster.snapshots import snapshot_at

SNAPSHOT = snapshot_at(1.0, 300, {})
ODD = '[/bold]\x1b[2J"\n'


def shown(seen):
    console = Console(width=80)
    with console.capture() as captured:
        console.print(screen([SNAPSHOT], View(), seen))
    return " ".join(captured.get().split())


def metrics(seen):
    return [
        line
        for line in exposition(SNAPSHOT, kafka=seen).splitlines()
        if line.startswith("corfu_kafka")
    ]


async def poller_of(scenario):
    return GatewayMonitor(await scenario.open_client(ordered=False, role=Role.READER)[0].open())


@pytest.mark.more
@scenario_test(2, keys="on")
async def test_reader_sees_rates_and_lag_even_when_all_gateways_are_dead(scenario):
    poller, stream = await poller_of(scenario), (await scenario.log()).stream("clicks")
    await scenario.create("clicks")
    await scenario.create("wide", 8)
    commit = m.OffsetCommitRequest.Topic("clicks", [m.OffsetCommitRequest.Partition(0, 3)])
    await (
        (await scenario.coordinator(ODD)).connect().ask(m.OffsetCommitRequest(ODD, topics=[commit]))
    )
    assert [each.records_s for each in (await poller.poll(1)).topics] == [None, None]
    await stream.append_many([b"x"] * 10)
    await asyncio.sleep(2)
    seen = await poller.poll(1)
    assert sorted(each.partitions for each in seen.gateways) == [4, 5]
    for text in (
        "Kafka: 2 gateways, 2 topics, 1 group",
        "clicks 1 10 5",
        r'[/bold]\x1b[2J"\x0a Empty 0 7 clicks 0',
    ):
        assert text in shown(seen)
    assert json.loads(json.dumps(seen.as_json()))["groups"][0]["partitions"] == [
        {"topic": "clicks", "partition": 0, "lag": 7}
    ]
    for host in scenario.gateways:
        host.kill()
    await stream.append(b"x")
    await asyncio.sleep(4)
    seen = await poller.poll(1)
    assert [each.up for each in seen.gateways] == [False, False]
    assert "no leader for 9 partitions" in shown(seen)
    assert set(metrics(seen)) >= {
        "corfu_kafka_gateways 0",
        "corfu_kafka_leaderless_partitions 9",
        'corfu_kafka_partition_end_offset{topic="clicks",partition="0"} 11',
        r'corfu_kafka_group_lag_offsets{group="[/bold]\\x1b[2J\"\n",topic="clicks"} 8',
    }


@pytest.mark.more
@scenario_test()
async def test_replay_stops_when_unwatched_and_unknown_values_are_omitted(scenario, monkeypatch):
    monkeypatch.setattr(monitor, "IDLE_TIMEOUT_S", 5)
    poller, log, (host,) = await poller_of(scenario), await scenario.log(), scenario.gateways
    await scenario.create("clicks")
    assert (await poller.poll(1)).topics
    host.kill()
    await asyncio.sleep(7)
    assert poller._replay_task.done()
    await release_and_trim(log, await log.tail())
    seen = await poller.poll(1)
    assert "checkpoint" in shown(seen)
    assert metrics(seen) == ["corfu_kafka_known 0"]
    host.start()
    await scenario.settled()
    assert "corfu_kafka_gateways 1" in metrics(await poller.poll(1))


def test_very_many_partitions_are_reported_as_sums():
    seen = GatewaySnapshot(
        topics=tuple(
            TopicStatus(f"t{n}", n, False, (1,) * 100, (1,) * 100, n, 100) for n in range(300)
        )
    )
    assert len(metrics(seen)) == 3 + 2 * 300
    assert len(json.dumps(seen.as_json())) < 250_000
    assert "t299" in shown(seen)
    assert "t100" not in shown(seen)


async def test_cluster_without_gateways_is_not_queried_and_shows_nothing():
    poller = ClusterPoller("no address")
    poller.snapshots.append(SNAPSHOT)
    assert await poller.kafka(1) is None
    assert "kafka" not in (shown(None) + exposition(SNAPSHOT)).lower()


@scenario_test()
async def test_replay_failure_is_reported_at_every_poll(scenario):
    poller, log = await poller_of(scenario), await scenario.log()
    assert (await poller.poll(1)).gateways
    scenario.gateways[0].kill()
    await log._new_stream(COMMANDS_STREAM).append(encode_command(RaiseLevel(LATEST_LEVEL + 1)))
    for _ in range(3):
        assert "upgrade" in (await poller.poll(1)).problem


@pytest.mark.more
@scenario_test()
async def test_groups_of_both_kinds_are_listed_and_found_without_a_running_gateway(scenario):
    log = await scenario.log()
    await scenario.create("clicks")
    await log.stream("clicks").append_many([b"x"] * 10)
    commit = m.OffsetCommitRequest.Topic("clicks", [m.OffsetCommitRequest.Partition(0, 3)])
    for name in (ODD, "both"):
        assert await scenario.ask(m.OffsetCommitRequest(name, topics=[commit]))
    async with log.group("both", streams=["clicks"]):
        scenario.gateways[0].kill()
    listed = (await list_groups(log)).as_json()
    assert [(each["name"], each["kind"]) for each in listed] == [
        (ODD, "kafka"),
        ("both", "native"),
        ("both", "kafka"),
    ]
    assert listed[1].keys() <= listed[2].keys()
    assert isinstance(await find_group(log, "both"), GroupIs)
    offsets = {"committed": 3, "end": 10, "lag_offsets": 7}
    for group in (await find_group(log, ODD), await find_group(log, "both", "kafka")):
        assert kafka_group_json(group)["partitions"] == [
            {"topic": "clicks", "partition": 0, "member": None, **offsets}
        ]
    with pytest.raises(AdminError, match="did you mean 'both'"):
        await find_group(log, "booth")


def test_partitions_name_their_member_in_both_protocols():
    classic = KafkaMember("a", assignment=write_assignment({"clicks": [1]}))
    for kind, members in (
        ("classic", (classic, KafkaMember("malformed", assignment=b"?"))),
        ("consumer", (KafkaMember("a", given={b"id": (1,), b"deleted": (0,)}),)),
    ):
        group = KafkaGroupStatus(
            "g", kind, "consumer", "Stable", members, {}, {}, {b"id": "clicks"}
        )
        (row,) = kafka_group_json(group)["partitions"]
        assert (row["topic"], row["partition"], row["member"]) == ("clicks", 1, "a")
