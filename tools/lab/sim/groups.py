"""Groups in a simulated cluster: members on machines of their own, their faults, and invariants.

The history checker judges what members were handed. Here is what only a simulation can see: the
runs at each slot of the Paxos log, and each member's words beside the records that it hands out.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import pairwise

from corfu.client.cluster import Cluster
from corfu.client.heartbeat import HeartbeatRunner, HeartbeatTask
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.keys import Role
from corfu.messages import (
    GROUP_SLOTS,
    NO_MEMBER,
    GroupHeartbeat,
    GroupHeartbeatReply,
    Message,
    RangeCursor,
)
from corfu.runtime.driver import Driver
from corfu.sequencer.process import ReplicaProcess
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.groups import ChangeRuns, OwnedRun, ResetRuns, RunTable, find_group
from corfu.sequencer.state.model import decode
from corfu.streams import StreamRecord
from corfu.tools.lab.history.operations import Cursors, Handling, Operation, RecordKey
from corfu.tools.lab.workload.members import GROUPS, MemberWorkload, Overseer, place_of
from corfu.tools.lab.workload.workload import Recorder
from corfu.types import Address, Slot

from .faults import Step
from .world import Host, RuleBroken, World

LEASE_SHARE = 0.7
"""Of `member_dead_s`. Stated anew, so that a leader which gives longer leases is found out."""

STAGES = ("heir waits", "owner asked", "let go", "proposed", "chosen", "heir told")
"""What a change of hands goes through. After a lease that ran out it begins with "proposed"."""

_PROPOSAL_LOOK_S = 0.0005


def wrong_change(old: RunTable, new: RunTable, *, by_reset: bool) -> str | None:
    """Return the rule that one command broke, if it turned these runs into those."""
    edges = [(0, 0), *(run[:2] for run in new.runs), (GROUP_SLOTS, math.inf)]
    if not all(left[1] == right[0] < right[1] for left, right in pairwise(edges)):
        return f"fence: not every slot is in one run: {new.runs}"
    if new.fence < max(old.fence, *(run.fence for run in new.runs)):
        return f"fence: the group's highest is only {new.fence}"
    for slot in sorted({run.first for run in (*old.runs, *new.runs)}):
        was, now = _run_at(old, slot), _run_at(new, slot)
        is_new = now.fence > old.fence
        if now.fence < was.fence or (now.member != was.member and not is_new):
            return f"fence: {was} has become {now}"
        if now.cursor < was.cursor and not (by_reset and is_new):
            return f"cursor: {was} has become {now}"
    return None


def _run_at(table: RunTable, slot: int) -> OwnedRun:
    return next(run for run in table.runs if slot < run.end)


def _hands_over(value: bytes) -> bool:
    command = decode(value)
    return isinstance(command, ChangeRuns) and any(
        each.heir and each.member for each in command.statements
    )


class Groups:
    """All members of a run, and the runs of their groups as they are chosen.

    Attributes:
        members: One for each seat; who ends is followed by a new one.
        tables: By group, as of the highest slot that any replica has applied.
        reset_fences: By group, the fence of its last reset.
        done_by: By group and place, who did a record last, and under which fence.
    """

    def __init__(self, world: World, recorder: Recorder) -> None:
        self.world = world
        self.recorder = recorder
        self.names = list(GROUPS)[: min(world.options.groups, world.options.members)]
        self.members: list[MemberHost] = []
        self.tables: dict[str, RunTable] = {}
        self.reset_fences: dict[str, int] = defaultdict(int)
        self.done_by: dict[tuple[str, RecordKey], tuple[MemberHost, int]] = {}
        self._all: dict[str, MemberHost] = {}
        self._stages = {stage: asyncio.Event() for stage in STAGES}
        self._overseer: Overseer | None = None
        world.on_chosen = self._chosen

    @property
    def leases_hold(self) -> bool:
        """Whether no replica's clock was faster so far than leases allow for."""
        return self.world.fastest_replica_clock * LEASE_SHARE < 1

    def begin(self) -> None:
        """Start a member in every seat."""
        self.members = [self._new(seat) for seat in range(self.world.options.members)]

    def refill(self) -> None:
        """Start a member in every seat whose last one was killed or told to stop."""
        for seat, member in enumerate(self.members):
            if member.ended:
                self.members[seat] = self._new(seat)

    async def finish(self) -> None:
        """Wait until the healed groups have done every record, and all members have left."""
        self.refill()
        for name in self.names:
            await (await self.overseer()).caught_up(name)
        for member in self.members:
            member.stop()
        await asyncio.gather(*(each.task for each in self._all.values() if not each.tasks.killed))

    async def overseer(self) -> Overseer:
        """Return it, once a replica has answered."""
        while self._overseer is None:
            log = self.world.client()[0]
            try:
                self._overseer = Overseer(await log.open(timeout=5), self.recorder)
            except UnavailableError:
                await log.close()
        return self._overseer

    def reach(self, stage: str) -> None:
        """Note that a change of hands has come to one of `STAGES`."""
        self._stages[stage].set()

    async def reached(self, stage: str) -> None:
        """Wait until the next change of hands is at one of `STAGES`."""
        if stage == "proposed":
            while not any(map(_proposes_hand_over, self.world.leaders())):  # noqa: ASYNC110
                await asyncio.sleep(_PROPOSAL_LOOK_S)
            return
        self._stages[stage].clear()
        await self._stages[stage].wait()

    def recorded(self, operation: Operation) -> None:
        """Take note of an operation of the history."""
        if isinstance(operation, Handling) and operation.done:
            member = self._all[operation.client]
            self.done_by[operation.group, operation.place] = member, operation.fence

    def _new(self, seat: int) -> MemberHost:
        name = f"member{len(self._all) + 1}"
        self._all[name] = MemberHost(self, name, self.names[seat % len(self.names)])
        return self._all[name]

    def _chosen(self, slot: Slot, value: bytes, directory: Directory) -> None:
        for name in self.names:
            found = find_group(directory, name)
            table = found and RunTable.load(directory, found[0])
            if not table or table == self.tables.get(name):
                continue
            by_reset = isinstance(decode(value), ResetRuns)
            if problem := wrong_change(self.tables.get(name, table), table, by_reset=by_reset):
                self.world.fail(RuleBroken(f"{problem}, at slot {slot} of the Paxos log"))
            self.tables[name] = table
            if by_reset:
                self.reset_fences[name] = table.fence
                self.world.note(name, f"is reset, fence {table.fence}")
            elif _hands_over(value):
                self.reach("chosen")
                self.world.note(name, f"slots change hands, fence {table.fence}")
            runs = tuple((run.first, run.fence, place_of(run.cursor)) for run in table.runs)
            now = self.recorder.now()
            self.recorder.keep(Cursors(now, now, f"Paxos slot {slot}", name, runs))


