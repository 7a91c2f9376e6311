"""Model of Multi-Paxos while replicas are added and removed, with the real membership commands.

Two consecutive changes make the first and the last majorities disjoint. Phase 1 is atomic, and an
Accept may arrive at any later time. Ballots never jump, so the model also shows that additions and
removals of single replicas do not depend on rule `ballots-above-old-ones`.
"""

from __future__ import annotations

import sys
from functools import cache, partial
from itertools import combinations
from typing import NamedTuple

from msgspec.structs import replace

from corfu.cluster.layout import Replica
from corfu.sequencer.paxos import proposer
from corfu.sequencer.state import machine, model
from corfu.types import Address
from tests.unit.sequencer.state.states import fresh

from .atomic import AtomicModel, with_item
from .planting import Patch

SLOTS = 3
TERMS = 4
_DATA = 10
"""The values from this one on are other commands, one for each leader."""


class Term(NamedTuple):
    ballot: tuple[int, int]
    """The round and the leader."""
    members: tuple[int, ...]
    values: tuple[int | None, ...]
    """By slot, the values that were reported or proposed: +id adds a replica, -id removes it."""
    first_slot: int
    next_slot: int


class State(NamedTuple):
    first: tuple[int, ...]
    changes: tuple[int, ...]
    promised: tuple[tuple[int, int], ...]
    applied: tuple[int, ...]
    terms: tuple[Term, ...] = ()
    votes: frozenset[tuple[int, int, int]] = frozenset()
    """Triples of an acceptor, a slot and the index of a term."""
    log: tuple[int, ...] = ()


def _replica(id_):
    return Replica(id_, bytes([id_]) * 16, Address(f"10.0.0.{id_}", 9700))


@cache
def _encoded(value):
    if value < 0:
        return model.encode(model.RemoveReplica(-value, _replica(-value).incarnation))
    is_change = 0 < value < _DATA
    return model.encode(model.AddReplica(_replica(value)) if is_change else model.Noop())


@cache
def _members_after(first, log):
    state = replace(fresh(((1, 2, 3),)), replicas=tuple(map(_replica, first)))
    for value in log:
        state, _ = machine.apply(state, model.decode(_encoded(value)))
    return tuple(each.id for each in state.replicas)


def _members(state, replica):
    return _members_after(state.first, state.log[: state.applied[replica]])


def is_current(state, term):
    """Rule `change-ends-the-term`."""
    return term.members == _members(state, term.ballot[1])


def _leading(state, index):
    """Return a term if its leader still leads."""
    if index >= len(state.terms):
        return None
    term = state.terms[index]
    leads = state.promised[term.ballot[1]] == term.ballot and is_current(state, term)
    return term if leads else None


def _elect(leader, quorum, state):
    members = _members(state, leader)
    applied = state.applied[leader]
    if len(state.terms) == TERMS or applied == SLOTS:
        return None
    if len(quorum) != proposer.majority(len(members)):
        return None
    if any(each not in members or each not in _members(state, each) for each in quorum):
        return None
    if any((term.ballot[1], term.members) == (leader, members) for term in state.terms):
        return None
    ballot = (max(state.promised[each][0] for each in quorum) + 1, leader)
    values = [None] * SLOTS
    for acceptor, slot, index in sorted(state.votes, key=lambda vote: state.terms[vote[2]].ballot):
        if acceptor in quorum and slot >= applied:
            values[slot] = state.terms[index].values[slot]
    promised = tuple(ballot if id_ in quorum else old for id_, old in enumerate(state.promised))
    term = Term(ballot, members, tuple(values), applied, applied)
    return state._replace(promised=promised, terms=(*state.terms, term))


def _propose(index, state):
    term = _leading(state, index)
    if term is None or term.next_slot == SLOTS:
        return None
    leader = term.ballot[1]
    slot = term.next_slot
    pending = term.values[state.applied[leader] : slot]
    if any(model.changes_membership(_encoded(value)) for value in pending):
        return None
    value = term.values[slot] or (*state.changes, _DATA + leader, _DATA + leader)[slot]
    term = term._replace(values=with_item(term.values, slot, value), next_slot=slot + 1)
    return state._replace(
        terms=with_item(state.terms, index, term), votes=state.votes | {(leader, slot, index)}
    )


def _accept(acceptor, index, slot, state):
    if index >= len(state.terms) or acceptor not in _members(state, acceptor):
        return None
    term = state.terms[index]
    is_sent = acceptor in term.members and term.first_slot <= slot < term.next_slot
    if not is_sent or term.ballot < state.promised[acceptor]:
        return None
    return state._replace(
        promised=with_item(state.promised, acceptor, term.ballot),
        votes=state.votes | {(acceptor, slot, index)},
    )


def _choose(index, slot, state):
    term = _leading(state, index)
    if term is None or slot > len(state.log):
        return None
    votes = sum((each, slot, index) in state.votes for each in term.members)
    if votes < proposer.majority(len(term.members)):
        return None
    if slot == len(state.log):
        return state._replace(log=(*state.log, term.values[slot]))
    return None if state.log[slot] == term.values[slot] else f"slot {slot} has two chosen values"


def _learn(replica, state):
    applied = min(len(state.log), SLOTS - 1)
    return state._replace(applied=with_item(state.applied, replica, applied))


def _model(name, first, changes, candidates):
    ids = sorted({*first, *map(abs, changes)})
    slots = [(index, slot) for index in range(TERMS) for slot in range(SLOTS)]
    steps = {
        "leader": {f"proposes in term {index}": partial(_propose, index) for index in range(TERMS)}
        | {f"counts the votes of term and slot {each}": partial(_choose, *each) for each in slots}
    }
    for id_ in ids:
        own = {f"accepts term and slot {each}": partial(_accept, id_, *each) for each in slots}
        own |= {
            f"is elected by {quorum}": partial(_elect, id_, quorum)
            for size in (1, 2)
            for quorum in combinations(ids, size)
            if id_ in quorum and id_ in candidates
        }
        steps[f"replica {id_}"] = own | {"learns": partial(_learn, id_)}
    state = State(first, changes, ((0, 0),) * (len(ids) + 1), (0,) * (len(ids) + 1))
    return AtomicModel(name, state, steps, lambda _: "")


def models():
    found = (
        _model("membership-grows", (1,), (2, 3), (1, 2)),
        _model("membership-shrinks", (1, 2, 3), (-1, -2), (1, 3)),
        _model("membership-moves", (1,), (2, -1), (1, 2)),
        _model("membership-pair", (1,), (2,), (1, 2)),
    )
    return {each.name: each for each in found}


def term_outlives_change():
    """A leader keeps counting the votes of the membership that elected it."""
    return (Patch(sys.modules[__name__], "is_current", lambda state, term: True),)


def proposed_behind_change():
    """Additions and removals do not hold back later proposals."""
    return (Patch(model, "changes_membership", lambda value: False),)


def half_is_a_quorum():
    """The size of a quorum is only right for odd sizes."""
    return (Patch(proposer, "majority", lambda replicas: (replicas + 1) // 2),)


MEMBERSHIP_BUGS = {
    "membership-term-outlives-change": ("membership-grows", term_outlives_change),
    "membership-proposed-behind-change": ("membership-moves", proposed_behind_change),
    "membership-half-is-a-quorum": ("membership-pair", half_is_a_quorum),
}
