"""Kafka's requests and responses as the handlers see them: one class for all versions of each.

Fields have the names and meanings of Kafka's protocol guide. `wire` matches them by name against
the schema of each version. A field that a version lacks keeps its default. A schema field that the
class lacks is skipped when reading, and written with the schema's default.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import ClassVar, Self, TypeVar

from msgspec import Struct

from corfu.gateway.core.access import Principal
from corfu.gateway.core.external_logins import ExternalLogin
from corfu.gateway.core.identities import PeerCertificate
from corfu.gateway.kafka.broker.scheduler import WorkBudget
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.state.listeners import Listener
from corfu.keys import Role

T = TypeVar("T")

Buffer = bytes | bytearray | memoryview

TopicReference = str | bytes
"""A topic in a Fetch: its name, or its id from version `FETCH_BY_ID_SINCE` on."""
FETCH_BY_ID_SINCE = 13

NO_ID = bytes(16)
"""The null topic id."""
OPERATIONS_OMITTED = -(2**31)
"""The value of an `authorized_operations` field that the client did not request."""
FEATURES = {"group.version": 1, "metadata.version": 25, "transaction.version": 2}
"""Feature levels reported by ApiVersions.

Clients choose their transaction version from them. Tools derive the Kafka version from
`metadata.version`, where 25 means 4.0-IV3: the first release that has the other two levels.
"""


class ClientSession(Struct, eq=False, weakref=True):
    """The state that lasts as long as a client's connection."""

    role: Role | None
    """The client's role. None until it has logged in, if a login is required."""
    close: Callable[[], None]
    """Closes the connection once the requests in progress have been answered."""
    user: str = ""
    connection_number: int = 0
    """Increases with each connection that this gateway accepts."""
    sends_bare_sasl: bool = False
    """True from SaslHandshake v0 until the login: frames are then raw SASL messages."""
    transactional_id: str | None = None
    """The id of a producer that uses transaction version 1, "" for others, or None if unknown."""
    listener: Listener | None = None
    """The listener that accepted the connection. None means every gateway's first listener."""
    mechanisms: tuple[str, ...] = ()
    """The SASL mechanisms that the listener offers."""
    on_closed: list[Callable[[], None]] = []
    """Callbacks that run when the connection is lost."""
    is_lost: bool = False
    """Whether the connection has been lost, so that no response can be sent."""
    host: str = ""
    principal: Principal | None = None
    """The rights and quotas of the key that has logged in. They outlast the key's revocation."""
    certificate: PeerCertificate | None = None
    """The client's certificate, until it has been used for a login or the client chooses SASL."""
    login_error: str = ""
    """Why a token or a certificate was refused. The response to the next request reports it."""
    external_login: ExternalLogin | None = None
    """The login by token or certificate. Once it expires, the client may only reauthenticate."""
    release_request: Callable[[], None] = lambda: None
    """Releases the memory that the request in progress has reserved, before its response."""

    @property
    def tenant(self) -> Principal | None:
        """The principal, if the client has logged in as a tenant."""
        principal = self.principal
        return None if principal is None or principal.rules is None else principal


class RequestPipeline(Struct):
    """Requests that a connection had all received when the first of them started.

    What is read for one of them is therefore recent enough for the others.

    Attributes:
        bytes_left: The size of the requests that have not started.
        archived_starts: The start offsets that were requested from the archive, by generation and
            partition. None stands for a missing result.
    """

    bytes_left: int
    archived_starts: dict[tuple[int, int], int | None]


class RequestContext(Struct, frozen=True):
    """The API version and the sender of a request."""

    version: int
    client_id: str
    host: str
    session: ClientSession
    budget: WorkBudget
    """The connection's budget. A handler charges it for work that grows with a request or state."""
    pipeline: RequestPipeline | None = None


class PartlyEncoded(list[T]):
    """The topics or partitions of a response, followed by some that are already encoded."""

    def __init__(self, items: Iterable[T], encoded: Collection[bytes]) -> None:
        super().__init__(items)
        self.encoded_count = len(encoded)
        self.encoded = b"".join(encoded)


class Request(Struct):
    """Base class of requests. The response to `XRequest` is `XResponse`."""

    api_key: ClassVar[int]
    versions: ClassVar[tuple[int, int]]
    """The oldest and newest supported API versions."""
    bytes_max: ClassVar[int] = 8 << 20
    """Limit on the encoded size. All topics and partitions of a full cluster take up to 6 MB."""
    items_max: ClassVar[int] = 125_000
    """Limit on the items of all lists. One byte on the wire can become a 100-byte object."""


class Response(Struct):
    """Base class of responses."""


class EncodedResponses(Response):
    """The responses to consecutive requests, each with its size prefix."""

    frames: bytes


class PlainProduce(Struct, frozen=True):
    """`count` Produce requests that have started together, all but the first in these bytes."""

    responses: asyncio.Future[EncodedResponses]
    count: int
    following_bytes: int


