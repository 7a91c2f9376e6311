"""The applications of the disaster drill, which use all four interfaces of a cluster.

They work in numbered rounds. `write` appends the records of a round, and `read` returns what each
kind of client sees. `consume` continues every kind of consumer, and leaves the round's "b" record.
"""

import contextlib
import json
import urllib.request

import pulsar
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

import corfu.sync
from tests.integration.gateways import kafka_login, kinesis_client, pulsar_client, read_shards
from tests.integration.running import DEADLINE_S, eventually

STREAMS = (
    "carts",
    "sold",
    "invoices",
    "jobs",
    "orders",
    "ads.clicks",
    "parcels",
    "scans",
    "visits",
)
TABLES = ("totals",)
GROUPS = ("seller", "billing", "mailer.queue")

YEAR_S = 365 * 86400
EVENT_TIME = 1_700_000_000
WAIT_MS = int(DEADLINE_S * 1000)
PARCELS = "parcels-partition-1"
VISITS = {"StreamName": "visits"}


def named(names, *rounds):
    """Return the records of some rounds: named("a b", 0, 1) is a-0, b-0, a-1 and b-1."""
    return [f"{name}-{n}".encode() for n in rounds for name in names.split()]


def scan(n):
    """Return a message that Pulsar's client must split into chunks."""
    return b"".join(b"%d:%03d," % (n, block) * 9000 for block in range(100))


class NativeApplication:
    """Streams, a table, a group, exactly-once processing and a work queue."""

    def __init__(self, site, stack):
        self.site = site
        options = {"key": site.key_file("admin"), "timeout": DEADLINE_S}
        self.log = stack.enter_context(corfu.sync.connect(site.cluster, **options))

    def create(self):
        for name, policy in ("invoices", {"forever": True}), ("carts", {"time": YEAR_S}):
            self.log.stream(name).create()
            self.log.stream(name).retain(**policy)
        invoices = self.log.stream("invoices")
        invoices.trim(invoices.append(b"trimmed").offset + 1, force=True)

    def write(self, n):
        self.log.stream("jobs").append(b"delayed-%d" % n, delay=YEAR_S)
        for data in named("a b", n):
            for name in ("carts", "invoices", "jobs"):
                self.log.stream(name).append(data, key="ada", headers={"h": data}, time=EVENT_TIME)
            if data.startswith(b"a"):
                self._sell(data)
        self.log.table("totals").put(f"round-{n}", b"open")
        self.log.table("totals").delete(f"round-{n - 1}")

    def read(self):
        records = {name: list(self.log.stream(name).scan()) for name in STREAMS}
        del records["scans"]
        policies = {
            name: self.site.as_admin(f"retention show --stream {name}")
            for name in ("invoices", "carts", "orders", "visits")
        }
        return {
            "records": {name: [r.data for r in found] for name, found in records.items()},
            "record metadata": {
                name: [(r.key, r.headers, r.time) for r in found] for name, found in records.items()
            },
            "start": records["invoices"][0].data,
            "policy": {name: each["time_s"] for name, each in policies.items()},
            "owner": {name: each["set_by"] for name, each in policies.items()},
            "tables": dict(self.log.table("totals").items()),
        }

    def consume(self, last):
        return {"group cursors": self._bill(last), "queue jobs": self._work(last)}

    def delayed_jobs(self):
        data = {str(each.position): each.data for each in self.log.stream("jobs").scan()}
        jobs = [data[job["position"]] for job in self.site.as_admin("queue show mailer")["jobs"]]
        return sorted(each for each in jobs if each.startswith(b"delayed"))

    def _sell(self, last):
        totals = self.log.table("totals")

        def sell(tx, record):
            tx.put(totals, "sold", b"%d" % (int(tx.get(totals, "sold", b"0")) + 1))
            tx.append("sold", record.data)
            if record.data == last:
                member.stop()

        with self.log.group("seller", streams=["carts"], idle_timeout=DEADLINE_S) as member:
            member.process(sell)

    def _bill(self, last):
        found = []
        with self.log.group("billing", streams=["invoices"], idle_timeout=DEADLINE_S) as member:
            for record in member:
                found.append(record.data)
                if record.data == last:
                    member.stop()
        return found

    def _work(self, last):
        found = []
        with self.log.queue("mailer", streams=["jobs"], idle_timeout=1) as queue:

            def finish_due_jobs():
                for job in queue:
                    if job.data != last.replace(b"a", b"b"):
                        found.append(job.data)
                        job.ack()
                return last in found

            eventually(finish_due_jobs)
            queue.flush()
        return sorted(found, key=lambda data: data[::-1])


