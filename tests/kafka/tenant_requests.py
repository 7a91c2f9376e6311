"""A sample of every Kafka request, with the rights that Kafka requires for it.

The samples are sent to simulated gateways and to Apache Kafka. A client is any object whose
`ask(request, version)` returns the response.
"""

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from msgspec import Struct

from corfu.cluster.rights import Operation as Op
from corfu.cluster.rights import ResourceType, Rule
from corfu.formats.batches import make_batch
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.authorization import DENIED
from corfu.gateway.kafka.state.errors import Code

TOPIC, GROUP, CLUSTER, TXN = ResourceType
DENIALS = frozenset(DENIED.values())
GRANTED = [each for each in Op if each not in (Op.CLUSTER_ACTION, Op.IDEMPOTENT_WRITE)]
PROBE_RULES = [Rule(kind, f"{op}.", True, op) for op in GRANTED for kind in (TOPIC, GROUP, TXN)]
"""Rules that allow each operation on the names that begin with it, such as `read.x`."""


class Names(NamedTuple):
    topic: str
    group: str
    transaction: str
    topic_id: bytes = b"\x01" * 16
    producer: int = 12345


class Sample(NamedTuple):
    build: Callable[[Names], m.Request]
    needs: dict[ResourceType, Op]
    since: int = 0
    until: int = 99
    variant: str = ""

    @property
    def kind(self):
        return type(self.build(Names("t", "g", "x")))

    @property
    def title(self):
        return f"{self.kind.__name__} {self.variant}".strip()

    @property
    def versions(self):
        oldest, newest = self.kind.versions
        return range(max(oldest, self.since), min(newest, self.until) + 1)


def produce(topic, value=b"x", transaction=None, acks=-1, **fields):
    records = memoryview(make_batch([(None, value, (), 1)], **fields))
    data = [m.ProduceRequest.Topic(topic, [m.ProduceRequest.Partition(0, records)])]
    return m.ProduceRequest(transaction, acks, 5000, data)


def produce_in_transaction(n, sequence=0):
    fields = {"producer": n.producer, "epoch": 0, "sequence": sequence, "is_transactional": True}
    return produce(n.topic, b"x", n.transaction, **fields)


def fetch(*topics, offset=0, **fields):
    partitions = [m.FetchRequest.Partition(0, -1, offset, -1, 1 << 20)]
    return m.FetchRequest(topics=[m.FetchRequest.Topic.of(t, partitions) for t in topics], **fields)


def create(name, partitions=1, **fields):
    return m.CreateTopicsRequest([m.CreateTopicsRequest.Topic(name, partitions, -1)], **fields)


def metadata(name=None, topic_id=m.NO_ID, creates=False):
    return m.MetadataRequest([m.MetadataRequest.Topic(topic_id, name)], creates, True)


def _topics(kind, n, *partition):
    return [kind.Topic(n.topic, [kind.Partition(0, *partition)])]


def commit(n):
    return m.OffsetCommitRequest(n.group, topics=_topics(m.OffsetCommitRequest, n, 1))


def offset_fetch(n, is_named=True):
    topics = [m.OffsetFetchRequest.Topic(n.topic, [0])] if is_named else None
    return m.OffsetFetchRequest(group_id=n.group, topics=topics)


def add_partitions(n):
    topics = [m.AddPartitionsToTxnRequest.Topic(n.topic, [0])]
    return m.AddPartitionsToTxnRequest(n.transaction, n.producer, 0, topics)


def heartbeat(group, member="m", epoch=0, names=None, regex=None):
    fields = {"subscribed_topic_names": names, "subscribed_topic_regex": regex}
    return m.ConsumerGroupHeartbeatRequest(
        group, member, epoch, rebalance_timeout_ms=9000, topic_partitions=[], **fields
    )


def _config_samples():
    for number, kind, name, key in (
        (2, TOPIC, lambda n: n.topic, "max.message.bytes"),
        (32, GROUP, lambda n: n.group, "consumer.session.timeout.ms"),
        (4, CLUSTER, lambda n: "", "log.cleaner.backoff.ms"),
    ):
        describe, alter = m.DescribeConfigsRequest, m.AlterConfigsRequest
        change = m.IncrementalAlterConfigsRequest
        for request, op, configs in (
            (describe, Op.DESCRIBE_CONFIGS, None),
            (alter, Op.ALTER_CONFIGS, [alter.Config(key, "50000")]),
            (change, Op.ALTER_CONFIGS, [change.Config(key, 0, "50000")]),
        ):

            def build(n, request=request, number=number, name=name, configs=configs):
                return request([request.Resource(number, name(n), configs)])

            yield Sample(build, {kind: op}, variant=str(kind))


def acl(label, rule):
    pattern = rule.resource_type, rule.name, 3 + rule.prefixed
    return m.CreateAclsRequest.Creation(*pattern, f"User:{label}", "*", rule.operation, 3)


