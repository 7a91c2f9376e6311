"""Admission of producers to the topics of guarded streams (rule `plain-writers-recorded`)."""

from __future__ import annotations

from contextlib import suppress

from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError, UsageError
from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.topics import Topic
from corfu.messages import is_removable


class GuardedTopics:
    """Decides whether this gateway may append batches to a topic that `is_read_only`."""

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._refusals: dict[str, str] = {}
        """The reason for each topic whose last lookup was refused."""

    def needs_lookup(self, topic: Topic) -> bool:
        """Return True if a topic is guarded, and this gateway may not use its id now."""
        return topic.is_read_only and self._log.directory.permanent.get(topic.name) != topic.stream

    async def look_up(self, topic: Topic) -> None:
        """Ask the leader to admit plain writers to a topic's stream. `check` has the result."""
        try:
            # After a timeout, `check` makes the producer retry.
            with suppress(UnavailableError):
                await self._admit(topic)
        except UsageError as error:
            self._refusals[topic.name] = str(error)
        else:
            self._refusals.pop(topic.name, None)

    def check(self, topic: Topic) -> None:
        """Raise RefusedError unless a topic accepts batches now."""
        if not self.needs_lookup(topic):
            return
        if (reason := self._refusals.get(topic.name)) is not None:
            raise RefusedError(Code.POLICY_VIOLATION, reason)
        raise RefusedError(Code.NOT_LEADER_OR_FOLLOWER, "the sequencer has not answered in time")

    async def _admit(self, topic: Topic) -> None:
        log, name, deadline = self._log, topic.name, request_deadline(self._log)
        await log.guarded.refresh((name,), deadline)
        stream = log.directory.guarded.get(name)
        if stream is None or stream.id != topic.stream:
            raise UsageError(f"the stream of the topic {name} was removed: refresh the metadata")
        if not is_removable(stream):
            raise UsageError(
                f"{name} is a table, which Kafka clients can only read: write to it with corfu's "
                "own client"
            )
        await log.directory.stream_ids((name,), deadline, create=True)
