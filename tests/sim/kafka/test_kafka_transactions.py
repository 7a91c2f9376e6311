"""Kafka transactions as seen by consumers, native readers and admin tools."""

import asyncio

import pytest
from msgspec.structs import replace

from corfu.formats.entry import encode_entry
from corfu.formats.labels import batch_labels, encode_batch_headers
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker import commit_copier as copies
from corfu.gateway.kafka.broker.commit_copier import CommitCopier
from corfu.gateway.kafka.handlers import transactions as transaction_handler
from corfu.gateway.kafka.state import transactions
from corfu.gateway.kafka.state.errors import Code
from corfu.tools.lab.sim.gateway.kafka_transactions import (
    TOPIC,
    FencedError,
    Producer,
    stable_offset,
)
from tests.sim.archived_topics import produce
from tests.sim.gateways import scenario_test
from tests.sim.kafka.forced_trim import release_and_trim
from tests.sim.kafka_transactions import client, commit_without_copies, consumed, native, started

each_version = pytest.mark.parametrize("version", [1, 2])


@pytest.mark.more
@each_version
@scenario_test(gateways=2)
async def test_open_transaction_holds_up_consumers_but_no_native_reader(scenario, version):
    slow, quick = (
        await started(scenario, "slow", version),
        await started(scenario, "quick", version),
    )
    assert await slow.write(0, b"slow") == 0
    await slow.commit_offset(5)
    for data in (b"aborted", b"quick"):
        await quick.write(0, data)
        await quick.commit_offset(len(data))
        await quick.end(commits=data == b"quick")
    assert (await consumed(scenario), await native(scenario)) == ({}, [b"quick"])
    assert [await stable_offset(slow.client, each) for each in ("slow", "quick")] == [None, 5]
    await slow.end(commits=True)
    assert await consumed(scenario) == {0: b"slow", 3: b"quick"}
    assert await native(scenario) == [b"quick", b"slow"]
    assert await stable_offset(slow.client, "slow") == 5


@pytest.mark.more
@each_version
@scenario_test(gateways=2)
async def test_write_after_a_commit_follows_it_for_native_readers(scenario, version):
    stream, written = (await scenario.log()).stream(TOPIC), []
    # The coordinators of these ids differ, so only one of them leads the partition.
    for name in ("a1", "a2", "b1", "b2"):
        producer = await started(scenario, name, version)
        for _ in range(5):
            await producer.write(0, b"committed")
            began = asyncio.get_running_loop().time()
            await producer.end(commits=True)
            assert asyncio.get_running_loop().time() - began < 0.1
            await stream.append(b"later")
            written += [b"committed", b"later"]
    assert len({await scenario.coordinator(name) for name in ("a1", "a2", "b1", "b2")}) == 2
    assert await native(scenario) == written


@pytest.mark.more
@each_version
@pytest.mark.parametrize("restarts", [False, True])
@scenario_test()
async def test_write_after_a_slow_commit_follows_it_for_native_readers(
    scenario, monkeypatch, version, restarts
):
    producer, copy = await started(scenario, version=version), CommitCopier._copy

    async def copy_slowly(self, due):
        await asyncio.sleep(12)
        await copy(self, due)

    monkeypatch.setattr(CommitCopier, "_copy", copy_slowly)
    await producer.write(0, b"committed")
    committing = asyncio.create_task(producer.end(commits=True))
    if restarts:
        await asyncio.sleep(1)
        scenario.gateways[0].kill()
        scenario.gateways[0].start()
    await committing
    await (await scenario.log()).stream(TOPIC).append(b"later")
    assert await native(scenario) == [b"committed", b"later"]


@pytest.mark.more
@each_version
@scenario_test()
async def test_commit_that_has_timed_out_is_visible_and_cannot_be_aborted(
    scenario, monkeypatch, version
):
    producer = await started(scenario, version=version)
    monkeypatch.setattr(CommitCopier, "copy_all", lambda _: asyncio.sleep(0))
    await producer.write(0, b"committed")
    await producer.commit_offset(1)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(producer.end(commits=True), 12)
    with pytest.raises(FencedError, match="INVALID_TXN_STATE"):
        await producer.end(commits=False)
    successor = await started(scenario, version=version)
    assert await stable_offset(successor.client, "a") == 1
    assert await consumed(scenario) == {0: b"committed"}


