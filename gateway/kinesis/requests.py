"""The requests of the Kinesis API, with the limits of its service model.

A class is named after its operation, and ignores unknown fields. Timestamps are in the unit of the
request's encoding.
"""

# ruff: noqa: D101 - Amazon's API reference documents these classes.

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from corfu.gateway.core.kinesis_rows import RECORD_KIB_MAX, RECORD_KIB_MIN, StreamMode

_ARN = r"^arn:aws[^:]*:kinesis:[^:]*:\d{12}:stream/"

_Name = Annotated[str, Meta(min_length=1, max_length=128, pattern=r"^[a-zA-Z0-9_.-]+\Z")]
_Arn = Annotated[str, Meta(min_length=1, max_length=2048, pattern=_ARN + r"\S+\Z")]
_ConsumerArn = Annotated[
    str, Meta(min_length=1, max_length=2048, pattern=_ARN + r"[^/]+/consumer/[^/:]+:[0-9]+\Z")
]
_HashKey = Annotated[str, Meta(pattern=r"^(0|[1-9][0-9]{0,38})\Z")]
_SequenceNumber = Annotated[str, Meta(pattern=r"^(0|[1-9][0-9]{0,128})\Z")]
_PartitionKey = Annotated[str, Meta(min_length=1, max_length=256)]
_Data = Annotated[bytes, Meta(max_length=RECORD_KIB_MAX * 1024)]
_Timestamp = Annotated[float, Meta(ge=0, le=1e14)]
_Limit = Annotated[int, Meta(ge=1, le=10_000)]
_Positive = Annotated[int, Meta(ge=1)]
_RecordKib = Annotated[int, Meta(ge=RECORD_KIB_MIN, le=RECORD_KIB_MAX)]
_Token = Annotated[str, Meta(min_length=1, max_length=1 << 20)]
_TagKey = Annotated[str, Meta(min_length=1, max_length=128)]
_Tags = Annotated[
    dict[_TagKey, Annotated[str, Meta(max_length=256)]], Meta(min_length=1, max_length=200)
]
_TagKeys = Annotated[list[_TagKey], Meta(min_length=1, max_length=50)]

IteratorType = Literal[
    "AT_SEQUENCE_NUMBER", "AFTER_SEQUENCE_NUMBER", "TRIM_HORIZON", "LATEST", "AT_TIMESTAMP"
]


def _api_name(field: str) -> str:
    return field.title().replace("_", "").replace("Arn", "ARN").replace("Kib", "KiB")


class KinesisRequest(Struct, frozen=True, kw_only=True, rename=_api_name):
    """Base class of requests and of their parts."""


class StreamRequest(KinesisRequest, frozen=True, kw_only=True):
    """Base class of the requests that identify a stream by its name, its ARN, or both."""

    stream_name: _Name | None = None
    stream_arn: _Arn | None = None


class ConsumerRequest(KinesisRequest, frozen=True, kw_only=True):
    """Base class of the requests that identify a consumer by its ARN, or by stream and name."""

    stream_arn: _Arn | None = None
    consumer_name: _Name | None = None
    consumer_arn: _ConsumerArn | None = None


# Streams.


class StreamModeDetails(KinesisRequest, frozen=True):
    stream_mode: StreamMode


class CreateStreamInput(KinesisRequest, frozen=True):
    stream_name: _Name
    shard_count: _Positive | None = None
    stream_mode_details: StreamModeDetails | None = None
    tags: _Tags | None = None
    max_record_size_in_kib: _RecordKib | None = None
    record_distribution_strategy: Literal["AUTO", "USER_PARTITION_KEY"] | None = None


class DeleteStreamInput(StreamRequest, frozen=True):
    enforce_consumer_deletion: bool | None = None


class DescribeStreamInput(StreamRequest, frozen=True):
    limit: _Limit | None = None
    exclusive_start_shard_id: _Name | None = None


class DescribeStreamSummaryInput(StreamRequest, frozen=True):
    pass


class DescribeLimitsInput(KinesisRequest, frozen=True):
    pass


class ListStreamsInput(KinesisRequest, frozen=True):
    limit: _Limit | None = None
    exclusive_start_stream_name: _Name | None = None
    next_token: _Token | None = None


class IncreaseStreamRetentionPeriodInput(StreamRequest, frozen=True):
    retention_period_hours: int


class DecreaseStreamRetentionPeriodInput(StreamRequest, frozen=True):
    retention_period_hours: int


class UpdateMaxRecordSizeInput(KinesisRequest, frozen=True):
    max_record_size_in_kib: _RecordKib
    stream_arn: _Arn | None = None


class UpdateStreamModeInput(KinesisRequest, frozen=True):
    stream_arn: _Arn
    stream_mode_details: StreamModeDetails


# Features that exist only on AWS.

