"""Model of reads from a unit that is not the tail unit.

It runs no production code. One offset is written or filled along a chain of three units. Layouts
drop units, which then miss the seal but may still be probed. The reader's layout may be outdated.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import NamedTuple

from .atomic import AtomicModel, with_item
from .planting import Patch

UNITS = (0, 1, 2)


class State(NamedTuple):
    chains: tuple[tuple[int, ...], ...] = (UNITS,)
    """The chain of each epoch."""
    values: tuple[str, ...] = ("", "", "")
    is_closed: bool = False
    closed_at_unit: tuple[bool, ...] = (False, False, False)
    reader_epoch: int = 0
    reported_in: int | None = None
    """The epoch of the replica's reply that has told the reader that the offset is closed."""
    seen: frozenset[str] = frozenset()


def may_read(state, unit):
    """Rules `any-unit-serves-closed` and `closed-in-readers-epoch`."""
    is_reported = state.reported_in is not None and state.reported_in <= state.reader_epoch
    return is_reported and state.closed_at_unit[unit]


def epoch_of(state, unit):
    return max(epoch for epoch, chain in enumerate(state.chains) if unit in chain)


def store(unit, value, state):
    epoch = epoch_of(state, unit)
    place = state.chains[epoch].index(unit)
    is_sent = place == 0 or state.values[state.chains[epoch][place - 1]] == value
    if state.values[unit] or not is_sent:
        return None
    return state._replace(values=with_item(state.values, unit, value))


def drop(unit, state):
    chain = tuple(each for each in state.chains[-1] if each != unit)
    is_valid = chain and chain != state.chains[-1]
    return state._replace(chains=(*state.chains, chain)) if is_valid else None


def decided(state):
    return state.values[state.chains[-1][-1]]


def probe(unit, state):
    return state._replace(closed_at_unit=with_item(state.closed_at_unit, unit, state.is_closed))


def ask_replica(state):
    return state._replace(reported_in=len(state.chains) - 1) if state.is_closed else None


def read(unit, state):
    if epoch_of(state, unit) != state.reader_epoch or not may_read(state, unit):
        return None
    return state._replace(seen=state.seen | {state.values[unit]})


def violation(state):
    wrong = state.seen - {"", decided(state)}
    return f"the reader saw {min(wrong)}, but the tail unit has {decided(state)!r}" if wrong else ""


def models():
    """Return the models by name."""
    steps = {
        "chain": {
            f"stores {value} at {n}": partial(store, n, value)
            for n in UNITS
            for value in ("data", "junk")
        },
        "leader": {
            "closes the offset": lambda s: s._replace(is_closed=True) if decided(s) else None,
            **{f"drops {n}": partial(drop, n) for n in UNITS},
            **{f"probes {n}": partial(probe, n) for n in UNITS},
        },
        "reader": {
            "gets the layout": lambda s: s._replace(reader_epoch=len(s.chains) - 1),
            "gets closed_until": ask_replica,
            **{f"reads at {n}": partial(read, n) for n in UNITS},
        },
    }
    return {"closed-reads": AtomicModel("closed-reads", State(), steps, violation)}


# Planted bugs.


def _rule(replacement):
    return (Patch(sys.modules[__name__], "may_read", replacement),)


def open_offset():
    """Any unit serves whatever it holds."""
    return _rule(lambda _state, _unit: True)


def outdated_layout():
    """The reader uses a closed_until of a later epoch than its layout."""
    return _rule(lambda state, unit: state.reported_in is not None and state.closed_at_unit[unit])


CLOSED_READ_BUGS = {
    "closed-reads-" + bug.__name__.replace("_", "-"): ("closed-reads", bug)
    for bug in (open_offset, outdated_layout)
}