class ProduceRequest(Request):
    api_key, versions = 0, (3, 12)
    bytes_max = 100 << 20
    """The default of Kafka's `socket.request.max.bytes`. It must fit in `RESERVED_BYTES_MAX`."""

    class Partition(Struct):
        index: int = 0
        records: memoryview | None = None

    class Topic(Struct):
        name: str = ""
        partition_data: Sequence[ProduceRequest.Partition] = ()

    transactional_id: str | None = None
    acks: int = 0
    timeout_ms: int = 0
    topic_data: Sequence[ProduceRequest.Topic] = ()


class ProduceResponse(Response):
    class RecordError(Struct):
        batch_index: int = 0
        batch_index_error_message: str | None = None

    class Partition(Struct):
        index: int = 0
        error_code: Code = Code.NONE
        base_offset: int = -1
        log_append_time_ms: int = -1
        log_start_offset: int = -1
        record_errors: Sequence[ProduceResponse.RecordError] = ()
        error_message: str | None = None

    class Topic(Struct):
        name: str = ""
        partition_responses: Sequence[ProduceResponse.Partition] = ()

    responses: Sequence[ProduceResponse.Topic] = ()
    throttle_time_ms: int = 0


class FetchRequest(Request):
    api_key, versions = 1, (4, 18)

    class Partition(Struct, frozen=True, gc=False):
        partition: int = 0
        current_leader_epoch: int = -1
        fetch_offset: int = 0
        log_start_offset: int = -1
        partition_max_bytes: int = 0

    class Topic(Struct):
        topic: str = ""
        partitions: Sequence[FetchRequest.Partition] = ()
        topic_id: bytes = NO_ID

        @classmethod
        def of(cls, topic: TopicReference, partitions: Sequence[FetchRequest.Partition]) -> Self:
            """Return the item for a topic's name or id."""
            return cls(topic, partitions) if isinstance(topic, str) else cls("", partitions, topic)

    class ForgottenTopic(Struct):
        topic: str = ""
        partitions: Sequence[int] = ()
        topic_id: bytes = NO_ID

    max_wait_ms: int = 0
    min_bytes: int = 0
    max_bytes: int = 2147483647
    isolation_level: int = 0
    session_id: int = 0
    session_epoch: int = -1
    topics: Sequence[FetchRequest.Topic] = ()
    forgotten_topics_data: Sequence[FetchRequest.ForgottenTopic] = ()
    rack_id: str = ""


class FetchResponse(Response):
    class Aborted(Struct):
        producer_id: int = 0
        first_offset: int = 0

    class Partition(Struct):
        partition_index: int = 0
        error_code: Code = Code.NONE
        high_watermark: int = -1
        last_stable_offset: int = -1
        log_start_offset: int = -1
        aborted_transactions: Sequence[FetchResponse.Aborted] | None = None
        records: Sequence[Buffer] = ()

    class Topic(Struct):
        topic: str = ""
        partitions: Sequence[FetchResponse.Partition] = ()
        topic_id: bytes = NO_ID

        @classmethod
        def of(cls, topic: TopicReference, partitions: Sequence[FetchResponse.Partition]) -> Self:
            """Return the item for a topic's name or id."""
            return cls(topic, partitions) if isinstance(topic, str) else cls("", partitions, topic)

    error_code: Code = Code.NONE
    session_id: int = 0
    responses: Sequence[FetchResponse.Topic] = ()
    throttle_time_ms: int = 0


class ListOffsetsRequest(Request):
    api_key, versions = 2, (1, 10)

    class Partition(Struct):
        partition_index: int = 0
        current_leader_epoch: int = -1
        timestamp: int = 0

    class Topic(Struct):
        name: str = ""
        partitions: Sequence[ListOffsetsRequest.Partition] = ()

    isolation_level: int = 0
    topics: Sequence[ListOffsetsRequest.Topic] = ()
    timeout_ms: int = 0


class ListOffsetsResponse(Response):
    class Partition(Struct):
        partition_index: int = 0
        error_code: Code = Code.NONE
        timestamp: int = -1
        offset: int = -1
        leader_epoch: int = -1

    class Topic(Struct):
        name: str = ""
        partitions: Sequence[ListOffsetsResponse.Partition] = ()

    topics: Sequence[ListOffsetsResponse.Topic] = ()


class MetadataRequest(Request):
    api_key, versions = 3, (0, 13)

    class Topic(Struct):
        topic_id: bytes = NO_ID
        name: str | None = None

    topics: Sequence[MetadataRequest.Topic] | None = None
    allow_auto_topic_creation: bool = True
    include_topic_authorized_operations: bool = False
    include_cluster_authorized_operations: bool = False


class MetadataResponse(Response):
    class Broker(Struct):
        node_id: int = -1
        host: str = ""
        port: int = -1

    class Partition(Struct):
        error_code: Code = Code.NONE
        partition_index: int = 0
        leader_id: int = -1
        leader_epoch: int = -1
        replica_nodes: Sequence[int] = ()
        isr_nodes: Sequence[int] = ()

    class Topic(Struct):
        error_code: Code = Code.NONE
        name: str | None = None
        topic_id: bytes = NO_ID
        is_internal: bool = False
        partitions: Sequence[MetadataResponse.Partition] = ()
        topic_authorized_operations: int = OPERATIONS_OMITTED

    brokers: Sequence[MetadataResponse.Broker] = ()
    cluster_id: str | None = None
    controller_id: int = -1
    topics: Sequence[MetadataResponse.Topic] = ()
    cluster_authorized_operations: int = OPERATIONS_OMITTED
    error_code: Code = Code.NONE