@pytest.mark.more
@scenario_test()
async def test_commit_does_not_wait_for_the_copies_of_a_larger_one(scenario, monkeypatch):
    large, small, copy = await started(scenario), await started(scenario, "b"), CommitCopier._copy

    async def copy_slowly(self, due):
        await asyncio.sleep(0.1)
        await copy(self, due)

    monkeypatch.setattr(copies, "_READS_MAX", 1)
    monkeypatch.setattr(CommitCopier, "_copy", copy_slowly)
    for _ in range(20):
        await large.write(0, b"large")
    committing = asyncio.create_task(large.end(commits=True))
    await small.write(1, b"small")
    await small.end(commits=True)
    assert not committing.done()
    await committing
    assert (await native(scenario)).index(b"small") < 4


@pytest.mark.more
@each_version
@scenario_test()
async def test_another_process_commits_after_the_gateway_was_killed(scenario, version):
    first = await started(scenario, version=version)
    await first.write(0, b"x")
    scenario.gateways[0].kill()
    scenario.gateways[0].start()
    for _ in range(2):
        resumed = Producer(client(scenario), "a", version)
        resumed.by = first.by
        await resumed.end(commits=True)
    assert (await consumed(scenario), await native(scenario)) == ({0: b"x"}, [b"x"])


@pytest.mark.more
@scenario_test()
async def test_late_commit_on_an_old_connection_ends_no_later_transaction(scenario):
    old = scenario.gateways[0].connect()
    producer = await started(scenario, version=1)
    await producer.write(0, b"whole")
    await producer.end(commits=True)
    await producer.write(0, b"half")
    late = await old.ask(m.EndTxnRequest("a", *producer.by, True), 3)
    assert late.error_code is Code.NOT_COORDINATOR
    await producer.end(commits=False)
    assert await consumed(scenario) == {0: b"whole"}
    assert old.is_closing()


@pytest.mark.more
@scenario_test(gateways=2)
async def test_new_coordinator_closes_only_the_connections_that_it_would_reject(scenario):
    producer = await started(scenario, version=1)
    await producer.write(0, b"x")
    old = await scenario.coordinator("a")
    (new,) = [host for host in scenario.gateways if host is not old]
    lines = unknown, own, other, plain, consumer = [new.connect() for _ in range(5)]
    await unknown.ask(m.MetadataRequest())
    for line, name in ((own, "a"), (other, "b"), (plain, None)):
        await line.ask(m.ProduceRequest(name, acks=-1), 7)
    await consumer.ask(m.FetchRequest())
    old.stop()
    await scenario.settled()
    assert [line.is_closing() for line in lines] == [True, True, False, False, False]
    reply = await new.connect().ask(m.EndTxnRequest("a", *producer.by, True), 3)
    assert reply.error_code is Code.NONE


@pytest.mark.more
@scenario_test(gateways=2)
async def test_id_created_after_a_handover_may_use_an_older_connection(scenario):
    old = await scenario.coordinator("a")
    (line,) = [host.connect() for host in scenario.gateways if host is not old]
    old.stop()
    await scenario.settled()
    given = await line.ask(m.InitProducerIdRequest("a", 60_000), 3)
    by = given.producer_id, given.producer_epoch
    assert (await line.ask(m.AddOffsetsToTxnRequest("a", *by, "g"))).error_code is Code.NONE
    assert (await line.ask(m.EndTxnRequest("a", *by, True), 3)).error_code is Code.NONE


@pytest.mark.more
@pytest.mark.parametrize("sends", [False, True])
@scenario_test()
async def test_producer_that_announces_offsets_and_sends_none_is_disconnected(scenario, sends):
    producer, line = await started(scenario), scenario.gateways[0].connect()
    await line.ask(m.AddOffsetsToTxnRequest("a", *producer.by, "a"))
    await asyncio.sleep(3)
    if sends:
        await producer.commit_offset(1)
    await asyncio.sleep(3)
    assert line.is_closing() != sends
    await producer.end(commits=True)


