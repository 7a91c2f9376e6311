"""A program for commit 3368f5f5, which uses every feature that stores something.

    PROGRAM write                 rounds 0 and 1 of every feature, and a backup after each
    PROGRAM check FEATURE...      compare what is stored with what `write` has written
    PROGRAM resume FEATURE...     round 2, and the comparison again
    PROGRAM recheck FEATURE...    only the comparison, after `resume`
    PROGRAM promote               promote the mirror, after `resume mirror`

In each round a feature appends, consumes what the previous round has left, and leaves some records
unconsumed. Round 0 ends up only in the archive, and round 1 stays on the storage units.

`corfu dev --require-keys` must run in two subfolders of the working directory: in `cluster` with
the archive and all three gateways, and in `source` for the mirror. `3368f5f5.tar.xz` is the working
directory that `write` left, with the servers and client of that commit; see ../store_release.py.
Its keys protect nothing else. The calls follow the upgrade steps of the later releases.
"""

import contextlib
import itertools
import json
import os
import subprocess
import sys
import threading
import time
import urllib.request
from pathlib import Path

import corfu
import corfu.sync

WAIT_S = 60
WAIT_MS = WAIT_S * 1000
CENTURY_S = 36500 * 86400
EVENT_TIME = 1_700_000_000


def expect(found, expected):
    if found != expected:
        raise AssertionError(f"\nfound    {found!r:.3000}\nexpected {expected!r:.3000}")


@contextlib.contextmanager
def raises(kind, text=""):
    try:
        yield
    except kind as error:
        if text not in str(error):
            raise
    else:
        raise AssertionError(f"expected {kind.__name__} {text}")


def wait_for(probe, expected):
    deadline = time.monotonic() + WAIT_S
    while (found := probe()) != expected and time.monotonic() < deadline:
        time.sleep(0.1)
    expect(found, expected)


def address(kind, folder="cluster"):
    return json.loads(Path(folder, "cluster.json").read_text())[kind]


def secret(name):
    return Path(f"cluster/{name}.key").read_text().strip()


def connect(key="admin", folder="cluster", **options):
    cluster = address("cluster", folder)
    return corfu.sync.connect(cluster, key=f"{folder}/{key}.key", timeout=WAIT_S, **options)


def command(line):
    target = "--cluster", address("cluster"), "--key", "cluster/admin.key"
    return [sys.executable, "-m", "corfu.tools", *line.split(), *target, "--timeout", str(WAIT_S)]


def run(line):
    return subprocess.check_output(command(line), stdin=subprocess.DEVNULL, timeout=2 * WAIT_S)


def shown(line):
    return json.loads(run(f"{line} -o json"))


def remember(name, *values):
    """Save positions or ids that the log has issued, as a program's own database would."""
    with open(f"{name}.txt", "a") as file:
        file.writelines(f"{each}\n" for each in values)


def remembered(name):
    return Path(f"{name}.txt").read_text().splitlines()


def named(names, *rounds):
    """Return the records of some rounds: named("a b", 0, 1) is a-0, b-0, a-1 and b-1."""
    return [f"{name}-{n}".encode() for n in rounds if n >= 0 for name in names.split()]


def data_of(log, stream):
    return [each.data for each in log.scan(streams=[stream])]


# Each feature has two functions: `write_*` performs round n, and `check_*` verifies `rounds`.


def clicks(n):
    """Return the stream, data, key, headers and time of some records."""
    return [
        ("clicks", b"mug %d" % n, b"ada", (("h", b"1"), ("h", None)), EVENT_TIME + n),
        ("views", b"", None, (), EVENT_TIME + 0.25),
        ("clicks", None, b"\xff", (), EVENT_TIME - n),
    ]


def write_streams(log, n, name="streams"):
    records = [
        log.stream(stream).record(data, key=key, headers=headers, time=at)
        for stream, data, key, headers, at in clicks(n)
    ]
    remember(name, *log.append_many(records))
    remember(f"{name}-bare", log.append(b"bare-%d" % n))


