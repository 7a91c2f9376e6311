"""The field numbers of Pulsar's protocol buffers, and the message classes built from them.

Names are those of Pulsar's `PulsarApi.proto` in snake case, without the prefix `Command`. Unused
fields are omitted. Enums are plain integers, so a handler must check their values.
"""

from __future__ import annotations

import re
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

# A field is `number:name:type`, with `=default` if that is not zero. The suffix `!` marks a
# required field, and `*` a repeated one. Message ids are signed here, because clients send -1.
# Record keys and properties are bytes here, because some clients do not send UTF-8.
_VALUES = """
KeyValue  1:key:string! 2:value:string!
Property  1:key:bytes! 2:value:bytes!
IntRange  1:start:int32! 2:end:int32!
Schema  1:name:string! 3:schema_data:bytes! 4:type:int32! 5:properties:KeyValue*
KeySharedMeta  1:key_shared_mode:int32! 3:hash_ranges:IntRange* 4:allow_out_of_order_delivery:bool
AuthData  1:auth_method_name:string 2:auth_data:bytes
FeatureFlags  1:supports_auth_refresh:bool 2:supports_broker_entry_metadata:bool
    3:supports_partial_producer:bool 4:supports_topic_watchers:bool
    5:supports_get_partitioned_metadata_without_auto_creation:bool
    6:supports_repl_dedup_by_lid_and_eid:bool 7:supports_topic_watcher_reconcile:bool
EncryptionKeys  1:key:string! 2:value:bytes! 3:metadata:KeyValue*
MessageIdData  1:ledger_id:int64! 2:entry_id:int64! 3:partition:int32=-1 4:batch_index:int32=-1
    5:ack_set:int64* 6:batch_size:int32 7:first_chunk_message_id:MessageIdData
MessageMetadata  1:producer_name:string! 2:sequence_id:uint64! 3:publish_time:uint64!
    4:properties:Property* 6:partition_key:bytes 8:compression:int32 9:uncompressed_size:uint32
    11:num_messages_in_batch:int32=1 12:event_time:uint64 13:encryption_keys:EncryptionKeys*
    16:schema_version:bytes 17:partition_key_b64_encoded:bool 18:ordering_key:bytes
    19:deliver_at_time:int64 20:marker_type:int32 22:txnid_least_bits:uint64
    23:txnid_most_bits:uint64 24:highest_sequence_id:uint64 25:null_value:bool 26:uuid:string
    27:num_chunks_from_msg:int32 28:total_chunk_msg_size:int32 29:chunk_id:int32
    30:null_partition_key:bool
SingleMessageMetadata  1:properties:Property* 2:partition_key:bytes 3:payload_size:int32!
    4:compacted_out:bool 5:event_time:uint64 6:partition_key_b64_encoded:bool 7:ordering_key:bytes
    8:sequence_id:uint64 9:null_value:bool 10:null_partition_key:bool
"""

