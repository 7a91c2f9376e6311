"""Data folders that earlier commits have written open whole.

`released/` holds cluster folders and embedded log folders, each named by its commit. Each new
format version adds its own.
"""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

import corfu
from corfu.journal.execute import execute_all
from corfu.journal.planner import replace_file
from corfu.keys import Role, number_of, parse_key
from corfu.runtime.key_files import find_cluster_keys
from corfu.storage_units.storage.identity import IDENTITY_NAME, read_identity
from corfu.storage_units.storage.incarnations import INCARNATIONS_NAME, read_incarnations
from corfu.tools.lab.sim.machine.disk import SimDisk
from tests.integration.consoles import get
from tests.integration.gateways import (
    kinesis_client,
    pulsar_client,
    read_shards,
    without_the_users_aws_settings,  # noqa: F401
)
from tests.integration.releases import RELEASED, on_free_ports, unpacked
from tests.integration.running import (
    DEADLINE_S,
    ROOT,
    dev,
    remove_journals,
    run_dev,
)
from tests.integration.running import corfu as run_corfu

pytestmark = [pytest.mark.processes, pytest.mark.more]

LINES = "".join(f"line {n}\n" for n in range(1, 501)) + "last\n"
"""The content of the cluster's log. It was trimmed, then appended to, then killed."""


AFTER_THE_UPGRADE = """
import json, os, subprocess, sys

sys.path.append(sys.argv[1])
from tests.integration.releases import require_every_feature

require_every_feature(os.environ["CORFU_CLUSTER"])
status = json.loads(subprocess.check_output(["corfu", "status", "-o", "json"]))
print(status["archive"], status["idle_archive"])
"""


def test_folder_of_the_first_release_opens_whole_with_every_feature_but_no_archive(tmp_path):
    folder = unpacked("a2c3329", tmp_path) / "cluster"
    script = 'corfu read && "$0" -c "$1" "$2"'
    output = run_dev(folder, "--", "sh", "-c", script, sys.executable, AFTER_THE_UPGRADE, ROOT)
    assert output == f"{LINES}None None\n"
    script = "end=$(corfu tail) && echo more | corfu append >/dev/null && corfu read --from $end"
    assert run_dev(folder, "--", "sh", "-c", script) == "more\n"


def test_folder_with_an_unsealed_chain_opens_with_the_entries_of_both_chains(tmp_path):
    """The second chain was killed after four appends, and the other servers after four more."""
    folder = on_free_ports(unpacked("fd97dff0", tmp_path) / "cluster")
    assert run_dev(folder, "--", "corfu", "read").split() == list("01234567")


def test_folder_with_a_placeholder_and_a_separately_closed_chain_is_archived_again(tmp_path):
    """As above, with two copies. The only archiver then lost its files, and was rebuilt."""
    folder = on_free_ports(unpacked("bffb1561", tmp_path) / "cluster")
    script = "corfu archive run >/dev/null && corfu read"
    assert run_dev(folder, "--archive", "--", "sh", "-c", script).split() == list("01234567")


def test_folder_of_a_returned_unit_opens_with_its_earlier_incarnation(tmp_path):
    """Unit 3 was killed after four appends, and returned after four more."""
    folder = on_free_ports(unpacked("8c530860", tmp_path) / "cluster")
    (listing,) = folder.rglob(INCARNATIONS_NAME)
    disk = SimDisk()
    for name in (IDENTITY_NAME, INCARNATIONS_NAME):
        execute_all(disk, replace_file(name, listing.with_name(name).read_bytes()))
    assert len(read_incarnations(disk, read_identity(disk))) == 1
    assert run_dev(folder, "--", "corfu", "read").split() == list("01234567")


WITH_DIRECTORY = """
import asyncio, os, corfu

async def main():
    async with corfu.connect(os.environ["CORFU_CLUSTER"]) as log:
        await log.stream("new").create()
        print(await log.directory.streams(log.endpoint.now() + 20) == dict(clicks=1, late=3, new=4))
        print((await log.directory.retention(log.endpoint.now() + 20)).retention.time_s)
        print([each.data async for each in log.stream("clicks").scan()])
        async with log.group("readers", streams=["clicks"]) as member:
            print((await anext(aiter(member))).data)

asyncio.run(main())
"""


