"""Client for the requests that list, inspect, reset and remove consumer groups."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

from corfu.admin.errors import AdminError
from corfu.admin.group_starts import PassedStart, passed_starts
from corfu.client.directory.client import checked_name, nearest
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.messages import (
    GROUP_SLOTS,
    CountsAre,
    GetCounts,
    GetGroup,
    GetGroupMapping,
    GroupDone,
    GroupIs,
    GroupMappingIs,
    GroupRefusal,
    GroupRefused,
    GroupsAre,
    GroupSummary,
    ListGroups,
    Message,
    RangeCursor,
    RemoveGroup,
    ResetGroup,
    SlotMapping,
)
from corfu.messages.overloads import reset_nonce
from corfu.types import Offset, Position

Reply = TypeVar("Reply", bound=Message)

_RESET_TRIES = 10


class GroupClient:
    """Sends consumer group requests to the leader. A refusal raises AdminError."""

    def __init__(self, log: LogClient) -> None:
        self.log = log
        self.trim_mark = Offset(0)
        """The trim mark as of the last listing."""
        self._request = log.endpoint.new_request

    async def all(self) -> list[GroupSummary]:
        """Return all groups, sorted by name."""
        found: list[GroupSummary] = []
        while True:
            message = ListGroups(self._request(), found[-1].name if found else "")
            page = expected(await self.ask(message, "list the groups"), GroupsAre)
            found += page.groups
            self.trim_mark = page.trim_mark
            if not page.more:
                return found

    async def find(self, name: str) -> GroupIs | None:
        """Return the details of one group, or None if it does not exist."""
        message = GetGroup(self._request(), checked_name(name, "group"))
        reply = await self.ask(message, f"find group {name!r}")
        return None if _is_refused(reply, GroupRefusal.NO_GROUP) else expected(reply, GroupIs)

    async def one(self, name: str) -> GroupIs:
        """Return the details of a group that must exist."""
        if (info := await self.find(name)) is None:
            raise no_such_group(name, [each.name for each in await self.all()])
        return info

    async def passed_starts(self, groups: Sequence[GroupSummary]) -> dict[str, PassedStart]:
        """Return the groups whose unread records a stream's policy or trim has deleted."""
        if not groups:
            return {}
        reply = await self.ask(GetCounts(self._request()), "get the leader's counters")
        counts = reply.counts if isinstance(reply, CountsAre) else ()
        if not any(each.name == "has_archive" and each.value for each in counts):
            return {}
        ids = await self.log.stream_ids(self.log.internals.deadline(None))
        found = await passed_starts(
            lambda message: self.ask(message, "get the streams' starts"), self._request, groups, ids
        )
        if found is None:
            raise AdminError("the leader did not report the streams' starts")
        return found

    async def mapping(self, name: str) -> SlotMapping:
        """Return how a group maps records to hash slots."""
        if not await self.log.directory.has_gateways(self.log.internals.deadline(None)):
            return SlotMapping.STORED
        reply = await self.ask(GetGroupMapping(self._request(), name), f"find group {name!r}")
        return expected(reply, GroupMappingIs).mapping.current

    async def reset(
        self,
        current: GroupIs,
        cursor: Position,
        slot: int | None = None,
        mapping: SlotMapping = SlotMapping.STORED,
    ) -> None:
        """Set all cursors of a group, or move the cursor of one slot of `mapping` forwards."""
        name, id_ = current.summary.name, current.summary.group
        nonce = reset_nonce(int.from_bytes(self.log.entropy(8)) // 4 + 1, mapping)
        first, end = (0, GROUP_SLOTS) if slot is None else (slot, slot + 1)
        for _ in range(_RESET_TRIES):
            to = RangeCursor(first, end, current.fence, cursor)
            message = ResetGroup(self._request(), name, id_, to, slot is not None, nonce)
            reply = await self._change(message, f"reset group {name!r}")
            if not _is_refused(reply, GroupRefusal.OLD_FENCE):
                expected(reply, GroupDone)
                return
            current = await self.one(name)
            if slot is not None and await self.mapping(name) is not mapping:
                break
        raise AdminError(f"the slots of group {name} keep being reassigned: try again")

    async def remove(self, current: GroupSummary) -> None:
        """Remove a group."""
        message = RemoveGroup(self._request(), current.name, current.group)
        expected(await self._change(message, f"remove group {current.name!r}"), GroupDone)

    async def ask(self, message: Message, operation: str) -> Message:
        """Send a request to the leader and return its reply."""
        return await self.log.directory.ask(message, self.log.internals.deadline(None), operation)

    async def _change(self, message: Message, operation: str) -> Message:
        try:
            return await self.ask(message, operation)
        except UnavailableError as error:
            raise UnavailableError(f"{error}; it may have been done", "unknown") from error


def no_such_group(name: str, names: list[str]) -> AdminError:
    """Return the error for an unknown group, which suggests a similar one of `names`."""
    similar = nearest(name, names)
    hint = "corfu group ls lists them" if similar is None else f"did you mean {similar!r}?"
    return AdminError(f"there is no group {name!r}: {hint}")


def _is_refused(reply: Message, reason: GroupRefusal) -> bool:
    return isinstance(reply, GroupRefused) and reply.reason is reason


def expected(reply: Message, kind: type[Reply]) -> Reply:
    """Return `reply` if it has the type `kind`; otherwise raise AdminError."""
    if isinstance(reply, kind):
        return reply
    if isinstance(reply, GroupRefused):
        raise AdminError(reply.detail)
    raise AdminError(f"unexpected reply from the leader: {type(reply).__name__}")
