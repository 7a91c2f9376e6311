"""Removal of the streams of deleted topics, which frees their names in the sequencer's directory.

The most recently deleted topics keep their streams, so native readers can still finish them.
`state/deleted_streams.py` describes the steps. Each may be repeated, by any gateway.
"""

from __future__ import annotations

from itertools import islice
from typing import Protocol, TypeVar

from corfu.client.log_client import LogClient
from corfu.errors import NotMarkedError, UnavailableError
from corfu.gateway.core.tasks import LOG
from corfu.gateway.kafka.state.commands import BeginStreamRemoval, EndStreamRemoval, GatewayCommand
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.model import GatewayState
from corfu.messages import NAMES_PER_MESSAGE_MAX, STREAMS_MAX, NamedStream

from .checkpoints import request_deadline
from .gateway_mark import require_mark
from .recovery import BrokerSettings

V = TypeVar("V")


class StreamRemover(Protocol):
    """The parts of the broker that removals need."""

    log: LogClient
    settings: BrokerSettings

    @property
    def state(self) -> GatewayState:
        """The current gateway state."""

    def fence(self, slot: int) -> int | None:
        """Return the fencing token of a slot that this gateway leads, or else None."""

    async def write(self, command: GatewayCommand[V], slot: int | None = None) -> V:
        """Append a command, and return the result of applying it."""


async def run_stream_removal(broker: StreamRemover) -> None:
    """Start removals, then remove surplus streams while this gateway leads slot 0."""
    while True:
        try:
            # This does not wait for a deleted topic, since earlier streams are never removed.
            await broker.log.directory.open_removal(request_deadline(broker.log))
            while broker.fence(0) is not None and (
                broker.state.deleted.removing or _surplus(broker)
            ):
                await remove_streams(broker, _surplus(broker))
        except (UnavailableError, RefusedError) as error:
            if broker.state.deleted:
                LOG.warning(
                    "cannot free the names of deleted topics: %s; they count towards the limit "
                    "of streams until the replicas run and this key has the gateway mark",
                    error,
                )
            await broker.log.endpoint.sleep(broker.settings.maintenance_s)
        await broker.log.endpoint.sleep(broker.settings.checkpoint_poll_s)


def _surplus(broker: StreamRemover) -> int:
    """Return how many streams to remove. Those kept take at most half of the directory's room."""
    state = broker.state
    room = max(0, STREAMS_MAX - len(state.generations) + len(state.deleted))
    kept = min(broker.settings.deleted_streams_kept, room // 2)
    return max(0, len(state.deleted.waiting) - kept)


async def remove_streams(broker: StreamRemover, count: int) -> None:
    """Remove one batch of streams: those being removed, or else up to `count` of the oldest.

    Raises:
        UnavailableError: The cluster did not respond.
        RefusedError: The gateway's key lacks the gateway mark.
    """
    directory = broker.log.directory
    # This comes first, because a removal that cannot end would block the names of its streams.
    await directory.open_removal(request_deadline(broker.log))
    if count or broker.state.deleted.removing:
        await require_mark(broker.log, "remove the streams of deleted topics")
    if count and not broker.state.deleted.removing:
        oldest = islice(broker.state.deleted.waiting, min(count, NAMES_PER_MESSAGE_MAX))
        await broker.write(BeginStreamRemoval(tuple(oldest)))
    removing = islice(broker.state.deleted.removing.items(), NAMES_PER_MESSAGE_MAX)
    if streams := [NamedStream(name, id_) for id_, name in removing]:
        try:
            kept = await directory.remove_streams(streams, request_deadline(broker.log))
        except NotMarkedError as refusal:
            raise RefusedError(Code.POLICY_VIOLATION, str(refusal)) from refusal
        removed = tuple(each.id for each in streams if each.id not in kept)
        await broker.write(EndStreamRemoval(removed, tuple(sorted(kept))))