class OffsetCommitRequest(Request):
    api_key, versions = 8, (2, 9)

    class Partition(Struct):
        partition_index: int = 0
        committed_offset: int = 0
        committed_leader_epoch: int = -1
        committed_metadata: str | None = None

    class Topic(Struct):
        name: str = ""
        partitions: Sequence[OffsetCommitRequest.Partition] = ()

    group_id: str = ""
    generation_id_or_member_epoch: int = -1
    member_id: str = ""
    group_instance_id: str | None = None
    topics: Sequence[OffsetCommitRequest.Topic] = ()


class OffsetCommitResponse(Response):
    class Partition(Struct):
        partition_index: int = 0
        error_code: Code = Code.NONE

    class Topic(Struct):
        name: str = ""
        partitions: Sequence[OffsetCommitResponse.Partition] = ()

    topics: Sequence[OffsetCommitResponse.Topic] = ()


class OffsetFetchRequest(Request):
    api_key, versions = 9, (1, 9)
    items_max = 200_000
    """Each of several groups may list all partitions."""

    class Topic(Struct):
        name: str = ""
        partition_indexes: Sequence[int] = ()

    class Group(Struct):
        group_id: str = ""
        member_id: str | None = None
        member_epoch: int = -1
        topics: Sequence[OffsetFetchRequest.Topic] | None = None

    groups: Sequence[OffsetFetchRequest.Group] = ()
    require_stable: bool = False

    group_id: str | None = None
    topics: Sequence[OffsetFetchRequest.Topic] | None = None
    """Used before version 8. Handlers read `groups` instead."""

    def __post_init__(self) -> None:
        if self.group_id is not None:
            self.groups = [self.Group(group_id=self.group_id, topics=self.topics)]


class OffsetFetchResponse(Response):
    class Partition(Struct):
        partition_index: int = 0
        committed_offset: int = -1
        committed_leader_epoch: int = -1
        metadata: str | None = None
        error_code: Code = Code.NONE

    class Topic(Struct):
        name: str = ""
        partitions: Sequence[OffsetFetchResponse.Partition] = ()

    class Group(Struct):
        group_id: str = ""
        topics: Sequence[OffsetFetchResponse.Topic] = ()
        error_code: Code = Code.NONE

    groups: Sequence[OffsetFetchResponse.Group] = ()


class FindCoordinatorRequest(Request):
    api_key, versions = 10, (0, 6)

    key_type: int = 0
    coordinator_keys: Sequence[str] = ()

    key: str | None = None
    """Used before version 4. Handlers read `coordinator_keys` instead."""

    def __post_init__(self) -> None:
        if self.key is not None:
            self.coordinator_keys = [self.key]


class FindCoordinatorResponse(Response):
    class Coordinator(Struct):
        key: str = ""
        node_id: int = -1
        host: str = ""
        port: int = -1
        error_code: Code = Code.NONE
        error_message: str | None = None

    coordinators: Sequence[FindCoordinatorResponse.Coordinator] = ()


class JoinGroupRequest(Request):
    api_key, versions = 11, (0, 9)

    class Protocol(Struct):
        name: str = ""
        metadata: bytes = b""

    group_id: str = ""
    session_timeout_ms: int = 0
    rebalance_timeout_ms: int = -1
    member_id: str = ""
    group_instance_id: str | None = None
    protocol_type: str = ""
    protocols: Sequence[JoinGroupRequest.Protocol] = ()
    reason: str | None = None


class JoinGroupResponse(Response):
    class Member(Struct):
        member_id: str = ""
        group_instance_id: str | None = None
        metadata: bytes = b""

    error_code: Code = Code.NONE
    generation_id: int = -1
    protocol_type: str | None = None
    protocol_name: str | None = None
    leader: str = ""
    skip_assignment: bool = False
    member_id: str = ""
    members: Sequence[JoinGroupResponse.Member] = ()


class HeartbeatRequest(Request):
    api_key, versions = 12, (0, 4)

    group_id: str = ""
    generation_id: int = 0
    member_id: str = ""
    group_instance_id: str | None = None


class HeartbeatResponse(Response):
    error_code: Code = Code.NONE


class LeaveGroupRequest(Request):
    api_key, versions = 13, (0, 5)

    class Member(Struct):
        member_id: str = ""
        group_instance_id: str | None = None
        reason: str | None = None

    group_id: str = ""
    members: Sequence[LeaveGroupRequest.Member] = ()

    member_id: str | None = None
    """Used before version 3. Handlers read `members` instead."""

    def __post_init__(self) -> None:
        if self.member_id is not None:
            self.members = [self.Member(member_id=self.member_id)]


