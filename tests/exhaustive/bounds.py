"""Model of rule `bound-covers-held`: which open offsets a dropped unit may keep.

It runs no production code. Values pass down a chain of three units, any of which may be dropped.
A client may offer its entry to a downstream unit, and a reader may fill the head with junk. A seal
stops the survivors, so sealing and activating are one step. `retained.py` covers the folder.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import NamedTuple

from .atomic import AtomicModel, with_item
from .planting import Patch

UNITS, OFFSETS = range(3), range(2)
EMPTY, TENTATIVE, ENTRY, JUNK = "", "tentative", "entry", "junk"
HELD = ENTRY, JUNK


class State(NamedTuple):
    chain: tuple[int, ...] = tuple(UNITS)
    values: tuple[tuple[str, ...], ...] = ((EMPTY,) * len(OFFSETS),) * len(UNITS)
    """The values of each unit. Those of a dropped unit end at its bound."""


# The rules, which the planted bugs replace.


def is_final(values_of_survivors):
    return all(value in HELD for value in values_of_survivors)


def bound_of(final):
    return [*final, False].index(False)


def retained_value(value):
    """Rule `retained-by-this-folder`: only a confirmed value counts."""
    return value if value in HELD else None


# The steps.


def _stored(state, unit, offset, value):
    own = with_item(state.values[unit], offset, value)
    return state._replace(values=with_item(state.values, unit, own))


def write(unit, offset, state):
    if unit not in state.chain or state.values[unit][offset] != EMPTY:
        return None
    return _stored(state, unit, offset, ENTRY if unit == state.chain[0] else TENTATIVE)


def settle(unit, offset, state):
    """A head fills a hole or holds its tentative entry. Other units follow their predecessor."""
    if unit not in state.chain or (own := state.values[unit][offset]) in HELD:
        return None
    if unit == state.chain[0]:
        return _stored(state, unit, offset, JUNK if own == EMPTY else ENTRY)
    value = state.values[state.chain[state.chain.index(unit) - 1]][offset]
    return _stored(state, unit, offset, value) if value in HELD else None


def drop(unit, state):
    chain = tuple(each for each in state.chain if each != unit)
    if chain in ((), state.chain):
        return None
    bound = bound_of([is_final([state.values[each][at] for each in chain]) for at in OFFSETS])
    return State(chain, with_item(state.values, unit, state.values[unit][:bound]))


def violation(state):
    for unit in sorted({*UNITS} - {*state.chain}):
        for own, read in zip(state.values[unit], state.values[state.chain[-1]], strict=False):
            if read in HELD and retained_value(own) not in (None, read):
                return f"unit {unit} retains {own!r}, but readers have seen {read!r}"
    return ""


def models():
    """Return the models by name."""
    steps = {
        f"unit {unit}": {
            "is dropped": partial(drop, unit),
            **{f"stores the entry of {at}": partial(write, unit, at) for at in OFFSETS},
            **{f"settles {at}": partial(settle, unit, at) for at in OFFSETS},
        }
        for unit in UNITS
    }
    return {"bounds": AtomicModel("bounds", State(), steps, violation)}


# Planted bugs.


def _rule(name, replacement):
    return (Patch(sys.modules[__name__], name, replacement),)


def one_survivor_suffices():
    """A value counts as final once the new head holds it."""
    return _rule("is_final", lambda values: values[0] in HELD)


def tentative_is_final():
    """The tentative entries of the survivors count as held."""
    return _rule("is_final", lambda values: EMPTY not in values)


def holes_ignored():
    """The bound follows the last final value."""
    return _rule("bound_of", lambda final: max((at + 1 for at in OFFSETS if final[at]), default=0))


def tentative_is_retained():
    """The dropped unit serves its tentative entries below the bound."""
    return _rule("retained_value", {TENTATIVE: ENTRY, ENTRY: ENTRY, JUNK: JUNK}.get)


BOUND_BUGS = {
    "bounds-" + bug.__name__.replace("_", "-"): ("bounds", bug)
    for bug in (one_survivor_suffices, tentative_is_final, holes_ignored, tentative_is_retained)
}
