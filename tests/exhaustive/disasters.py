"""Models of the recovery from a lost majority, and from a power loss. They run no production code.

In the first, the old majority never stops: it appends, trims and reconfigures during and after the
recovery, which covers every time at which it could come back. The survivor may be arbitrarily far
behind. In the second, each unit of a chain loses any subset of its entries.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import NamedTuple

from .atomic import AtomicModel, with_item
from .planting import Patch

UNITS = (0, 1)
OFFSETS = 2
GENERATION = 10
OLD_EPOCH_MAX = 3


class Layout(NamedTuple):
    epoch: int = 1
    chain: tuple[int, ...] = UNITS


class Unit(NamedTuple):
    sealed: int = 1
    layout: Layout = Layout()
    tail: int = 0
    """The unit holds the offsets below this one."""
    trim_mark: int = 0


class Sequencer(NamedTuple):
    layout: Layout = Layout()
    tail: int = 0
    trim_mark: int = 0


class Recovery(NamedTuple):
    epoch: int = 0
    surveyed: tuple[Unit, ...] = ()
    reports: tuple[tuple[int, Unit], ...] = ()
    result: Sequencer | None = None
    has_warned: bool = False


class State(NamedTuple):
    recoveries: tuple[Recovery, ...]
    units: tuple[Unit, ...] = (Unit(), Unit())
    old: Sequencer = Sequencer()
    """The old majority. Its tail counts the acknowledged appends."""
    intent: Layout | None = None
    survivor: Sequencer = Sequencer()


# The rules, which the planted bugs replace.


def fence_epoch(highest):
    """Rule `generation-fences`, as is the next function."""
    return (highest // GENERATION + 1) * GENERATION


def accepts_fence(unit, epoch):
    return epoch > unit.sealed


def accepts_old_marks(unit):
    """Rule `marks-in-generation`."""
    return unit.sealed < GENERATION


def known_units(recovery):
    """Rule `units-know-the-log`, as is the next function."""
    return dict(recovery.reports)


def newest_layout(survivor, reports):
    return max([survivor.layout, *(unit.layout for unit in reports.values())])


def must_warn(layout, reports):
    """Rule `unfenced-stay-out`."""
    return not reports.keys() >= {*layout.chain}


# The old majority.


def _with_unit(state, number, **changes):
    unit = state.units[number]._replace(**changes)
    return state._replace(units=with_item(state.units, number, unit))


def write(state):
    """Store the next entry at the next unit of the chain, or acknowledge it."""
    old = state.old
    for number in old.layout.chain:
        if (unit := state.units[number]).tail <= old.tail:
            serves = unit.sealed == unit.layout.epoch == old.layout.epoch and old.tail < OFFSETS
            return _with_unit(state, number, tail=old.tail + 1) if serves else None
    # An entry of an earlier epoch is acknowledged by a fill, which needs the layout too.
    is_installed = all(state.units[number].layout == old.layout for number in old.layout.chain)
    return state._replace(old=old._replace(tail=old.tail + 1)) if is_installed else None


def propose(dropped, state):
    epoch = (state.intent or state.old.layout).epoch + 1
    chain = tuple(number for number in state.old.layout.chain if number != dropped)
    return state._replace(intent=Layout(epoch, chain)) if chain and epoch <= OLD_EPOCH_MAX else None


def seal_or_activate(state):
    if (intent := state.intent) is None:
        return None
    for number in intent.chain:
        if (sealed := state.units[number].sealed) != intent.epoch:
            return _with_unit(state, number, sealed=max(sealed, intent.epoch))
    return state._replace(old=state.old._replace(layout=intent), intent=None)


def install(number, state):
    is_sealed = state.units[number].sealed == state.old.layout.epoch
    return _with_unit(state, number, layout=state.old.layout) if is_sealed else None


def trim(state):
    is_possible = state.old.tail and accepts_old_marks(state.units[0])
    return _with_unit(state, 0, trim_mark=1) if is_possible else None


def replicate(state):
    has_begun = any(recovery.epoch for recovery in state.recoveries)
    return None if has_begun else state._replace(survivor=state.old)


# A recovery.


def _with_recovery(state, own, **changes):
    recovery = state.recoveries[own]._replace(**changes)
    return state._replace(recoveries=with_item(state.recoveries, own, recovery))


def survey(own, state):
    if state.recoveries[own].epoch:
        return None
    epoch = fence_epoch(max(unit.sealed for unit in state.units))
    return _with_recovery(state, own, epoch=epoch, surveyed=state.units)


def fence(own, number, state):
    recovery, unit = state.recoveries[own], state.units[number]
    is_due = recovery.surveyed and number not in dict(recovery.reports)
    if not is_due or not accepts_fence(unit, recovery.epoch):
        return None
    state = _with_unit(state, number, sealed=recovery.epoch)
    return _with_recovery(state, own, reports=tuple(sorted((*recovery.reports, (number, unit)))))


def finish(own, state):
    """Write the new state, with whichever units are fenced by now."""
    recovery = state.recoveries[own]
    reports = known_units(recovery)
    layout = newest_layout(state.survivor, reports)
    if not (chain := tuple(number for number in layout.chain if number in reports)):
        return None
    known = state.survivor, *reports.values()
    tail, mark = max(each.tail for each in known), max(each.trim_mark for each in known)
    result = Sequencer(Layout(recovery.epoch, chain), tail, mark)
    has_warned = must_warn(layout, reports)
    return _with_recovery(state, own, surveyed=(), reports=(), result=result, has_warned=has_warned)


def violation(state):
    ended = [recovery for recovery in state.recoveries if recovery.result]
    owned = [(each.epoch, number) for each in ended for number in each.result.layout.chain]
    if len(set(owned)) < len(owned):
        return "two recoveries use one unit in one epoch"
    for recovery in ended:
        new = recovery.result
        units = [state.units[number] for number in new.layout.chain]
        if any(unit.tail > new.tail for unit in units):
            return "an offset that a unit holds is granted again"
        if any(unit.trim_mark > new.trim_mark for unit in units):
            return "a unit has trimmed what the recovered cluster keeps"
        # Only an old majority that has dropped all fenced units can go on without them.
        is_excused = recovery.has_warned and {*state.old.layout.chain}.isdisjoint(new.layout.chain)
        if any(unit.tail < state.old.tail for unit in units) and not is_excused:
            return "an acknowledged entry is missing"
    return ""


def _majority_model(name, recoveries, *, reconfigures):
    old = {"writes": write, "trims": trim, "informs the survivor": replicate}
    if reconfigures:
        old["seals or activates"] = seal_or_activate
        old |= {f"proposes without {each}": partial(propose, each) for each in (*UNITS, None)}
        old |= {f"installs at {each}": partial(install, each) for each in UNITS}
    steps = {"majority": old}
    for own in range(recoveries):
        steps[f"recovery{own}"] = {
            "surveys": partial(survey, own),
            **{f"fences {each}": partial(fence, own, each) for each in UNITS},
            "finishes": partial(finish, own),
        }
    return AtomicModel(name, State((Recovery(),) * recoveries), steps, violation)


# A chain that has lost power. All offsets were acknowledged.

ALL = frozenset(range(OFFSETS))


class Chain(NamedTuple):
    held: tuple[frozenset[int], ...] = (ALL, ALL)
    intact: frozenset[int] = ALL
    """The offsets of which a copy has survived the power loss."""
    members: tuple[int, ...] = UNITS
    serving: frozenset[int] = frozenset()
    has_begun: bool = False
    lost: frozenset[int] | None = None


def in_doubt(chain):
    """Rule `doubt-becomes-lost`."""
    return ALL - frozenset().union(*chain.held)


def may_resume(chain):
    """Rule `equal-before-resuming`."""
    return chain.lost is not None and len({*chain.held}) == 1


def forget(number, offset, chain):
    held = with_item(chain.held, number, chain.held[number] - {offset})
    return None if chain.has_begun else chain._replace(held=held, intact=frozenset().union(*held))


def copy(number, offset, chain):
    if offset not in chain.intact or number in chain.serving:
        return None
    held = with_item(chain.held, number, chain.held[number] | {offset})
    return chain._replace(held=held, has_begun=True)


def declare(chain):
    return chain._replace(lost=(chain.lost or frozenset()) | in_doubt(chain), has_begun=True)


def resume(number, chain):
    is_possible = may_resume(chain) and number in chain.members
    return chain._replace(serving=chain.serving | {number}, has_begun=True) if is_possible else None


def drop_silent(chain):
    return chain._replace(members=tuple(sorted(chain.serving))) if chain.serving else None


def chain_violation(chain):
    lost = chain.lost or frozenset()
    if lost & chain.intact:
        return "an intact entry is LOST"
    if chain.serving == {*chain.members} and chain.held[chain.members[0]] | lost != ALL:
        return "the head fills an acknowledged offset with junk"
    return ""


def _power_model():
    places = [(number, offset) for number in UNITS for offset in sorted(ALL)]
    steps = {
        "power": {f"takes {place}": partial(forget, *place) for place in places},
        "recovery": {
            **{f"copies {place}": partial(copy, *place) for place in places},
            "declares the loss": declare,
            **{f"resumes {number}": partial(resume, number) for number in UNITS},
        },
        "leader": {"drops silent units": drop_silent},
    }
    return AtomicModel("disaster-power", Chain(), steps, chain_violation)


def models():
    """Return the models by name."""
    made = (
        _majority_model("disaster-majority", 1, reconfigures=True),
        _majority_model("disaster-two-survivors", 2, reconfigures=False),
        _power_model(),
    )
    return {model.name: model for model in made}


# Planted bugs.


def _rule(name, replacement):
    return (Patch(sys.modules[__name__], name, replacement),)


def next_epoch_only():
    """The fence is the next epoch, which the old majority can reach too."""
    return _rule("fence_epoch", lambda highest: highest + 1) + _rule(
        "accepts_old_marks", lambda _: False
    )


def fence_is_shared():
    """A unit accepts the same fence from two recoveries."""
    return _rule("accepts_fence", lambda unit, epoch: epoch >= unit.sealed)


def old_marks_count():
    """A fenced unit adopts the trim mark of an old replica."""
    return _rule("accepts_old_marks", lambda _: True)


def reports_before_fence():
    """The new state comes from what the units reported before they were fenced."""
    return _rule("known_units", lambda own: {n: own.surveyed[n] for n, _ in own.reports})


def layout_of_survivor():
    """The survivor's layout is used although a unit knows a newer one."""
    return _rule("newest_layout", lambda survivor, _: survivor.layout)


def silent_units_ignored():
    """A recovery leaves out silent units without a warning."""
    return _rule("must_warn", lambda *_: False)


def head_alone_counts():
    """Whatever the head lacks is declared LOST."""
    return _rule("in_doubt", lambda chain: ALL - chain.held[0])


def resumed_before_copying():
    """A unit serves again before it has the entries of the others."""
    return _rule("may_resume", lambda chain: chain.lost is not None)


def resumed_before_declaring():
    """A unit serves again before the loss is declared."""
    return _rule("may_resume", lambda chain: len({*chain.held}) == 1)


DISASTER_BUGS = {
    "disaster-" + bug.__name__.replace("_", "-"): (model, bug)
    for bug, model in (
        (next_epoch_only, "disaster-majority"),
        (fence_is_shared, "disaster-two-survivors"),
        (old_marks_count, "disaster-majority"),
        (reports_before_fence, "disaster-majority"),
        (layout_of_survivor, "disaster-majority"),
        (silent_units_ignored, "disaster-majority"),
        (head_alone_counts, "disaster-power"),
        (resumed_before_copying, "disaster-power"),
        (resumed_before_declaring, "disaster-power"),
    )
}