def test_folder_with_a_directory_opens_with_its_streams_group_and_retention(tmp_path):
    """The stream `late` is only in the journal. The group has processed the first record."""
    folder = unpacked("528d2dd", tmp_path) / "cluster"
    output = run_dev(folder, "--", sys.executable, "-c", WITH_DIRECTORY)
    assert output.splitlines() == ["True", "604800", "[b'a', b'b']", "b'b'"]


WITH_SHAPES = """
import asyncio, os, corfu
from corfu.messages import Cell, Shape

async def main():
    async with corfu.connect(os.environ["CORFU_CLUSTER"]) as log:
        directory, deadline = log.directory, log.endpoint.now() + 20
        await directory.streams(deadline)
        print(directory.shapes == dict(configs=Shape(3, 2, True, 7), late=Shape(2, 1, False, 8)))
        cells = await directory.cells(deadline)
        print(list(cells.values()) == [Cell("kept", 5, b"five"), Cell("late", 1, b"")])

asyncio.run(main())
"""


def test_folder_that_is_open_to_gateways_keeps_its_shapes_and_cells(tmp_path):
    folder = unpacked("778f5b1", tmp_path) / "cluster"
    script = '"$0" -c "$1" && corfu stream show configs && corfu trim $(corfu tail) --dry-run 2>&1'
    output = run_dev(folder, "--", "sh", "-c", script, sys.executable, WITH_SHAPES)
    assert output.startswith("True\nTrue\n")
    assert "3 partitions, keys by crc32, compacted" in output
    assert "stream configs is compacted" in output


WITH_GATEWAY = """
import os
from confluent_kafka import Consumer, TopicPartition

for name in ("early", "late"):
    servers, first = os.environ["KAFKA_BOOTSTRAP_SERVERS"], TopicPartition(name, 0)
    consumer = Consumer({"bootstrap.servers": servers, "group.id": name})
    topics = consumer.list_topics(timeout=20).topics
    print(sorted(topics), len(topics[name].partitions), consumer.get_watermark_offsets(first, 20))
    consumer.assign([first])
    print([(each.offset(), each.value()) for each in consumer.consume(135, 20)])
    consumer.close()
"""


def test_folder_of_a_gateway_opens_with_its_topics_offsets_and_commits(tmp_path):
    """The topic `early` is in the checkpoint, `late` only in the commands after it.

    Each was widened, and has deleted records, an index page, and an aborted and a committed
    transaction. The latter moved its group to offset 7. Two more topics were deleted.
    """
    folder = unpacked("9e981b3", tmp_path) / "cluster"
    output = run_dev(folder, "--kafka-port", "0", "--", sys.executable, "-c", WITH_GATEWAY)
    records = [*((n, b"%d" % n) for n in range(7, 140)), (140, b"native"), (143, b"committed")]
    assert output.splitlines() == ["['early', 'late'] 2 (2, 145)", str(records)] * 2


def test_folder_with_keys_opens_and_keeps_its_access_rules(tmp_path):
    """Its keys were made for this test, and protect nothing."""
    folder = unpacked("05bcbc2", tmp_path) / "cluster"
    reads = (
        f"CORFU_KEY={key} corfu read 2>&1" for key in (folder / "shop.key", folder / "lost.key", "")
    )
    output = run_dev(folder, "--", "sh", "-c", f"{'; '.join(reads)}; corfu key ls")
    shop, lost, keyless, listed = output.split("\n", 3)
    assert shop == "sealed"
    assert "revoked" in lost
    assert "CORFU_KEY" in keyless
    assert "shop" in listed


@pytest.mark.parametrize("commit", ["a2c3329", "cc5aaff", "35801a5"])
async def test_embedded_log_folder_opens_intact_and_accepts_appends(commit, tmp_path):
    folder = unpacked(commit, tmp_path) / "local"
    async with corfu.local(folder) as log:
        found = [each.data async for each in log.scan(corfu.EARLIEST, await log.tail())]
        assert found == [b"record %d" % n for n in range(4, 200)]
        place = await log.append(b"more")
        assert (await log.read(place)).data == b"more"
        place = await log.stream("new").append(b"", key=b"k")
    async with corfu.local(folder) as log:
        assert [(r.position, r.key) async for r in log.stream("new").scan()] == [(place, b"k")]


async def test_streams_of_an_embedded_log_keep_their_names_and_keys(tmp_path):
    async with corfu.local(unpacked("35801a5", tmp_path) / "local") as log:
        found = [(each.key, each.data) async for each in log.stream("odd").scan()]
    assert found == [(b"%d" % n, b"record %d" % n) for n in range(5, 200, 2)]