def check_streams(log, rounds, name="streams"):
    found = list(log.scan(streams=["clicks", "views"]))
    fields = [(each.stream, each.data, each.key, each.headers, each.time) for each in found]
    expect(fields, [each for n in rounds for each in clicks(n)])
    expect([str(each.position) for each in found], remembered(name))
    bare = [log.read(corfu.Position.parse(each)) for each in remembered(f"{name}-bare")]
    expect([each.data for each in bare], named("bare", *rounds))
    whole_log = log.scan(bare[0].position, bare[0].position.offset + 1)
    expect(list(whole_log), bare[:1])


CODECS = {
    "zstd": {"compression": "zstd"},
    "lz4": {"compression": "lz4"},
    "dictionary": {"compression": "zstd", "dictionary": "pages.dict"},
}


def write_compression(log, n):
    if n == 0:
        import zstandard

        samples = [b'{"page": "/shop/%d", "user": %d}' % (i, i % 7) for i in range(500)]
        Path("pages.dict").write_bytes(zstandard.train_dictionary(1024, samples).as_bytes())
    for name, options in CODECS.items():
        with connect(**options) as writer:
            (text,) = named(name, n)
            writer.stream("pages").append(text * 200, key=text * 100)


def check_compression(log, rounds):
    with connect(dictionary="pages.dict") as reader:
        found = [(each.data, each.key) for each in reader.stream("pages").scan()]
    expect(found, [(text * 200, text * 100) for text in named(" ".join(CODECS), *rounds)])
    with raises(corfu.MissingCodecError):
        data_of(log, "pages")


def video(n):
    """Return 1.2 MB that compress well, although no two parts of a large append are equal."""
    return b"".join(b"%d:%03d," % (n, block) * 2000 for block in range(100))


def write_large(log, n):
    videos = log.stream("videos")
    videos.append_many([videos.record(video(n), key="film"), videos.record(b"title")])


def check_large(log, rounds):
    found = [(each.key, each.data) for each in log.stream("videos").scan()]
    expect(found, [each for n in rounds for each in ((b"film", video(n)), (None, b"title"))])


def write_groups(log, n):
    for data in named("a b c", n):
        log.stream("invoices").append(data, key="ada")
    found = []
    with log.group("billing", streams=["invoices"], idle_timeout=WAIT_S) as member:
        for record in member:
            found.append(record.data)
            if record.data == b"b-%d" % n:
                member.stop()
    expect(found, named("c", n - 1) + named("a b", n))


def check_groups(log, rounds):
    expect(data_of(log, "invoices"), named("a b c", *rounds))


def write_tables(log, n):
    """In the stored folders, `payments` is a guarded stream."""
    accounts, payments = log.table("accounts"), log.stream("payments")

    def transfer(tx):
        tx.put(accounts, "ada", b"%d" % (int(tx.get(accounts, "ada", b"100")) - 10))
        tx.put(accounts, "bob", b"%d" % (int(tx.get(accounts, "bob", b"0")) + 10))
        tx.append("transfers", b"transfer-%d" % n)

    log.transact(transfer)
    accounts.put(f"kept-{n}", b"yes")
    accounts.put(f"guest-{n}", b"")
    accounts.delete(f"guest-{n - 1}")
    payments.create()
    if n:
        *_, last = payments.scan()
        with raises(corfu.ChangedError):
            payments.append(b"twice", key=last.key, unchanged_since=last.position.offset)
    payments.append(b"paid-%d" % n, key=f"order-{n}", unchanged_since=log.tail())


def check_tables(log, rounds):
    moved = 10 * len(rounds)
    rows = {b"ada": b"%d" % (100 - moved), b"bob": b"%d" % moved, b"guest-%d" % rounds[-1]: b""}
    expect(
        dict(log.table("accounts").items()), rows | dict.fromkeys(named("kept", *rounds), b"yes")
    )
    expect(data_of(log, "transfers"), named("transfer", *rounds))
    expect(data_of(log, "payments"), named("paid", *rounds))


