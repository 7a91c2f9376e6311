"""The worker's assignment of tasks to archivers, which include the worker itself.

A task goes to the archiver that has recently spent the least time on tasks. A peer that fails or is
far slower than the others is suspended for a while. The worker is never suspended and has no time
limit, so every task that one archiver could finish is finished.
"""

from __future__ import annotations

import asyncio
import enum
import math
from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterator, Sequence
from statistics import median
from typing import TypeVar

from msgspec import Struct, field, msgpack

from corfu.archiver.activity import waiting
from corfu.archiver.files.manifest import DataFile
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.store import StoreError
from corfu.client.log_client import LogClient
from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import CorfuError
from corfu.formats.archive_results import ArchiveProblem, FileChunk
from corfu.messages.overloads import RunTaskStep
from corfu.ports import UnansweredError
from corfu.types import Address

from .publisher import ManifestEdit, OutdatedError, Publisher
from .task_runner import TaskRunner
from .tasks import (
    Built,
    ContinueCompaction,
    FilesStored,
    StartCompaction,
    Step,
    StoreFiles,
    TaskRequest,
    TaskResult,
    decode_task_result,
)

R = TypeVar("R")

_RENEWAL_BUDGET_S = 5.0
_STEP_S_MIN, _COMPACTION_STEP_S_MIN, _SLOW_FACTOR = 15.0, 60.0, 4
"""A peer's step may take this long, plus a multiple of the longest recent step of its type."""

_DURATIONS_KEPT = 16
_SUSPENSION_S_MIN, _SUSPENSION_S_MAX = 0.5, 300.0
"""A suspension doubles with each failure, and halves with each commit."""

_LOAD_HALF_LIFE_S = 60.0


class TaskKind(enum.Enum):
    """The kinds of tasks that have separate slots, so that cuts never wait for maintenance."""

    CUT = enum.auto()
    MAINTENANCE = enum.auto()


SLOTS = {TaskKind.CUT: 2, TaskKind.MAINTENANCE: 1}
"""The slots for open tasks at one archiver. Each holds one file's data, which bounds its memory."""


class PeerFailedError(OutdatedError):
    """A task has failed at another archiver, and has to be assigned again."""


class _Archiver(Struct, eq=False):
    """The worker's record of an archiver.

    Attributes:
        address: None for the worker itself.
        is_ready: Whether it has answered a task request since its last failure.
        tasks: Its open tasks.
        has_ended_tasks: Whether it may hold the memory of a task that has ended.
        load_s: The time that it has spent on steps, with exponential decay.
    """

    address: Address | None
    is_ready: bool = False
    tasks: dict[int, AssignedTask] = field(default_factory=dict)
    has_ended_tasks: bool = False
    load_s: float = 0.0
    suspended_until: float = -math.inf
    suspension_s: float = _SUSPENSION_S_MIN

    def used_slots(self, kind: TaskKind) -> int:
        small = [task.is_small for task in self.tasks.values() if task.kind is kind]
        return small.count(False) + any(small)


class AssignedTask(Struct, eq=False):
    """An open task at an archiver. `failure` gets a text if that archiver is suspended.

    `is_small` marks built cuts that are together smaller than a file. They share one slot.
    """

    id: int
    kind: TaskKind
    archiver: _Archiver
    failure: asyncio.Future[str]
    steps: int = 0
    elapsed_s: float = 0.0
    is_small: bool = False


