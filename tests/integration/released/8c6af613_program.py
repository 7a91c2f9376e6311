"""A program for commit 8c6af613: that of 3368f5f5, and the calls and formats that were added since.

The steps, rounds and clusters are described in 3368f5f5_program.py. `8c6af613.tar.xz` is the working
directory that `write` left, with the servers and client of that commit. Its keys protect nothing else.
"""

import os
import re
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace

import corfu
import corfu.sync

base = SimpleNamespace(**runpy.run_path(str(Path(__file__).with_name("3368f5f5_program.py"))))
expect = base.expect
named = base.named
raises = base.raises

YEAR_S = 365 * 86400


def write_drops(log, n):
    """Drop a table that is then used again, one that is not, and a queue."""
    sessions = log.table("sessions")
    sessions.put(f"user/dropped-{n}", "old")
    changes = sessions.watch("user/", idle_timeout=base.WAIT_S)
    next(changes)
    sessions.drop()
    with raises(corfu.TableDroppedError):
        list(changes)
    sessions.put(f"user/{n}", "new")
    sessions.put("other", "new")
    log.table(f"dropped-{n}").put("key", "old")
    log.table(f"dropped-{n}").drop()
    log.stream("chores").append(f"chore-{n}")
    with log.queue("cleaner", streams=["chores"], idle_timeout=base.WAIT_S) as queue:
        job = next(iter(queue))
        expect(job.data, b"chore-0")
        job.ack()
    log.drop_queue("cleaner")


def check_drops(log, rounds):
    sessions = log.table("sessions")
    rows = [(b"user/%d" % rounds[-1], b"new")]
    expect(sessions.items("user/"), rows)
    expect(log.transact(lambda tx: tx.items(sessions, "user/")), rows)
    expect([name for name in log.streams() if name.startswith("dropped")], [])


def write_lags(log, n):
    log.table("profiles").put("ada", str(n))
    log.table("profiles").retain(max_compaction_lag=YEAR_S + n)


def check_lags(log, rounds):
    policy = base.shown("retention show --stream profiles")
    expect(policy["max_compaction_lag_s"], YEAR_S + rounds[-1])
    expect(log.table("profiles").get("ada"), b"%d" % rounds[-1])


def write_backlog(log, n):
    """Leave a dead letter, a replayed one, a waiting job and a cancelled one."""
    stream = log.stream("prints")
    stream.append_many(named("done dead replayed", n))
    expected = named("replayed waiting", n - 1) + named("done dead replayed", n)
    found = []

    def handle(job):
        found.append(job.data)
        if job.data in named("dead replayed", n):
            job.reject("no paper")
        if len(found) == len(expected):
            queue.stop()

    options = {"streams": ["prints"], "dead": "prints.dead", "idle_timeout": base.WAIT_S}
    with log.queue("printer", **options) as queue:
        queue.run(handle)
    expect(sorted(found), sorted(expected))
    letters = {each.data: each.position for each in log.stream("prints.dead").scan()}
    expect(log.replay_dead_letters("printer", [letters[b"replayed-%d" % n]]), 1)
    cancelled, _ = stream.append_many(named("cancelled waiting", n))
    expect(log.cancel_job("printer", cancelled), True)


def check_backlog(log, rounds):
    stats = log.queue_stats("printer")
    expect((stats.waiting, stats.running, stats.delayed, stats.dead), (2, 0, 0, len(rounds)))
    expect(log.group_lag("printer.queue"), 2)


READINGS = 150
"""Entries in each round. An idle unit writes a posting file once it has 64."""


def write_indexes(log, n):
    for number in range(n * READINGS, (n + 1) * READINGS):
        log.stream("readings").append(str(number), key=f"sensor-{number % 5}")
    log.stream("readings").append(str(n), key=f"round-{n}")


def check_indexes(log, rounds):
    readings = log.stream("readings")
    for sensor in range(5):
        found = [int(each.data) for each in readings.scan(key=f"sensor-{sensor}")]
        expect(found, list(range(sensor, len(rounds) * READINGS, 5)))
    expect([int(readings.last(key=f"round-{n}").data) for n in rounds], list(rounds))
    expect(readings.last(key="unused"), None)


def write_embedded_additions(_, n):
    with corfu.sync.local("embedded", row_cache_bytes=1 << 20) as log:
        for write in (write_drops, write_backlog, write_indexes):
            write(log, n)


def check_embedded_additions(_, rounds):
    with corfu.sync.local("embedded") as log:
        for check in (check_drops, check_backlog, check_indexes):
            check(log, rounds)


def write_topics(log, n):
    """Have a topic refused. In round 0, exceed the size limit of one partition of another."""
    from confluent_kafka import KafkaException, Producer

    with raises(KafkaException, "INVALID_CONFIG"):
        base.create_topic(f"refused-{n}", 1, {"retention.ms": "never"})
    records = [(0, b"quiet-%d" % n)]
    if n == 0:
        base.create_topic("events", 2, {"retention.bytes": "100000", "retention.ms": "-1"})
        records += [(1, data.ljust(300_000)) for data in (b"old", b"new")]
    producer = Producer(base.kafka() | {"enable.idempotence": True})
    for partition, data in records:
        producer.produce("events", data, partition=partition)
        expect(producer.flush(base.WAIT_S), 0)