@pytest.mark.more
@scenario_test(gateways=2)
async def test_next_coordinator_aborts_on_time_and_forgets_the_idle_id(scenario, monkeypatch):
    monkeypatch.setattr(transactions, "IDLE_MS", 4000)
    monkeypatch.setattr(transaction_handler, "_CHECKS_PER_SWEEP", 2)
    producer = await started(scenario, timeout_ms=3000)
    await producer.write(0, b"x")
    await producer.commit_offset(1)
    (await scenario.coordinator("a")).stop()
    await asyncio.sleep(2.5)
    assert await stable_offset(client(scenario), "a") is None
    await asyncio.sleep(2)
    assert await stable_offset(client(scenario), "a") == 0
    with pytest.raises(FencedError):
        await producer.end(commits=True)
    await asyncio.sleep(6)
    assert not (await scenario.ask(m.ListTransactionsRequest())).transaction_states


@pytest.mark.more
@scenario_test()
async def test_transaction_commits_what_a_trim_has_left_of_it(scenario, caplog):
    producer, log = await started(scenario), await scenario.log()
    await producer.write(0, b"trimmed")
    await release_and_trim(log, await log.tail())
    await producer.write(0, b"left")
    await asyncio.sleep(3)
    await producer.end(commits=True)
    assert (await consumed(scenario), await native(scenario)) == ({1: b"left"}, [b"left"])
    assert not scenario.gateways[0].gateway.broker.state.transactions.uncopied
    assert "no copy of 1 committed" in caplog.text


@pytest.mark.more
@scenario_test()
async def test_malformed_entry_in_a_transaction_stops_no_copies(scenario):
    producer, log = await started(scenario), await scenario.log()
    await producer.write(0, b"before")
    value = await log.entry_at(await log.tail() - 1)
    (label,) = batch_labels(value.headers)
    headers = encode_batch_headers([replace(label, partition=1)])
    await log.append_entry(encode_entry(value.records, value.timestamp_us + 1, headers)[:-1])
    await producer.write(0, b"after")
    assert scenario.gateways[0].gateway.broker.state.topic(TOPIC).partitions[1].open
    await producer.end(commits=True)
    assert await native(scenario) == [b"before", b"after"]


@pytest.mark.more
@scenario_test(gateways=2)
async def test_next_leader_copies_the_rest_of_a_large_transaction(scenario, monkeypatch):
    producer, copy = await started(scenario), CommitCopier._copy
    records = [b"1", b"2", b"3"]
    leader = await scenario.leader(TOPIC)

    async def copy_and_hang(self, due):
        await copy(self, due)
        monkeypatch.undo()
        await asyncio.Event().wait()

    monkeypatch.setattr(copies, "_READS_MAX", 1)
    monkeypatch.setattr(CommitCopier, "_copy", copy_and_hang)
    for record in records:
        await producer.write(0, record)
    committing = asyncio.create_task(producer.end(commits=True))
    await asyncio.sleep(6)
    assert await native(scenario) == records[:1]
    assert not committing.done()
    leader.kill()
    await committing
    assert await native(scenario) == records


@pytest.mark.more
@scenario_test(gateways=2)
async def test_tools_list_each_id_once_and_describe_it(scenario):
    producers = {name: await started(scenario, name) for name in ("a1", "a2", "b1", "b2")}
    await producers["a2"].write(2, b"x")

    async def listed(**filters):
        request = m.ListTransactionsRequest(**filters)
        reply = [await host.connect().ask(request) for host in scenario.gateways]
        return sorted(each.transactional_id for one in reply for each in one.transaction_states)

    assert await listed() == list(producers)
    assert await listed(transactional_id_pattern=".1") == ["a1", "b1"]
    assert await listed(producer_id_filters=[producers["b2"].by[0]]) == ["b2"]
    assert await listed(state_filters=["Ongoing"], duration_filter=500) == []
    await asyncio.sleep(1)
    assert await listed(state_filters=["Ongoing"], duration_filter=500) == ["a2"]
    reply = await scenario.ask(m.ListTransactionsRequest(["Dead", "Asleep"]))
    assert (reply.unknown_state_filters, reply.transaction_states) == (["Asleep"], [])
    reply = await scenario.ask(m.ListTransactionsRequest(transactional_id_pattern="("))
    assert reply.error_code is Code.INVALID_REGULAR_EXPRESSION
    one, none = (await scenario.ask(m.DescribeTransactionsRequest(["a2", "c"]))).transaction_states
    assert (one.producer_id, one.producer_epoch) == producers["a2"].by
    assert one.topics == [m.DescribeTransactionsResponse.Topic(TOPIC, [2])]
    assert none.error_code is Code.TRANSACTIONAL_ID_NOT_FOUND


