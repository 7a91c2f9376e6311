"""Delivers answered admin changes to the leader again, and checks that it executes none of them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

from corfu.client.revisions import Ask, ChangeSender
from corfu.messages import AdminChange, CreateKey, Message, Rejected, Rejection
from corfu.refusals import PlanOutdatedError
from corfu.sequencer.handlers.changes import AdminChanges
from corfu.sequencer.handlers.context import Handler
from corfu.sequencer.handlers.requests import RequestHandler
from corfu.sequencer.process import ReplicaProcess
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World
from corfu.types import NO_BALLOT, Address, Ballot, ClusterId, RequestId

from .invariants import RuleBroken

RULES = {
    "changes-name-revision": "an admin change is not executed after its sender has had the result",
}

_GAP_S_MAX = 0.4
_SENDER = Address("192.0.2.1", 1)
"""No simulated process has this address, so the replies are lost."""


class LateChanges:
    """The admin changes of a run whose senders have had a final result, with all their attempts."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = generator("late changes", world.seed)
        self._group = world.loop.group("late changes")
        self._attempts: dict[RequestId, list[AdminChange]] = {}
        self._answered: dict[RequestId, World] = {}
        """The cluster of each. A link drops the messages of other clusters."""
        self._executed_in: dict[RequestId, Ballot] = {}

    async def record(self, ask: Ask, message: Message) -> Message:
        """Send a client's request, and keep it if it is an envelope."""
        if isinstance(message, AdminChange):
            self._attempts.setdefault(message.request, []).append(message)
        return await ask(message)

    def on_answered(self, request: RequestId, cluster: ClusterId) -> None:
        """Record that a sender has had a final result, and schedule a duplicate."""
        if request in self._attempts and request not in self._answered:
            self._answered[request] = self._world.clusters[cluster]
            if len(self._answered) == 1:
                self._schedule()

    def on_executed(self, message: Message, ballot: Ballot) -> None:
        """Check a request whose handler begins to run at the leader with this ballot."""
        last = self._executed_in.get(message.request, NO_BALLOT)
        # A deposed leader can change nothing. The handler of CreateKey derives the same key again.
        if ballot < last or message.request not in self._attempts or isinstance(message, CreateKey):
            return
        self._executed_in[message.request] = ballot
        if message.request in self._answered:
            self._world.fail(RuleBroken(f"changes-name-revision: {message} was executed late"))

    def stop(self) -> None:
        """Deliver no more duplicates."""
        self._answered.clear()

    def _schedule(self) -> None:
        gap_s = self._rng.uniform(0, _GAP_S_MAX)
        self._group.run(self._world.loop.call_later, gap_s, self._deliver)

    def _deliver(self) -> None:
        if not self._answered:
            return
        request, world = self._rng.choice(list(self._answered.items()))
        envelope = self._rng.choice(self._attempts[request])
        # This bypasses the link, whose encryption would drop a duplicate in a cluster with keys.
        for host in world.leaders():
            if isinstance(process := host.process, ReplicaProcess) and not host.paused:
                assert host.group is not None
                host.group.run(_handle, process, envelope)
                world.count("late admin change")
        self._schedule()


def _handle(process: ReplicaProcess, envelope: AdminChange) -> None:
    process.driver.run(process.core.handle(envelope, _SENDER, process.driver.now()))


@contextmanager
def late_changes(world: World) -> Iterator[None]:
    """Deliver and check duplicates during a block, in which the replicas must be started."""
    late, send, wrap = LateChanges(world), ChangeSender.ask, AdminChanges.wrap

    async def recorded(sender: ChangeSender, message: Message, id_: ClusterId, ask: Ask) -> Message:
        try:
            reply = await send(sender, message, id_, partial(late.record, ask))
        except PlanOutdatedError:
            late.on_answered(message.request, id_)
            raise
        if not (isinstance(reply, Rejected) and reply.reason is Rejection.BUSY):
            late.on_answered(message.request, id_)
        return reply

    def audited(
        changes: AdminChanges, requests: dict[type[Message], RequestHandler]
    ) -> dict[type[Message], Handler]:
        async def execute(handler: RequestHandler, message: Message) -> Message:
            leaders = (host for each in world.clusters.values() for host in each.leaders())
            for core in (h.process.core for h in leaders if isinstance(h.process, ReplicaProcess)):
                if core.admin_changes is changes:
                    late.on_executed(message, core.ballot)
            return await handler(message)

        return wrap(changes, {kind: partial(execute, each) for kind, each in requests.items()})

    with patch.object(ChangeSender, "ask", recorded), patch.object(AdminChanges, "wrap", audited):
        try:
            yield
        finally:
            late.stop()
