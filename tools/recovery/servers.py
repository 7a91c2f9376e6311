"""The requests that a recovery sends to running units and replicas."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple, TypeVar

from corfu.client.cluster import Endpoint
from corfu.cluster.layout import Layout, Unit, overlap
from corfu.errors import AccessError, CorfuError
from corfu.messages import (
    GetServer,
    Message,
    OffsetRun,
    ReadRun,
    RecoverUnit,
    RecoveryStep,
    Refused,
    RunRead,
    ServerIs,
    StoredValue,
    UnitReport,
)
from corfu.ports import DeniedError, UnansweredError
from corfu.types import NO_INCARNATION, Address, Epoch, Offset, Range, UnitId

Progress = Callable[[str], object]
"""Shows one line about the work in progress."""

_Reply = TypeVar("_Reply", bound=Message)
_NO_EPOCH = Epoch(0)
_SILENT_S = 3.0
"""A server that does not answer a trivial request within this time counts as down."""


class RecoveryError(CorfuError):
    """A recovery was refused, or has stopped. It can be run again."""


class ReachedUnit(NamedTuple):
    """A unit process that has answered."""

    address: Address
    report: UnitReport

    def is_unit(self, unit: Unit) -> bool:
        """Return True if this process runs the folder that a layout lists."""
        return (self.report.unit, self.report.incarnation) == (unit.id, unit.incarnation)


class Servers:
    """The servers of one cluster. Calls raise AccessError, and RecoveryError if a unit fails."""

    def __init__(self, endpoint: Endpoint, timeout_s: float) -> None:
        """`endpoint` must have the servers' own key, if the cluster uses keys."""
        self.endpoint = endpoint
        self.timeout_s = timeout_s

    async def ask(self, to: Address, message: Message, *, is_slow: bool = False) -> Message | None:
        """Return a server's reply; None if there is none in time."""
        budget_s = self.timeout_s if is_slow else min(self.timeout_s, _SILENT_S)
        try:
            return await self.endpoint.ask(to, message, budget_s)
        except DeniedError as error:
            raise AccessError(f"{error}; a recovery needs --key cluster.key") from error
        except UnansweredError:
            return None

    async def ask_each(
        self, addresses: Iterable[Address], request: type[Message], kind: type[_Reply]
    ) -> dict[Address, _Reply]:
        """Send a request without fields to servers, and return the replies of the given kind."""
        asked = list(dict.fromkeys(addresses))
        asks = (self.ask(to, request(self.endpoint.new_request())) for to in asked)
        replies = zip(asked, await asyncio.gather(*asks), strict=True)
        return {to: reply for to, reply in replies if isinstance(reply, kind)}

    async def survey(self, addresses: Iterable[Address]) -> list[ReachedUnit]:
        """Return the units that run at these addresses, except those with an unusable journal."""
        running = await self.ask_each(addresses, GetServer, ServerIs)
        replies = await asyncio.gather(*map(self.report, running))
        if late := [str(to) for to, reply in zip(running, replies, strict=True) if reply is None]:
            raise RecoveryError(
                f"the units at {', '.join(late)} run, but sent no report in {self.timeout_s:g} s: "
                "upgrade them if they do not support recovery. After a power loss they first "
                "read their whole journal: wait, and run this command again"
            )
        found = zip(running, replies, strict=True)
        return [ReachedUnit(to, reply) for to, reply in found if isinstance(reply, UnitReport)]

    async def report(self, to: Address) -> Message | None:
        """Ask a unit for its report, and return any reply."""
        request = self.endpoint.new_request()
        message = RecoverUnit(request, RecoveryStep.REPORT, NO_INCARNATION, _NO_EPOCH, ())
        return await self.ask(to, message, is_slow=True)

    async def take_step(
        self,
        unit: ReachedUnit,
        step: RecoveryStep,
        epoch: Epoch = _NO_EPOCH,
        values: tuple[StoredValue, ...] = (),
    ) -> ReachedUnit:
        """Have a unit take a step, and return it with its new report."""
        message = RecoverUnit(self.endpoint.new_request(), step, unit.report.session, epoch, values)
        return ReachedUnit(unit.address, await self._expect(unit, message, UnitReport))

    async def read(self, unit: ReachedUnit, offsets: range, *, with_values: bool) -> RunRead:
        """Return what a unit holds of the first of these offsets."""
        request, session = self.endpoint.new_request(), unit.report.session
        message = ReadRun(request, session, run_of(offsets), with_values)
        return await self._expect(unit, message, RunRead)

    async def _expect(self, unit: ReachedUnit, message: Message, kind: type[_Reply]) -> _Reply:
        reply = await self.ask(unit.address, message, is_slow=True)
        if isinstance(reply, kind):
            return reply
        what = f"refused ({reply.reason.name})" if isinstance(reply, Refused) else "did not answer"
        raise RecoveryError(
            f"unit {unit.report.unit} at {unit.address} {what}: check that it runs and that no "
            "other recovery does, and run this command again"
        )


def run_of(offsets: range) -> OffsetRun:
    """Return the run of some offsets, of which there must be at least one."""
    return OffsetRun(Offset(offsets[0]), Offset(offsets[-1] + 1), offsets.step)


def chain_offsets(layout: Layout, wanted: Range) -> Iterator[tuple[tuple[UnitId, ...], range]]:
    """Yield each chain of each segment that has units and offsets in a range, with the offsets."""
    for segment in layout.segments:
        (start, end), step = overlap(segment, wanted), len(segment.chains)
        for index, chain in enumerate(segment.chains):
            if chain and (offsets := range(start + (index - start) % step, end, step)):
                yield chain, offsets


def ids_text(ids: Iterable[int]) -> str:
    """Return ids as a sorted list for a message."""
    return ", ".join(map(str, sorted(ids)))


def check_missing(missing: Sequence[UnitId], accepted: Iterable[int], risk: str) -> None:
    """Raise RecoveryError unless the operator has named each unit that takes no part."""
    if not {*missing} <= {*accepted}:
        options = " ".join(f"--without {id_}" for id_ in sorted(missing))
        raise RecoveryError(
            f"units {ids_text(missing)} are missing, and {risk}. Start them; if that is "
            f"impossible, add {options}"
        )
