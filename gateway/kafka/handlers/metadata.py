"""The desk for what there is: gateways, coordinators and topics. Any gateway answers."""

from __future__ import annotations

import asyncio
import base64
import contextlib
from collections import Counter
from collections.abc import Sequence

from corfu.errors import UnavailableError
from corfu.gateway.core.broker import Books
from corfu.gateway.core.topics import delete_topic, find_topics, make_topic, widen_topic
from corfu.gateway.kafka.messages import (
    NO_ID,
    NOT_ASKED,
    Caller,
    CreatePartitionsRequest,
    CreatePartitionsResponse,
    CreateTopicsRequest,
    CreateTopicsResponse,
    DeleteTopicsRequest,
    DeleteTopicsResponse,
    DescribeAclsRequest,
    DescribeAclsResponse,
    DescribeClusterRequest,
    DescribeClusterResponse,
    DescribeLogDirsRequest,
    DescribeLogDirsResponse,
    ElectLeadersRequest,
    ElectLeadersResponse,
    FindCoordinatorRequest,
    FindCoordinatorResponse,
    ListPartitionReassignmentsRequest,
    ListPartitionReassignmentsResponse,
    MetadataRequest,
    MetadataResponse,
)
from corfu.gateway.state.errors import Code, RefusedError
from corfu.gateway.state.model import Node, slot_of_name
from corfu.gateway.state.partitions import SIZED, Partition
from corfu.gateway.state.topics import Topic
from corfu.keys import Role
from corfu.labels import SLOTS
from corfu.messages import KeyHash

from .configs import (
    REPLICAS_MAX,
    TopicDefaults,
    check_name,
    described,
    existing,
    new_configs,
    refusing,
    retention_of,
)

NEW_PARTITIONS_MAX = 10_000
"""In one request, as in Kafka."""

_CHANGES_MAX = 16
"""Topics being made or deleted at a time. The sequencer must stay free to hear that we live."""

_GROUP_KEY, _TRANSACTION_KEY = 0, 1
_BROKER_ENDPOINT, _CONTROLLER_ENDPOINT = 1, 2
_READ, _WRITE, _CREATE, _DELETE, _ALTER, _DESCRIBE = (1 << bit for bit in range(3, 9))
_ACTION, _DESCRIBE_CONFIGS, _ALTER_CONFIGS, _IDEMPOTENT_WRITE = (1 << bit for bit in range(9, 13))
_ON_TOPICS = {
    Role.READER: _READ | _DESCRIBE | _DESCRIBE_CONFIGS,
    Role.WRITER: _WRITE | _CREATE,
    Role.ADMIN: _DELETE | _ALTER | _ALTER_CONFIGS,
}
"""The operations, as Kafka numbers them, that each role adds to those of the lower ones."""
_ON_CLUSTER = {
    Role.READER: _DESCRIBE | _DESCRIBE_CONFIGS,
    Role.WRITER: _CREATE | _IDEMPOTENT_WRITE,
    Role.ADMIN: _ALTER | _ALTER_CONFIGS | _ACTION,
}