def sell_until(log, last, prefix=""):
    """Copy each cart to `sold` and count it, exactly once."""
    totals = log.table(f"{prefix}totals")

    def sell(tx, record):
        if record.data.startswith(b"bad"):
            raise ValueError("sold out")
        tx.put(totals, "sold", b"%d" % (int(tx.get(totals, "sold", b"0")) + 1))
        tx.append(f"{prefix}sold", record.data)
        if record.data == last:
            member.stop()

    with log.group(f"{prefix}seller", streams=[f"{prefix}carts"], idle_timeout=WAIT_S) as member:
        member.process(sell, tries=1, dead="carts.dead")


def expect_sold(log, sold, prefix=""):
    expect(data_of(log, f"{prefix}sold"), sold)
    expect(log.table(f"{prefix}totals").items(), [(b"sold", b"%d" % len(sold))])


def write_process(log, n):
    for data in named("bad a", n):
        log.stream("carts").append(data, key="mug")
    sell_until(log, b"a-%d" % n)
    log.stream("carts").append(b"b-%d" % n, key="mug")


def check_process(log, rounds):
    expect_sold(log, named("a b", *rounds)[:-1])
    expect(data_of(log, "carts.dead"), named("bad", *rounds))


def work(log, n):
    """Finish the jobs of round n. One is retried, and exhausts its tries in the next round."""
    stream = log.stream("jobs")
    stream.append(b"distant-%d" % n, delay=CENTURY_S)
    stream.append_many(named("done rejected retried", n))
    expected = [(data, 1) for data in named("done rejected retried", n) + named("soon", n - 1)]
    expected += [(data, 2) for data in named("retried", n - 1)]
    options = {"streams": ["jobs"], "tries": 2, "dead": "jobs.dead", "idle_timeout": WAIT_S}
    with log.queue("mailer", **options) as queue:
        jobs = list(itertools.islice(queue, len(expected)))
        expect(sorted((job.data, job.deliveries) for job in jobs), sorted(expected))
        for job in jobs:
            if job.data.startswith(b"rejected"):
                job.reject("no address")
            elif job.data.startswith(b"retried"):
                job.retry(after=1)
            else:
                job.ack()
        queue.flush()
    stream.append(b"soon-%d" % n, delay=1)


def check_dead_jobs(log, rounds):
    expected = named("rejected", *rounds) + named("retried", *rounds[:-1])
    expect(sorted(data_of(log, "jobs.dead")), expected)


def check_queues(log, rounds):
    check_dead_jobs(log, rounds)
    data = {str(each.position): each.data for each in log.stream("jobs").scan()}
    jobs = shown("queue show mailer")["jobs"]
    parked = [(data[job["position"]], job["deliveries"]) for job in jobs]
    delayed = [(each, 0) for each in named("distant", *rounds)]
    expect(parked, [(b"retried-%d" % rounds[-1], 1), *delayed])


def write_embedded(_, n):
    with corfu.sync.local("embedded") as log:
        write_streams(log, n, "embedded")
        for write in (write_groups, write_tables, write_process, work):
            write(log, n)


def check_embedded(_, rounds):
    with corfu.sync.local("embedded") as log:
        check_streams(log, rounds, "embedded")
        for check in (check_groups, check_tables, check_process, check_dead_jobs):
            check(log, rounds)


def write_mirror(log, n):
    """Cart a is processed and copied, b is only copied, and c is neither."""
    line = f"mirror start east --from {address('cluster', 'source')} --from-key source/admin.key"
    if n == 0:
        line += " --streams carts,sold,totals --groups seller"
    with connect(folder="source") as source:
        carts, labels = source.stream("carts"), {"key": "mug", "headers": {"shop": "east"}}
        carts.append(b"a-%d" % n, **labels, time=EVENT_TIME)
        sell_until(source, b"a-%d" % n)
        carts.append(b"b-%d" % n, **labels, time=EVENT_TIME)
        with subprocess.Popen(command(line)) as mirror:
            try:
                wait_for(lambda: "east.carts" in log.streams(), True)
                wait_for(lambda: data_of(log, "east.carts")[-1:], named("b", n))
                wait_for(lambda: [each["phase"] for each in shown("mirror show")], ["following"])
            finally:
                mirror.kill()
        carts.append(b"c-%d" % n, **labels, time=EVENT_TIME)