class KafkaApplication:
    """Transactions, a consumer group, and a tenant with a topic of its own."""

    def __init__(self, site, stack):
        self.site = site

    def create(self):
        admin, config = AdminClient(self._login()), {"retention.ms": str(2 * YEAR_S * 1000)}
        topics = [NewTopic("orders", 3, config=config), NewTopic("ads.clicks", 3)]
        for created in admin.create_topics(topics).values():
            created.result(DEADLINE_S)

    def write(self, n):
        producer = Producer(self._login() | {"transactional.id": "shop"})
        producer.init_transactions(DEADLINE_S)
        for names, end in ("x", producer.abort_transaction), ("a b", producer.commit_transaction):
            producer.begin_transaction()
            for data in named(names, n):
                producer.produce("orders", data, b"ada", partition=1, headers={"h": data})
            assert producer.flush(DEADLINE_S) == 0
            end(DEADLINE_S)
        # librdkafka's partitioner differs from the topic's key hash.
        tenant = Producer(self._login("ads"))
        for key in range(10):
            tenant.produce("ads.clicks", b"click-%d" % n, b"user-%d" % key)
        assert tenant.flush(DEADLINE_S) == 0

    def read(self):
        admin, orders = AdminClient(self._login()), ConfigResource("topic", "orders")
        configs = admin.describe_configs([orders])[orders].result(DEADLINE_S)
        found = self._read_topic("orders", "admin") + self._read_topic("ads.clicks", "ads")
        tenant, key = AdminClient(self._login("ads")), self.site.as_admin("key show ads")
        visible = sorted(tenant.list_topics(timeout=DEADLINE_S).topics)
        return {
            "records": [(m.topic(), m.value()) for m in found],
            "record metadata": [
                (m.partition(), m.key(), m.headers(), m.timestamp()) for m in found
            ],
            "shape": len(admin.list_topics(timeout=DEADLINE_S).topics["orders"].partitions),
            "policy": configs["retention.ms"].value,
            "rights and quotas": (visible, key["rules"], key["quotas"]),
        }

    def consume(self, last):
        found = []
        with self._consumer("audit", "admin") as consumer:
            consumer.subscribe(["orders"])
            while last not in found:
                found.append((message := consumer.poll(DEADLINE_S)).value())
            consumer.commit(message, asynchronous=False)
        return {"Kafka group offsets": found}

    def _read_topic(self, topic, user):
        found, ended = [], set()
        with self._consumer("ads.reader", user, {"enable.partition.eof": True}) as consumer:
            consumer.assign([TopicPartition(topic, n, OFFSET_BEGINNING) for n in range(3)])
            while len(ended) < 3:
                if (message := consumer.poll(DEADLINE_S)).error() is None:
                    found.append(message)
                else:
                    assert message.error().code() == KafkaError._PARTITION_EOF
                    ended.add(message.partition())
        return sorted(found, key=lambda each: each.partition())

    def _consumer(self, group, user, more=()):
        settings = {"group.id": group, "auto.offset.reset": "earliest", "enable.auto.commit": False}
        settings["fetch.wait.max.ms"] = 20
        return contextlib.closing(Consumer(self._login(user) | settings | dict(more)))

    def _login(self, user="admin"):
        return kafka_login(self.site.kafka, user, self.site.secret(user))


class PulsarApplication:
    """A partitioned topic with a schema, delays and a subscription, and chunked messages."""

    def __init__(self, site, stack):
        self.site, self.schema = site, pulsar.schema.StringSchema()
        token = pulsar.AuthenticationToken(site.secret("admin"))
        self.client = stack.enter_context(pulsar_client(site.pulsar, authentication=token))

    def create(self):
        self._admin("PUT", "persistent/public/default/parcels/partitions", 2)
        self._subscribe().close()

    def write(self, n):
        with contextlib.closing(
            self.client.create_producer(PARCELS, schema=self.schema)
        ) as parcels:
            parcels.send(f"delayed-{n}", deliver_at=(EVENT_TIME + 100 * YEAR_S) * 1000)
            for data in named("a b", n):
                labels = {"ordering_key": "o", "event_timestamp": EVENT_TIME * 1000}
                parcels.send(data.decode(), {"p": "1"}, "ada", **labels)
        with contextlib.closing(
            self.client.create_producer("scans", chunking_enabled=True)
        ) as scans:
            scans.send(scan(n))

    def read(self):
        parcels, scans = self._read_topic(PARCELS), self._read_topic("scans")
        schema = self._admin("GET", "schemas/public/default/parcels/schema")
        fields = "properties partition_key ordering_key event_timestamp publish_timestamp"
        return {
            "records": {
                "parcels": [each.data() for each in parcels],
                "scans": [each.data() == scan(n) for n, each in enumerate(scans)],
            },
            "record metadata": [[getattr(m, name)() for name in fields.split()] for m in parcels],
            "shape": self._admin("GET", "persistent/public/default/parcels/partitions"),
            "schemas": (schema["type"], schema["version"]),
            # A tenant would see a subscription that has lost its owner.
            "Pulsar subscriptions": [
                self._admin("GET", "persistent/public/default/parcels/subscriptions", user=user)
                for user in ("admin", "ads")
            ],
        }

    def consume(self, last):
        found = []
        with contextlib.closing(self._subscribe()) as consumer:
            while last not in found:
                found.append((message := consumer.receive(WAIT_MS)).data())
                consumer.acknowledge(message)
        return {"Pulsar subscriptions": found}

    def _subscribe(self):
        return self.client.subscribe(PARCELS, "courier", pulsar.ConsumerType.Shared, self.schema)

    def _read_topic(self, topic):
        found = []
        with contextlib.closing(
            self.client.create_reader(topic, pulsar.MessageId.earliest)
        ) as reader:
            while reader.has_message_available():
                found.append(reader.read_next(WAIT_MS))
        return found

    def _admin(self, method, path, body=None, user="admin"):
        token, data = self.site.secret(user), body and json.dumps(body).encode()
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        url = f"{self.site.pulsar_admin}/admin/v2/{path}"
        request = urllib.request.Request(url, data, headers, method=method)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(request, timeout=DEADLINE_S) as reply:
            return json.loads(reply.read() or "null")


