"""Finds the consumer groups whose unread records a stream's retention or trim has deleted."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

from corfu.messages import (
    STATES_PER_MESSAGE_MAX,
    ArchiveIs,
    GetArchive,
    GetStreamStates,
    GroupSummary,
    Message,
    StreamState,
    StreamStatesAre,
)
from corfu.types import Offset, RequestId, StreamId

AskLeader = Callable[[Message], Awaitable[Message | None]]


class PassedStart(NamedTuple):
    """The start of a stream that has risen above a group's lowest cursor."""

    stream: str
    start: Offset


async def passed_starts(
    ask: AskLeader,
    new_request: Callable[[], RequestId],
    groups: Sequence[GroupSummary],
    ids: Mapping[str, StreamId],
) -> dict[str, PassedStart] | None:
    """Return the groups whose members get a TrimmedError; None if the leader does not reply.

    The archive must be on. A group skips what was deleted before it was created or reset.
    """
    wanted = sorted({ids[name] for each in groups for name in each.streams if name in ids})
    states: dict[StreamId, StreamState] = {}
    for at in range(0, len(wanted), STATES_PER_MESSAGE_MAX):
        part = tuple(wanted[at : at + STATES_PER_MESSAGE_MAX])
        reply = await ask(GetStreamStates(new_request(), 0, part))
        if not isinstance(reply, StreamStatesAre):
            return None
        states |= {each.stream: each for each in reply.states}
    found: dict[str, PassedStart] = {}
    for group in groups:
        own = [(name, states[ids[name]]) for name in group.streams if name in ids]
        if not (ahead := [each for each in own if group.cursor.offset < each[1].start]):
            continue
        reply = await ask(GetArchive(new_request(), False, group.name))
        if not isinstance(reply, ArchiveIs):
            return None
        for name, state in ahead:
            if state.start_revision > reply.accepted:
                found[group.name] = PassedStart(name, state.start)
    return found