def check_mirror(log, rounds):
    carts = named("a b c", *rounds)
    found = [(r.data, r.key, r.headers, r.time) for r in log.stream("east.carts").scan()]
    expect(found, [(data, b"mug", (("shop", b"east"),), EVENT_TIME) for data in carts[:-1]])
    expect_sold(log, carts[:-2], "east.")


def promote(log):
    run("mirror promote east")
    sell_until(log, b"b-2", "east.")
    expect_sold(log, named("a b c", 0, 1, 2)[:-1], "east.")


def kafka(user="admin"):
    return {
        "bootstrap.servers": address("kafka"),
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "SCRAM-SHA-256",
        "sasl.username": user,
        "sasl.password": secret(user),
    }


def kafka_consumer(group, user="admin", **more):
    from confluent_kafka import Consumer

    settings = {"group.id": group, "auto.offset.reset": "earliest", "enable.auto.commit": False}
    return contextlib.closing(Consumer(kafka(user) | settings | more))


def create_topic(name, partitions, config=(), user="admin"):
    from confluent_kafka.admin import AdminClient, NewTopic

    admin = AdminClient(kafka(user))
    admin.create_topics([NewTopic(name, partitions, config=dict(config))])[name].result(WAIT_S)


def read_partition(topic, partition, user="admin"):
    from confluent_kafka import OFFSET_BEGINNING, KafkaError, TopicPartition

    with kafka_consumer(f"{user}.reader", user, **{"enable.partition.eof": True}) as consumer:
        consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING)])
        found = []
        while (message := consumer.poll(WAIT_S)).error() is None:
            found.append((message.offset(), message.value()))
        expect(message.error().code(), KafkaError._PARTITION_EOF)
        return found


def write_kafka(log, n):
    """Abort and commit a transaction. Another commits the group's offset, and a large batch."""
    from confluent_kafka import Producer, TopicPartition

    if n == 0:
        create_topic("orders", 2, {"retention.ms": str(CENTURY_S * 1000)})
        create_topic("scans", 1, {"max.message.bytes": "2000000"})
    producer = Producer(kafka() | {"transactional.id": "shop", "message.max.bytes": 2_000_000})
    producer.init_transactions(WAIT_S)
    for names, end in ("x", producer.abort_transaction), ("a b", producer.commit_transaction):
        producer.begin_transaction()
        for data in named(names, n):
            producer.produce("orders", data, b"ada", partition=1, headers={"h": b"1"})
        expect(producer.flush(WAIT_S), 0)
        end(WAIT_S)
    with kafka_consumer("audit") as consumer:
        consumer.subscribe(["orders"])
        expected = named("b", n - 1) + named("a", n)
        found = consumer.consume(len(expected), WAIT_S)
        expect([each.value() for each in found], expected)
        producer.begin_transaction()
        producer.produce("scans", video(n))
        offsets = [TopicPartition("orders", 1, found[-1].offset() + 1)]
        producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), WAIT_S)
        producer.commit_transaction(WAIT_S)
    # Native readers get a transaction's records shortly after its commit.
    wait_for(lambda: (len(data_of(log, "orders")), len(data_of(log, "scans"))), (2 * n + 2, n + 1))


def first_kafka_offset(n, per_round):
    """Return where a round begins in a partition. After a restore, round 2 follows a gap."""
    floor = int(os.environ.get("KAFKA_OFFSET_FLOOR", "0"))
    return floor if n == 2 and floor else per_round * n


def check_kafka(log, rounds):
    from confluent_kafka import TopicPartition
    from confluent_kafka.admin import AdminClient, ConfigResource

    admin, orders = AdminClient(kafka()), ConfigResource("topic", "orders")
    topics = admin.list_topics(timeout=WAIT_S).topics
    expect(len(topics["orders"].partitions), 2)
    configs = admin.describe_configs([orders])[orders].result(WAIT_S)
    expect(configs["retention.ms"].value, str(CENTURY_S * 1000))
    # A round takes five offsets: x, a marker, a, b and a marker.
    offsets = [first_kafka_offset(n, 5) + index for n in rounds for index in (2, 3)]
    expect(read_partition("orders", 1), list(zip(offsets, named("a b", *rounds))))
    expect(read_partition("scans", 0), [(first_kafka_offset(n, 2), video(n)) for n in rounds])
    with kafka_consumer("audit") as consumer:
        expect(consumer.committed([TopicPartition("orders", 1)], WAIT_S)[0].offset, offsets[-1])
    found = [(each.data, each.key, each.headers) for each in log.stream("orders").scan()]
    expect(found, [(data, b"ada", (("h", b"1"),)) for data in named("a b", *rounds)])