class LeaveGroupResponse(Response):
    class Member(Struct):
        member_id: str = ""
        group_instance_id: str | None = None
        error_code: Code = Code.NONE

    error_code: Code = Code.NONE
    members: Sequence[LeaveGroupResponse.Member] = ()


class SyncGroupRequest(Request):
    api_key, versions = 14, (0, 5)
    bytes_max = 64 << 20
    """That of a command. Kafka Streams can list all partitions in each member's assignment."""

    class Assignment(Struct):
        member_id: str = ""
        assignment: bytes = b""

    group_id: str = ""
    generation_id: int = 0
    member_id: str = ""
    group_instance_id: str | None = None
    protocol_type: str | None = None
    protocol_name: str | None = None
    assignments: Sequence[SyncGroupRequest.Assignment] = ()


class SyncGroupResponse(Response):
    error_code: Code = Code.NONE
    protocol_type: str | None = None
    protocol_name: str | None = None
    assignment: bytes = b""


class DescribeGroupsRequest(Request):
    api_key, versions = 15, (0, 6)

    groups: Sequence[str] = ()
    include_authorized_operations: bool = False


class DescribeGroupsResponse(Response):
    class Member(Struct):
        member_id: str = ""
        group_instance_id: str | None = None
        client_id: str = ""
        client_host: str = ""
        member_metadata: bytes = b""
        member_assignment: bytes = b""

    class Group(Struct):
        error_code: Code = Code.NONE
        error_message: str | None = None
        group_id: str = ""
        group_state: str = ""
        protocol_type: str = ""
        protocol_data: str = ""
        members: Sequence[DescribeGroupsResponse.Member] = ()
        authorized_operations: int = OPERATIONS_OMITTED

    groups: Sequence[DescribeGroupsResponse.Group] = ()


class ListGroupsRequest(Request):
    api_key, versions = 16, (0, 5)

    states_filter: Sequence[str] = ()
    types_filter: Sequence[str] = ()


class ListGroupsResponse(Response):
    class Group(Struct):
        group_id: str = ""
        protocol_type: str = ""
        group_state: str = ""
        group_type: str = ""

    error_code: Code = Code.NONE
    groups: Sequence[ListGroupsResponse.Group] = ()


class SaslHandshakeRequest(Request):
    api_key, versions = 17, (0, 1)

    mechanism: str = ""


class SaslHandshakeResponse(Response):
    error_code: Code = Code.NONE
    mechanisms: Sequence[str] = ()


class ApiVersionsRequest(Request):
    api_key, versions = 18, (0, 4)


class ApiVersionsResponse(Response):
    class Api(Struct):
        api_key: int = 0
        min_version: int = 0
        max_version: int = 0

    error_code: Code = Code.NONE
    api_keys: Sequence[ApiVersionsResponse.Api] = ()


class CreateTopicsRequest(Request):
    api_key, versions = 19, (2, 7)

    class Assignment(Struct):
        partition_index: int = 0
        broker_ids: Sequence[int] = ()

    class Config(Struct):
        name: str = ""
        value: str | None = None

    class Topic(Struct):
        name: str = ""
        num_partitions: int = 0
        replication_factor: int = 0
        assignments: Sequence[CreateTopicsRequest.Assignment] = ()
        configs: Sequence[CreateTopicsRequest.Config] = ()

    topics: Sequence[CreateTopicsRequest.Topic] = ()
    timeout_ms: int = 60000
    validate_only: bool = False


class CreateTopicsResponse(Response):
    class Config(Struct):
        name: str = ""
        value: str | None = None
        read_only: bool = False
        config_source: int = -1

    class Topic(Struct):
        name: str = ""
        topic_id: bytes = NO_ID
        error_code: Code = Code.NONE
        error_message: str | None = None
        num_partitions: int = -1
        replication_factor: int = -1
        configs: Sequence[CreateTopicsResponse.Config] | None = None

    topics: Sequence[CreateTopicsResponse.Topic] = ()


class DeleteTopicsRequest(Request):
    api_key, versions = 20, (1, 6)

    class Topic(Struct):
        name: str | None = None
        topic_id: bytes = NO_ID

    topics: Sequence[DeleteTopicsRequest.Topic] = ()
    timeout_ms: int = 0

    topic_names: Sequence[str] | None = None
    """Used before version 6. Handlers read `topics` instead."""

    def __post_init__(self) -> None:
        if self.topic_names is not None:
            self.topics = [self.Topic(name=name) for name in self.topic_names]


class DeleteTopicsResponse(Response):
    class Topic(Struct):
        name: str | None = None
        topic_id: bytes = NO_ID
        error_code: Code = Code.NONE
        error_message: str | None = None

    responses: Sequence[DeleteTopicsResponse.Topic] = ()


class DeleteRecordsRequest(Request):
    api_key, versions = 21, (0, 2)

    class Partition(Struct):
        partition_index: int = 0
        offset: int = 0

    class Topic(Struct):
        name: str = ""
        partitions: Sequence[DeleteRecordsRequest.Partition] = ()

    topics: Sequence[DeleteRecordsRequest.Topic] = ()
    timeout_ms: int = 0


