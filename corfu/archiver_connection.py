"""Sends a query to one archiver, and collects its result from bursts of parts."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from corfu.config import PART_BYTES_MAX
from corfu.errors import WireError
from corfu.formats.archive_results import (
    RESULT_BYTES_MAX,
    ArchiveProblem,
    ArchiveResult,
    Completed,
    decode_result,
)
from corfu.messages import (
    ArchivePart,
    ArchiveQuery,
    ArchiverInfo,
    CheckArchiveStore,
    GetArchiveParts,
    Message,
)
from corfu.messages.overloads import RunTaskStep
from corfu.ports import Clock, Network, UnansweredError
from corfu.types import Address, RequestId

MakeQuery = Callable[[RequestId, int], ArchiveQuery]
"""Builds a query from its request id and its `burst_bytes`."""

_PARTS_BUDGET_S = 1.0
_STALLS_MAX = 5

_PAUSE_S_MIN, _PAUSE_S_MAX = 0.01, 0.5
"""The pause before a query is repeated doubles within these bounds."""


NO_ARCHIVER = "no archiver is running: start one with `corfu archive start`"


def archivers_problem(archivers: Sequence[ArchiverInfo]) -> str:
    """Return why none of these archivers can work; "" if one can.

    The leader replaces a worker that has a problem, so one healthy archiver is enough.
    """
    problems = [f"the archiver at {e.address} reports: {e.problem}" for e in archivers]
    return next(iter(problems), NO_ARCHIVER) if all(e.problem for e in archivers) else ""


def no_archiver_text(replicas: Iterable[Address], *, has_keys: bool) -> str:
    """Return why an idle archive cannot be activated, with the command that starts an archiver."""
    options = f"--cluster {','.join(map(str, replicas))}{' --key cluster.key' * has_keys}"
    return (
        "the archive is off, because no archiver is running: start one with `corfu archive start "
        f"--data corfu-archive {options}`. This cluster needs no corfu archive on"
    )


class _Endpoint(Network, Clock, Protocol):
    """The network and the clock of a client or of the leader."""


class _Assembly:
    """The parts of one result that have arrived. All but the last have `PART_BYTES_MAX`."""

    def __init__(self) -> None:
        self.parts: dict[int, bytes] = {}
        self.total: int | None = None
        self.at = 0
        """The position of the first missing part."""
        self.wanted_end = 0

    def add(self, part: Message) -> bool:
        """Store a part. Return True if no more are expected for the current request."""
        if not isinstance(part, ArchivePart):
            return False
        if not 0 < part.total <= RESULT_BYTES_MAX or self.total not in (None, part.total):
            self.total = 0
            return True
        self.total = part.total
        if not part.offset % PART_BYTES_MAX and len(part.data) == min(
            PART_BYTES_MAX, part.total - part.offset
        ):
            self.parts[part.offset] = part.data
        while self.at in self.parts:
            self.at += PART_BYTES_MAX
        return self.at >= min(part.total, self.wanted_end)

    def missing_bytes(self, bytes_max: int) -> int:
        """Return the length of the first gap, up to `bytes_max`."""
        later = [at - self.at for at in self.parts if at > self.at]
        return min(bytes_max, *later) if later else bytes_max


class ArchiverConnection:
    """Queries archivers. The size of a burst doubles while none is lost, and halves otherwise."""

    def __init__(self, network: _Endpoint, burst_bytes_max: int, part_gap_s: float) -> None:
        self._network = network
        self._burst_bytes_max = max(PART_BYTES_MAX, burst_bytes_max)
        self._burst_bytes = min(4 * PART_BYTES_MAX, self._burst_bytes_max)
        self._part_gap_s = part_gap_s

    async def query(self, to: Address, make: MakeQuery, budget_s: float) -> ArchiveResult:
        """Return the result of a query, whose first part must arrive within `budget_s`.

        A busy archiver may drop a result before it has sent all parts. The query is then repeated
        within the budget, unless it is a task's step. Other writes have results of one part.

        Raises:
            UnansweredError: The archiver did not send a complete and valid result.
        """
        network, pause_s = self._network, _PAUSE_S_MIN
        deadline = network.now() + budget_s
        while True:
            query = make(network.new_request(), self._burst_bytes)
            if (result := await self._query_once(to, query, budget_s)) is not None:
                return result
            budget_s = deadline - network.now() - pause_s
            if budget_s <= 0 or isinstance(query, RunTaskStep):
                raise UnansweredError("the result has expired")
            await network.sleep(pause_s)
            pause_s = min(2 * pause_s, _PAUSE_S_MAX)

    async def _query_once(
        self, to: Address, query: ArchiveQuery, budget_s: float
    ) -> ArchiveResult | None:
        """Like `query`, but return None if the result has expired."""
        network, assembly, stalls = self._network, _Assembly(), 0
        await self._receive(to, query, query.burst_bytes, assembly, budget_s)
        while assembly.total and assembly.at < assembly.total and stalls < _STALLS_MAX:
            before, wanted = assembly.at, assembly.missing_bytes(self._burst_bytes)
            rest = GetArchiveParts(network.new_request(), query.request.sequence, before, wanted)
            await self._receive(to, rest, wanted, assembly, _PARTS_BUDGET_S)
            stalls = 0 if assembly.at > before else stalls + 1
        if assembly.total == 0:
            return None
        if assembly.total is None or assembly.at < assembly.total:
            raise UnansweredError("the parts of the result were lost")
        try:
            return decode_result(b"".join([assembly.parts[at] for at in sorted(assembly.parts)]))
        except WireError as error:
            raise UnansweredError(str(error)) from error

    async def check_store(self, archiver: Address, url: str, budget_s: float) -> str | None:
        """Return why an archiver cannot use the store at `url`; None if it can."""
        try:
            result = await self.query(
                archiver, lambda request, burst: CheckArchiveStore(request, burst, url), budget_s
            )
        except UnansweredError as error:
            return str(error) or f"it did not answer within {budget_s:g} s"
        if isinstance(result, ArchiveProblem):
            return result.text
        return None if isinstance(result, Completed) else "it sent an unexpected result"

    async def _receive(
        self, to: Address, message: Message, wanted: int, assembly: _Assembly, budget_s: float
    ) -> None:
        assembly.wanted_end = assembly.at + wanted
        if not await self._network.ask_parts(to, message, budget_s, self._part_gap_s, assembly.add):
            self._burst_bytes = max(PART_BYTES_MAX, self._burst_bytes // 2)
        elif (assembly.total or 0) >= self._burst_bytes:
            self._burst_bytes = min(self._burst_bytes_max, 2 * self._burst_bytes)
