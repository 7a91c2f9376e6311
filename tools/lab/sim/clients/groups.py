"""Consumer groups in a simulated cluster: member machines and group invariants.

The history checker verifies the records delivered to members. This module checks what only a
simulation can observe: the slot ranges after each Paxos slot, and each member's heartbeats against
the records that it delivers.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable
from itertools import pairwise

from corfu.client.cluster import Cluster
from corfu.client.heartbeat_runner import HeartbeatRunner, HeartbeatTask
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.keys import Role
from corfu.messages import (
    GROUP_SLOTS,
    NO_MEMBER,
    GroupHeartbeat,
    GroupHeartbeatReply,
    GroupIs,
    GroupMapping,
    Message,
    RangeCursor,
    SlotMapping,
)
from corfu.runtime.driver import Driver
from corfu.sequencer.process import ReplicaProcess
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.groups import (
    ChangeRanges,
    OwnedRange,
    RangeTable,
    ResetRanges,
    SwitchMapping,
    find_group,
    mapping_of,
)
from corfu.sequencer.state.model import decode
from corfu.streams import StreamRecord
from corfu.tools.lab.history.operations import Cursors, Handling, Operation, Place
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.world import Host, World
from corfu.tools.lab.workload.members import GROUPS, GroupAdminClient, MemberWorkload, place_of
from corfu.tools.lab.workload.recorder import Recorder
from corfu.types import Address, Slot

LEASE_SHARE = 0.7
"""Lease duration as a fraction of `member_dead_s`.

It is deliberately not imported from the sequencer, so that a leader that grants longer leases is
caught.
"""

STAGES = ("heir waits", "owner asked", "let go", "proposed", "chosen", "heir told")
"""Stages of handing hash slots over to a new owner (the "heir").