# Each command starts with its type, which is also its field number in `BaseCommand`.
_COMMANDS = """
2 Connect  1:client_version:string! 3:auth_data:bytes 4:protocol_version:int32
    5:auth_method_name:string 6:proxy_to_broker_url:string 7:original_principal:string
    10:feature_flags:FeatureFlags
3 Connected  1:server_version:string! 2:protocol_version:int32 3:max_message_size:int32
    4:feature_flags:FeatureFlags
4 Subscribe  1:topic:string! 2:subscription:string! 3:sub_type:int32! 4:consumer_id:uint64!
    5:request_id:uint64! 6:consumer_name:string 7:priority_level:int32 8:durable:bool=true
    9:start_message_id:MessageIdData 10:metadata:KeyValue* 11:read_compacted:bool 12:schema:Schema
    13:initial_position:int32 14:replicate_subscription_state:bool
    15:force_topic_creation:bool=true 16:start_message_rollback_duration_sec:uint64
    17:key_shared_meta:KeySharedMeta 18:subscription_properties:KeyValue* 19:consumer_epoch:uint64
5 Producer  1:topic:string! 2:producer_id:uint64! 3:request_id:uint64! 4:producer_name:string
    5:encrypted:bool 6:metadata:KeyValue* 7:schema:Schema 8:epoch:uint64
    9:user_provided_producer_name:bool=true 10:producer_access_mode:int32 11:topic_epoch:uint64
    12:txn_enabled:bool 13:initial_subscription_name:string
6 Send  1:producer_id:uint64! 2:sequence_id:uint64! 3:num_messages:int32=1
    4:txnid_least_bits:uint64 5:txnid_most_bits:uint64 6:highest_sequence_id:uint64
    7:is_chunk:bool 8:marker:bool
7 SendReceipt  1:producer_id:uint64! 2:sequence_id:uint64! 3:message_id:MessageIdData
    4:highest_sequence_id:uint64
8 SendError  1:producer_id:uint64! 2:sequence_id:uint64! 3:error:int32! 4:message:string!
9 Message  1:consumer_id:uint64! 2:message_id:MessageIdData! 3:redelivery_count:uint32
    4:ack_set:int64* 5:consumer_epoch:uint64
10 Ack  1:consumer_id:uint64! 2:ack_type:int32! 3:message_id:MessageIdData*
    4:validation_error:int32 6:txnid_least_bits:uint64 7:txnid_most_bits:uint64 8:request_id:uint64
11 Flow  1:consumer_id:uint64! 2:message_permits:uint32!
12 Unsubscribe  1:consumer_id:uint64! 2:request_id:uint64! 3:force:bool
13 Success  1:request_id:uint64! 2:schema:Schema
14 Error  1:request_id:uint64! 2:error:int32! 3:message:string!
15 CloseProducer  1:producer_id:uint64! 2:request_id:uint64!
16 CloseConsumer  1:consumer_id:uint64! 2:request_id:uint64!
17 ProducerSuccess  1:request_id:uint64! 2:producer_name:string! 3:last_sequence_id:int64=-1
    4:schema_version:bytes 5:topic_epoch:uint64 6:producer_ready:bool=true
18 Ping
19 Pong
20 RedeliverUnacknowledgedMessages  1:consumer_id:uint64! 2:message_ids:MessageIdData*
    3:consumer_epoch:uint64
21 PartitionedTopicMetadata  1:topic:string! 2:request_id:uint64!
    6:metadata_auto_creation_enabled:bool=true
22 PartitionedTopicMetadataResponse  1:partitions:uint32 2:request_id:uint64! 3:response:int32
    4:error:int32 5:message:string
23 LookupTopic  1:topic:string! 2:request_id:uint64! 3:authoritative:bool
    7:advertised_listener_name:string
24 LookupTopicResponse  1:broker_service_url:string 2:broker_service_url_tls:string
    3:response:int32 4:request_id:uint64! 5:authoritative:bool 6:error:int32 7:message:string
    8:proxy_through_service_url:bool
25 ConsumerStats  1:request_id:uint64! 4:consumer_id:uint64!
26 ConsumerStatsResponse  1:request_id:uint64! 2:error_code:int32 3:error_message:string
    4:msg_rate_out:double 5:msg_throughput_out:double 6:msg_rate_redeliver:double
    7:consumer_name:string 8:available_permits:uint64 9:unacked_messages:uint64
    10:blocked_consumer_on_unacked_msgs:bool 11:address:string 12:connected_since:string
    13:type:string 14:msg_rate_expired:double 15:msg_backlog:uint64 16:message_ack_rate:double
28 Seek  1:consumer_id:uint64! 2:request_id:uint64! 3:message_id:MessageIdData
    4:message_publish_time:uint64
29 GetLastMessageId  1:consumer_id:uint64! 2:request_id:uint64!
30 GetLastMessageIdResponse  1:last_message_id:MessageIdData! 2:request_id:uint64!
    3:consumer_mark_delete_position:MessageIdData
31 ActiveConsumerChange  1:consumer_id:uint64! 2:is_active:bool
32 GetTopicsOfNamespace  1:request_id:uint64! 2:namespace:string! 3:mode:int32
    4:topics_pattern:string 5:topics_hash:string
33 GetTopicsOfNamespaceResponse  1:request_id:uint64! 2:topics:string* 3:filtered:bool
    4:topics_hash:string 5:changed:bool=true
34 GetSchema  1:request_id:uint64! 2:topic:string! 3:schema_version:bytes
35 GetSchemaResponse  1:request_id:uint64! 2:error_code:int32 3:error_message:string
    4:schema:Schema 5:schema_version:bytes
36 AuthChallenge  2:challenge:AuthData 3:protocol_version:int32
37 AuthResponse  2:response:AuthData
38 AckResponse  1:consumer_id:uint64! 4:error:int32 5:message:string 6:request_id:uint64
39 GetOrCreateSchema  1:request_id:uint64! 2:topic:string! 3:schema:Schema!
40 GetOrCreateSchemaResponse  1:request_id:uint64! 2:error_code:int32 3:error_message:string
    4:schema_version:bytes
50 NewTxn  1:request_id:uint64!
51 NewTxnResponse  1:request_id:uint64! 4:error:int32 5:message:string
52 AddPartitionToTxn  1:request_id:uint64!
53 AddPartitionToTxnResponse  1:request_id:uint64! 4:error:int32 5:message:string
54 AddSubscriptionToTxn  1:request_id:uint64!
55 AddSubscriptionToTxnResponse  1:request_id:uint64! 4:error:int32 5:message:string
56 EndTxn  1:request_id:uint64!
57 EndTxnResponse  1:request_id:uint64! 4:error:int32 5:message:string
58 EndTxnOnPartition  1:request_id:uint64!
59 EndTxnOnPartitionResponse  1:request_id:uint64! 4:error:int32 5:message:string
60 EndTxnOnSubscription  1:request_id:uint64!
61 EndTxnOnSubscriptionResponse  1:request_id:uint64! 4:error:int32 5:message:string
62 TcClientConnectRequest  1:request_id:uint64!
63 TcClientConnectResponse  1:request_id:uint64! 2:error:int32 3:message:string
64 WatchTopicList  1:request_id:uint64!
67 WatchTopicListClose  1:request_id:uint64!
"""