def test_folder_of_the_second_release_opens_whole_with_every_feature_but_no_archive(tmp_path):
    """Its Kafka gateway has left level 1, which the new one raises."""
    folder, program = unpacked("038a95d", tmp_path) / "cluster", RELEASED / "038a95d_program.py"
    script = '"$0" "$1" check && "$0" -c "$2" "$3"'
    arguments = sys.executable, program, AFTER_THE_UPGRADE, ROOT
    output = run_dev(folder, "--kafka-port", "0", "--", "sh", "-c", script, *arguments)
    assert output == "all calls work\nNone None\n"


WITH_REMOVAL = """
import asyncio, os, corfu
from corfu.messages import NamedStream

async def main():
    async with corfu.connect(os.environ["CORFU_CLUSTER"]) as log:
        directory, deadline = log.directory, log.endpoint.now() + 20
        streams = await directory.streams(deadline)
        print(*streams)
        await directory.remove_streams([NamedStream(*each) for each in streams.items()], deadline)
        print(*await directory.streams(deadline))

asyncio.run(main())
"""


def test_folder_with_removed_streams_keeps_the_others(tmp_path):
    """Two of four streams were removed, and the rest become permanent at `StartRemoval`."""
    folder = unpacked("b28b415", tmp_path) / "cluster"
    assert run_dev(folder, "--", sys.executable, "-c", WITH_REMOVAL) == "written kept\n" * 2


WITH_LARGE = """
import os
from confluent_kafka import Consumer, TopicPartition

consumer = Consumer({"bootstrap.servers": os.environ["KAFKA_BOOTSTRAP_SERVERS"], "group.id": "g"})
consumer.assign([TopicPartition("t", 0, 0)])
for each in consumer.consume(3, 20):
    print(each.offset(), bytes({*each.value()}).decode(), len(each.value()))
consumer.close()
"""


def test_folder_of_gateway_level_2_opens_with_its_large_batches_and_records(tmp_path):
    """One large batch is in the checkpoint. Another, and a large native record, follow it."""
    folder = unpacked("261f050", tmp_path) / "cluster"
    script = '"$0" -c "$1" && corfu status | grep "^gateway level"'
    output = run_dev(
        folder, "--kafka-port", "0", "--", "sh", "-c", script, sys.executable, WITH_LARGE
    )
    assert output == "0 a 1048516\n1 b 1048516\n2 c 1100000\ngateway level: 3\n"


WITH_ARCHIVE = """
import asyncio, os, corfu
from confluent_kafka import Consumer, TopicPartition

async def main():
    async with corfu.connect() as log:
        print(*await log.streams())
        print([(each.data[:3], len(each.data)) async for each in log.stream("clicks").scan()])
        async with log.group("readers", streams=["clicks"]) as member:
            print((await anext(aiter(member))).data)

asyncio.run(main())
consumer = Consumer({"bootstrap.servers": os.environ["KAFKA_BOOTSTRAP_SERVERS"], "group.id": "g"})
consumer.assign([TopicPartition("table", 0, 0)])
print([(each.offset(), each.value()) for each in consumer.consume(2, 20)])
consumer.close()
"""


def test_folder_with_an_archive_opens_with_its_records_policies_and_offsets(tmp_path):
    """`clicks` was trimmed, `table` compacted and `scratch` deleted. Only "hot" is on the unit."""
    folder = unpacked("16256f7", tmp_path) / "cluster"
    script = '"$0" -c "$1" && corfu archive run --purge >&2 && corfu stream show clicks'
    output = run_dev(
        folder, "--kafka-port", "0", "--", "sh", "-c", script, sys.executable, WITH_ARCHIVE
    )
    clicks = [(b"1", 1), (b"2", 1), (b"3", 1), (b"xxx", 1_100_000), (b"hot", 3)]
    table = [(1, b"2"), (2, b"3")]
    assert output.splitlines()[:4] == ["clicks table", str(clicks), "b'2'", str(table)]
    assert "it keeps the last 36500 d" in output


WITH_TABLES = """
import sys, corfu
with corfu.sync.local(sys.argv[1]) if sys.argv[1:] else corfu.sync.connect() as log:
    log.stream("carts").append(b"3")
    with log.group("seller", streams=["carts"]) as member:
        member.process(lambda tx, record: (print(record.data), member.stop()))
    print(log.table("stock").items())
    try:
        log.stream("orders").append(b"again", key="o-7", unchanged_since=0)
    except corfu.ChangedError:
        print("changed")
"""