class DeleteRecordsResponse(Response):
    class Partition(Struct):
        partition_index: int = 0
        low_watermark: int = -1
        error_code: Code = Code.NONE

    class Topic(Struct):
        name: str = ""
        partitions: Sequence[DeleteRecordsResponse.Partition] = ()

    topics: Sequence[DeleteRecordsResponse.Topic] = ()


class InitProducerIdRequest(Request):
    api_key, versions = 22, (0, 5)

    transactional_id: str | None = None
    transaction_timeout_ms: int = 0
    producer_id: int = -1
    producer_epoch: int = -1


class InitProducerIdResponse(Response):
    error_code: Code = Code.NONE
    producer_id: int = -1
    producer_epoch: int = -1


class OffsetForLeaderEpochRequest(Request):
    api_key, versions = 23, (2, 4)

    class Partition(Struct):
        partition: int = 0
        current_leader_epoch: int = -1
        leader_epoch: int = 0

    class Topic(Struct):
        topic: str = ""
        partitions: Sequence[OffsetForLeaderEpochRequest.Partition] = ()

    topics: Sequence[OffsetForLeaderEpochRequest.Topic] = ()


class OffsetForLeaderEpochResponse(Response):
    class Partition(Struct):
        error_code: Code = Code.NONE
        partition: int = 0
        leader_epoch: int = -1
        end_offset: int = -1

    class Topic(Struct):
        topic: str = ""
        partitions: Sequence[OffsetForLeaderEpochResponse.Partition] = ()

    topics: Sequence[OffsetForLeaderEpochResponse.Topic] = ()


class AddPartitionsToTxnRequest(Request):
    api_key, versions = 24, (0, 3)

    class Topic(Struct):
        name: str = ""
        partitions: Sequence[int] = ()

    v3_and_below_transactional_id: str = ""
    v3_and_below_producer_id: int = 0
    v3_and_below_producer_epoch: int = 0
    v3_and_below_topics: Sequence[AddPartitionsToTxnRequest.Topic] = ()


class AddPartitionsToTxnResponse(Response):
    class Partition(Struct):
        partition_index: int = 0
        partition_error_code: Code = Code.NONE

    class Topic(Struct):
        name: str = ""
        results_by_partition: Sequence[AddPartitionsToTxnResponse.Partition] = ()

    results_by_topic_v3_and_below: Sequence[AddPartitionsToTxnResponse.Topic] = ()


class AddOffsetsToTxnRequest(Request):
    api_key, versions = 25, (0, 4)

    transactional_id: str = ""
    producer_id: int = 0
    producer_epoch: int = 0
    group_id: str = ""


class AddOffsetsToTxnResponse(Response):
    error_code: Code = Code.NONE


class EndTxnRequest(Request):
    api_key, versions = 26, (0, 5)

    transactional_id: str = ""
    producer_id: int = 0
    producer_epoch: int = 0
    committed: bool = False


class EndTxnResponse(Response):
    error_code: Code = Code.NONE
    producer_id: int = -1
    producer_epoch: int = -1


class TxnOffsetCommitRequest(Request):
    api_key, versions = 28, (0, 5)

    class Partition(Struct):
        partition_index: int = 0
        committed_offset: int = 0
        committed_leader_epoch: int = -1
        committed_metadata: str | None = None

    class Topic(Struct):
        name: str = ""
        partitions: Sequence[TxnOffsetCommitRequest.Partition] = ()

    transactional_id: str = ""
    group_id: str = ""
    producer_id: int = 0
    producer_epoch: int = 0
    generation_id: int = -1
    member_id: str = ""
    group_instance_id: str | None = None
    topics: Sequence[TxnOffsetCommitRequest.Topic] = ()


class TxnOffsetCommitResponse(Response):
    class Partition(Struct):
        partition_index: int = 0
        error_code: Code = Code.NONE

    class Topic(Struct):
        name: str = ""
        partitions: Sequence[TxnOffsetCommitResponse.Partition] = ()

    topics: Sequence[TxnOffsetCommitResponse.Topic] = ()


class AclFilter(Struct):
    """Selects ACLs. None and the number 1 match anything."""

    resource_type_filter: int = 1
    resource_name_filter: str | None = None
    pattern_type_filter: int = 1
    principal_filter: str | None = None
    host_filter: str | None = None
    operation: int = 1
    permission_type: int = 1


class DescribeAclsRequest(Request):
    api_key, versions = 29, (1, 3)

    resource_type_filter: int = 1
    resource_name_filter: str | None = None
    pattern_type_filter: int = 1
    principal_filter: str | None = None
    host_filter: str | None = None
    operation: int = 1
    permission_type: int = 1


class DescribeAclsResponse(Response):
    class Acl(Struct):
        principal: str = ""
        host: str = ""
        operation: int = 0
        permission_type: int = 0

    class Resource(Struct):
        resource_type: int = 0
        resource_name: str = ""
        pattern_type: int = 3
        acls: Sequence[DescribeAclsResponse.Acl] = ()

    error_code: Code = Code.NONE
    error_message: str | None = None
    resources: Sequence[DescribeAclsResponse.Resource] = ()