def set_quota(label, key, value, entity_type="user"):
    op = m.AlterClientQuotasRequest.Op(key, value or 0, value is None)
    entry = m.AlterClientQuotasRequest.Entry([m.QuotaEntity(entity_type, label)], [op])
    return m.AlterClientQuotasRequest([entry])


_PROTOCOLS = [m.JoinGroupRequest.Protocol("range", b"")]
_READ_GROUP, _DESCRIBE_TOPIC = {GROUP: Op.READ}, {TOPIC: Op.DESCRIBE}

SAMPLES = [
    Sample(lambda n: m.ApiVersionsRequest(), {}, until=2),
    Sample(lambda n: m.DescribeClusterRequest(True), {}),
    Sample(lambda n: produce(n.topic), {TOPIC: Op.WRITE}),
    Sample(produce_in_transaction, {TOPIC: Op.WRITE, TXN: Op.WRITE}, variant="transactional"),
    Sample(lambda n: fetch(n.topic), {TOPIC: Op.READ}, until=12),
    Sample(lambda n: fetch(n.topic_id), {TOPIC: Op.READ}, since=13, variant="by id"),
    Sample(
        lambda n: m.ListOffsetsRequest(topics=_topics(m.ListOffsetsRequest, n, -1, -1)),
        _DESCRIBE_TOPIC,
    ),
    Sample(
        lambda n: m.OffsetForLeaderEpochRequest(_topics(m.OffsetForLeaderEpochRequest, n)),
        _DESCRIBE_TOPIC,
    ),
    Sample(
        lambda n: m.DescribeProducersRequest([m.DescribeProducersRequest.Topic(n.topic, [0])]),
        {TOPIC: Op.READ},
    ),
    Sample(
        lambda n: m.DeleteRecordsRequest(_topics(m.DeleteRecordsRequest, n, 1), 5000),
        {TOPIC: Op.DELETE},
    ),
    Sample(lambda n: metadata(n.topic), _DESCRIBE_TOPIC, since=4),
    Sample(lambda n: metadata(n.topic, creates=True), _DESCRIBE_TOPIC, variant="creating"),
    Sample(lambda n: metadata(topic_id=n.topic_id), _DESCRIBE_TOPIC, since=12, variant="by id"),
    Sample(lambda n: m.MetadataRequest(), {}, variant="all"),
    Sample(lambda n: m.FindCoordinatorRequest(key=n.group), {GROUP: Op.DESCRIBE}),
    Sample(
        lambda n: m.FindCoordinatorRequest(1, key=n.transaction),
        {TXN: Op.DESCRIBE},
        1,
        variant="txn",
    ),
    Sample(
        lambda n: m.JoinGroupRequest(n.group, 6000, 6000, "m", None, "c", _PROTOCOLS), _READ_GROUP
    ),
    Sample(lambda n: m.SyncGroupRequest(n.group, 1, "m", None, "c", "range"), _READ_GROUP),
    Sample(lambda n: m.HeartbeatRequest(n.group, 1, "m"), _READ_GROUP),
    Sample(lambda n: m.LeaveGroupRequest(n.group, member_id="m"), _READ_GROUP),
    Sample(commit, {GROUP: Op.READ, TOPIC: Op.READ}),
    Sample(offset_fetch, {GROUP: Op.DESCRIBE, TOPIC: Op.DESCRIBE}),
    Sample(lambda n: offset_fetch(n, is_named=False), {GROUP: Op.DESCRIBE}, 2, variant="all"),
    Sample(lambda n: heartbeat(n.group, "m", 7, [n.topic]), _READ_GROUP | _DESCRIBE_TOPIC),
    Sample(lambda n: m.ListGroupsRequest(), {}),
    Sample(lambda n: m.DescribeGroupsRequest([n.group], True), {GROUP: Op.DESCRIBE}),
    Sample(lambda n: m.ConsumerGroupDescribeRequest([n.group], True), {GROUP: Op.DESCRIBE}),
    Sample(
        lambda n: m.OffsetDeleteRequest(n.group, _topics(m.OffsetDeleteRequest, n)),
        {GROUP: Op.DELETE, TOPIC: Op.READ},
    ),
    Sample(add_partitions, {TXN: Op.WRITE, TOPIC: Op.WRITE}),
    Sample(
        lambda n: m.AddOffsetsToTxnRequest(n.transaction, n.producer, 0, n.group),
        {TXN: Op.WRITE, GROUP: Op.READ},
    ),
    Sample(
        lambda n: m.TxnOffsetCommitRequest(
            n.transaction, n.group, n.producer, topics=_topics(m.TxnOffsetCommitRequest, n, 1)
        ),
        {TXN: Op.WRITE, GROUP: Op.READ, TOPIC: Op.READ},
    ),
    Sample(lambda n: m.DescribeTransactionsRequest([n.transaction]), {TXN: Op.DESCRIBE}),
    Sample(lambda n: m.ListTransactionsRequest(), {}),
    Sample(lambda n: m.EndTxnRequest(n.transaction, n.producer, 0, False), {TXN: Op.WRITE}),
    Sample(lambda n: m.InitProducerIdRequest(n.transaction, 60_000), {TXN: Op.WRITE}),
    Sample(lambda n: m.InitProducerIdRequest(), {}, variant="idempotent"),
    Sample(lambda n: create(n.topic), {TOPIC: Op.CREATE}),
    Sample(
        lambda n: m.CreatePartitionsRequest([m.CreatePartitionsRequest.Topic(n.topic, 2)], 5000),
        {TOPIC: Op.ALTER},
    ),
    *_config_samples(),
    Sample(lambda n: m.ListConfigResourcesRequest(), {CLUSTER: Op.DESCRIBE_CONFIGS}),
    Sample(
        lambda n: m.ElectLeadersRequest(0, [m.ElectLeadersRequest.Topic(n.topic, [0])]),
        {CLUSTER: Op.ALTER},
    ),
    Sample(lambda n: m.ListPartitionReassignmentsRequest(), {CLUSTER: Op.DESCRIBE}),
    Sample(lambda n: m.DescribeLogDirsRequest(), {CLUSTER: Op.DESCRIBE}, since=3),
    Sample(lambda n: m.DescribeLogDirsRequest(), {}, until=2, variant="without an error code"),
    Sample(lambda n: m.DescribeAclsRequest(), {CLUSTER: Op.DESCRIBE}),
    Sample(
        lambda n: m.CreateAclsRequest([acl("probe", Rule(TOPIC, "*", False, Op.ALL))]),
        {CLUSTER: Op.ALTER},
    ),
    Sample(lambda n: m.DeleteAclsRequest([m.AclFilter()]), {CLUSTER: Op.ALTER}),
    Sample(lambda n: m.DescribeClientQuotasRequest(), {CLUSTER: Op.DESCRIBE_CONFIGS}),
    Sample(lambda n: set_quota("probe", "producer_byte_rate", 1e9), {CLUSTER: Op.ALTER_CONFIGS}),
    Sample(lambda n: m.DescribeUserScramCredentialsRequest([]), {CLUSTER: Op.DESCRIBE}),
    # The samples that delete resources come last.
    Sample(lambda n: m.DeleteGroupsRequest([n.group]), {GROUP: Op.DELETE}),
    Sample(
        lambda n: m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic(None, n.topic_id)], 5000),
        {TOPIC: Op.DELETE},
        since=6,
        variant="by id",
    ),
    Sample(
        lambda n: m.DeleteTopicsRequest(timeout_ms=5000, topic_names=[n.topic]), {TOPIC: Op.DELETE}
    ),
]


