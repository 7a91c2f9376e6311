"""Models of entries that name their predecessors. They run no production code.

In the models of a chain, each offset's entry names the previous offset. Within an epoch a unit's
values only grow, so it may send any of them downstream at any time, or never. That covers lost,
repeated and reordered messages, and those that wait for a predecessor. The first entry may also be
offered. Each fault ends the epoch.

The model of the client has units that ignore predecessors, as those of release 0.6 do.
"""

from __future__ import annotations

import sys
from functools import partial
from itertools import combinations
from typing import NamedTuple

from .atomic import AtomicModel, with_item
from .planting import Patch

EMPTY, TENTATIVE, ENTRY, JUNK, TORN, LOST = "empty", "tentative", "entry", "junk", "torn", "lost"
FINAL = (ENTRY, JUNK, LOST)


class Chain(NamedTuple):
    units: tuple[tuple[str, ...], ...]
    """The values of each unit, from the head to the tail unit."""
    seen: tuple[str, ...]
    """The values that the tail unit has revealed."""
    faults_left: int
    unsynced: tuple[int, ...] = ()
    """The offsets of the head's last batch, in the order of the journal."""
    is_first_epoch: bool = True


def _predecessor(values, offset):
    return values[offset - 1] if offset else ENTRY


# The rules, which the planted bugs replace.


def head_may_store(values, offset):
    """Rule `stored-after-predecessor`, for a Write."""
    return _predecessor(values, offset) == ENTRY


def may_store_forward(values, offset):
    """Rule `stored-after-predecessor`, for a Forward."""
    return _predecessor(values, offset) not in (EMPTY, TORN)


def may_apply_list(values, offset):
    """Rule `stored-after-predecessor`, for an entry in a FillList."""
    while _predecessor(values, offset) == TENTATIVE:
        offset -= 1
    return _predecessor(values, offset) not in (EMPTY, TORN)


def decide_tentative(values, offset):
    """Rule `head-checks-predecessor`, for a tentative entry at a head."""
    outcomes = {ENTRY: ENTRY, LOST: ENTRY, JUNK: JUNK, EMPTY: JUNK}
    return outcomes.get(_predecessor(values, offset), TENTATIVE)


def decide_adopted(values, offset):
    """Rule `head-checks-predecessor`, for an entry that a head in doubt adopts."""
    outcomes = {ENTRY: ENTRY, LOST: ENTRY, JUNK: JUNK, EMPTY: JUNK}
    return outcomes.get(_predecessor(values, offset), TORN)


def follows_doubt(values, offset):
    """Rule `tentative-after-doubt`."""
    return _predecessor(values, offset) in (TORN, TENTATIVE)


def may_retry(later):
    """The client takes new tokens once the offset of its later entry is settled."""
    return later != EMPTY


# A chain.


def _store(chain, unit, offset, value):
    values = with_item(chain.units[unit], offset, value)
    return chain._replace(units=with_item(chain.units, unit, values))


def _write(offset, chain):
    head = chain.units[0]
    if not (chain.is_first_epoch and head[offset] == EMPTY and head_may_store(head, offset)):
        return None
    return _store(chain, 0, offset, ENTRY)._replace(unsynced=(*chain.unsynced, offset))


def _offer(unit, chain):
    is_accepted = chain.is_first_epoch and chain.units[unit][0] == EMPTY
    return is_accepted and _store(chain, unit, 0, TENTATIVE)


def _forward(unit, offset, chain):
    if not chain.is_first_epoch or chain.units[0][offset] != ENTRY:
        return None
    upstream, values = chain.units[unit - 1 : unit + 1]
    if upstream[offset] == EMPTY or values[offset] != EMPTY:
        return None
    return may_store_forward(values, offset) and _store(chain, unit, offset, TENTATIVE)


def _sync(chain):
    return chain._replace(unsynced=())


def _fill(offset, chain):
    return chain.units[0][offset] == EMPTY and _sync(_store(chain, 0, offset, JUNK))