def _proposes_hand_over(leader: Host) -> bool:
    assert isinstance(leader.process, ReplicaProcess)
    group = leader.process.core.group
    vote = group._member.acceptor.accepted.get(Slot(group.applied + 1))
    return vote is not None and _hands_over(vote[1])


class MemberHost(HeartbeatRunner):
    """A machine with one member. As its voice it sees every word, and so knows its lease itself.

    The clock of leases is the true one; that of its timers stands still while it sleeps.
    """

    def __init__(self, groups: Groups, name: str, group: str) -> None:
        world = self._world = groups.world
        super().__init__(lambda: world.loop.now, name)
        self.ended = False
        self.tasks = world.loop.group(name)
        self.addresses: list[Address] = []
        """Of its log and then, as in production, of its words."""
        self._groups = groups
        self._group = group
        self._id = NO_MEMBER
        self._heard: GroupHeartbeatReply | None = None
        self._lease_until = -math.inf
        self._has_lapsed = self._has_left = False
        self._let_go: dict[RangeCursor, None] = {}
        self._workload = MemberWorkload(
            name, group, self._open, groups.recorder, world.options.member, world.seed, self._handed
        )
        world.note(name, f"starts in group {group}")
        self.task = self.tasks.run(lambda: world.loop.create_task(self._workload.run(), name=name))

    def stop(self) -> None:
        """SIGTERM: it finishes its records in hand, and leaves."""
        self._world.note(self.label, "is told to stop")
        self.ended = True
        self._world.loop.call_soon(self._workload.end, context=self.tasks.context.copy())

    def kill(self) -> None:
        """SIGKILL."""
        self._world.note(self.label, "killed")
        self.ended = True
        self.tasks.kill()
        for address in self.addresses:
            self._world.network.close(address)

    async def freeze(self, seconds: float, *, sleeps: bool) -> None:
        """Stop it for a while. If its machine `sleeps`, its timers do not count that time."""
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

    async def run(self, talk: HeartbeatTask, cluster: Cluster) -> None:
        """See `HeartbeatRunner`."""
        driver = self._world.open_driver(None, self._world.client_key(self._role()))
        self.addresses.append(self._world.client_addresses[-1])
        driver.link.cluster = self._world.cluster
        own = _Overheard(driver, cluster, self)
        try:
            await own.open(cluster.settings.timeout_s)
            await talk(own)
        finally:
            own.close()
            driver.stop()

    def _role(self) -> Role:
        """Return the least that will do: making the streams takes a writer."""
        return Role.READER if self._world.options.streams_first else Role.WRITER

    async def _open(self) -> LogClient:
        log, _driver = self._world.open_client(False, self, self._role())
        self.addresses.append(self._world.client_addresses[-1])
        try:
            return await log.open(timeout=5)
        except UnavailableError:
            await log.close()
            raise

    def says(self, word: GroupHeartbeat) -> None:
        """Note a word that is about to leave."""
        self._id = word.member
        self._let_go |= dict.fromkeys(word.released)
        if word.released:
            self._groups.reach("let go")

    def hears(self, word: GroupHeartbeat, sent: float, heard: GroupHeartbeatReply) -> None:
        """Note the answer to a word."""
        before, self._heard = self._heard, heard
        self._has_lapsed |= before is not None and self._world.loop.now >= self._lease_until
        self._has_left = word.leaving and not heard.ranges
        self._lease_until = sent + LEASE_SHARE * self._world.options.member_dead_s + 1e-3
        first, end = heard.target
        if any(run.first < first or end < run.end for run in heard.ranges):
            self._groups.reach("owner asked")
        elif _slot_count(heard) < end - first:
            self._groups.reach("heir waits")
        if before is not None and _slot_count(heard) > _slot_count(before):
            self._groups.reach("heir told")

    @property
    def has_lapsed(self) -> bool:
        """Whether a lease of it ever ran out: only then may what it has done come again."""
        return self._has_lapsed or (
            not self._has_left and self._world.loop.now >= self._lease_until
        )

    def _handed(self, record: StreamRecord) -> None:
        if broken := self._broken_by(record):
            what = f"{self.label} hands out {record.position} (slot {record.slot})"
            self._world.fail(
                RuleBroken(f"{broken[0]}: {what} at {self._world.loop.now:.6f}, {broken[1]}")
            )

    def _broken_by(self, record: StreamRecord) -> tuple[str, str] | None:
        groups, slot, fence = self._groups, record.slot, record.fence or 0
        if self._world.loop.now >= self._lease_until:
            return "lease", f"but its lease ended at {self._lease_until:.6f}"
        if any(run.first <= slot < run.end and fence <= run.fence for run in self._let_go):
            return "fence", f"but has let go of it under fence {fence}"
        if not groups.leases_hold:
            return None
        if (run := _run_at(groups.tables[self._group], slot)).member != self._id:
            return "lease", f"which is another's: {run}"
        doer, old = groups.done_by.get((self._group, place_of(record.position)), (None, 0))
        if doer is not None and not doer.has_lapsed and old >= groups.reset_fences[self._group]:
            return "cursor", f"though {doer.label} has done it, and has never lost its lease"
        return None