def test_folders_with_guarded_streams_open_with_their_tables_and_mirror(tmp_path):
    """`seller` has processed two carts, and the cluster has mirrored them to itself as `east`."""
    folder, expected = unpacked("bb2762d", tmp_path), "b'3'\n[(b'n', b'2')]\nchanged\n"
    argv = [sys.executable, "-c", WITH_TABLES, str(folder / "embedded")]
    assert subprocess.check_output(argv, text=True, timeout=DEADLINE_S) == expected
    script = '"$0" -c "$1" && corfu mirror promote east'
    script += " && corfu trim $(corfu tail) --force --dry-run 2>&1"
    output = run_dev(folder / "cluster", "--", "sh", "-c", script, sys.executable, WITH_TABLES)
    assert output.startswith(expected)
    assert "group east.seller is ready" in output
    assert "--force deletes held records: table" in output


def test_folder_with_a_tenant_opens_with_its_rules_quotas_and_marks(tmp_path):
    folder = unpacked("ede47e7", tmp_path) / "cluster"
    ads, gateway = json.loads(run_dev(folder, "--", "corfu", "key", "show", "-o", "json"))["keys"]
    assert (ads["role"], gateway["name"], gateway["gateway"]) == ("tenant", "gateway", True)
    assert list(ads["quotas"].values()) == [10_000_000, 2_000_000, 1000]
    assert [tuple(rule.values()) for rule in ads["rules"]] == [
        ("topic", "ads.", True, "all"),
        ("topic", "prices", False, "read"),
        ("group", "ads.", True, "all"),
        ("transactional-id", "ads.", True, "all"),
    ]
    # The tenant's password must still be the one that the leader derives.
    (root,) = find_cluster_keys(folder / "cluster.key")
    password = parse_key((folder / "ads.key").read_text())
    assert root.key(Role.TENANT, number_of(password.name)) == password


WITH_USAGE = """
import asyncio, corfu, msgspec
from corfu.gateway.kafka.broker.monitor import GatewayMonitor

async def main():
    async with corfu.connect() as log:
        monitor = GatewayMonitor(log)
        print(msgspec.json.encode((await monitor.poll(20)).usage).decode())
        await monitor.close()

asyncio.run(main())
"""


def test_folder_of_gateway_level_3_opens_with_the_counters_of_its_keys(tmp_path):
    """The first counter is in the checkpoint, and the others are in a command after it."""
    folder = unpacked("f09119e", tmp_path) / "cluster"
    assert run_dev(folder, "--", sys.executable, "-c", WITH_USAGE) == '{"shop":[111,2,3,4,5]}\n'


WITH_PULSAR = """
import os, pulsar

logger = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
client = pulsar.Client(os.environ["PULSAR_SERVICE_URL"], logger=logger)
topic, schema = "orders-partition-1", pulsar.schema.StringSchema()
print(len(client.get_topic_partitions("orders")))
print(client.create_producer(topic, "shop", schema=schema).last_sequence_id())
shared = pulsar.ConsumerType.Shared
consumer = client.subscribe(topic, "billing", shared, schema=schema, batch_index_ack_enabled=True)
for each in [consumer.receive(20_000) for _ in range(3)]:
    print(each.value(), each.message_id().batch_index(), each.ordering_key(), each.properties())
client.close()
"""

READ_ORDERS = """
import asyncio, corfu

async def main():
    async with corfu.connect() as log:
        print([(each.data, each.key, each.headers) async for each in log.stream("orders").scan()])

asyncio.run(main())
"""


def test_folder_of_a_pulsar_gateway_opens_with_its_subscription_and_records(tmp_path):
    """A producer has sent the batches abc, d and e, and a consumer has acknowledged a and d."""
    pytest.importorskip("pulsar")
    folder = unpacked("402b6d3", tmp_path) / "cluster"
    script = '"$0" -c "$1" && "$0" -c "$2"'
    programs = sys.executable, WITH_PULSAR, READ_ORDERS
    output = run_dev(folder, "--pulsar-port", "0", "--", "sh", "-c", script, *programs)
    records = [(each, b"k", (("p", each),)) for each in (b"a", b"b", b"c")]
    records += [(b"d", None, ()), (b"e", None, ())]
    messages = ["b 1 ob {'p': 'b'}", "c 2 oc {'p': 'c'}", "e 0  {}"]
    assert output.splitlines() == ["2", "4", *messages, str(records)]