def codes(part):
    """Return all error codes in a response."""
    if isinstance(part, Code):
        return {part} - {Code.NONE}
    if isinstance(part, Struct):
        part = [getattr(part, name) for name in part.__struct_fields__]
    return set().union(*map(codes, part)) if isinstance(part, list | tuple) else set()


async def succeed(client, request, version=None):
    """Send a request until a server that may still be starting returns no error."""
    for _ in range(300):
        if not codes(response := await client.ask(request, version)):
            return response
        await asyncio.sleep(0.1)
    raise AssertionError(response)


async def populate(admin, prefix):
    """Create a topic with records, a group with an offset, and an open transaction."""
    names = Names(f"{prefix}.topic", f"{prefix}.group", f"{prefix}.txn")
    (topic,) = (await succeed(admin, create(names.topic))).topics
    await succeed(admin, produce(names.topic, b"secret"))
    await succeed(admin, m.FindCoordinatorRequest(key=names.group))
    await succeed(admin, commit(names))
    await succeed(admin, m.FindCoordinatorRequest(1, key=names.transaction))
    started = await succeed(admin, m.InitProducerIdRequest(names.transaction, 600_000))
    names = names._replace(topic_id=topic.topic_id, producer=started.producer_id)
    await succeed(admin, add_partitions(names))
    return names


async def probe(admin, tenant):
    """Send every sample, in every version, with each right to each of its resources.

    The tenant must have `PROBE_RULES`. Yields the sample, the version, the varied resource type,
    the operation that the tenant has on it (None for no right), and the response's error codes.
    """
    names = {op: await populate(admin, op or "other") for op in (*GRANTED, None)}
    own = await populate(admin, "all.unvaried")
    for sample in SAMPLES:
        for version in sample.versions:
            for kind in sample.needs or [CLUSTER]:
                for op in [None] if kind is CLUSTER else names:
                    varied = {
                        TOPIC: ("topic", "topic_id"),
                        GROUP: ("group",),
                        TXN: ("transaction", "producer"),
                        CLUSTER: (),
                    }[kind]
                    used = own._replace(**{each: getattr(names[op], each) for each in varied})
                    yield (
                        sample,
                        version,
                        kind,
                        op,
                        codes(await tenant.ask(sample.build(used), version)),
                    )