def kinesis_client(user="admin"):
    import boto3
    from botocore.config import Config

    for name in [name for name in os.environ if name.startswith("AWS_")]:
        del os.environ[name]
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    os.environ["AWS_CONFIG_FILE"] = os.environ["AWS_SHARED_CREDENTIALS_FILE"] = os.devnull
    config = Config(retries={"total_max_attempts": 1}, proxies={}, read_timeout=WAIT_S)
    session = boto3.Session(user, secret(user), region_name="eu-west-1")
    return session.client("kinesis", endpoint_url=address("kinesis"), config=config)


VISITS = {"StreamName": "visits"}


def shard_id(number):
    return f"shardId-{number:012}"


def read_shard(kinesis, iterator):
    records = []
    while iterator:
        page = kinesis.get_records(ShardIterator=iterator)
        records += page["Records"]
        iterator = page["MillisBehindLatest"] and page.get("NextShardIterator")
    return records


def write_kinesis(log, n):
    """Put two records into the highest shard, keep an iterator between them, and split it."""
    kinesis, shard = kinesis_client(), shard_id(2 * n)
    if n == 0:
        kinesis.create_stream(**VISITS, ShardCount=1)
    kinesis.increase_stream_retention_period(**VISITS, RetentionPeriodHours=8000 + n)
    kinesis.add_tags_to_stream(**VISITS, Tags={f"tag-{n}": "shop"})
    arn = kinesis.describe_stream(**VISITS)["StreamDescription"]["StreamARN"]
    kinesis.register_stream_consumer(StreamARN=arn, ConsumerName=f"audit-{n}")
    for data in named("a b", n):
        put = kinesis.put_record(**VISITS, PartitionKey="ada", Data=data)
        expect(put["ShardId"], shard)
        remember("kinesis-numbers", put["SequenceNumber"])
    at = {
        "ShardIteratorType": "AT_SEQUENCE_NUMBER",
        "StartingSequenceNumber": put["SequenceNumber"],
    }
    iterator = kinesis.get_shard_iterator(**VISITS, ShardId=shard, **at)["ShardIterator"]
    remember("kinesis-iterators", f"{iterator} {secret('admin')}")
    kinesis.split_shard(**VISITS, ShardToSplit=shard, NewStartingHashKey=str(1000 * (n + 1)))


def check_kinesis(log, rounds):
    kinesis = kinesis_client()
    stream = kinesis.describe_stream(**VISITS)["StreamDescription"]
    expect(stream["RetentionPeriodHours"], 8000 + rounds[-1])
    parents = [each.get("ParentShardId") for each in stream["Shards"]]
    expect(parents, [None, *(shard_id(2 * n) for n in rounds for _ in range(2))])
    tags = kinesis.list_tags_for_stream(**VISITS)["Tags"]
    expect(tags, [{"Key": f"tag-{n}", "Value": "shop"} for n in rounds])
    consumers = kinesis.list_stream_consumers(StreamARN=stream["StreamARN"])["Consumers"]
    expect([each["ConsumerName"].encode() for each in consumers], named("audit", *rounds))
    records = []
    for shard in stream["Shards"]:
        start = {"ShardId": shard["ShardId"], "ShardIteratorType": "TRIM_HORIZON"}
        records += read_shard(
            kinesis, kinesis.get_shard_iterator(**VISITS, **start)["ShardIterator"]
        )
    expect([each["Data"] for each in records], named("a b", *rounds))
    expect([each["SequenceNumber"] for each in records], remembered("kinesis-numbers"))
    for line, record in zip(remembered("kinesis-iterators"), records[1::2], strict=True):
        iterator, admin_key = line.split()
        if admin_key == secret("admin"):
            expect(read_shard(kinesis, iterator), [record])
        else:  # a restored cluster has a new id and new keys
            with raises(kinesis.exceptions.InvalidArgumentException, "another cluster"):
                read_shard(kinesis, iterator)