WITH_QUEUE = """
import asyncio, corfu

async def main():
    async with corfu.connect() as log, log.queue("mailer", streams=["jobs"]) as queue:
        for _ in range(3):
            job = await anext(aiter(queue))
            print(job.data.decode(), job.deliveries)
            job.ack()

asyncio.run(main())
"""


def test_folder_of_a_queue_opens_with_its_cursor_and_parked_jobs(tmp_path):
    """A worker has acknowledged, retried, rejected and kept one job each. Another is delayed."""
    script = '"$0" -c "$1" | sort && corfu queue show mailer | grep "^jobs:"'
    folder = unpacked("481d53a", tmp_path) / "cluster"
    lines = run_dev(folder, "--", "sh", "-c", script, sys.executable, WITH_QUEUE).splitlines()
    assert lines[:3] == ["held 1", "retried 2", "unread 1"]
    assert lines[3].startswith("jobs: 0 waiting, 0 running, 1 delayed")


@pytest.fixture(scope="module")
def gateways(tmp_path_factory):
    """A stored cluster with an archive, which has been used through all three gateways."""
    folder = unpacked("d3fb56e", tmp_path_factory.mktemp("gateways"))
    ports = "--kafka-port", "0", "--kinesis-port", "0", "--pulsar-port", "0"
    with dev(folder / "cluster", *ports) as running:
        yield running
    remove_journals(folder)


def test_kinesis_stream_keeps_its_shards_settings_and_issued_positions(gateways):
    """The first shard was split after two records. The stream `gone` was deleted."""
    issued, stream = json.loads((gateways.folder.parent / "issued.json").read_text()), "clicks"
    with kinesis_client(gateways.kinesis) as kinesis:
        assert "gone" not in kinesis.list_streams()["StreamNames"]
        records = [data for _, data in read_shards(kinesis, stream)]
        assert records == [b"first", b"second", b"low", b"high"]
        found = kinesis.describe_stream(StreamName=stream)["StreamDescription"]
        assert (len(found["Shards"]), found["RetentionPeriodHours"]) == (3, 8760)
        (tag,) = kinesis.list_tags_for_stream(StreamName=stream)["Tags"]
        (consumer,) = kinesis.list_stream_consumers(StreamARN=found["StreamARN"])["Consumers"]
        assert (tag["Value"], consumer["ConsumerName"]) == ("shop", "audit")
        after_first = kinesis.get_shard_iterator(
            StreamName=stream,
            ShardId=found["Shards"][0]["ShardId"],
            ShardIteratorType="AFTER_SEQUENCE_NUMBER",
            StartingSequenceNumber=issued["number"],
        )["ShardIterator"]
        for iterator in (after_first, issued["iterator"]):
            assert kinesis.get_records(ShardIterator=iterator)["Records"][0]["Data"] == b"second"
        # The gateway may change the policy only if it still owns it.
        kinesis.decrease_stream_retention_period(StreamName=stream, RetentionPeriodHours=8759)


async def test_pulsar_topic_keeps_its_namespace_policies_and_compacted_view(gateways):
    """An exclusive producer has sent two messages with the same key."""
    pulsar = pytest.importorskip("pulsar")
    admin = f"{gateways.pulsar_admin}/admin/v2"
    assert "ads" in json.loads(await get(f"{admin}/tenants"))
    with pulsar_client(gateways.pulsar) as client:
        topic, start = "persistent://ads/eu/prices", pulsar.MessageId.earliest
        for is_compacted, first in ((False, b"1"), (True, b"2")):
            reader = client.create_reader(topic, start, is_read_compacted=is_compacted)
            assert reader.read_next(20_000).data() == first
    stats, retention = [
        json.loads(await get(f"{admin}/persistent/ads/eu/prices/{each}"))
        for each in ("stats", "retention")
    ]
    assert (stats["deduplicationStatus"], retention["retentionSizeInMB"]) == ("Enabled", 100)


def test_group_keeps_the_stream_start_that_it_has_accepted(gateways):
    """The stream was trimmed past the group's cursor, and a member has skipped that record."""
    with (
        corfu.sync.connect(gateways.cluster) as log,
        log.group("readers", streams=["native"]) as member,
    ):
        assert next(iter(member)).data == b"3"
    assert json.loads(run_corfu("status", "-o", "json", cluster=gateways).stdout)["backup"][
        "offset"
    ]
