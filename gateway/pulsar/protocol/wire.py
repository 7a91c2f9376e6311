"""Pulsar's frames: encoding and decoding of commands, and of the messages that follow them.

A frame is its size, the command's size and the command. Send and Message frames continue with a
checksum, the metadata's size, the metadata and the payload. Sizes have four bytes, big-endian.
"""

from __future__ import annotations

import enum
import struct
from typing import Any, TypeAlias

from crc32c import crc32c
from google.protobuf.message import DecodeError

from .errors import ProtocolError, PulsarError, ServerError
from .fields import CLASSES

Proto: TypeAlias = Any
"""A protocol buffer whose fields are listed in `fields.py`."""

Buffer: TypeAlias = bytes | memoryview

PROTOCOL_VERSION = 21

FEATURE_FLAGS = {"supports_get_partitioned_metadata_without_auto_creation": True}
"""What Connected announces. docs/internals/pulsar-gateway.md describes the effect on clients."""

NO_REQUEST = 2**64 - 1
"""The request id of a broker's command that answers no request, such as its CloseProducer."""

BaseCommand = CLASSES["BaseCommand"]
MessageMetadata = CLASSES["MessageMetadata"]
SingleMessageMetadata = CLASSES["SingleMessageMetadata"]

METADATA_BYTES_MAX = 2 << 20
"""The limit on a command and on a message's metadata, which need more memory once decoded."""

_CHECKSUM_MAGIC = b"\x0e\x01"
_SIZES = struct.Struct(">II")
_CHECKSUM = struct.Struct(">2sI")


class Command(enum.IntEnum):
    """The types of the commands in `fields.py`."""

    CONNECT = 2
    CONNECTED = 3
    SUBSCRIBE = 4
    PRODUCER = 5
    SEND = 6
    SEND_RECEIPT = 7
    SEND_ERROR = 8
    MESSAGE = 9
    ACK = 10
    FLOW = 11
    UNSUBSCRIBE = 12
    SUCCESS = 13
    ERROR = 14
    CLOSE_PRODUCER = 15
    CLOSE_CONSUMER = 16
    PRODUCER_SUCCESS = 17
    PING = 18
    PONG = 19
    REDELIVER_UNACKNOWLEDGED_MESSAGES = 20
    PARTITIONED_TOPIC_METADATA = 21
    PARTITIONED_TOPIC_METADATA_RESPONSE = 22
    LOOKUP_TOPIC = 23
    LOOKUP_TOPIC_RESPONSE = 24
    CONSUMER_STATS = 25
    CONSUMER_STATS_RESPONSE = 26
    SEEK = 28
    GET_LAST_MESSAGE_ID = 29
    GET_LAST_MESSAGE_ID_RESPONSE = 30
    ACTIVE_CONSUMER_CHANGE = 31
    GET_TOPICS_OF_NAMESPACE = 32
    GET_TOPICS_OF_NAMESPACE_RESPONSE = 33
    GET_SCHEMA = 34
    GET_SCHEMA_RESPONSE = 35
    AUTH_CHALLENGE = 36
    AUTH_RESPONSE = 37
    ACK_RESPONSE = 38
    GET_OR_CREATE_SCHEMA = 39
    GET_OR_CREATE_SCHEMA_RESPONSE = 40
    NEW_TXN = 50
    NEW_TXN_RESPONSE = 51
    ADD_PARTITION_TO_TXN = 52
    ADD_PARTITION_TO_TXN_RESPONSE = 53
    ADD_SUBSCRIPTION_TO_TXN = 54
    ADD_SUBSCRIPTION_TO_TXN_RESPONSE = 55
    END_TXN = 56
    END_TXN_RESPONSE = 57
    END_TXN_ON_PARTITION = 58
    END_TXN_ON_PARTITION_RESPONSE = 59
    END_TXN_ON_SUBSCRIPTION = 60
    END_TXN_ON_SUBSCRIPTION_RESPONSE = 61
    TC_CLIENT_CONNECT_REQUEST = 62
    TC_CLIENT_CONNECT_RESPONSE = 63
    WATCH_TOPIC_LIST = 64
    WATCH_TOPIC_LIST_CLOSE = 67

    def __str__(self) -> str:
        return self.name.title().replace("_", "")


class SubType(enum.IntEnum):
    """The values of `Subscribe.sub_type`."""

    EXCLUSIVE = 0
    SHARED = 1
    FAILOVER = 2
    KEY_SHARED = 3

    def __str__(self) -> str:
        return self.name.title()