PARCELS = "persistent://post/eu/parcels-partition-1"


def pulsar_client(user="admin"):
    import pulsar

    token = pulsar.AuthenticationToken(secret(user))
    logger = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
    client = pulsar.Client(address("pulsar"), token, WAIT_S, logger=logger)
    return contextlib.closing(client)


def pulsar_admin(method, path, body=None):
    headers = {"Authorization": f"Bearer {secret('admin')}", "Content-Type": "application/json"}
    data = None if body is None else json.dumps(body).encode()
    url = f"{address('pulsar_admin')}/admin/v2/{path}"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(
        urllib.request.Request(url, data, headers, method=method), None, WAIT_S
    ) as got:
        return json.loads(got.read() or "null")


def write_pulsar(log, n):
    """Send a batch of three messages, and acknowledge all but the middle one."""
    import pulsar

    if n == 0:
        pulsar_admin("PUT", "tenants/post", {})
        pulsar_admin("PUT", "namespaces/post/eu", {"deduplicationEnabled": True})
        pulsar_admin("PUT", "persistent/post/eu/parcels/partitions", 2)
    schema, receipts, answered = pulsar.schema.StringSchema(), [], threading.Semaphore(0)

    def on_receipt(result, message_id):
        receipts.append((result, message_id.ledger_id(), message_id.batch_index()))
        answered.release()

    with pulsar_client() as client:
        batching = {"batching_enabled": True, "batching_max_publish_delay_ms": WAIT_MS}
        producer = client.create_producer(PARCELS, "depot", schema=schema, **batching)
        shared = {"consumer_type": pulsar.ConsumerType.Shared, "batch_index_ack_enabled": True}
        consumer = client.subscribe(PARCELS, "courier", schema=schema, **shared)
        for data in named("a b c", n):
            producer.send_async(data.decode(), on_receipt, {"p": "1"}, "ada", ordering_key="o")
        producer.flush()
        expect([answered.acquire(timeout=WAIT_S) for _ in range(3)], [True] * 3)
        expect([result for result, *_ in receipts], [pulsar.Result.Ok] * 3)
        remember("pulsar-ids", *(f"{ledger}:{index}" for _, ledger, index in receipts))
        expected = named("b", n - 1) + named("a b c", n)
        found = [consumer.receive(WAIT_MS) for _ in expected]
        expect(sorted(each.data() for each in found), sorted(expected))
        for each in found:
            if each.data() != b"b-%d" % n:
                consumer.acknowledge(each)
        consumer.close()


def check_pulsar(log, rounds):
    import pulsar

    expect(pulsar_admin("GET", "namespaces/post"), ["post/eu"])
    expect(pulsar_admin("GET", "namespaces/post/eu/deduplication"), True)
    expect(pulsar_admin("GET", "persistent/post/eu/parcels/partitions")["partitions"], 2)
    expect(pulsar_admin("GET", "schemas/post/eu/parcels/schema")["type"], "STRING")
    with pulsar_client() as client:
        reader, found = client.create_reader(PARCELS, pulsar.MessageId.earliest), []
        while reader.has_message_available():
            found.append(reader.read_next(WAIT_MS))
        fields = [(m.data(), m.properties(), m.partition_key(), m.ordering_key()) for m in found]
        expect(fields, [(data, {"p": "1"}, "ada", "o") for data in named("a b c", *rounds)])
        ids = [f"{m.message_id().ledger_id()}:{m.message_id().batch_index()}" for m in found]
        expect(ids, remembered("pulsar-ids"))
    expect(data_of(log, "post.eu.parcels"), named("a b c", *rounds))