class KinesisApplication:
    """A stream with a retention period, tags and a registered consumer, split in each round."""

    def __init__(self, site, stack):
        self.client = stack.enter_context(
            kinesis_client(site.kinesis, "admin", site.secret("admin"))
        )
        self.site = site

    def create(self):
        self.client.create_stream(**VISITS, ShardCount=1)
        self.client.increase_stream_retention_period(**VISITS, RetentionPeriodHours=8000)
        self.client.add_tags_to_stream(**VISITS, Tags={"team": "shop"})
        arn = self._describe()["StreamARN"]
        self.client.register_stream_consumer(StreamARN=arn, ConsumerName="audit")

    def write(self, n):
        first, second = named("a b", n)
        shard = self.client.put_record(**VISITS, PartitionKey="ada", Data=first)["ShardId"]
        self.client.split_shard(
            **VISITS, ShardToSplit=shard, NewStartingHashKey=str(1000 * (n + 1))
        )
        self.client.put_record(**VISITS, PartitionKey="ada", Data=second)

    def read(self):
        stream = self._describe()
        with kinesis_client(self.site.kinesis, "ads", self.site.secret("ads")) as tenant:
            listings = [
                client.list_stream_consumers(StreamARN=stream["StreamARN"])["Consumers"]
                for client in (self.client, tenant)
            ]
        return {
            "records": read_shards(self.client, "visits"),
            # A closed shard is listed only as long as it may have records.
            "record metadata": [
                (each["ShardId"], each.get("ParentShardId")) for each in stream["Shards"]
            ],
            "shape": [
                (each["ShardId"], each["HashKeyRange"])
                for each in stream["Shards"]
                if "EndingSequenceNumber" not in each["SequenceNumberRange"]
            ],
            "policy": stream["RetentionPeriodHours"],
            "protocol settings": self.client.list_tags_for_stream(**VISITS)["Tags"],
            "Kinesis consumers": [[each["ConsumerName"] for each in found] for found in listings],
        }

    def _describe(self):
        return self.client.describe_stream(**VISITS)["StreamDescription"]


class Applications(contextlib.ExitStack):
    """The applications of all interfaces, connected to one cluster."""

    def __init__(self, site):
        super().__init__()
        self.native = NativeApplication(site, self)
        self.by_interface = {
            "native": self.native,
            "kafka": KafkaApplication(site, self),
            "pulsar": PulsarApplication(site, self),
            "kinesis": KinesisApplication(site, self),
        }

    def create(self):
        for each in self.by_interface.values():
            each.create()

    def write(self, n):
        for each in self.by_interface.values():
            each.write(n)
        # Native readers get the records of a Kafka transaction shortly after its commit.
        orders = self.native.log.stream("orders")
        eventually(lambda: b"b-%d" % n in [each.data for each in orders.scan()])

    def read(self):
        """Return what the clients see, by interface and kind of state."""
        return {
            (interface, kind): value
            for interface, application in self.by_interface.items()
            for kind, value in application.read().items()
        }

    def consume(self, n):
        """Return what each kind of consumer receives, up to the "a" record of round n."""
        return {
            kind: found
            for interface in ("native", "kafka", "pulsar")
            for kind, found in self.by_interface[interface].consume(b"a-%d" % n).items()
        }