class AccessMode(enum.IntEnum):
    """The values of `Producer.producer_access_mode`."""

    SHARED = 0
    EXCLUSIVE = 1
    WAIT_FOR_EXCLUSIVE = 2
    EXCLUSIVE_WITH_FENCING = 3


POSITION_EARLIEST = 1
"""`Subscribe.initial_position`. The default is the latest position."""
ACK_CUMULATIVE = 1
"""`Ack.ack_type`. The default is an individual acknowledgement."""
KEY_SHARED_STICKY = 1
"""`KeySharedMeta.key_shared_mode`. The default splits the hash range automatically."""
TOPICS_NON_PERSISTENT = 1
"""`GetTopicsOfNamespace.mode`. The other modes include persistent topics."""
LOOKUP_CONNECT, LOOKUP_FAILED = 1, 2
"""`LookupTopicResponse.response`."""
METADATA_SUCCESS, METADATA_FAILED = range(2)
"""`PartitionedTopicMetadataResponse.response`."""

_FIELD_NAMES = {each: each.name.lower() for each in Command}
_TYPES = {int(each): (each, each.name.lower()) for each in Command}


def encode_command(type_: Command, body_bytes: int = 0, /, **fields: Any) -> bytes:
    """Return the frame of a command. A nested message may be given as a dict.

    For Send and Message, a body of `body_bytes` must follow the result.
    """
    command: bytes = BaseCommand(type=type_, **{_FIELD_NAMES[type_]: fields}).SerializeToString()
    return _SIZES.pack(len(command) + 4 + body_bytes, len(command)) + command


def encode_body(metadata: bytes, payload: Buffer) -> bytes:
    """Return what follows the command in a Send or Message frame, with its checksum."""
    front = len(metadata).to_bytes(4) + metadata
    checksum = _CHECKSUM.pack(_CHECKSUM_MAGIC, crc32c(payload, crc32c(front)))
    return b"".join((checksum, front, payload))


def parse(class_: Any, data: Buffer) -> Proto:
    """Decode a protocol buffer. Raises ProtocolError if it is malformed or incomplete."""
    if len(data) > METADATA_BYTES_MAX:
        raise ProtocolError(
            f"a {class_.__name__} has {len(data):,} bytes, and the limit is {METADATA_BYTES_MAX:,}"
        )
    try:
        message = class_.FromString(data)
    except (DecodeError, UnicodeDecodeError):
        raise ProtocolError(f"malformed {class_.__name__}") from None
    if not message.IsInitialized():
        missing = message.FindInitializationErrors()[0]
        raise ProtocolError(f"{class_.__name__} lacks the required field {missing}")
    return message


def decode_frame(frame: memoryview) -> tuple[Command, Proto, memoryview]:
    """Split a frame, given without its size, into the command's type, its fields and the body.

    Raises:
        ProtocolError: The frame is malformed, or its command is unknown.
    """
    end = 4 + int.from_bytes(frame[:4])
    if end > len(frame):
        raise ProtocolError(f"a command ends at byte {end:,} of a frame of {len(frame):,}")
    command = parse(BaseCommand, frame[4:end])
    if (found := _TYPES.get(command.type)) is None:
        raise ProtocolError(f"unknown command type {command.type}")
    type_, name = found
    if not command.HasField(name) and type_ not in (Command.PING, Command.PONG):
        raise ProtocolError(f"a {type_} command has no fields")
    return type_, getattr(command, name), frame[end:]


def decode_body(body: Buffer) -> tuple[Proto, memoryview]:
    """Verify a body's checksum, if it has one, and return its `MessageMetadata` and payload.

    Raises:
        PulsarError: The checksum is wrong.
        ProtocolError: The body is malformed.
    """
    rest = memoryview(body)
    if rest[:2] == _CHECKSUM_MAGIC:
        expected, rest = int.from_bytes(rest[2:6]), rest[6:]
        if crc32c(rest) != expected:
            raise PulsarError(ServerError.CHECKSUM_ERROR, "the message fails its CRC32C checksum")
    end = 4 + int.from_bytes(rest[:4])
    if end > len(rest):
        raise ProtocolError(f"message metadata ends at byte {end:,} of {len(rest):,}")
    return parse(MessageMetadata, rest[4:end]), rest[end:]