def write_keys(log, n):
    if n == 0:
        run("key create writer shop --file cluster/shop.key")
        run("key create reader audit --file cluster/audit.key")
        run("key gateway add shop")
    run(f"key create writer lost-{n} --file cluster/lost-{n}.key")
    run(f"key revoke lost-{n} --yes")
    with connect("shop") as writer:
        writer.stream("receipts").append(b"receipt-%d" % n)


def check_keys(log, rounds):
    with connect("audit") as reader:
        expect(data_of(reader, "receipts"), named("receipt", *rounds))
        with raises(corfu.AccessError, "writer"):
            reader.append(b"refused")
    with connect("shop") as writer, raises(corfu.AccessError, "admin"):
        writer.stream("receipts").retain(forever=True)
    for n in rounds:
        with raises(corfu.AccessError, "revoked"), connect(f"lost-{n}") as revoked:
            revoked.tail()
    with raises(corfu.AccessError, "CORFU_KEY"), corfu.sync.connect(address("cluster")) as keyless:
        keyless.tail()
    shop = shown("key show shop")
    expect((shop["role"], shop["gateway"]), ("writer", True))


def produce_as_tenant(topic, data):
    """Return the name of the error, or None."""
    from confluent_kafka import KafkaException, Producer

    producer, errors = Producer(kafka("ads") | {"compression.type": "lz4"}), []
    try:
        producer.produce(topic, data, partition=0, on_delivery=lambda e, _: errors.append(e))
    except KafkaException as error:  # the topic's metadata has arrived first
        return error.args[0].name()
    expect(producer.flush(WAIT_S), 0)
    return errors[0] and errors[0].name()


def write_tenants(log, n):
    from confluent_kafka.admin import AdminClient

    if n == 0:
        run("key create tenant ads --own ads.* --file cluster/ads.key")
        run("key quota ads --produce 10M --fetch 2M --partitions 3")
        create_topic("ads.banners", 2)
        create_topic("salaries", 1)
    create_topic(f"rates-{n}", 1)
    log.stream(f"rates-{n}").append(b"rate")
    run(f"key allow ads --read rates-{n}")
    admin = AdminClient(kafka("ads"))
    wait_for(lambda: f"rates-{n}" in admin.list_topics(timeout=WAIT_S).topics, True)
    expect(produce_as_tenant("ads.banners", b"banner-%d" % n * 50), None)


def check_tenants(log, rounds):
    from confluent_kafka import KafkaException
    from confluent_kafka.admin import AdminClient

    ads, readable = shown("key show ads"), [f"rates-{n}" for n in rounds]
    expect((ads["role"], list(ads["quotas"].values())), ("tenant", [10_000_000, 2_000_000, 3]))
    rules = [(kind, "ads.", True, "all") for kind in ("topic", "group", "transactional-id")]
    rules += [("topic", name, False, "read") for name in readable]
    expect(sorted(tuple(each.values()) for each in ads["rules"]), sorted(rules))
    admin = AdminClient(kafka("ads"))
    expect(sorted(admin.list_topics(timeout=WAIT_S).topics), ["ads.banners", *readable])
    expect(read_partition("ads.banners", 0, "ads"), [(n, b"banner-%d" % n * 50) for n in rounds])
    expect(read_partition("rates-0", 0, "ads"), [(0, b"rate")])
    expect(produce_as_tenant("rates-0", b"refused"), "TOPIC_AUTHORIZATION_FAILED")
    with raises(KafkaException, "POLICY_VIOLATION"):
        create_topic("ads.beyond-the-quota", 2, user="ads")
    kinesis = kinesis_client("ads")
    kinesis.describe_stream(StreamName="rates-0")
    with raises(kinesis.exceptions.AccessDeniedException):
        kinesis.describe_stream(StreamName="salaries")
    with raises(corfu.AccessError, "tenant"), connect("ads") as native:
        native.tail()