class CreateAclsRequest(Request):
    api_key, versions = 30, (1, 3)

    class Creation(Struct):
        resource_type: int = 0
        resource_name: str = ""
        resource_pattern_type: int = 3
        principal: str = ""
        host: str = ""
        operation: int = 0
        permission_type: int = 0

    creations: Sequence[CreateAclsRequest.Creation] = ()


class CreateAclsResponse(Response):
    class Result(Struct):
        error_code: Code = Code.NONE
        error_message: str | None = None

    results: Sequence[CreateAclsResponse.Result] = ()


class DeleteAclsRequest(Request):
    api_key, versions = 31, (1, 3)

    filters: Sequence[AclFilter] = ()


class DeleteAclsResponse(Response):
    class Acl(Struct):
        error_code: Code = Code.NONE
        error_message: str | None = None
        resource_type: int = 0
        resource_name: str = ""
        pattern_type: int = 3
        principal: str = ""
        host: str = ""
        operation: int = 0
        permission_type: int = 0

    class Result(Struct):
        error_code: Code = Code.NONE
        error_message: str | None = None
        matching_acls: Sequence[DeleteAclsResponse.Acl] = ()

    filter_results: Sequence[DeleteAclsResponse.Result] = ()


class DescribeConfigsRequest(Request):
    api_key, versions = 32, (1, 4)

    class Resource(Struct):
        resource_type: int = 0
        resource_name: str = ""
        configuration_keys: Sequence[str] | None = None

    resources: Sequence[DescribeConfigsRequest.Resource] = ()
    include_synonyms: bool = False
    include_documentation: bool = False


class DescribeConfigsResponse(Response):
    class Synonym(Struct):
        name: str = ""
        value: str | None = None
        source: int = 0

    class Config(Struct):
        name: str = ""
        value: str | None = None
        read_only: bool = False
        config_source: int = -1
        synonyms: Sequence[DescribeConfigsResponse.Synonym] = ()
        config_type: int = 0
        documentation: str | None = None

    class Result(Struct):
        error_code: Code = Code.NONE
        error_message: str | None = None
        resource_type: int = 0
        resource_name: str = ""
        configs: Sequence[DescribeConfigsResponse.Config] = ()

    results: Sequence[DescribeConfigsResponse.Result] = ()


class AlterConfigsRequest(Request):
    api_key, versions = 33, (0, 2)

    class Config(Struct):
        name: str = ""
        value: str | None = None

    class Resource(Struct):
        resource_type: int = 0
        resource_name: str = ""
        configs: Sequence[AlterConfigsRequest.Config] = ()

    resources: Sequence[AlterConfigsRequest.Resource] = ()
    validate_only: bool = False


class AlterConfigsResponse(Response):
    class Result(Struct):
        error_code: Code = Code.NONE
        error_message: str | None = None
        resource_type: int = 0
        resource_name: str = ""

    responses: Sequence[AlterConfigsResponse.Result] = ()


class DescribeLogDirsRequest(Request):
    api_key, versions = 35, (1, 4)

    class Topic(Struct):
        topic: str = ""
        partitions: Sequence[int] = ()

    topics: Sequence[DescribeLogDirsRequest.Topic] | None = None


class DescribeLogDirsResponse(Response):
    class Partition(Struct):
        partition_index: int = 0
        partition_size: int = 0

    class Topic(Struct):
        name: str = ""
        partitions: Sequence[DescribeLogDirsResponse.Partition] = ()

    class Result(Struct):
        error_code: Code = Code.NONE
        log_dir: str = ""
        topics: Sequence[DescribeLogDirsResponse.Topic] = ()

    error_code: Code = Code.NONE
    results: Sequence[DescribeLogDirsResponse.Result] = ()


class SaslAuthenticateRequest(Request):
    api_key, versions = 36, (0, 2)

    auth_bytes: bytes = b""


class SaslAuthenticateResponse(Response):
    error_code: Code = Code.NONE
    error_message: str | None = None
    auth_bytes: bytes = b""
    session_lifetime_ms: int = 0


class CreatePartitionsRequest(Request):
    api_key, versions = 37, (0, 3)

    class Assignment(Struct):
        broker_ids: Sequence[int] = ()

    class Topic(Struct):
        name: str = ""
        count: int = 0
        assignments: Sequence[CreatePartitionsRequest.Assignment] | None = None

    topics: Sequence[CreatePartitionsRequest.Topic] = ()
    timeout_ms: int = 0
    validate_only: bool = False


class CreatePartitionsResponse(Response):
    class Result(Struct):
        name: str = ""
        error_code: Code = Code.NONE
        error_message: str | None = None

    results: Sequence[CreatePartitionsResponse.Result] = ()


class DeleteGroupsRequest(Request):
    api_key, versions = 42, (0, 2)

    groups_names: Sequence[str] = ()


class DeleteGroupsResponse(Response):
    class Result(Struct):
        group_id: str = ""
        error_code: Code = Code.NONE

    results: Sequence[DeleteGroupsResponse.Result] = ()


