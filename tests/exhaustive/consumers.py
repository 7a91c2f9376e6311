"""Model of Kafka's `group.protocol=consumer`: the real `GroupRebalancer` with modelled clients.

A client has one request in flight, accepts new partitions immediately, and releases revoked ones at
any time. Replies are lost, sessions expire, members leave, restart or change their subscription, a
topic appears, and a new coordinator resumes from the logged commands. In every state, no two
members hold the same partition and no member is fenced. From every quiescent state, the group
converges with every partition held.
"""

from __future__ import annotations

import functools
import struct

from msgspec import Struct, msgpack
from msgspec.structs import replace

from corfu.core.steps import finish
from corfu.gateway.kafka.messages import ConsumerGroupHeartbeatRequest as Heartbeat
from corfu.gateway.kafka.messages import SyncGroupRequest
from corfu.gateway.kafka.rebalance.base import JoinAttempt
from corfu.gateway.kafka.rebalance.classic_encoding import (
    read_assignment,
    read_subscription,
    write_assignment,
)
from corfu.gateway.kafka.rebalance.consumer import (
    JOIN_EPOCH,
    LEAVE_EPOCH,
    STATIC_LEAVE_EPOCH,
    ConsumerHeartbeat,
    check_heartbeat,
)
from corfu.gateway.kafka.rebalance.rebalancer import GroupRebalancer
from corfu.gateway.kafka.rebalance.subscriptions import TopicInfo, assignment_of
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.groups import CONSUMER, KafkaMember, Roster

from .machine import Envelope, InternalAction, Outcome

FIRST = {"t": TopicInfo(b"t", 2)}
LATER = FIRST | {"u": TopicInfo(b"u", 1)}
ROUNDS_MAX = 25


class Ask(Struct, frozen=True):
    kind: str
    member: str
    instance: str | None
    epoch: int
    topics: tuple | None = None
    owned: tuple | None = None
    plan: tuple = ()


class ValueReported(Struct, frozen=True):
    code: Code = Code.NONE
    epoch: int | None = None
    given: tuple | None = None
    plan: tuple = ()
    """The assignment that a classic group leader computes for the current members."""


def _assignment(partitions):
    return write_assignment(
        {topic.decode(): each for topic, each in assignment_of(partitions).items()}
    )


def _places(named):
    return tuple((name.encode(), number) for name, each in named.items() for number in each)


def _subscription(ask):
    names = b"".join(struct.pack(">h", 1) + name.encode() for name in ask.topics)
    return struct.pack(">hi", 1, len(ask.topics)) + names + bytes(4) + _assignment(ask.owned)[2:-4]


def _plan(members):
    """Assign round robin, but skip partitions that others own, like a cooperative assignor."""
    owned = {each.member_id: _places(read_subscription(each.metadata).owned) for each in members}
    plan = []
    for turn, member in enumerate(sorted(owned)):
        taken = {place for other in owned.keys() - {member} for place in owned[other]}
        target = {(b"t", n) for n in range(turn, FIRST["t"].partitions, len(owned))}
        plan.append((member, _assignment(target - taken)))
    return tuple(plan)


def _bytes(roster):
    return msgpack.encode(replace(roster, members=dict(sorted(roster.members.items()))))


