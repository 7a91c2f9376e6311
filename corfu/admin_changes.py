"""Which requests are admin changes, and their form inside an `AdminChange`."""

from __future__ import annotations

from functools import cache

from corfu.codec import decode_body, encode
from corfu.errors import WireError
from corfu.keys import Role
from corfu.messages import (
    AdminChange,
    GetImage,
    GetState,
    GroupMessage,
    ListAllKeys,
    Message,
    PackedMessage,
    ReportBackup,
    SequencerMessage,
)
from corfu.messages.kinds import ROLES
from corfu.types import RequestId

_NO_CHANGES = (AdminChange, GetImage, GetState, ListAllKeys, ReportBackup)
"""The envelope, the admin's queries, and a report of which each replica keeps only the newest."""


@cache
def is_change_type(kind: type[Message]) -> bool:
    """Return True if requests of this type are admin changes, unless they are dry runs."""
    is_for_leader = issubclass(kind, SequencerMessage | GroupMessage)
    return ROLES.get(kind) is Role.ADMIN and is_for_leader and kind not in _NO_CHANGES


def is_admin_change(message: Message) -> bool:
    """Return True if a request must be sent inside an `AdminChange`."""
    return is_change_type(type(message)) and not getattr(message, "dry_run", False)


def pack_message(message: Message) -> PackedMessage:
    """Return a message without its request id."""
    wire = encode(message)
    return PackedMessage(wire.kind, wire.epoch, wire.offset, wire.body)


def unpack_message(packed: PackedMessage, request: RequestId) -> Message:
    """Reverse `pack_message`. Raises WireError."""
    return decode_body(packed.kind, request, packed.epoch, packed.offset, packed.body)


def change_of(envelope: AdminChange) -> Message:
    """Return the request inside an envelope. Raises WireError unless it is an admin change."""
    message = unpack_message(envelope.change, envelope.request)
    # The sender's role was checked only against the envelope.
    if not is_admin_change(message):
        raise WireError(f"{type(message).__name__} is not an admin change")
    return message