@pytest.mark.more
@scenario_test(gateways=2)
async def test_wrong_requests_get_the_codes_of_their_versions(scenario):
    old, by = (await started(scenario)).by, (await started(scenario)).by
    host = await scenario.coordinator("a")
    line, (other,) = (
        host.connect(),
        [each.connect() for each in scenario.gateways if each is not host],
    )
    init = m.InitProducerIdRequest
    for request, version, code in (
        (init("", 1000), 4, Code.INVALID_REQUEST),
        (init("a", 1000, 5, -1), 4, Code.INVALID_REQUEST),
        (init("a", 1000, *old), 3, Code.INVALID_PRODUCER_EPOCH),
        (init("a", 1000, *old), 4, Code.PRODUCER_FENCED),
        (m.EndTxnRequest("a", *old), 1, Code.INVALID_PRODUCER_EPOCH),
        (m.AddOffsetsToTxnRequest("a", *old, "g"), 2, Code.PRODUCER_FENCED),
        (m.EndTxnRequest("a", 1, 0), 5, Code.INVALID_PRODUCER_ID_MAPPING),
    ):
        assert (await line.ask(request, version)).error_code is code
    assert (await other.ask(init("a", 1000))).error_code is Code.NOT_COORDINATOR
    add = m.AddPartitionsToTxnRequest
    (reply,) = (
        await line.ask(add("a", *by, [add.Topic(TOPIC, [0, 3])]))
    ).results_by_topic_v3_and_below
    assert [each.partition_error_code for each in reply.results_by_partition] == [
        Code.OPERATION_NOT_ATTEMPTED,
        Code.UNKNOWN_TOPIC_OR_PARTITION,
    ]
    commit_offset = m.TxnOffsetCommitRequest
    asked = [
        commit_offset.Partition(0),
        commit_offset.Partition(1, committed_metadata="x" * 4097),
        commit_offset.Partition(-1),
    ]
    (reply,) = (
        await line.ask(commit_offset("a", "a", *by, topics=[commit_offset.Topic(TOPIC, asked)]))
    ).topics
    assert [each.error_code for each in reply.partitions] == [
        Code.NONE,
        Code.OFFSET_METADATA_TOO_LARGE,
        Code.UNKNOWN_TOPIC_OR_PARTITION,
    ]


async def commit_while_copies_wait(scenario, monkeypatch):
    """Commit a record. Return the event that lets the gateway append its copy."""
    writer, released = scenario.gateways[0].gateway.broker.writer, asyncio.Event()
    append = writer.append

    async def held(batches):
        await released.wait()
        return await append(batches)

    producer = await started(scenario)
    await producer.write(0, b"committed")
    monkeypatch.setattr(writer, "append", held)
    await commit_without_copies(producer)
    return released


@pytest.mark.rule("copies-come-first")
@scenario_test()
async def test_write_after_a_commit_follows_its_copy_for_native_readers(scenario, monkeypatch):
    released = await commit_while_copies_wait(scenario, monkeypatch)
    later = asyncio.ensure_future(produce(scenario, (None, b"later", 0), topic=TOPIC))
    await produce(scenario, (None, b"other partition", 0), topic=TOPIC, partition=1)
    await asyncio.sleep(1)
    released.set()
    await later
    assert await native(scenario) == [b"other partition", b"committed", b"later"]


@pytest.mark.rule("copies-come-first")
@scenario_test()
async def test_write_behind_an_overdue_copy_times_out_and_is_not_stored(scenario, monkeypatch):
    released = await commit_while_copies_wait(scenario, monkeypatch)
    with pytest.raises(AssertionError, match="REQUEST_TIMED_OUT"):
        await produce(scenario, (None, b"later", 0), topic=TOPIC)
    released.set()
    assert await native(scenario) == [b"committed"]


@pytest.mark.rule("claims-fence-tokens")
@scenario_test()
async def test_two_copiers_of_one_partition_append_a_batch_once(scenario, monkeypatch):
    """An archiver copies under a lease, which a suspended gateway may also believe to have."""
    released = await commit_while_copies_wait(scenario, monkeypatch)
    host = scenario.gateways[0]
    second = host.group.run(asyncio.ensure_future, CommitCopier(host.gateway.broker).copy_all())
    await asyncio.sleep(0.1)
    released.set()
    await second
    assert await native(scenario) == [b"committed"]