def _slot_count(heard: GroupHeartbeatReply) -> int:
    return sum(run.end - run.first for run in heard.ranges)


class _Overheard(Cluster):
    """A member's way to the leader, which shows words and answers to its host."""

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
            self._host.says(message)
        answer = await super().ask_leader(message, deadline, doing, budget_s, ask=ask)
        if isinstance(message, GroupHeartbeat) and isinstance(answer, GroupHeartbeatReply):
            self._host.hears(message, sent, answer)
        return answer


class GroupFaults:
    """What goes wrong with members, and what is done to their groups."""

    def __init__(self, groups: Groups) -> None:
        self._groups = groups
        self._world = groups.world
        self._dead_s = groups.world.options.member_dead_s

    def kinds(self) -> dict[str, Step]:
        """Return each fault by its name."""
        steps = (
            self.member_stops,
            self.member_killed,
            self.member_frozen,
            self.member_sleeps,
            self.member_cut_off,
            self.member_with_stale_leader,
            self.failover_in_hand_over,
            self.reset,
            self.other_streams,
        )
        return {step.__name__: step for step in steps}

    async def member_stops(self, rng: random.Random) -> None:
        """A member leaves cleanly; another one joins."""
        rng.choice(self._groups.members).stop()
        await asyncio.sleep(self._absence_s(rng))
        self._groups.refill()

    async def member_killed(self, rng: random.Random) -> None:
        """A member dies without a word; another one joins."""
        rng.choice(self._groups.members).kill()
        await asyncio.sleep(self._absence_s(rng))
        self._groups.refill()

    async def member_frozen(self, rng: random.Random) -> None:
        """SIGSTOP, and SIGCONT."""
        await rng.choice(self._groups.members).freeze(self._absence_s(rng), sleeps=False)

    async def member_sleeps(self, rng: random.Random) -> None:
        """A member's machine is suspended."""
        await rng.choice(self._groups.members).freeze(self._absence_s(rng), sleeps=True)

    async def member_cut_off(self, rng: random.Random) -> None:
        """A member reads on, while its words or their answers are lost."""
        ends = [rng.choice(self._groups.members).addresses[-1:], list(self._world.sequencers)]
        rng.shuffle(ends)
        self._world.network.block(*ends)
        await asyncio.sleep(self._absence_s(rng))
        self._world.network.unblock(*ends)

    async def member_with_stale_leader(self, rng: random.Random) -> None:
        """A member's words reach only a leader that is cut off, and whose clock stands still."""
        world, network = self._world, self._world.network
        if not (leaders := world.leaders()):
            return
        leader = rng.choice(leaders)
        side = [leader.address, *rng.choice(self._groups.members).addresses[-1:]]
        everybody = (*(host.address for host in world.hosts), *world.client_addresses)
        rest = [address for address in everybody if address not in side]
        network.partition(side, rest)
        leader.set_clock(0.0)
        await asyncio.sleep(self._dead_s + rng.uniform(0.5, 2))
        leader.set_clock(1.0)
        network.unblock(side, rest)
        network.unblock(rest, side)

    async def failover_in_hand_over(self, rng: random.Random) -> None:
        """A member is replaced, and the leader fails at one of the `STAGES` of what follows."""
        world, groups, stage = self._world, self._groups, rng.choice(STAGES)
        member = rng.choice(groups.members)
        rng.choice((member.stop, member.stop, member.kill))()
        if rng.random() < 0.5:
            groups.refill()
        try:
            async with asyncio.timeout(self._dead_s + 0.5):
                await groups.reached(stage)
        except TimeoutError:
            return
        finally:
            groups.refill()
        if not (leaders := world.leaders()):
            return
        leader, how = rng.choice(leaders), rng.choice(("kill", "pause", "isolate"))
        world.count(f"failover when {stage}")
        world.note(leader.name, f"fails when {stage}: {how}")
        # What it has just sent arrives, or does not.
        if how == "isolate" or rng.random() < 0.5:
            world.network.isolate(leader.address)
        if how == "kill":
            leader.kill()
        elif how == "pause":
            leader.pause()
        await asyncio.sleep(rng.uniform(0.3, 1.5))
        world.network.rejoin(leader.address)
        leader.resume()
        leader.start()

    async def reset(self, rng: random.Random) -> None:
        """An operator resets a group, or skips a record."""
        with suppress(UnavailableError):
            await (await self._groups.overseer()).reset(rng.choice(self._groups.names), rng)

    async def other_streams(self, rng: random.Random) -> None:
        """Somebody tries to join with other streams than the group has."""
        with suppress(UnavailableError):
            overseer = await self._groups.overseer()
            await overseer.join_with_other_streams(rng.choice(self._groups.names), rng)

    def _absence_s(self, rng: random.Random) -> float:
        """Draw a time: within a lease, about its end, or until the slots are others'."""
        return self._dead_s * rng.uniform(*rng.choice(((0, 0.2), (0.5, 1.1), (1, 2))))