_PACKAGE = "corfu.pulsar"
_FIELD = re.compile(r"(\d+):(\w+):(\w+)(?:=([-\w]+))?([!*]?)")
_Field = descriptor_pb2.FieldDescriptorProto
_Features = descriptor_pb2.FeatureSet


def snake_case(name: str) -> str:
    """Convert a name such as `SendReceipt` to `send_receipt`."""
    return re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", name).lower()


def _rows(table: str) -> list[list[str]]:
    return [row.split() for row in re.split(r"\n(?=\S)", table.strip())]


def _add_message(file: descriptor_pb2.FileDescriptorProto, name: str, fields: list[str]) -> None:
    message = file.message_type.add(name=name)
    for number, field_name, type_, default, suffix in _FIELD.findall(" ".join(fields)):
        label = _Field.LABEL_REPEATED if suffix == "*" else _Field.LABEL_OPTIONAL
        field = message.field.add(name=field_name, number=int(number), label=label)
        if type_.islower():
            field.type = getattr(_Field, f"TYPE_{type_.upper()}")
        else:
            field.type, field.type_name = _Field.TYPE_MESSAGE, f".{_PACKAGE}.{type_}"
        if default:
            field.default_value = default
        if suffix == "!":
            field.options.features.field_presence = _Features.LEGACY_REQUIRED


def _build_classes() -> dict[str, Any]:
    # Unlike proto2, edition 2023 rejects invalid UTF-8 instead of returning bytes for a string.
    file = descriptor_pb2.FileDescriptorProto(
        name="pulsar.proto",
        package=_PACKAGE,
        syntax="editions",
        edition=descriptor_pb2.EDITION_2023,
    )
    file.options.features.repeated_field_encoding = _Features.EXPANDED
    for name, *fields in _rows(_VALUES):
        _add_message(file, name, fields)
    base = ["1:type:int32!"]
    for number, name, *fields in _rows(_COMMANDS):
        _add_message(file, name, fields)
        base.append(f"{number}:{snake_case(name)}:{name}")
    _add_message(file, "BaseCommand", base)
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    types = pool.FindFileByName(file.name).message_types_by_name
    return {name: message_factory.GetMessageClass(type_) for name, type_ in types.items()}


CLASSES = _build_classes()
"""The message classes by name."""