def _confirm(unit, offset, chain):
    """Deliver a notice, a flagged Forward or a FillList."""
    if unit >= len(chain.units) or offset in chain.unsynced:
        return None
    value, values = chain.units[unit - 1][offset], chain.units[unit]
    if value not in FINAL or values[offset] in FINAL:
        return None
    return (value != ENTRY or may_apply_list(values, offset)) and _store(chain, unit, offset, value)


def _read(offset, chain):
    value = chain.units[-1][offset]
    if value not in FINAL or offset in chain.unsynced:
        return None
    return chain._replace(seen=with_item(chain.seen, offset, value))


def _decide(chain):
    for offset in range(len(chain.seen)):
        if chain.units[0][offset] == TENTATIVE:
            chain = _store(chain, 0, offset, decide_tentative(chain.units[0], offset))
    return chain


def _new_epoch(chain):
    if not chain.faults_left:
        return None
    for offset in range(len(chain.seen)):
        if chain.units[0][offset] == ENTRY and follows_doubt(chain.units[0], offset):
            chain = _store(chain, 0, offset, TENTATIVE)
    return _decide(_sync(chain))._replace(faults_left=chain.faults_left - 1, is_first_epoch=False)


def _remove(unit, chain):
    if not unit < len(chain.units) > 1:
        return None
    return _new_epoch(chain._replace(units=chain.units[:unit] + chain.units[unit + 1 :]))


def _lose_from(offset, chain):
    """The head loses power, and with it the end of its last batch."""
    if offset not in chain.unsynced:
        return None
    for lost in chain.unsynced[chain.unsynced.index(offset) :]:
        chain = _store(chain, 0, lost, EMPTY)
    return _new_epoch(chain)


def _tear(offset, units, chain):
    """Some units lose power. One record is torn, and the later ones are intact."""
    if offset not in chain.unsynced:
        return None
    for unit in units:
        if chain.units[unit][offset] != EMPTY:
            chain = _store(chain, unit, offset, TORN)
    return _new_epoch(chain)


def _doubt_all(chain):
    """The head loses power, and cannot identify a torn record."""
    head = tuple(TORN if value == EMPTY else value for value in chain.units[0])
    return _new_epoch(chain._replace(units=with_item(chain.units, 0, head)))


def _resolve(chain):
    head, *others = chain.units
    if TORN not in head:
        return None
    offset = head.index(TORN)
    copies = {values[offset] for values in others}
    if copies & {ENTRY, TENTATIVE} and JUNK not in copies:
        value = decide_adopted(head, offset)
    else:
        value = JUNK if JUNK in copies else EMPTY if others else LOST
    return _decide(_store(chain, 0, offset, value))


def _chain_violation(chain):
    for offset, seen in enumerate(chain.seen):
        if seen == ENTRY and _predecessor(chain.seen, offset) == JUNK:
            return f"offset {offset} holds an entry, and the offset of its predecessor holds junk"
        values = {seen, *(values[offset] for values in chain.units)}
        if {ENTRY, JUNK} <= values:
            return f"offset {offset} has two values"
    return ""


def _chain_model(name, *, units, entries, faults):
    offsets, downstream = range(entries), range(1, units)
    client = {f"writes {at}": partial(_write, at) for at in offsets}
    client |= {f"offers 0 to unit {unit}": partial(_offer, unit) for unit in downstream}
    reader = {f"fills {at}": partial(_fill, at) for at in offsets}
    reader |= {f"reads {at}": partial(_read, at) for at in offsets}
    head = {"syncs": _sync, "doubts all empty offsets": _doubt_all}
    head |= {f"loses its batch from {at}": partial(_lose_from, at) for at in offsets}
    disks = {
        f"tear {at} at units {torn}": partial(_tear, at, torn)
        for at in offsets
        for count in range(units)
        for torn in combinations(range(units), count + 1)
    }
    leader = {f"removes unit {unit}": partial(_remove, unit) for unit in range(units)}
    leader["resolves a doubt"] = _resolve
    steps = {"client": client, "reader": reader, "head": head, "disks": disks, "leader": leader}
    for unit in downstream:
        own = {f"gets the Forward of {at}": partial(_forward, unit, at) for at in offsets}
        own |= {f"gets the value of {at}": partial(_confirm, unit, at) for at in offsets}
        steps[f"unit {unit}"] = own
    empty = (EMPTY,) * entries
    return AtomicModel(name, Chain((empty,) * units, empty, faults), steps, _chain_violation)