class ElectLeadersRequest(Request):
    api_key, versions = 43, (1, 2)

    class Topic(Struct):
        topic: str = ""
        partitions: Sequence[int] = ()

    election_type: int = 0
    topic_partitions: Sequence[ElectLeadersRequest.Topic] | None = None
    timeout_ms: int = 60000


class ElectLeadersResponse(Response):
    class Partition(Struct):
        partition_id: int = 0
        error_code: Code = Code.NONE
        error_message: str | None = None

    class Topic(Struct):
        topic: str = ""
        partition_result: Sequence[ElectLeadersResponse.Partition] = ()

    error_code: Code = Code.NONE
    replica_election_results: Sequence[ElectLeadersResponse.Topic] = ()


class IncrementalAlterConfigsRequest(Request):
    api_key, versions = 44, (0, 1)

    class Config(Struct):
        name: str = ""
        config_operation: int = 0
        value: str | None = None

    class Resource(Struct):
        resource_type: int = 0
        resource_name: str = ""
        configs: Sequence[IncrementalAlterConfigsRequest.Config] = ()

    resources: Sequence[IncrementalAlterConfigsRequest.Resource] = ()
    validate_only: bool = False


class IncrementalAlterConfigsResponse(Response):
    responses: Sequence[AlterConfigsResponse.Result] = ()


class ListPartitionReassignmentsRequest(Request):
    api_key, versions = 46, (0, 0)


class ListPartitionReassignmentsResponse(Response):
    error_code: Code = Code.NONE
    error_message: str | None = None


class OffsetDeleteRequest(Request):
    api_key, versions = 47, (0, 0)

    class Partition(Struct):
        partition_index: int = 0

    class Topic(Struct):
        name: str = ""
        partitions: Sequence[OffsetDeleteRequest.Partition] = ()

    group_id: str = ""
    topics: Sequence[OffsetDeleteRequest.Topic] = ()


class OffsetDeleteResponse(Response):
    class Partition(Struct):
        partition_index: int = 0
        error_code: Code = Code.NONE

    class Topic(Struct):
        name: str = ""
        partitions: Sequence[OffsetDeleteResponse.Partition] = ()

    error_code: Code = Code.NONE
    topics: Sequence[OffsetDeleteResponse.Topic] = ()


class QuotaEntity(Struct):
    """One part of what a quota applies to. The name None means the default."""

    entity_type: str = ""
    entity_name: str | None = None


class DescribeClientQuotasRequest(Request):
    api_key, versions = 48, (0, 1)

    class Component(Struct):
        entity_type: str = ""
        match_type: int = 0
        match: str | None = None

    components: Sequence[DescribeClientQuotasRequest.Component] = ()
    strict: bool = False


class DescribeClientQuotasResponse(Response):
    class Value(Struct):
        key: str = ""
        value: float = 0.0

    class Entry(Struct):
        entity: Sequence[QuotaEntity] = ()
        values: Sequence[DescribeClientQuotasResponse.Value] = ()

    error_code: Code = Code.NONE
    error_message: str | None = None
    entries: Sequence[DescribeClientQuotasResponse.Entry] | None = None


class AlterClientQuotasRequest(Request):
    api_key, versions = 49, (0, 1)

    class Op(Struct):
        key: str = ""
        value: float = 0.0
        remove: bool = False

    class Entry(Struct):
        entity: Sequence[QuotaEntity] = ()
        ops: Sequence[AlterClientQuotasRequest.Op] = ()

    entries: Sequence[AlterClientQuotasRequest.Entry] = ()
    validate_only: bool = False


class AlterClientQuotasResponse(Response):
    class Entry(Struct):
        error_code: Code = Code.NONE
        error_message: str | None = None
        entity: Sequence[QuotaEntity] = ()

    entries: Sequence[AlterClientQuotasResponse.Entry] = ()


class DescribeUserScramCredentialsRequest(Request):
    api_key, versions = 50, (0, 0)

    class User(Struct):
        name: str = ""

    users: Sequence[DescribeUserScramCredentialsRequest.User] | None = None


class DescribeUserScramCredentialsResponse(Response):
    class Result(Struct):
        user: str = ""
        error_code: Code = Code.NONE
        error_message: str | None = None

    error_code: Code = Code.NONE
    error_message: str | None = None
    results: Sequence[DescribeUserScramCredentialsResponse.Result] = ()


class DescribeClusterRequest(Request):
    api_key, versions = 60, (0, 2)

    include_cluster_authorized_operations: bool = False
    endpoint_type: int = 1


class DescribeClusterResponse(Response):
    class Broker(Struct):
        broker_id: int = 0
        host: str = ""
        port: int = -1

    error_code: Code = Code.NONE
    error_message: str | None = None
    endpoint_type: int = 1
    cluster_id: str = ""
    controller_id: int = -1
    brokers: Sequence[DescribeClusterResponse.Broker] = ()
    cluster_authorized_operations: int = OPERATIONS_OMITTED


class DescribeProducersRequest(Request):
    api_key, versions = 61, (0, 0)

    class Topic(Struct):
        name: str = ""
        partition_indexes: Sequence[int] = ()

    topics: Sequence[DescribeProducersRequest.Topic] = ()


