"""Model of epochs that are activated while a chain cannot be sealed.

It runs no production code. Each chain is one atomic store, as the chain models justify. The leader
always reaches chain 0. Chain 1 may miss any seal, and then still serves clients of its old epoch.
A deposed leader keeps granting tokens until it learns of its successor, and clients may use the
layout of any epoch. The chain is eventually sealed or abandoned, or stays as it is.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import NamedTuple

from .atomic import AtomicModel, with_item
from .planting import Patch

WINDOW = 2
LIVE, BOTH = (0,), (0, 1)
JUNK, LOST = "junk", "lost"


class Epoch(NamedTuple):
    """Epoch `n` has the offsets from `n * WINDOW` on."""

    chains: tuple[int, ...]
    next: int | None
    """The next token; None once its leader has stopped granting."""


class Append(NamedTuple):
    offset: int | None = None
    least: int = 0
    """The lowest offset that keeps the order of calls."""
    snapshot: int | None = None
    """The condition, if any: no entry lies between this offset and the append."""
    is_done: bool = False


class State(NamedTuple):
    appends: tuple[Append, ...]
    epochs: tuple[Epoch, ...] = (Epoch(BOTH, 0),)
    sealed: tuple[int | None, ...] = (0, 0)
    """The epoch that each chain serves; None once it is abandoned."""
    window_end: int = WINDOW
    """The window end that chain 1 knows."""
    values: frozenset[tuple[int, int | str]] = frozenset()
    returned_tail: int = 0
    """The highest tail that a finished append or tail query implies."""
    closed_until: int = 0


def chain_of(state, offset, epoch=None):
    """Return an offset's chain in the layout of `epoch`, by default the newest."""
    chains = state.epochs[
        offset // WINDOW if epoch is None else min(offset // WINDOW, epoch)
    ].chains
    return chains[offset % len(chains)]


def value_at(state, offset):
    return LOST if state.sealed[chain_of(state, offset)] is None else dict(state.values).get(offset)


def first_offset(state):
    return (len(state.epochs) - 1) * WINDOW


def tail_of(state):
    return state.epochs[-1].next or first_offset(state)


def decided_until(state):
    tail = tail_of(state)
    return next((at for at in range(tail) if value_at(state, at) is None), tail)


# The rules, which the planted bugs replace.


def may_stay_unsealed(active):
    """Rule `unsealed-gets-no-tokens`."""
    return active.next is None or active.chains == LIVE


def probed_window_end(state):
    """Rule `unsealed-keeps-window`."""
    return len(state.epochs) * WINDOW if state.sealed[1] == len(state.epochs) - 1 else 0


def may_retry(state, append):
    """Rule `three-answers-settle`: the end of its epoch does not settle an offset."""
    return value_at(state, append.offset) == JUNK


def readable_until(state):
    """Rule `unsealed-stays-open`, for scans and snapshots."""
    return decided_until(state)


def closable_until(state):
    """Rule `unsealed-stays-open`, for `closed_until` and therefore trims."""
    return decided_until(state)


# The steps.


def stop_granting(state):
    return state._replace(epochs=(*state.epochs[:-1], state.epochs[-1]._replace(next=None)))


def activate(chains, epochs_max, state):
    number = len(state.epochs)
    is_abandoned = state.sealed[1] is None
    if number == epochs_max or (is_abandoned and chains == BOTH):
        return None
    if chains == LIVE and not (is_abandoned or may_stay_unsealed(state.epochs[-1])):
        return None
    sealed = (number, number if chains == BOTH else state.sealed[1])
    # A token that every chain refuses has no effect, so its leader need not be modelled.
    old = (e if n in sealed else e._replace(next=None) for n, e in enumerate(state.epochs))
    after = state._replace(epochs=(*old, Epoch(chains, number * WINDOW)), sealed=sealed)
    return probe(after)


def probe(state):
    return state._replace(window_end=max(state.window_end, probed_window_end(state)))


def with_append(state, client, **changes):
    changed = state.appends[client]._replace(**changes)
    return state._replace(appends=with_item(state.appends, client, changed))


def grant(client, epoch, state):
    """Grant a token to a call that has only just begun, which is the worst case for the order."""
    append = state.appends[client]
    offset = state.epochs[epoch].next if epoch < len(state.epochs) else None
    if append.offset is not None or offset in (None, (epoch + 1) * WINDOW):
        return None
    if append.snapshot is not None:
        # All appends write the same row, so the snapshot must cover T and every earlier token.
        if readable_until(state) < offset:
            return None
        seen = [at + 1 for at, value in state.values if at < offset and value != JUNK]
        state = with_append(state, client, snapshot=max(seen, default=0))
    epochs = with_item(state.epochs, epoch, state.epochs[epoch]._replace(next=offset + 1))
    state = state._replace(epochs=epochs)
    return with_append(state, client, offset=offset, least=state.returned_tail)