class TaskScheduler:
    """Assigns tasks, runs their steps and commits their edits."""

    def __init__(
        self,
        log: LogClient,
        runner: TaskRunner,
        publisher: Publisher,
        peers: Callable[[], Sequence[Address]],
        warn: Callable[[str], None],
        task_ids: Iterator[int],
    ) -> None:
        """`peers` returns the other archivers that are alive and may get work.

        `task_ids` must rise for as long as the process runs.
        """
        self._task_ids = task_ids
        self._log = log
        self._now = log.endpoint.now
        self._runner = runner
        self._publisher = publisher
        self._live_peers = peers
        self._warn = warn
        self._session = log.endpoint.new_request().client
        self._own = _Archiver(None, is_ready=True)
        self._peers: dict[Address, _Archiver] = {}
        self._last_task = 0
        self._decayed_at = self._now()
        self._durations: defaultdict[type[Step] | TaskKind, deque[float]] = defaultdict(
            lambda: deque([0.0], _DURATIONS_KEPT)
        )

    @property
    def archiver_count(self) -> int:
        """The number of archivers that can get tasks now; at least 1."""
        return len(self._ready())

    def _ready(self) -> list[_Archiver]:
        return [each for each in (*self._peers.values(), self._own) if each.is_ready]

    def assign(
        self, kind: TaskKind, *, preferred: Container[Address | None] = (), is_local: bool = False
    ) -> AssignedTask:
        """Open a task. One of the `archiver_count` archivers must have a free slot.

        The `preferred` archivers have its input, and None stands for the worker. They are chosen
        unless they have worked one task longer than another archiver.
        """
        typical_s = median(self._durations[kind])

        def cost(archiver: _Archiver) -> tuple[float, int]:
            tasks = len(archiver.tasks) - (archiver.address in preferred)
            return archiver.load_s + tasks * typical_s, tasks

        candidates = [self._own] if is_local else self._ready()
        free = [each for each in candidates if each.used_slots(kind) < SLOTS[kind]]
        assert free
        chosen, failure = min(free, key=cost), asyncio.get_running_loop().create_future()
        self._last_task = next(self._task_ids)
        task = chosen.tasks[self._last_task] = AssignedTask(self._last_task, kind, chosen, failure)
        return task

    def release(self, task: AssignedTask) -> None:
        """End a task, whether or not it is complete."""
        del task.archiver.tasks[task.id]
        task.archiver.has_ended_tasks = True
        self._durations[task.kind].append(task.elapsed_s)
        if task.archiver is self._own:
            self._runner.renew(self._session, self._renewal(self._own))

    async def run(self, task: AssignedTask, step: Step, expected: type[R]) -> R:
        """Run a task's next step, and return its result.

        Raises:
            PeerFailedError: The step has failed at a peer.
            CorfuError: The step has failed at the worker, with this error.
        """
        archiver, began = task.archiver, self._now()
        request = TaskRequest(self._last_task, tuple(archiver.tasks), task.id, task.steps, step)
        task.steps += 1
        if archiver is self._own:
            result = await self._runner.run(self._session, request)
        else:
            with waiting():
                result = await self._run_at_peer(task, request, self._time_limit_s(step))
        if not isinstance(result, expected):
            self._on_declined(task)
            raise PeerFailedError(f"the archiver at {archiver.address} answered {result}")
        elapsed_s = self._now() - began
        if not isinstance(result, Built) or result.edit is not None:
            self._durations[type(step)].append(elapsed_s)
        task.elapsed_s += elapsed_s
        archiver.load_s += elapsed_s
        return result

    async def commit(self, edit: ManifestEdit, tasks: Sequence[AssignedTask]) -> ArchiveView:
        """Have tasks store their files concurrently, and commit their merged edit."""

        async def store(number: int, copies_min: int) -> list[DataFile]:
            steps = [(task, StoreFiles(number, copies_min)) for task in tasks]
            files = []
            for result in await self.run_all(steps, FilesStored):
                if isinstance(result, CorfuError):
                    raise result
                files += result.files
            return files

        view = await self._publisher.publish(edit, store)
        for task in tasks:
            task.archiver.suspension_s = max(task.archiver.suspension_s / 2, _SUSPENSION_S_MIN)
        return view

    async def run_all(
        self, steps: Sequence[tuple[AssignedTask, Step]], expected: type[R]
    ) -> list[R | CorfuError]:
        """Run steps of different tasks concurrently. Return the result or the error of each."""

        async def run(task: AssignedTask, step: Step) -> R | CorfuError:
            try:
                return await self.run(task, step, expected)
            except CorfuError as error:
                return error

        return await asyncio.gather(*(run(task, step) for task, step in steps))

    # Peers.

    def _time_limit_s(self, step: Step) -> float:
        is_compaction = isinstance(step, StartCompaction | ContinueCompaction)
        least_s = _COMPACTION_STEP_S_MIN if is_compaction else _STEP_S_MIN
        return least_s + _SLOW_FACTOR * max(self._durations[type(step)])

    async def _run_at_peer(
        self, task: AssignedTask, request: TaskRequest, limit_s: float
    ) -> TaskResult:
        if not task.failure.done():
            asking = asyncio.ensure_future(self._ask(task.archiver, request, limit_s))
            try:
                await asyncio.wait((asking, task.failure), return_when=asyncio.FIRST_COMPLETED)
            finally:
                asking.cancel()
            if asking.done() and (result := asking.result()) is not None:
                return result
        raise PeerFailedError(task.failure.result())

    async def _ask(
        self, peer: _Archiver, request: TaskRequest, limit_s: float
    ) -> TaskResult | None:
        """Return a peer's result. If there is none, suspend the peer."""
        assert peer.address is not None
        if len(data := msgpack.encode(request)) > ENTRY_BYTES_MAX:
            self._suspend(peer, f"a request of {len(data):,} bytes does not fit in a message")
            return None
        began = self._now()
        try:
            result = await self._log.archive.connection.query(
                peer.address, lambda id_, burst: RunTaskStep(id_, burst, data), limit_s
            )
            if isinstance(result, FileChunk):
                return decode_task_result(result.data)
            why = result.text if isinstance(result, ArchiveProblem) else f"it answered {result}"
        except UnansweredError:
            why = f"it did not answer within {limit_s:.0f} s"
            if request.step is not None:
                # Even if it stays slow, the worker waits for it only a small part of the time.
                lost_s = (self._now() - began) * len(self._peers)
                peer.suspension_s = max(peer.suspension_s, _SLOW_FACTOR * lost_s)
        except StoreError as error:
            why = str(error)
        self._suspend(peer, why)
        return None

    def _on_declined(self, task: AssignedTask) -> None:
        """Keep a peer that declines all tasks from getting them all, as the least loaded one."""
        task.archiver.load_s = max(each.load_s for each in self._ready())
        # Maintenance also fails at a healthy archiver, in every pass, while a file is unreadable.
        if task.kind is TaskKind.CUT:
            self._stop_assigning(task.archiver)

    def _suspend(self, peer: _Archiver, why: str) -> None:
        for task in peer.tasks.values():
            if not task.failure.done():
                task.failure.set_result(f"the archiver at {peer.address} is suspended: {why}")
                self._warn(
                    f"the tasks of the archiver at {peer.address} are reassigned: {why}; "
                    "check its machine if this repeats"
                )
        self._stop_assigning(peer)

    def _stop_assigning(self, peer: _Archiver) -> None:
        peer.is_ready = False
        if self._now() >= peer.suspended_until:
            peer.suspended_until = self._now() + peer.suspension_s
            peer.suspension_s = min(2 * peer.suspension_s, _SUSPENSION_S_MAX)

    def _renewal(self, archiver: _Archiver) -> TaskRequest:
        return TaskRequest(self._last_task, tuple(archiver.tasks))

    async def renew(self) -> None:
        """Renew the open tasks, and probe the peers that are not ready. Call it periodically."""
        live, now = self._live_peers(), self._now()
        for address, peer in self._peers.items():
            if address not in live:
                self._suspend(peer, "it has stopped, or is being retired")
        self._peers = {address: self._peers.get(address) or _Archiver(address) for address in live}
        for archiver in (self._own, *self._peers.values()):
            archiver.load_s *= 0.5 ** ((now - self._decayed_at) / _LOAD_HALF_LIFE_S)
        self._decayed_at = now
        self._runner.renew(self._session, self._renewal(self._own))
        await asyncio.gather(*map(self._renew_at, self._peers.values()))

    async def _renew_at(self, peer: _Archiver) -> None:
        is_probe = not peer.is_ready and self._now() >= peer.suspended_until
        has_tasks = any(not task.failure.done() for task in peer.tasks.values())
        if is_probe or has_tasks or peer.has_ended_tasks:
            peer.has_ended_tasks = False
            if await self._ask(peer, self._renewal(peer), _RENEWAL_BUDGET_S) is not None:
                peer.is_ready |= is_probe