def write_archive(log, n):
    """Evict and compact the earlier rounds of all features, and then append.

    The topic is deleted here, because that evicts the earlier records of all streams too.
    """
    from confluent_kafka.admin import AdminClient

    create_topic(f"gone-{n}", 1)
    admin = AdminClient(kafka())
    admin.delete_topics([f"gone-{n}"])[f"gone-{n}"].result(WAIT_S)
    prices, metrics = log.stream("prices"), log.stream("metrics")
    if n == 0:
        prices.create()
        prices.retain(compact=True, tombstones=CENTURY_S)
        metrics.create()
        metrics.retain(time=CENTURY_S, size=10**9)
        run("retention set --time 3650d")
    else:
        *_, last = metrics.scan()
        metrics.trim(last.position.offset)
        log.stream(f"scratch-{n - 1}").delete()
        run("archive run --purge")
    records = [prices.record(data, key=key) for key, data in prices_of(n)]
    remember("prices", *prices.append_many(records))
    remember("metrics", *(metrics.append(data) for data in named("a b", n)))
    log.stream(f"scratch-{n}").append(b"scratch")


def prices_of(n):
    return [(b"mug", b"old"), (b"tent-%d" % n, b"9"), (b"mug", b"%d" % n), (b"lamp", None)]


def compacted(prices):
    last = {key: position for (key, _), position in prices}
    return [(record, position) for record, position in prices if position in last.values()]


def check_archive(log, rounds):
    from confluent_kafka.admin import AdminClient

    topics = AdminClient(kafka()).list_topics(timeout=WAIT_S).topics
    expect([name for name in topics if name.startswith("gone")], [])
    prices = list(zip((each for n in rounds for each in prices_of(n)), remembered("prices")))
    found = [((each.key, each.data), str(each.position)) for each in log.stream("prices").scan()]
    # The archivers purge once for the erasures of an earlier release, which evicts the last round.
    if found != compacted(prices):
        expect(found, compacted(prices[:-4]) + prices[-4:])
    expect(data_of(log, "metrics"), named("a b", *rounds)[-3:])
    with raises(corfu.TrimmedError):
        log.stream("metrics").read(corfu.Position.parse(remembered("metrics")[-4]))
    expect([name for name in log.streams() if "scratch" in name], [f"scratch-{rounds[-1]}"])
    policies = {
        "": {"time_s": CENTURY_S // 10, "bytes": None},
        "--stream metrics": {"time_s": CENTURY_S, "bytes": 10**9, "compact": False},
        "--stream prices": {"time_s": None, "compact": True, "tombstones_s": CENTURY_S},
        "--stream orders": {"time_s": CENTURY_S, "set_by": "topic"},
    }
    for option, expected in policies.items():
        policy = shown(f"retention show {option}")
        expect({name: policy[name] for name in expected}, expected)


FEATURES = {
    "archive": (write_archive, check_archive),  # first, so that it evicts whole rounds
    "streams": (write_streams, check_streams),
    "compression": (write_compression, check_compression),
    "large": (write_large, check_large),
    "groups": (write_groups, check_groups),
    "tables": (write_tables, check_tables),
    "process": (write_process, check_process),
    "queues": (work, check_queues),
    "pulsar": (write_pulsar, check_pulsar),
    "kinesis": (write_kinesis, check_kinesis),
    "kafka": (write_kafka, check_kafka),
    "keys": (write_keys, check_keys),
    "tenants": (write_tenants, check_tenants),
    "mirror": (write_mirror, check_mirror),
    "embedded": (write_embedded, check_embedded),
}


def write_all(log):
    for n in (0, 1):
        for write, _ in FEATURES.values():
            write(log, n)
        run("backup create backup")


def check_features(log, *names):
    for _, check in (FEATURES[name] for name in names):
        check(log, range(2))


def resume_features(log, *names):
    for write, check in (FEATURES[name] for name in names):
        write(log, 2)
        check(log, range(3))


def recheck_features(log, *names):
    for _, check in (FEATURES[name] for name in names):
        check(log, range(3))


STEPS = {
    "write": write_all,
    "check": check_features,
    "resume": resume_features,
    "recheck": recheck_features,
    "promote": promote,
}

if __name__ == "__main__":
    os.environ.pop("CORFU_KEY", None)
    with connect() as admin_log:
        STEPS[sys.argv[1]](admin_log, *sys.argv[2:])
    sys.stdout.write("all calls work\n")
