"""The `Message` base class, and the registry of message numbers and required roles."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from msgspec import Struct

from corfu.keys import Role
from corfu.types import RequestId

U16, U32 = "H", "I"
"""Field annotations, as in `Annotated[int, U32]`, that encode a number in 16 or 32 bits.

The default is 64 bits. For a list or bytes, the number is the length. See `corfu.codec`.
"""


class Message(Struct, frozen=True):
    """Base class of all messages. `request` is the id of this request, or of the one answered."""

    request: RequestId


NUMBERED: dict[int, type[Message]] = {}
"""All registered message classes by number, in order of definition."""

REPLIES: set[type[Message]] = set()
"""The reply messages. A reply completes the pending request with the same request id.

Paxos messages are one-way: the Paxos roles match responses by ballot and slot.
"""

ROLES: dict[type[Message], Role] = {}
"""The minimum role needed to send each message."""

EXTENDED_MESSAGE_MIN = 256
"""The first number that does not fit a frame's kind, and precedes the message's body instead."""

EXTENDED_KINDS = range(243, 248)
"""The frame kinds of messages with such numbers: replies, and then requests by their role.

Roles are checked before a body is reassembled, so the kind must determine the role.
"""

AnyMessage = TypeVar("AnyMessage", bound=Message)


def numbered(
    number: int, role: Role | None = None, *, reply: bool = False
) -> Callable[[type[AnyMessage]], type[AnyMessage]]:
    """Return a decorator that registers a message class under its wire number.

    `role` is the minimum role needed to send it. Replies pass `reply=True` instead, and only
    servers may send them. Numbers are permanent: a removed message leaves its number unused.
    """
    assert number not in NUMBERED
    assert 0 < number < 240 or 248 <= number < 254 or EXTENDED_MESSAGE_MIN <= number <= 0xFFFF
    assert reply == (role is None)

    def register(message: type[AnyMessage]) -> type[AnyMessage]:
        NUMBERED[number] = message
        ROLES[message] = role or Role.SERVER
        if reply:
            REPLIES.add(message)
        return message

    return register