# The client.

ATTEMPTS = 3


class Client(NamedTuple):
    log: tuple[str, ...] = (EMPTY, EMPTY)
    """Each attempt has two offsets, for the first and the second entry."""
    has_failed: bool = False
    """Whether the first entry's call has raised NotAppendedError."""


def _settle(offset, value, client):
    is_open = offset < len(client.log) and client.log[offset] == EMPTY
    return is_open and client._replace(log=with_item(client.log, offset, value))


def _retry(client):
    first, second = client.log[-2:]
    if first != JUNK or not may_retry(second) or len(client.log) == 2 * ATTEMPTS:
        return None
    if second == ENTRY:
        return client._replace(has_failed=True)
    return client._replace(log=(*client.log, EMPTY, EMPTY))


def _client_violation(client):
    appended = [offset % 2 for offset, value in enumerate(client.log) if value == ENTRY]
    if appended != sorted(set(appended)):
        return "the log does not have the entries once and in the order of their calls"
    return "a failed entry is in the log" if client.has_failed and 0 in appended else ""


def _client_model(name):
    chain = {
        f"stores {value} at {offset}": partial(_settle, offset, value)
        for offset in range(2 * ATTEMPTS)
        for value in (ENTRY, JUNK)
    }
    steps = {"chain": chain, "client": {"retries": _retry}}
    return AtomicModel(name, Client(), steps, _client_violation)


def models():
    found = (
        _chain_model("predecessors-two-units", units=2, entries=3, faults=3),
        _chain_model("predecessors-three-units", units=3, entries=3, faults=2),
        _client_model("predecessors-retries"),
    )
    return {model.name: model for model in found}


def _replace(**rules):
    return tuple(Patch(sys.modules[__name__], name, rule) for name, rule in rules.items())


def _always(*_):
    return True


def no_condition():
    """Units ignore predecessors in Writes, Forwards and FillLists."""
    return _replace(head_may_store=_always, may_store_forward=_always, may_apply_list=_always)


def condition_at_head_only():
    """Only the head waits for a predecessor."""
    return _replace(
        may_store_forward=_always, may_apply_list=_always, decide_tentative=lambda *_: ENTRY
    )


def list_ignores_predecessor():
    """A unit copies or confirms the entry of a FillList although it lacks the predecessor."""
    return _replace(may_apply_list=_always)


def list_checks_one_predecessor():
    """A unit confirms an entry after a tentative one whose own predecessor is torn."""
    return _replace(may_apply_list=may_store_forward)


def new_head_holds_all():
    """A new head holds a tentative entry whose predecessor has given way to junk."""
    real = decide_tentative

    def decide(values, offset):
        return ENTRY if _predecessor(values, offset) == JUNK else real(values, offset)

    return _replace(decide_tentative=decide)


def head_adopts_all():
    """A head in doubt adopts a tentative copy whatever the predecessor's offset holds."""
    return _replace(decide_adopted=lambda *_: ENTRY)


def successor_of_torn_is_held():
    """A head holds an intact entry whose predecessor is torn."""
    return _replace(follows_doubt=lambda *_: False)


def retry_before_settling():
    """The client takes new tokens while the offset of a later entry is unsettled."""
    return _replace(may_retry=_always)


PREDECESSOR_BUGS = {
    "predecessors-" + bug.__name__.replace("_", "-"): ("predecessors-" + model, bug)
    for model, bug in (
        ("two-units", no_condition),
        ("two-units", condition_at_head_only),
        ("two-units", list_ignores_predecessor),
        ("three-units", list_checks_one_predecessor),
        ("two-units", new_head_holds_all),
        ("two-units", head_adopts_all),
        ("two-units", successor_of_torn_is_held),
        ("retries", retry_before_settling),
    )
}
