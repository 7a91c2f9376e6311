"""The rights that a tenant needs for each Kafka request. A request that is not listed is denied."""

from __future__ import annotations

from corfu.cluster.rights import Operation, ResourceType

from . import messages as m
from .authorization import (
    AssignedTopics,
    Check,
    CommittedTopics,
    ConfigResources,
    CoordinatorKeys,
    EachItem,
    InHandler,
    Listed,
    Named,
    OnCluster,
    ProducerId,
)

_READ, _WRITE, _CREATE, _DELETE = (
    Operation.READ,
    Operation.WRITE,
    Operation.CREATE,
    Operation.DELETE,
)
_ALTER, _DESCRIBE = Operation.ALTER, Operation.DESCRIBE
_DESCRIBE_CONFIGS, _ALTER_CONFIGS = Operation.DESCRIBE_CONFIGS, Operation.ALTER_CONFIGS
_TOPIC, _GROUP, _TRANSACTION = ResourceType.TOPIC, ResourceType.GROUP, ResourceType.TRANSACTIONAL_ID

_READ_GROUP = Named(_READ, _GROUP, "group_id")
_WRITE_TRANSACTION = Named(_WRITE, _TRANSACTION, "transactional_id")
_READ_TOPICS = EachItem(_READ, _TOPIC, "topics", "name", "topics")
_ALTER_RESOURCES = ConfigResources(_ALTER_CONFIGS, _TOPIC, "resources", None, "responses")

UNRESTRICTED: tuple[Check, ...] = ()
"""Declares a request that involves no topic, group or transactional id, and changes nothing."""

REQUIRED_RIGHTS: dict[type[m.Request], tuple[Check, ...]] = {
    m.ApiVersionsRequest: UNRESTRICTED,
    m.SaslHandshakeRequest: UNRESTRICTED,
    m.SaslAuthenticateRequest: UNRESTRICTED,
    m.DescribeClusterRequest: UNRESTRICTED,
    # Records
    m.ProduceRequest: (InHandler(_WRITE, _TRANSACTION), InHandler(_WRITE, _TOPIC)),
    m.FetchRequest: (InHandler(_READ, _TOPIC),),
    m.ListOffsetsRequest: (EachItem(_DESCRIBE, _TOPIC, "topics", "name", "topics"),),
    m.OffsetForLeaderEpochRequest: (EachItem(_DESCRIBE, _TOPIC, "topics", "topic", "topics"),),
    m.DescribeProducersRequest: (_READ_TOPICS,),
    m.DeleteRecordsRequest: (EachItem(_DELETE, _TOPIC, "topics", "name", "topics"),),
    # Transactions
    m.InitProducerIdRequest: (ProducerId(_WRITE, _TRANSACTION),),
    m.AddPartitionsToTxnRequest: (
        Named(_WRITE, _TRANSACTION, "v3_and_below_transactional_id"),
        EachItem(
            _WRITE,
            _TOPIC,
            "v3_and_below_topics",
            "name",
            "results_by_topic_v3_and_below",
            is_atomic=True,
        ),
    ),
    m.AddOffsetsToTxnRequest: (_WRITE_TRANSACTION, _READ_GROUP),
    m.TxnOffsetCommitRequest: (_WRITE_TRANSACTION, _READ_GROUP, _READ_TOPICS),
    m.EndTxnRequest: (_WRITE_TRANSACTION,),
    m.DescribeTransactionsRequest: (
        EachItem(_DESCRIBE, _TRANSACTION, "transactional_ids", None, "transaction_states"),
        Listed(_DESCRIBE, _TOPIC, "topics", "topic", within="transaction_states"),
    ),
    m.ListTransactionsRequest: (
        Listed(_DESCRIBE, _TRANSACTION, "transaction_states", "transactional_id"),
    ),
    # Groups
    m.FindCoordinatorRequest: (
        CoordinatorKeys(_DESCRIBE, _GROUP, "coordinator_keys", None, "coordinators"),
    ),
    m.JoinGroupRequest: (_READ_GROUP, InHandler(_DESCRIBE, _TOPIC)),
    m.SyncGroupRequest: (_READ_GROUP,),
    m.HeartbeatRequest: (_READ_GROUP,),
    m.LeaveGroupRequest: (_READ_GROUP,),
    m.ConsumerGroupHeartbeatRequest: (
        _READ_GROUP,
        Named(_DESCRIBE, _TOPIC, "subscribed_topic_names"),
        InHandler(_DESCRIBE, _TOPIC),
    ),
    m.OffsetCommitRequest: (_READ_GROUP, _READ_TOPICS),
    m.OffsetFetchRequest: (
        EachItem(_DESCRIBE, _GROUP, "groups", "group_id", "groups"),
        CommittedTopics(_DESCRIBE, _TOPIC),
    ),
    m.ListGroupsRequest: (Listed(_DESCRIBE, _GROUP, "groups", "group_id"),),
    m.DescribeGroupsRequest: (EachItem(_DESCRIBE, _GROUP, "groups", None, "groups"),),
    m.ConsumerGroupDescribeRequest: (
        EachItem(_DESCRIBE, _GROUP, "group_ids", None, "groups"),
        AssignedTopics(_DESCRIBE, _TOPIC),
    ),
    m.DeleteGroupsRequest: (EachItem(_DELETE, _GROUP, "groups_names", None, "results"),),
    m.OffsetDeleteRequest: (Named(_DELETE, _GROUP, "group_id"), _READ_TOPICS),
    # Topics and configs
    m.MetadataRequest: (InHandler(_DESCRIBE, _TOPIC), InHandler(_CREATE, _TOPIC)),
    m.CreateTopicsRequest: (EachItem(_CREATE, _TOPIC, "topics", "name", "topics"),),
    m.DeleteTopicsRequest: (InHandler(_DELETE, _TOPIC),),
    m.CreatePartitionsRequest: (EachItem(_ALTER, _TOPIC, "topics", "name", "results"),),
    m.DescribeConfigsRequest: (
        ConfigResources(_DESCRIBE_CONFIGS, _TOPIC, "resources", None, "results"),
    ),
    m.AlterConfigsRequest: (_ALTER_RESOURCES,),
    m.IncrementalAlterConfigsRequest: (_ALTER_RESOURCES,),
    # The cluster
    m.ListConfigResourcesRequest: (OnCluster(_DESCRIBE_CONFIGS),),
    m.ElectLeadersRequest: (OnCluster(_ALTER),),
    m.ListPartitionReassignmentsRequest: (OnCluster(_DESCRIBE),),
    m.DescribeLogDirsRequest: (OnCluster(_DESCRIBE),),
    m.DescribeAclsRequest: (OnCluster(_DESCRIBE),),
    m.CreateAclsRequest: (OnCluster(_ALTER),),
    m.DeleteAclsRequest: (OnCluster(_ALTER),),
    m.DescribeClientQuotasRequest: (OnCluster(_DESCRIBE_CONFIGS),),
    m.AlterClientQuotasRequest: (OnCluster(_ALTER_CONFIGS),),
    m.DescribeUserScramCredentialsRequest: (OnCluster(_DESCRIBE),),
}