def store(state, offset, value):
    if value_at(state, offset) is not None:
        return None
    if offset < state.closed_until:
        return f"offset {offset} changes below closed_until"
    return state._replace(values=state.values | {(offset, value)})


def write(client, state):
    offset = state.appends[client].offset
    if offset is None or state.sealed[chain_of(state, offset)] != offset // WINDOW:
        return None
    return store(state, offset, client)


def finish(client, state):
    append = state.appends[client]
    if append.offset is None or value_at(state, append.offset) != client:
        return None
    if append.offset < append.least:
        return f"an append returns {append.offset}, but began when the tail was {append.least}"
    state = state._replace(returned_tail=max(state.returned_tail, append.offset + 1))
    return with_append(state, client, least=0, is_done=True)


def retry(client, state):
    append = state.appends[client]
    if append.offset is None or append.is_done or not may_retry(state, append):
        return None
    return with_append(state, client, offset=None, least=0)


def fill(offset, chain, state):
    """Fill an offset below the newest tail, with the layout of the epoch that `chain` serves."""
    epoch = state.sealed[chain]
    if epoch is None or offset >= tail_of(state) or chain_of(state, offset, epoch) != chain:
        return None
    if chain == 1 and offset >= state.window_end:
        return None
    if chain != chain_of(state, offset):
        return f"chain {chain} reports junk at {offset}, which belongs to another chain"
    return store(state, offset, JUNK)


def violation(state):
    entries = {at: value for at, value in state.values if value != JUNK}
    if len({*entries.values()}) < len(entries):
        return f"an entry is in the log twice: {sorted(entries.items())}"
    for offset, client in entries.items():
        snapshot = state.appends[client].snapshot
        if snapshot is not None and any(snapshot <= at < offset for at in entries):
            return f"the conditional append at {offset} has missed an entry from {snapshot} on"
    return ""


def _model(name, appends, *, epochs, fills, others):
    optional = {
        "reports the tail": lambda s: s._replace(returned_tail=max(s.returned_tail, tail_of(s))),
        "closes": lambda s: s._replace(closed_until=max(s.closed_until, closable_until(s))),
        "abandons chain 1": lambda s: s._replace(sealed=(s.sealed[0], None)),
    }
    steps = {
        "leader": {
            "stops granting": stop_granting,
            "activates with both chains": partial(activate, BOTH, epochs),
            "activates without chain 1": partial(activate, LIVE, epochs),
            **{each: optional[each] for each in others},
        },
        "reader": {f"fills {at} at chain {c}": partial(fill, at, c) for at in fills for c in BOTH},
    }
    for client in range(len(appends)):
        steps[f"client {client}"] = {
            **{f"gets a token of epoch {n}": partial(grant, client, n) for n in range(epochs)},
            "writes": partial(write, client),
            "returns": partial(finish, client),
            "retries": partial(retry, client),
        }
    return AtomicModel(name, State(appends), steps, violation)


def models():
    """Return the models by name."""
    plain = Append()
    made = (
        _model("unsealed-order", (plain, plain), epochs=2, fills=(0, 1, 3), others=()),
        _model(
            "unsealed-elections", (plain,), epochs=4, fills=(0, 1, 4), others=("reports the tail",)
        ),
        _model(
            "unsealed-conditions",
            (plain, Append(snapshot=0)),
            epochs=3,
            fills=(0, 1),
            others=("closes", "abandons chain 1"),
        ),
    )
    return {model.name: model for model in made}


# Planted bugs.


def _rule(name, replacement):
    return (Patch(sys.modules[__name__], name, replacement),)


def old_leader_ignored():
    """An open chain stays unsealed although the previous leader may still grant its offsets."""
    return _rule("may_stay_unsealed", lambda _: True)


def window_raised():
    """A probe reports the new epoch's window to a unit that still serves an older layout."""
    return _rule("probed_window_end", lambda state: len(state.epochs) * WINDOW)


def retried_in_next_epoch():
    """A client takes a new token as soon as the epoch of its first one has ended."""
    rule = may_retry
    return _rule("may_retry", lambda s, append: rule(s, append) or append.offset < first_offset(s))


def skipped_by_readers():
    """A snapshot treats the undecided offsets of earlier epochs as junk."""
    return _rule("readable_until", lambda state: max(decided_until(state), first_offset(state)))


def closed_early():
    """The leader closes the offsets of earlier epochs without the unsealed chain."""
    return _rule("closable_until", first_offset)


UNSEALED_CHAIN_BUGS = {
    "unsealed-" + bug.__name__.replace("_", "-"): (model, bug)
    for bug, model in (
        (old_leader_ignored, "unsealed-order"),
        (window_raised, "unsealed-order"),
        (retried_in_next_epoch, "unsealed-order"),
        (skipped_by_readers, "unsealed-conditions"),
        (closed_early, "unsealed-conditions"),
    )
}