A handover after a lease expiry starts at "proposed". The strings appear in traces and reports.
"""

_PROPOSAL_POLL_S = 0.0005


def check_range_change(old: RangeTable, new: RangeTable, *, by_reset: bool) -> str | None:
    """Return the rule violated by a command that changed `old` into `new`, or None."""
    edges = [(0, 0), *(run[:2] for run in new.ranges), (GROUP_SLOTS, math.inf)]
    if not all(left[1] == right[0] < right[1] for left, right in pairwise(edges)):
        return f"fence: the ranges do not cover each slot exactly once: {new.ranges}"
    if new.fence < max(old.fence, *(run.fence for run in new.ranges)):
        return f"fence: the group's fence {new.fence} is below an earlier one or that of a range"
    for slot in sorted({run.first for run in (*old.ranges, *new.ranges)}):
        was, now = _range_at(old, slot), _range_at(new, slot)
        is_new = now.fence > old.fence
        if now.fence < was.fence or (now.member != was.member and not is_new):
            return f"fence: {was} has become {now}"
        if now.cursor < was.cursor and not (by_reset and is_new):
            return f"cursor: {was} has become {now}"
    return None


def _range_at(table: RangeTable, slot: int) -> OwnedRange:
    return next(run for run in table.ranges if slot < run.end)


def _is_handover(value: bytes) -> bool:
    command = decode(value)
    return isinstance(command, ChangeRanges) and any(
        each.new_owner and each.member for each in command.updates
    )


class SimulatedGroups:
    """Runs the consumer group members of a simulation and checks each chosen ownership change.

    Attributes:
        members: The current members. One that ends is replaced at the same index.
        tables: Slot ranges of each group, as of the highest Paxos slot that any replica has
            applied.
        reset_fences: Fence of each group's last reset.
        done_by: The member that last processed a record and its fence, by group and position.
    """

    def __init__(self, world: World, recorder: Recorder) -> None:
        self.world = world
        self.recorder = recorder
        self.names = list(GROUPS)[: min(world.options.groups, world.options.members)]
        self.members: list[MemberHost] = []
        self.tables: dict[str, RangeTable] = {}
        self._mappings: dict[str, GroupMapping] = {}
        self.reset_fences: dict[str, int] = defaultdict(int)
        self.done_by: dict[tuple[str, Place], tuple[MemberHost, int]] = {}
        self._all: dict[str, MemberHost] = {}
        self._stages = {stage: asyncio.Event() for stage in STAGES}
        self._admin: GroupAdminClient | None = None
        world.on_chosen = self._on_chosen

    @property
    def leases_hold(self) -> bool:
        """Whether all replica clocks have so far stayed within the drift that leases tolerate."""
        return self.world.fastest_replica_clock * LEASE_SHARE < 1

    @property
    def map_by_key(self) -> bool:
        """Whether all groups have finished switching to `SlotMapping.KEY`."""
        return all(self._mappings.get(name) == (SlotMapping.KEY, None) for name in self.names)

    def begin(self) -> None:
        """Start all members."""
        self.members = [self._new_member(index) for index in range(self.world.options.members)]

    def replace_ended(self) -> None:
        """Replace every member that was killed or stopped."""
        for index, member in enumerate(self.members):
            if member.ended:
                self.members[index] = self._new_member(index)

    async def finish(self) -> None:
        """After healing, wait until the groups have processed every record, then stop members."""
        self.replace_ended()
        for name in self.names:
            self._check_shares(await (await self.admin()).caught_up(name))
        for member in self.members:
            member.stop()
        await asyncio.gather(*(each.task for each in self._all.values() if not each.tasks.killed))

    async def admin(self) -> GroupAdminClient:
        """Return the group admin client, connecting first if necessary."""
        while self._admin is None:
            log = self.world.client()[0]
            try:
                self._admin = GroupAdminClient(await log.open(timeout=5), self.recorder)
            except UnavailableError:
                await log.close()
        return self._admin

    def reach(self, stage: str) -> None:
        """Signal that a handover has reached one of `STAGES`."""
        self._stages[stage].set()

    async def reached(self, stage: str) -> None:
        """Wait until the next handover reaches one of `STAGES`."""
        if stage == "proposed":
            while not any(map(_proposes_handover, self.world.leaders())):  # noqa: ASYNC110
                await asyncio.sleep(_PROPOSAL_POLL_S)
            return
        self._stages[stage].clear()
        await self._stages[stage].wait()

    def recorded(self, operation: Operation) -> None:
        """Update `done_by` from an operation that was added to the history."""
        if isinstance(operation, Handling) and operation.done:
            member = self._all[operation.client]
            self.done_by[operation.group, operation.place] = member, operation.fence

    def _check_shares(self, group: GroupIs) -> None:
        sizes = [size for each in group.members if (size := len(range(*each.target)))]
        if sizes and max(sizes) * len(sizes) > 2 * GROUP_SLOTS:
            raise RuleBroken(f"shares: the members of {group.summary.name} have {sizes} slots")

    def _new_member(self, index: int) -> MemberHost:
        name = f"member{len(self._all) + 1}"
        self._all[name] = MemberHost(self, name, self.names[index % len(self.names)])
        return self._all[name]

    def _on_chosen(self, slot: Slot, value: bytes, directory: Directory) -> None:
        for name in self.names:
            found = find_group(directory, name)
            table = found and RangeTable.load(directory, found[0])
            if found:
                self._mappings[name] = mapping_of(directory, found[0])
            if not table or table == self.tables.get(name):
                continue
            command = decode(value)
            by_reset = isinstance(command, ResetRanges)
            if isinstance(command, SwitchMapping):
                self.world.note(name, f"maps by {command.to.name}, fence {table.fence}")
            if problem := check_range_change(
                self.tables.get(name, table), table, by_reset=by_reset
            ):
                self.world.fail(RuleBroken(f"{problem}, at slot {slot} of the Paxos log"))
            self.tables[name] = table
            if by_reset:
                self.reset_fences[name] = table.fence
                self.world.note(name, f"is reset, fence {table.fence}")
            elif _is_handover(value):
                self.reach("chosen")
                self.world.note(name, f"slots change hands, fence {table.fence}")
            runs = tuple((run.first, run.fence, place_of(run.cursor)) for run in table.ranges)
            now = self.recorder.now()
            self.recorder.save(Cursors(now, now, f"Paxos slot {slot}", name, runs))


def _proposes_handover(leader: Host) -> bool:
    assert isinstance(leader.process, ReplicaProcess)
    group = leader.process.core.paxos
    vote = group._context.acceptor.accepted.get(Slot(group.applied + 1))
    return vote is not None and _is_handover(vote[1])


class MemberHost(HeartbeatRunner):
    """Simulated machine that runs one group member and checks each record that it delivers.

    The host is also the member's heartbeat runner, so it sees every heartbeat and tracks the lease
    independently. Leases use true time. The timer clock stops while the machine is suspended.
    """

    def __init__(self, groups: SimulatedGroups, name: str, group: str) -> None:
        world = self._world = groups.world
        super().__init__(lambda: world.loop.now, name)
        self.ended = False
        self.tasks = world.loop.group(name)
        self.addresses: list[Address] = []
        """Addresses of its log client and then of its heartbeat socket, as in production."""
        self._groups = groups
        self._group = group
        self._id = NO_MEMBER
        self._last_reply: GroupHeartbeatReply | None = None
        self._lease_until = -math.inf
        self._lease_expired = self._has_left = False
        self._released: dict[RangeCursor, None] = {}
        self._workload = MemberWorkload(
            name,
            group,
            self._open,
            groups.recorder,
            world.options.member,
            world.seed,
            self._check_delivery,
        )
        world.note(name, f"starts in group {group}")
        self.task = self.tasks.create_task(self._workload.run(), name)

    def stop(self) -> None:
        """Stop the member as with SIGTERM: it finishes the records in progress and leaves."""
        self._world.note(self.label, "is told to stop")
        self.ended = True
        self._world.loop.call_soon(self._workload.end, context=self.tasks.context.copy())

    def kill(self) -> None:
        """Kill the member, as with SIGKILL."""
        self._world.note(self.label, "killed")
        self.ended = True
        self.tasks.kill()
        for address in self.addresses:
            self._world.network.close(address)

    async def freeze(self, seconds: float, *, sleeps: bool) -> None:
        """Pause the member for `seconds`. With `sleeps`, its timers do not count that time."""
        if self.tasks.paused:
            return
        world = self._world
        world.note(self.label, f"{'sleeps' if sleeps else 'is frozen'} for {seconds:.3f} s")
        self.tasks.pause()
        if sleeps:
            self.tasks.set_clock(0.0)
        for address in self.addresses:
            world.network.pause(address)
        try:
            await asyncio.sleep(seconds)
        finally:
            if sleeps:
                self.tasks.set_clock(1.0)
            self.tasks.resume()
            for address in self.addresses:
                world.network.resume(address)

    async def run(self, heartbeat_loop: HeartbeatTask, cluster: Cluster) -> None:
        """Run the heartbeat loop over a separate, observed connection to the leader."""
        driver = self._world.open_driver(None, self._world.client_key(self._role()))
        self.addresses.append(self._world.client_addresses[-1])
        driver.link.cluster = self._world.cluster
        own = _ObservedCluster(driver, cluster, self)
        try:
            await own.open(cluster.settings.timeout_s)
            await heartbeat_loop(own)
        finally:
            own.close()
            driver.stop()

    def _role(self) -> Role:
        """Return the lowest sufficient role. Creating the streams requires a writer."""
        return Role.READER if self._world.options.streams_first else Role.WRITER

    async def _open(self) -> LogClient:
        log, _driver = self._world.open_client(False, self, self._role())
        self.addresses.append(self._world.client_addresses[-1])
        try:
            return await log.open(timeout=5)
        except UnavailableError:
            await log.close()
            raise

    def on_heartbeat(self, heartbeat: GroupHeartbeat) -> None:
        """Record a heartbeat that is about to be sent."""
        self._id = heartbeat.member
        self._released |= dict.fromkeys(heartbeat.released)
        if heartbeat.released:
            self._groups.reach("let go")

    def on_reply(self, heartbeat: GroupHeartbeat, sent: float, reply: GroupHeartbeatReply) -> None:
        """Record the reply to a heartbeat that was sent at time `sent`."""
        before, self._last_reply = self._last_reply, reply
        self._lease_expired |= before is not None and self._world.loop.now >= self._lease_until
        self._has_left = heartbeat.leaving and not reply.ranges
        self._lease_until = sent + LEASE_SHARE * self._world.options.member_dead_s + 1e-3
        first, end = reply.target
        if any(run.first < first or end < run.end for run in reply.ranges):
            self._groups.reach("owner asked")
        elif _slot_count(reply) < end - first:
            self._groups.reach("heir waits")
        if before is not None and _slot_count(reply) > _slot_count(before):
            self._groups.reach("heir told")

    @property
    def lease_expired(self) -> bool:
        """Whether a lease of this member ever expired. Only then may its records be redelivered."""
        return self._lease_expired or (
            not self._has_left and self._world.loop.now >= self._lease_until
        )

    def _check_delivery(self, record: StreamRecord) -> None:
        if violation := self._find_violation(record):
            what = f"{self.label} delivers {record.position} (slot {record.slot})"
            self._world.fail(
                RuleBroken(f"{violation[0]}: {what} at {self._world.loop.now:.6f}, {violation[1]}")
            )

    def _find_violation(self, record: StreamRecord) -> tuple[str, str] | None:
        groups, slot, fence = self._groups, record.slot, record.fence or 0
        if self._world.loop.now >= self._lease_until:
            return "lease", f"but its lease ended at {self._lease_until:.6f}"
        if any(run.first <= slot < run.end and fence <= run.fence for run in self._released):
            return "fence", f"but has released the slot under fence {fence}"
        if not groups.leases_hold:
            return None
        if (run := _range_at(groups.tables[self._group], slot)).member != self._id:
            return "lease", f"but another member owns the slot: {run}"
        processor, old = groups.done_by.get((self._group, place_of(record.position)), (None, 0))
        if (
            processor is not None
            and not processor.lease_expired
            and old >= groups.reset_fences[self._group]
        ):
            return "cursor", f"though {processor.label} has processed it and never lost its lease"
        return None


def _slot_count(reply: GroupHeartbeatReply) -> int:
    return sum(run.end - run.first for run in reply.ranges)


class _ObservedCluster(Cluster):
    """Cluster connection that reports heartbeats and their replies to a `MemberHost`."""

    def __init__(self, driver: Driver, like: Cluster, host: MemberHost) -> None:
        super().__init__(driver, like.settings, like.rng, like.replicas)
        self._host = host

    async def ask_leader(
        self,
        message: Message,
        deadline: float,
        doing: str,
        budget_s: float | None = None,
        *,
        ask: Callable[[Address, Message, float], Awaitable[Message]] | None = None,
    ) -> Message:
        sent = self._host._world.loop.now
        if isinstance(message, GroupHeartbeat):
            self._host.on_heartbeat(message)
        answer = await super().ask_leader(message, deadline, doing, budget_s, ask=ask)
        if isinstance(message, GroupHeartbeat) and isinstance(answer, GroupHeartbeatReply):
            self._host.on_reply(message, sent, answer)
        return answer
