"""The options of a queue's worker, and the state that its program and its session share."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from datetime import datetime
from typing import NamedTuple

from corfu.api.internals import LogInternals
from corfu.client.directory.client import checked_name
from corfu.errors import UsageError
from corfu.groups.dead_letters import default_dead_stream
from corfu.groups.group_connection import GroupConnection
from corfu.messages import NAME_LENGTH_MAX, QUEUE_GROUP_SUFFIX
from corfu.places import Edge, OnLost, Place, checked_integer
from corfu.queues.jobs import JobBuffer, Outcomes
from corfu.queues.membership import QueueMembership

_NAME_MAX = NAME_LENGTH_MAX - len(QUEUE_GROUP_SUFFIX)
_TRIES_MAX = 1_000_000


class QueueOptions(NamedTuple):
    """The arguments of `Log.queue`."""

    name: str
    streams: tuple[str, ...]
    start: Place | Edge | datetime
    on_lost: OnLost
    idle_timeout: float | None
    tries: int | None
    dead: str | None
    prefetch: bool

    @property
    def dead_stream(self) -> str:
        """The dead-letter stream. Unless `dead` names it, the first letter creates it."""
        return self.dead or default_dead_stream(self.name, self.streams)

    def checked(self) -> QueueOptions:
        """Return these options, or raise UsageError if one is invalid."""
        if not isinstance(self.prefetch, bool):
            raise UsageError(f"prefetch must be True or False, not {self.prefetch!r:.60}")
        tries = None if self.tries is None else checked_integer(self.tries, "tries")
        if tries is not None and not 1 <= tries <= _TRIES_MAX:
            raise UsageError(f"tries must be None or from 1 to {_TRIES_MAX:,}, not {tries!r}")
        if self.dead is not None and checked_name(self.dead) in self.streams:
            raise UsageError(
                f"dead-letter stream {self.dead!r} must not be one of the queue's input streams"
            )
        return self._replace(tries=tries)


def queue_group(name: object) -> str:
    """Return the name of a queue's consumer group. Raises UsageError if `name` is invalid."""
    if isinstance(name, str) and len(name) > _NAME_MAX:
        raise UsageError(f"a queue's name may have {_NAME_MAX} characters, not {len(name)}")
    return checked_name(name, "queue") + QUEUE_GROUP_SUFFIX


class WorkerContext:
    """What a worker's program and its session share. They may run in different threads.

    Attributes:
        now: The lease clock.
        flushes: The functions to call once the outcomes before them are stored or discarded.
        lost_outcomes: Increases whenever outcomes are discarded.
        is_closing: Whether the program is leaving the worker's `with` block.
        exit_error: The error that is the cause of that, if a job may have raised it.
    """

    def __init__(
        self, log: LogInternals, options: QueueOptions, connection: GroupConnection
    ) -> None:
        self.options = options
        self.worker = connection.member
        self.now = connection.now
        self.buffer, self.outcomes = JobBuffer(), Outcomes(log.wall_time, connection.now)
        self.membership = QueueMembership(connection.now, connection.lock)
        self.flushes: deque[Callable[[], None]] = deque()
        self.lost_outcomes = 0
        self.is_closing = False
        self.exit_error: BaseException | None = None