class Coordinator:
    def __init__(self, noted=None, *, later=False):
        self.noted = msgpack.decode(noted, type=Roster) if noted else Roster()
        self.later, self.sends = later, []
        self.group = GroupRebalancer(self.noted, 0)

    def own(self):
        return (
            InternalAction("is replaced", "failover"),
            InternalAction("sees a new topic", "topic"),
            *(
                InternalAction(f"ends the session of {each}", "expiry")
                for each in self.group.protocol._session_deadlines
            ),
        )

    def apply(self, event):
        if isinstance(event, Envelope):
            self.group.catalog.refresh(LATER if self.later else FIRST, ())
            tell = functools.partial(self._tell, event.source)
            try:
                getattr(self, f"_{event.message.kind}")(event.message, tell)
            except RefusedError as error:
                tell(error.code)
        elif event.budget == "failover":
            self.group.close()
            self.group = GroupRebalancer(self.noted, 0)
        elif event.budget == "topic":
            self.later = True
        else:
            self.group.protocol._session_deadlines[event.name.split()[-1]] = 0
            self.group.protocol.tick(0)
        if self.group.has_change:
            before = replace(self.noted, members=dict(self.noted.members))
            self.noted = self.group.take_change().apply_to(before)
        sends, self.sends = tuple(self.sends), []
        return Outcome(sends)

    def _tell(self, to, *fields):
        self.sends.append(Envelope("coordinator", to, ValueReported(*fields)))

    def _beat(self, ask, tell):
        request = Heartbeat("g", ask.member, ask.epoch, ask.instance)
        if ask.topics is not None:
            request.rebalance_timeout_ms, request.subscribed_topic_names = 1000, ask.topics
        if ask.owned is not None:
            request.topic_partitions = [
                Heartbeat.Topic(*t) for t in assignment_of(ask.owned).items()
            ]
        check_heartbeat(request)
        heartbeat = ConsumerHeartbeat(request, "", "", 1000, 1000)
        answer = finish(self.group.consumer_heartbeat(heartbeat, 0))
        given = answer.assignment and tuple(
            (each.topic_id, n)
            for each in answer.assignment.topic_partitions
            for n in each.partitions
        )
        tell(Code.NONE, answer.member_epoch, given)

    def _join(self, ask, tell):
        member = KafkaMember(
            ask.member, ask.instance, "", "", 1000, 6000, (("p", _subscription(ask)),)
        )
        steps = self.group.join(
            JoinAttempt(member, CONSUMER, new=ask.epoch == JOIN_EPOCH, version=3),
            lambda told: tell(told.error_code, told.generation_id, None, _plan(told.members)),
            0,
        )
        finish(steps)

    def _sync(self, ask, tell):
        plan = [SyncGroupRequest.Assignment(*each) for each in ask.plan]
        self.group.protocol.sync(
            SyncGroupRequest("g", ask.epoch, ask.member, ask.instance, assignments=plan),
            lambda told: tell(told.error_code, None, _places(read_assignment(told.assignment)[0])),
            0,
        )

    def _heartbeat(self, ask, tell):
        tell(self.group.heartbeat(ask.member, ask.instance, ask.epoch, 0))

    def canonical(self):
        rules = self.group.protocol
        waiting = [list(getattr(rules, name, ())) for name in ("_joining", "_syncing")]
        roster = _bytes(rules.roster)
        return repr((roster, self.facts(), waiting, getattr(rules, "_assigned_from", None)))

    def facts(self):
        return _bytes(self.noted), self.later

    def is_idle(self):
        return True


class Program(Struct, frozen=True):
    """The state of one client."""

    name: str
    next: str = "beat"
    """Next request: always "beat", or "join", "sync", "heartbeat" in turn; "" after leaving."""
    instance: str | None = None
    life: int = 1
    topics: tuple = ("t", "u")
    epoch: int = JOIN_EPOCH
    held: tuple = ()
    given: tuple = ()
    said: tuple | None = None
    """The partitions that it last reported as owned. None if it must send its full state."""
    plan: tuple = ()
    waits: bool = False
    deaf: bool = False

    @property
    def id(self):
        return f"{self.name}{self.life}"


