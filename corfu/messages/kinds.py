"""What makes a message: a request id, a number, and who may send it."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from msgspec import Struct

from corfu.keys import Role
from corfu.types import RequestId

U16, U32 = "H", "I"
"""Mark a field, as `Annotated[int, U32]`: the number in its place has so many bits, and not 64.

Of a list or of bytes that number is their count; see `corfu.codec`.
"""


class Message(Struct, frozen=True):
    """What one process tells another. `request` is the id of the request that it is or answers."""

    request: RequestId


NUMBERED: dict[int, type[Message]] = {}
"""What `numbered` was told, in the order of the definitions."""

REPLIES: set[type[Message]] = set()
"""Messages that answer a request: they complete the ask with the same request id.

Paxos messages are not asked but sent; their roles match answers by ballot and slot.
"""

ROLES: dict[type[Message], Role] = {}
"""The least role that may send each message."""

AnyMessage = TypeVar("AnyMessage", bound=Message)


def numbered(
    number: int, role: Role | None = None, *, reply: bool = False
) -> Callable[[type[AnyMessage]], type[AnyMessage]]:
    """Give a message the number that stands for it in frames; `reply`: it answers a request.

    `role` is the least that may send it. Every message has one but replies, which are servers'.
    Numbers are for ever: a message that goes leaves its number unused.
    """
    assert number not in NUMBERED
    assert reply == (role is None)

    def register(message: type[AnyMessage]) -> type[AnyMessage]:
        NUMBERED[number] = message
        ROLES[message] = role or Role.SERVER
        if reply:
            REPLIES.add(message)
        return message

    return register