class MetadataDesk:
    """Says who leads what, and makes and deletes topics."""

    def __init__(self, books: Books, defaults: TopicDefaults) -> None:
        self._books = books
        self._defaults = defaults
        self._turn = asyncio.Semaphore(_CHANGES_MAX)

    async def metadata(self, request: MetadataRequest, caller: Caller) -> MetadataResponse:
        """Describe gateways and topics; make the topics that are used for the first time."""
        if request.topics is None or (not request.topics and caller.version == 0):
            # While the log does not answer, clients are better off with what was known last.
            with contextlib.suppress(UnavailableError):
                await find_topics(self._books)
            topics = [self._describe(topic) for topic in self._books.ledger.topics.values()]
        else:
            writes = (caller.session.role or Role.READER) >= Role.WRITER
            make = writes and request.allow_auto_topic_creation and self._defaults.auto_create
            topics = await self._describe_asked(request.topics, make=make)
        allowed = _allowed(_ON_TOPICS, caller, request.include_topic_authorized_operations)
        for topic in topics:
            topic.topic_authorized_operations = allowed
        nodes = self._brokers()
        return MetadataResponse(
            brokers=[MetadataResponse.Broker(node.id, node.host, node.port) for node in nodes],
            cluster_id=self._cluster_id(),
            controller_id=self._controller(),
            topics=topics,
            cluster_authorized_operations=_allowed(
                _ON_CLUSTER, caller, request.include_cluster_authorized_operations
            ),
        )

    async def _describe_asked(
        self, asked: Sequence[MetadataRequest.Topic], *, make: bool
    ) -> list[MetadataResponse.Topic]:
        keys = dict.fromkeys(map(_name_or_id, asked))
        why: dict[str | bytes, Code] = {}
        if not all(map(self._find, keys)):
            try:
                await find_topics(self._books)
            except UnavailableError:
                why = dict.fromkeys(keys, Code.LEADER_NOT_AVAILABLE)
            else:
                new = [key for key in keys if make and isinstance(key, str) and not self._find(key)]
                # The others are made when the client asks again.
                del new[NEW_PARTITIONS_MAX // self._defaults.partitions :]
                why = dict(zip(new, await asyncio.gather(*map(self._first_use, new)), strict=True))
        return [
            self._describe(topic) if (topic := self._find(key)) else _missing(key, why.get(key))
            for key in keys
        ]

    async def _first_use(self, name: str) -> Code:
        """Make a topic; return what to say if it is not there afterwards."""
        try:
            check_name(name)
            await self._make(name, self._defaults.partitions, {}, self._defaults.hash)
        except UnavailableError:
            return Code.LEADER_NOT_AVAILABLE
        except RefusedError as error:
            if error.code is not Code.TOPIC_ALREADY_EXISTS:
                return error.code
        return Code.UNKNOWN_TOPIC_OR_PARTITION

    async def _make(
        self, name: str, partitions: int, configs: dict[str, str], hash_: KeyHash
    ) -> Topic:
        async with self._turn:
            return await make_topic(self._books, name, partitions, configs, hash_)

    def _find(self, key: str | bytes) -> Topic | None:
        ledger = self._books.ledger
        return ledger.topic(key) if isinstance(key, str) else ledger.topic_by_id(key)

    def _describe(self, topic: Topic) -> MetadataResponse.Topic:
        ledger = self._books.ledger
        ids = [node.id for node in self._brokers()]
        partitions = []
        for index in range(len(topic.partitions)):
            told = MetadataResponse.Partition(partition_index=index)
            if (leader := ledger.leader(topic.slot(index))) is None or leader.id not in ids:
                told.error_code = Code.LEADER_NOT_AVAILABLE
            else:
                # The copies are on the units. What clients can use is who could take over.
                first = ids.index(leader.id)
                told.leader_id = leader.id
                told.replica_nodes = told.isr_nodes = (ids[first:] + ids[:first])[:REPLICAS_MAX]
            partitions.append(told)
        return MetadataResponse.Topic(name=topic.name, topic_id=topic.id, partitions=partitions)

    def _brokers(self) -> list[Node]:
        """Return the gateways that clients are to use; they stop asking one that is left out."""
        books = self._books
        nodes = books.ledger.living()
        return [node for node in nodes if node.id != books.node] if books.may_be_replaced else nodes

    def _cluster_id(self) -> str:
        """Return the log's id in the form of Kafka's: 16 bytes in base64."""
        raw = b"corfulog" + bytes.fromhex(self._books.log.cluster)
        return base64.urlsafe_b64encode(raw).decode().rstrip("=")

    def _controller(self) -> int:
        """Return where admin requests are to go. Any gateway does, and this one is surely alive."""
        ids = [node.id for node in self._brokers()]
        return self._books.node if self._books.node in ids else min(ids, default=-1)

    async def describe_cluster(
        self, request: DescribeClusterRequest, caller: Caller
    ) -> DescribeClusterResponse:
        """List the gateways."""
        if request.endpoint_type == _CONTROLLER_ENDPOINT:
            raise RefusedError(Code.MISMATCHED_ENDPOINT_TYPE, "a gateway is no KRaft controller")
        if request.endpoint_type != _BROKER_ENDPOINT:
            raise RefusedError(Code.UNSUPPORTED_ENDPOINT_TYPE, "unknown type of endpoint")
        return DescribeClusterResponse(
            cluster_id=self._cluster_id(),
            controller_id=self._controller(),
            brokers=[
                DescribeClusterResponse.Broker(node.id, node.host, node.port)
                for node in self._brokers()
            ],
            cluster_authorized_operations=_allowed(
                _ON_CLUSTER, caller, request.include_cluster_authorized_operations
            ),
        )

    async def find_coordinator(
        self, request: FindCoordinatorRequest, caller: Caller
    ) -> FindCoordinatorResponse:
        """Name the leader of each group's or transactional id's slot."""
        if request.key_type not in (_GROUP_KEY, _TRANSACTION_KEY):
            raise RefusedError(Code.INVALID_REQUEST, "only groups and transactions are coordinated")
        if self._books.is_cut_off:
            raise RefusedError(Code.COORDINATOR_NOT_AVAILABLE, "the log does not answer")
        told = FindCoordinatorResponse.Coordinator
        return FindCoordinatorResponse(
            [
                told(key, node.id, node.host, node.port)
                if (node := self._books.ledger.leader(slot_of_name(key)))
                else told(key, error_code=Code.COORDINATOR_NOT_AVAILABLE)
                for key in request.coordinator_keys
            ]
        )

    async def create_topics(
        self, request: CreateTopicsRequest, caller: Caller
    ) -> CreateTopicsResponse:
        """Make topics, or only say whether they could be made."""
        sizes = (min(max(self._partitions(each), 1), SLOTS) for each in request.topics)
        if sum(sizes) > NEW_PARTITIONS_MAX:
            text = f"one request can make at most {NEW_PARTITIONS_MAX} partitions"
            raise RefusedError(Code.POLICY_VIOLATION, text)
        with refusing():
            await find_topics(self._books)
            retention = await retention_of(self._books)
        named = Counter(each.name for each in request.topics)

        async def create(asked: CreateTopicsRequest.Topic) -> CreateTopicsResponse.Topic:
            told = CreateTopicsResponse.Topic(asked.name)
            with refusing(told):
                _check_once(named[asked.name])
                self._check_new(asked)
                partitions = self._partitions(asked)
                given = {each.name: each.value for each in asked.configs}
                configs, hash_ = new_configs(given, self._defaults)
                if not request.validate_only:
                    topic = await self._make(asked.name, partitions, configs, hash_)
                    told.topic_id = topic.id
                told.num_partitions = partitions
                told.replication_factor = min(REPLICAS_MAX, len(self._books.ledger.living()))
                told.configs = [
                    CreateTopicsResponse.Config(c.name, c.value, c.read_only, c.config_source)
                    for c in described(configs, hash_, retention)
                ]
            return told

        distinct = {each.name: each for each in request.topics}
        return CreateTopicsResponse(await asyncio.gather(*map(create, distinct.values())))

    def _partitions(self, asked: CreateTopicsRequest.Topic) -> int:
        if asked.num_partitions != -1:
            return asked.num_partitions
        return len(asked.assignments) or self._defaults.partitions

    def _check_new(self, asked: CreateTopicsRequest.Topic) -> None:
        check_name(asked.name)
        if self._find(asked.name):
            raise RefusedError(Code.TOPIC_ALREADY_EXISTS, f"Topic '{asked.name}' already exists.")
        if asked.assignments and (asked.num_partitions, asked.replication_factor) != (-1, -1):
            text = "with an assignment, partitions and replication factor must be -1"
            raise RefusedError(Code.INVALID_REQUEST, text)
        numbers = sorted(each.partition_index for each in asked.assignments)
        if numbers != list(range(len(numbers))):
            text = "an assignment must name each partition from 0 on, once"
            raise RefusedError(Code.INVALID_REPLICA_ASSIGNMENT, text)
        if asked.replication_factor < 1 and asked.replication_factor != -1:
            text = "the replication factor must be at least 1, or -1"
            raise RefusedError(Code.INVALID_REPLICATION_FACTOR, text)
        if not 1 <= self._partitions(asked) <= SLOTS:
            raise RefusedError(Code.INVALID_PARTITIONS, f"a topic has 1 to {SLOTS} partitions")

    async def delete_topics(
        self, request: DeleteTopicsRequest, caller: Caller
    ) -> DeleteTopicsResponse:
        """Delete topics, by name or by id."""
        with refusing():
            await find_topics(self._books)
        named = Counter((each.name, each.topic_id) for each in request.topics)
        told = [DeleteTopicsResponse.Topic(name, id_) for name, id_ in named]

        async def delete(topic: Topic, result: DeleteTopicsResponse.Topic) -> None:
            result.name, result.topic_id = topic.name, topic.id
            with refusing(result):
                async with self._turn:
                    await delete_topic(self._books, topic)

        deletions = []
        for each in told:
            with refusing(each):
                _check_once(named[each.name, each.topic_id])
                if (each.name is None) == (each.topic_id == NO_ID):
                    raise RefusedError(Code.INVALID_REQUEST, "give either a name or an id")
                if (topic := self._find(key := _name_or_id(each))) is None:
                    raise RefusedError(_unknown(key), "there is no such topic")
                deletions.append(delete(topic, each))
        await asyncio.gather(*deletions)
        return DeleteTopicsResponse(told)

    async def create_partitions(
        self, request: CreatePartitionsRequest, caller: Caller
    ) -> CreatePartitionsResponse:
        """Give topics more partitions. As in Kafka, keys then fall into other ones than before."""
        with refusing():
            await find_topics(self._books)
        named = Counter(each.name for each in request.topics)
        results = []
        for asked in {each.name: each for each in request.topics}.values():
            results.append(CreatePartitionsResponse.Result(asked.name))
            with refusing(results[-1]):
                _check_once(named[asked.name])
                topic = existing(self._books, asked.name)
                had = len(topic.partitions)
                if not had < asked.count <= SLOTS:
                    text = f"the topic has {had} partitions, and can only get more, up to {SLOTS}"
                    raise RefusedError(Code.INVALID_PARTITIONS, text)
                if asked.assignments and len(asked.assignments) != asked.count - had:
                    text = "an assignment must name each new partition"
                    raise RefusedError(Code.INVALID_REPLICA_ASSIGNMENT, text)
                if not request.validate_only:
                    await widen_topic(self._books, topic, asked.count)
        return CreatePartitionsResponse(results)

    async def elect_leaders(
        self, request: ElectLeadersRequest, caller: Caller
    ) -> ElectLeadersResponse:
        """Say that no election is needed: gateways share the partitions out by themselves."""
        with refusing():
            await find_topics(self._books)
        results = []
        for asked in request.topic_partitions or ():
            topic = self._find(asked.topic)
            partitions = [
                ElectLeadersResponse.Partition(index, Code.ELECTION_NOT_NEEDED)
                if topic and 0 <= index < len(topic.partitions)
                else ElectLeadersResponse.Partition(
                    index, Code.UNKNOWN_TOPIC_OR_PARTITION, "there is no such partition"
                )
                for index in asked.partitions
            ]
            results.append(ElectLeadersResponse.Topic(asked.topic, partitions))
        return ElectLeadersResponse(replica_election_results=results)

    async def describe_log_dirs(
        self, request: DescribeLogDirsRequest, caller: Caller
    ) -> DescribeLogDirsResponse:
        """Tell the sizes of the partitions that this gateway leads, of one copy each."""
        books, told = self._books, DescribeLogDirsResponse
        with refusing():
            await books.catch_up()
        asked = {(each.topic, index) for each in request.topics or () for index in each.partitions}
        topics = []
        for topic in books.ledger.topics.values():
            partitions = [
                told.Partition(index, _size(partition, books.trim_mark))
                for index, partition in enumerate(topic.partitions)
                if (request.topics is None or (topic.name, index) in asked)
                and books.leads((topic.generation, index))
            ]
            if partitions:
                topics.append(told.Topic(topic.name, partitions))
        return told(results=[told.Result(log_dir="corfu", topics=topics)])

    async def list_reassignments(
        self, request: ListPartitionReassignmentsRequest, caller: Caller
    ) -> ListPartitionReassignmentsResponse:
        """List none: no records move when a partition gets another leader."""
        return ListPartitionReassignmentsResponse()

    async def describe_acls(
        self, request: DescribeAclsRequest, caller: Caller
    ) -> DescribeAclsResponse:
        """Answer as a Kafka without an authorizer does, which MirrorMaker understands."""
        raise RefusedError(Code.SECURITY_DISABLED, "there are no ACLs: keys have roles (corfu key)")


def _name_or_id(topic: MetadataRequest.Topic | DeleteTopicsResponse.Topic) -> str | bytes:
    return topic.topic_id if topic.name is None or topic.topic_id != NO_ID else topic.name


def _unknown(key: str | bytes) -> Code:
    return Code.UNKNOWN_TOPIC_OR_PARTITION if isinstance(key, str) else Code.UNKNOWN_TOPIC_ID


def _missing(key: str | bytes, why: Code | None) -> MetadataResponse.Topic:
    if isinstance(key, bytes):
        return MetadataResponse.Topic(why or _unknown(key), topic_id=key)
    try:
        check_name(key)
    except RefusedError as error:
        why = error.code
    return MetadataResponse.Topic(why or _unknown(key), name=key)


def _size(partition: Partition, trim_mark: int) -> int:
    """Return its bytes in the log; a page of the index counts whole until all of it is trimmed."""
    pieces = partition.pieces()
    return sum(each.size for each in pieces if isinstance(each, SIZED) and each.at >= trim_mark)


def _check_once(times: int) -> None:
    if times > 1:
        raise RefusedError(Code.INVALID_REQUEST, "the request names this topic twice")


def _allowed(operations: dict[Role, int], caller: Caller, asked: bool) -> int:
    role = caller.session.role
    if not asked or role is None:
        return NOT_ASKED
    return sum(added for least, added in operations.items() if least <= role)