_Metric = Literal[
    "IncomingBytes",
    "IncomingRecords",
    "OutgoingBytes",
    "OutgoingRecords",
    "WriteProvisionedThroughputExceeded",
    "ReadProvisionedThroughputExceeded",
    "IteratorAgeMilliseconds",
    "ALL",
]
_Metrics = Annotated[list[_Metric], Meta(min_length=1, max_length=7)]


class DisableEnhancedMonitoringInput(StreamRequest, frozen=True):
    shard_level_metrics: _Metrics


class StopStreamEncryptionInput(StreamRequest, frozen=True):
    encryption_type: Literal["NONE", "KMS"]
    key_id: Annotated[str, Meta(max_length=2048)]
    """Terraform sends the stream's present key id, which is empty."""


class UpdateStreamWarmThroughputInput(StreamRequest, frozen=True):
    warm_throughput_mi_bps: Annotated[int, Meta(ge=0)]


# Tags.


class AddTagsToStreamInput(StreamRequest, frozen=True):
    tags: _Tags


class RemoveTagsFromStreamInput(StreamRequest, frozen=True):
    tag_keys: _TagKeys


class ListTagsForStreamInput(StreamRequest, frozen=True):
    exclusive_start_tag_key: _TagKey | None = None
    limit: Annotated[int, Meta(ge=1, le=50)] | None = None


class TagResourceInput(KinesisRequest, frozen=True):
    resource_arn: _Arn
    tags: _Tags


class UntagResourceInput(KinesisRequest, frozen=True):
    resource_arn: _Arn
    tag_keys: _TagKeys


class ListTagsForResourceInput(KinesisRequest, frozen=True):
    resource_arn: _Arn


# Shards.


class ShardFilter(KinesisRequest, frozen=True):
    type: Literal[
        "AFTER_SHARD_ID",
        "AT_TRIM_HORIZON",
        "FROM_TRIM_HORIZON",
        "AT_LATEST",
        "AT_TIMESTAMP",
        "FROM_TIMESTAMP",
    ]
    shard_id: _Name | None = None
    timestamp: _Timestamp | None = None


class ListShardsInput(StreamRequest, frozen=True):
    next_token: _Token | None = None
    exclusive_start_shard_id: _Name | None = None
    max_results: _Limit | None = None
    stream_creation_timestamp: _Timestamp | None = None
    shard_filter: ShardFilter | None = None


class SplitShardInput(StreamRequest, frozen=True):
    shard_to_split: _Name
    new_starting_hash_key: _HashKey


class MergeShardsInput(StreamRequest, frozen=True):
    shard_to_merge: _Name
    adjacent_shard_to_merge: _Name


class UpdateShardCountInput(StreamRequest, frozen=True):
    target_shard_count: _Positive
    scaling_type: Literal["UNIFORM_SCALING"]


# Records.


class PutRecordInput(StreamRequest, frozen=True):
    data: _Data
    partition_key: _PartitionKey
    explicit_hash_key: _HashKey | None = None
    sequence_number_for_ordering: _SequenceNumber | None = None
    dry_run: bool | None = None


class PutRecordsRequestEntry(KinesisRequest, frozen=True, gc=False):
    data: _Data
    partition_key: _PartitionKey
    explicit_hash_key: _HashKey | None = None


class PutRecordsInput(StreamRequest, frozen=True):
    records: Annotated[list[PutRecordsRequestEntry], Meta(min_length=1, max_length=500)]
    dry_run: bool | None = None


class GetShardIteratorInput(StreamRequest, frozen=True):
    shard_id: _Name
    shard_iterator_type: IteratorType
    starting_sequence_number: _SequenceNumber | None = None
    timestamp: _Timestamp | None = None
    dry_run: bool | None = None


class GetRecordsInput(KinesisRequest, frozen=True):
    shard_iterator: Annotated[str, Meta(min_length=1, max_length=512)]
    limit: _Limit | None = None
    stream_arn: _Arn | None = None
    dry_run: bool | None = None


# Enhanced fan-out.


class RegisterStreamConsumerInput(KinesisRequest, frozen=True):
    stream_arn: _Arn
    consumer_name: _Name
    tags: _Tags | None = None


class DeregisterStreamConsumerInput(ConsumerRequest, frozen=True):
    pass


class DescribeStreamConsumerInput(ConsumerRequest, frozen=True):
    pass


class ListStreamConsumersInput(KinesisRequest, frozen=True):
    stream_arn: _Arn
    next_token: _Token | None = None
    max_results: _Limit | None = None
    stream_creation_timestamp: _Timestamp | None = None


class StartingPosition(KinesisRequest, frozen=True):
    type: IteratorType
    sequence_number: _SequenceNumber | None = None
    timestamp: _Timestamp | None = None


class SubscribeToShardInput(KinesisRequest, frozen=True):
    consumer_arn: _ConsumerArn
    shard_id: _Name
    starting_position: StartingPosition
    dry_run: bool | None = None