def check_topics(log, rounds):
    from confluent_kafka import KafkaError
    from confluent_kafka.admin import AdminClient

    admin = AdminClient(base.kafka())
    for name in (f"refused-{n}" for n in rounds):
        error = admin.list_topics(name, base.WAIT_S).topics[name].error
        expect(error and error.code(), KafkaError.UNKNOWN_TOPIC_OR_PART)
    quiet = named("quiet", *rounds)
    offsets = [base.first_kafka_offset(n, 1) for n in rounds]
    expect(base.read_partition("events", 0), list(zip(offsets, quiet)))
    expect([(at, data.strip()) for at, data in base.read_partition("events", 1)], [(1, b"new")])
    records = list(log.stream("events").scan())
    expect([each.data.strip() for each in records], [quiet[0], b"new", *quiet[1:]])
    with raises(corfu.TrimmedError):
        list(log.stream("events").scan(records[0].position.offset))


DUE_MS = 2**42
LATE_EVENT_TIME = 2**60
"""It lies after the year 9999, so a record's time cannot represent it."""


def write_messages(log, n):
    """Send a batch with an unusual field, a delayed message, and one to an escaped name."""
    with base.pulsar_client() as client:
        batching = {"batching_enabled": True, "batching_max_publish_delay_ms": base.WAIT_MS}
        producer = client.create_producer("letters", **batching)
        for data, time in zip(named("a b", n), (5000, LATE_EVENT_TIME)):
            producer.send_async(data, lambda *_: None, event_timestamp=time, ordering_key="o")
        producer.flush()
        producer.send(b"c-%d" % n, deliver_at=DUE_MS)
        client.create_producer("price list").send(b"price-%d" % n)


def check_messages(log, rounds):
    import pulsar

    with base.pulsar_client() as client:
        reader = client.create_reader("letters", pulsar.MessageId.earliest)
        found = [reader.read_next(base.WAIT_MS) for _ in range(3 * len(rounds))]
        expect([each.data() for each in found], named("a b c", *rounds))
        fields = [(m.event_timestamp(), m.ordering_key(), m.properties()) for m in found]
        expect(fields, [(5000, "o", {}), (LATE_EVENT_TIME, "o", {}), (0, "", {})] * len(rounds))
        pattern = re.compile("persistent://public/default/price .*")
        consumer = client.subscribe(pattern, "s", initial_position=pulsar.InitialPosition.Earliest)
        expect([consumer.receive(base.WAIT_MS).data() for _ in rounds], named("price", *rounds))
        # In a consumer of several topics, libpulsar's `unsubscribe` has a race that can crash.
        consumer.close()
        client.subscribe("price list", "s").unsubscribe()
    headers = [each.headers for each in log.stream("letters").scan()]
    expect(headers, [(), (), (("corfu.due", b"%d" % DUE_MS),)] * len(rounds))


NEWS = {"StreamARN": "arn:aws:kinesis:eu-west-1:000000000000:stream/news"}


def can_read_news(tenant):
    import pulsar

    kinesis = base.kinesis_client(tenant)
    try:
        kinesis.describe_stream(**NEWS)
        with base.pulsar_client(tenant) as client:
            client.create_reader("news", pulsar.MessageId.earliest).close()
    except (kinesis.exceptions.ClientError, pulsar.PulsarException):
        return False
    return True


def write_owners(log, n):
    """Two tenants may read a topic. One creates a Pulsar subscription and a Kinesis consumer."""
    if n == 0:
        with base.pulsar_client() as client:
            client.create_producer("news").send(b"news")
        for tenant in ("radio", "press"):
            base.run(f"key create tenant {tenant} --file cluster/{tenant}.key")
            base.run(f"key allow {tenant} --read news")
        base.wait_for(lambda: can_read_news("press"), True)
    with base.pulsar_client("radio") as client:
        client.subscribe("news", f"daily-{n}").close()
    base.kinesis_client("radio").register_stream_consumer(**NEWS, ConsumerName=f"daily-{n}")


def check_owners(log, rounds):
    import pulsar

    names = [f"daily-{n}" for n in rounds]
    other = base.kinesis_client("press")
    with base.pulsar_client("radio") as radio, base.pulsar_client("press") as press:
        for name in names:
            with raises(pulsar.AuthorizationError):
                press.subscribe("news", name)
            with raises(other.exceptions.AccessDeniedException):
                other.deregister_stream_consumer(**NEWS, ConsumerName=name)
            radio.subscribe("news", name).close()
    consumers = base.kinesis_client("radio").list_stream_consumers(**NEWS)["Consumers"]
    expect([each["ConsumerName"] for each in consumers], names)


# The steps of the earlier program use this dictionary.
FEATURES = base.FEATURES
FEATURES.update(
    topics=(write_topics, check_topics),
    indexes=(write_indexes, check_indexes),
    drops=(write_drops, check_drops),
    lags=(write_lags, check_lags),
    backlog=(write_backlog, check_backlog),
    messages=(write_messages, check_messages),
    owners=(write_owners, check_owners),
    embedded_additions=(write_embedded_additions, check_embedded_additions),
)

if __name__ == "__main__":
    os.environ.pop("CORFU_KEY", None)
    with base.connect() as admin_log:
        base.STEPS[sys.argv[1]](admin_log, *sys.argv[2:])
    sys.stdout.write("all calls work\n")
