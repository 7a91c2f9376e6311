"""Model of the entries that a unit retains when it is dropped from its chain and returns.

It runs no production code. The unit is the head, so it can store a value that the rest of the chain
never sees. It is dropped, starts new incarnations, is rebuilt and rejoins. Its folder is damaged,
wiped or restored from a copy, or loses unsynced writes. The leader derives everything from the
history of layouts and the unit's reply, so a change of leader is just a new epoch. The history is
unbounded here, so it also covers the ranges that the directory keeps from older layouts.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import NamedTuple

from .atomic import AtomicModel, with_item
from .planting import Patch

OFFSETS = 2
EMPTY, ENTRY, JUNK = "", "entry", "junk"


class Folder(NamedTuple):
    incarnation: int = 0
    sealed: int = 0
    values: tuple[str, ...] = (EMPTY,) * OFFSETS
    earlier: tuple[tuple[int, int], ...] = ()
    """The intact earlier incarnations, each with its last sealed epoch."""
    has_lost_power: bool = False


class State(NamedTuple):
    faults: frozenset[str]
    epochs_max: int
    log: tuple[str, ...] = ()
    """The final values. Their number is closed_until."""
    member: int | None = 0
    """The incarnation that is in the chain."""
    history: tuple[tuple[int | None, int], ...] = ()
    """The member in each earlier epoch, and closed_until at the end of that epoch."""
    bounds: tuple[tuple[int, int], ...] = ()
    folder: Folder = Folder()
    copy: Folder | None = None
    is_serving: bool = True
    incarnations: int = 1


# The rules, which the planted bugs replace.


def final_until(closed_then, _closed_now):
    """Rule `retained-below-closed`."""
    return closed_then


def knows_epoch(sealed, epoch):
    """Rule `retained-by-this-folder`: the folder was sealed for the epoch."""
    return epoch <= sealed


def is_stored(value):
    """Rule `retained-by-this-folder`: the unit finds the value in its index."""
    return value != EMPTY


def is_intact(folder):
    """Rule `power-loss-retains-nothing`."""
    return not folder.has_lost_power


def retained(state):
    folder = state.folder
    sealed = dict((*folder.earlier, (folder.incarnation, folder.sealed)))
    return {
        offset
        for epoch, (member, closed) in enumerate(state.history)
        if member in sealed and knows_epoch(sealed[member], epoch)
        for offset in range(final_until(closed, len(state.log)))
        if is_stored(folder.values[offset])
    }


# The steps.


def _stored(state, offset, value):
    values = with_item(state.folder.values, offset, value)
    return state._replace(folder=state.folder._replace(values=values))


def _next_epoch(state, member):
    if len(state.history) == state.epochs_max:
        return None
    history = (*state.history, (state.member, len(state.log)))
    folder = state.folder if member is None else state.folder._replace(sealed=len(history))
    return state._replace(
        history=history, member=member, folder=folder, is_serving=member is not None
    )


def write(state):
    offset = len(state.log)
    return _stored(state, offset, ENTRY) if state.is_serving and offset < OFFSETS else None


def close(state):
    offset = len(state.log)
    if offset == OFFSETS or (state.member is not None and not state.is_serving):
        return None
    if state.member is None:
        return state._replace(log=(*state.log, JUNK))
    value = state.folder.values[offset] or JUNK
    return _stored(state, offset, value)._replace(log=(*state.log, value))


def seal(state):
    """Rules `old-folder-not-sealed` and `os-mode-reboot`."""
    folder = state.folder
    is_current = (folder.incarnation, folder.sealed) == (state.member, len(state.history))
    return _next_epoch(state, state.member) if is_current and not folder.has_lost_power else None


def drop(stays_listed, state):
    if state.member is None:
        return None
    left = () if stays_listed else ((state.member, len(state.log)),)
    return _next_epoch(state._replace(bounds=state.bounds + left), None)


def renew(state):
    folder = state.folder
    if (bound := dict(state.bounds).get(folder.incarnation)) is None:
        return None
    earlier = (*folder.earlier, (folder.incarnation, folder.sealed)) if is_intact(folder) else ()
    values = folder.values[:bound] + (EMPTY,) * (OFFSETS - bound)
    renewed = Folder(state.incarnations, folder.sealed, values, earlier)
    return state._replace(folder=renewed, incarnations=state.incarnations + 1)


def rejoin(state):
    """The unit copies the closed offsets that it does not retain, and joins the chain."""
    folder = state.folder
    epochs = [n for n, (member, _) in enumerate(state.history) if member == folder.incarnation]
    is_refused = folder.incarnation in dict(state.bounds) or folder.sealed < max(epochs, default=0)
    if state.member is not None or is_refused or folder.has_lost_power:
        return None
    for offset in {*range(len(state.log))} - retained(state):
        state = _stored(state, offset, state.log[offset])
    return _next_epoch(state, folder.incarnation)


def fail(name, state):
    if name not in state.faults or (folder := _FAULTS[name](state)) is None:
        return None
    return state._replace(faults=state.faults - {name}, folder=folder, is_serving=False)


def _after_power_loss(state):
    """Return the folder with the values of an earlier time, but with its newest seal."""
    return state.copy and state.folder._replace(values=state.copy.values, has_lost_power=True)


_FAULTS = {
    "is restored": lambda state: state.copy,
    "is wiped": lambda _: Folder(incarnation=-1),
    "loses a record": lambda state: _stored(state, 0, EMPTY).folder,
    "loses power": _after_power_loss,
}


def violation(state):
    # After a power loss, the unit answers nothing until it has a new incarnation.
    for offset in () if state.folder.has_lost_power else retained(state):
        if (value := state.folder.values[offset]) != state.log[offset]:
            return f"the unit retains {value!r} at {offset}, but the log has {state.log[offset]!r}"
    return ""


def _model(name, epochs_max, *faults):
    steps = {
        "unit": {"stores an entry": write, "starts a new incarnation": renew, "rejoins": rejoin},
        "leader": {
            "closes an offset": close,
            "seals the unit": seal,
            "drops the unit from the layout": partial(drop, False),
            "drops the unit from this chain": partial(drop, True),
        },
        "folder": {fault: partial(fail, fault) for fault in faults},
    }
    if {"is restored", "loses power"} & {*faults}:
        steps["folder"]["is copied"] = lambda s: s._replace(copy=s.copy or s.folder)
    return AtomicModel(name, State(frozenset(faults), epochs_max), steps, violation)


def models():
    """Return the models by name."""
    made = (
        _model("retained-damage", 3, "is wiped", "loses a record"),
        _model("retained-old-copy", 3, "is restored"),
        _model("retained-power-loss", 3, "loses power"),
    )
    return {model.name: model for model in made}


# Planted bugs.


def _rule(name, replacement):
    return (Patch(sys.modules[__name__], name, replacement),)


def closed_later():
    """Offsets that were closed after the unit was dropped count too."""
    return _rule("final_until", lambda _then, now: now)


def epoch_ignored():
    """An old copy of the folder counts for the epochs after it was made."""
    return _rule("knows_epoch", lambda _sealed, _epoch: True)


def index_ignored():
    """The history alone decides what the unit has."""
    return _rule("is_stored", lambda _value: True)


def power_loss_ignored():
    """An incarnation counts although it may have lost writes."""
    return _rule("is_intact", lambda _folder: True)


RETAINED_BUGS = {
    "retained-" + bug.__name__.replace("_", "-"): (model, bug)
    for bug, model in (
        (closed_later, "retained-damage"),
        (index_ignored, "retained-damage"),
        (epoch_ignored, "retained-old-copy"),
        (power_loss_ignored, "retained-power-loss"),
    )
}
