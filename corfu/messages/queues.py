"""Messages with which the leader relays calls from a queue's workers to its dispatcher.

The leader keeps the calls in memory, and does not interpret their bodies. `corfu.queues.requests`
defines those.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from itertools import islice
from typing import NamedTuple

from corfu.keys import Role
from corfu.messages.groups import MemberId
from corfu.messages.kinds import Message, numbered

CALL_BYTES_MAX = 768 << 10
"""The limit of one body, and of all bodies in one message."""

CALLS_PER_MESSAGE = 1024


class CallBody(NamedTuple):
    """The request or the reply of a worker's call. A worker's numbers increase."""

    worker: MemberId
    number: int
    body: bytes


@numbered(256, Role.WRITER)
class CallDispatcher(Message, frozen=True):
    """Worker to leader: pass a request to the dispatcher. It replaces the worker's earlier call.

    The leader replies at once, and again when the call's state changes. The worker repeats the
    message while the call is pending.
    """

    queue: str
    call: CallBody


class CallState(enum.IntEnum):
    """The state of a call at the leader."""

    PENDING = 0
    """The body is the dispatcher's latest status, or empty."""
    ANSWERED = 1
    """The body is the dispatcher's reply. It is empty if the worker must serve the call itself."""
    APPOINTED = 2
    """The queue has no live dispatcher, and the caller must become it."""


@numbered(257, reply=True)
class CallIs(Message, frozen=True):
    """Reply to `CallDispatcher`."""

    state: CallState
    body: bytes


@numbered(258, Role.WRITER)
class PollCalls(Message, frozen=True):
    """Dispatcher to leader: deliver replies, and return the calls that have not been received.

    The leader replies at once. If that reply has no calls, it sends another when one arrives.

    Attributes:
        number: Increases with each poll of this worker. The leader ignores an outdated poll.
        is_first: The dispatcher has just loaded the queue's table, and needs all pending calls.
        timeout_ms: The silence after which the leader may replace the dispatcher. 0 resigns.
        status: The body for the workers whose calls are pending. A dispatcher that is still
            loading has none, and yields to any that has one.
        received: The worker and the number of each call in the last reply.
    """

    queue: str
    worker: MemberId
    number: int
    is_first: bool
    timeout_ms: int
    status: bytes
    received: tuple[tuple[MemberId, int], ...]
    replies: tuple[CallBody, ...]


@numbered(259, reply=True)
class CallsAre(Message, frozen=True):
    """Reply to `PollCalls`.

    Attributes:
        is_dispatcher: False if another worker is the dispatcher.
        has_callers: Whether other workers have called recently. If not, no timeout is running.
    """

    is_dispatcher: bool
    has_callers: bool
    calls: tuple[CallBody, ...]


def first_calls(calls: Iterable[CallBody]) -> tuple[CallBody, ...]:
    """Return the leading calls that fit one message."""
    found, size = [], 0
    for call in islice(calls, CALLS_PER_MESSAGE):
        if (size := size + len(call.body)) > CALL_BYTES_MAX:
            break
        found.append(call)
    return tuple(found)