class Client:
    def __init__(self, program):
        self.me = program

    def own(self):
        me = self.me
        if me.waits:
            return () if me.deaf else (InternalAction("loses its connection", "break"),)
        moves = [InternalAction("lets go")] if me.held != me.given else []
        if me.next:
            moves.append(InternalAction("asks"))
        if me.next == "beat" and me.epoch > JOIN_EPOCH:
            moves += [
                InternalAction("stops", "stop"),
                InternalAction("subscribes to u alone", "subscribe"),
            ]
        if me.instance and me.next == "heartbeat":
            moves.append(InternalAction("restarts with the new protocol", "stop"))
        return tuple(moves)

    def apply(self, event):
        me = self.me
        if isinstance(event, Envelope):
            self.me = self._told(event.message)
            fenced = event.message.code not in (
                *(Code.NONE, Code.UNKNOWN_MEMBER_ID),
                *(Code.NOT_COORDINATOR, Code.REBALANCE_IN_PROGRESS),
            )
            return Outcome(wrong=f"{me.id} is told {event.message.code.name}" if fenced else "")
        match event.name:
            case "asks":
                return self._ask(me)
            case "stops":
                epoch = STATIC_LEAVE_EPOCH if me.instance else LEAVE_EPOCH
                return self._ask(replace(me, epoch=epoch, held=(), given=()))
            case "lets go":
                self.me = replace(me, held=me.given, next=me.next.replace("heartbeat", "join"))
            case "loses its connection":
                self.me = replace(me, deaf=True)
            case "subscribes to u alone":
                self.me = replace(me, topics=("u",), said=None)
            case _:
                self.me = Program(me.name, "beat", me.instance, me.life + 1)
        return Outcome()

    def _ask(self, me):
        if me.next == "join":
            me = replace(me, held=me.given, said=None)
        topics = me.topics if me.said is None else None
        owned = me.held if me.held != me.said else None
        ask = Ask(me.next, me.id, me.instance, me.epoch, topics, owned, me.plan)
        self.me = replace(me, waits=True, said=me.held, plan=())
        return Outcome((Envelope(me.name, "coordinator", ask),))

    def _told(self, told):
        me = replace(self.me, waits=False, deaf=False)
        again = "beat" if me.next == "beat" else "join"
        if me.epoch < JOIN_EPOCH:
            return Program(me.name, "beat" if me.instance else "", me.instance, me.life + 1)
        if told.code is Code.UNKNOWN_MEMBER_ID and not self.me.deaf:
            return Program(me.name, again, me.instance, me.life, me.topics)
        if told.code or self.me.deaf:
            return replace(me, next=again, said=None)
        if told.given is not None:
            me = replace(me, given=told.given, held=tuple(sorted({*me.held, *told.given})))
        after = {"join": "sync", "sync": "heartbeat"}.get(me.next, me.next)
        return replace(me, next=after, epoch=told.epoch or me.epoch, plan=told.plan)

    def canonical(self):
        return repr(self.me)

    def facts(self):
        return self.me

    def is_idle(self):
        return not self.me.waits


@functools.cache
def _members(noted):
    return frozenset(msgpack.decode(noted, type=Roster).members)


class GroupModel:
    ghost = None
    prologue = ()

    def __init__(self, name, programs, budgets):
        self.name, self.budgets = name, budgets
        clients = {each.name: functools.partial(Client, each) for each in programs}
        self.nodes = {"coordinator": Coordinator, **clients}

    def observe(self, ghost, told):
        return ghost

    def message_violation(self, facts, envelope):
        return ""

    def wrong(self, facts, ghost):
        (noted, _), *programs = facts
        # A member whose session has expired may keep partitions until it finds out, but cannot
        # commit.
        held = [place for each in programs if each.id in _members(noted) for place in each.held]
        return "two members hold one partition" if len(held) > len(set(held)) else ""

    def quiescent_violation(self, facts, ghost):
        (noted, later), *programs = facts
        coordinator = Coordinator(noted, later=later)
        clients = {each.name: Client(each) for each in programs if each.next}
        for _ in range(ROUNDS_MAX):
            for client in clients.values():
                for move in (each for each in client.own() if not each.budget):
                    for request in client.apply(move).sends:
                        for answer in coordinator.apply(request).sends:
                            if wrong := clients[answer.to].apply(answer).wrong:
                                return wrong
            if _settled(coordinator, [each.me for each in clients.values()]):
                return ""
        return "the group never settles"


def _settled(coordinator, programs):
    wanted = [
        (topic.id, number)
        for name, topic in (LATER if coordinator.later else FIRST).items()
        for number in range(topic.partitions)
        if any(name in each.topics for each in programs)
    ]
    roster = coordinator.noted
    return not programs or (
        roster.state == "Stable"
        and roster.classic == all(each.next != "beat" for each in programs)
        and all(each.epoch == roster.epoch and each.id in roster.members for each in programs)
        and sorted(place for each in programs for place in each.held) == wanted
    )


def models():
    """Return the models by name."""
    a, b, c = map(Program, "abc")
    old_a, old_c = Program("a", "join"), Program("c", "join")
    table = {
        "consumers-failover": ((a, b), {"break": 1, "failover": 1}),
        "consumers-changes": ((a, b), {"break": 2, "topic": 1, "subscribe": 1}),
        "consumers-three": ((a, b, c), {"break": 1, "stop": 1, "failover": 1}),
        "consumers-static": ((replace(a, instance="A"), b), {"break": 1, "stop": 1, "expiry": 1}),
        "consumers-mixed": ((old_a, b), {"break": 1, "stop": 1, "expiry": 1, "failover": 1}),
        "consumers-moving": ((replace(old_a, instance="A"), b, old_c), {"stop": 1}),
    }
    return {name: GroupModel(name, *row) for name, row in table.items()}