class DescribeProducersResponse(Response):
    class Producer(Struct):
        producer_id: int = 0
        producer_epoch: int = -1
        last_sequence: int = -1
        last_timestamp: int = -1
        coordinator_epoch: int = 0
        current_txn_start_offset: int = -1

    class Partition(Struct):
        partition_index: int = 0
        error_code: Code = Code.NONE
        error_message: str | None = None
        active_producers: Sequence[DescribeProducersResponse.Producer] = ()

    class Topic(Struct):
        name: str = ""
        partitions: Sequence[DescribeProducersResponse.Partition] = ()

    topics: Sequence[DescribeProducersResponse.Topic] = ()


class DescribeTransactionsRequest(Request):
    api_key, versions = 65, (0, 0)

    transactional_ids: Sequence[str] = ()


class DescribeTransactionsResponse(Response):
    class Topic(Struct):
        topic: str = ""
        partitions: Sequence[int] = ()

    class Transaction(Struct):
        error_code: Code = Code.NONE
        transactional_id: str = ""
        transaction_state: str = ""
        transaction_timeout_ms: int = 0
        transaction_start_time_ms: int = 0
        producer_id: int = 0
        producer_epoch: int = -1
        topics: Sequence[DescribeTransactionsResponse.Topic] = ()

    transaction_states: Sequence[DescribeTransactionsResponse.Transaction] = ()


class ListTransactionsRequest(Request):
    api_key, versions = 66, (0, 2)

    state_filters: Sequence[str] = ()
    producer_id_filters: Sequence[int] = ()
    duration_filter: int = -1
    transactional_id_pattern: str | None = None


class ListTransactionsResponse(Response):
    class Transaction(Struct):
        transactional_id: str = ""
        producer_id: int = 0
        transaction_state: str = ""

    error_code: Code = Code.NONE
    unknown_state_filters: Sequence[str] = ()
    transaction_states: Sequence[ListTransactionsResponse.Transaction] = ()


class ConsumerGroupHeartbeatRequest(Request):
    api_key, versions = 68, (0, 1)

    class Topic(Struct):
        topic_id: bytes = NO_ID
        partitions: Sequence[int] = ()

    group_id: str = ""
    member_id: str = ""
    member_epoch: int = 0
    instance_id: str | None = None
    rack_id: str | None = None
    rebalance_timeout_ms: int = -1
    subscribed_topic_names: Sequence[str] | None = None
    subscribed_topic_regex: str | None = None
    server_assignor: str | None = None
    topic_partitions: Sequence[ConsumerGroupHeartbeatRequest.Topic] | None = None


class ConsumerGroupHeartbeatResponse(Response):
    class Topic(Struct):
        topic_id: bytes = NO_ID
        partitions: Sequence[int] = ()

    class Assignment(Struct):
        topic_partitions: Sequence[ConsumerGroupHeartbeatResponse.Topic] = ()

    error_code: Code = Code.NONE
    error_message: str | None = None
    member_id: str | None = None
    member_epoch: int = 0
    heartbeat_interval_ms: int = 0
    assignment: ConsumerGroupHeartbeatResponse.Assignment | None = None


class ConsumerGroupDescribeRequest(Request):
    api_key, versions = 69, (0, 1)

    group_ids: Sequence[str] = ()
    include_authorized_operations: bool = False


class ConsumerGroupDescribeResponse(Response):
    class Topic(Struct):
        topic_id: bytes = NO_ID
        topic_name: str = ""
        partitions: Sequence[int] = ()

    class Assignment(Struct):
        topic_partitions: Sequence[ConsumerGroupDescribeResponse.Topic] = ()

    class Member(Struct):
        member_id: str = ""
        instance_id: str | None = None
        rack_id: str | None = None
        member_epoch: int = 0
        client_id: str = ""
        client_host: str = ""
        subscribed_topic_names: Sequence[str] = ()
        subscribed_topic_regex: str | None = None
        assignment: ConsumerGroupDescribeResponse.Assignment | None = None
        target_assignment: ConsumerGroupDescribeResponse.Assignment | None = None
        member_type: int = -1

    class Group(Struct):
        error_code: Code = Code.NONE
        error_message: str | None = None
        group_id: str = ""
        group_state: str = ""
        group_epoch: int = 0
        assignment_epoch: int = 0
        assignor_name: str = ""
        members: Sequence[ConsumerGroupDescribeResponse.Member] = ()
        authorized_operations: int = OPERATIONS_OMITTED

    groups: Sequence[ConsumerGroupDescribeResponse.Group] = ()


class ListConfigResourcesRequest(Request):
    api_key, versions = 74, (0, 1)

    resource_types: Sequence[int] = ()


class ListConfigResourcesResponse(Response):
    class Resource(Struct):
        resource_name: str = ""
        resource_type: int = 16

    error_code: Code = Code.NONE
    config_resources: Sequence[ListConfigResourcesResponse.Resource] = ()


RESPONSES: dict[type[Request], type[Response]] = {
    kind: globals()[kind.__name__.removesuffix("Request") + "Response"]
    for kind in Request.__subclasses__()
}
