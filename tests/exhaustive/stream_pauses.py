"""Model of the progress of conditional and plain writers of one stream.

It runs no production code. Time advances in ticks. Two clients hold row locks on different keys,
and commit again and again. Each needs up to `CHECK` ticks from a tail to its token request, and may
freeze. Plain writers request tokens at any time. Starvation shows as a counter above its bound.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import NamedTuple

from .atomic import AtomicModel, with_item
from .planting import Patch

CHECK, PAUSE_MIN, PAUSE_MAX = 2, 2, 8
REFUSALS_MAX = 6
"""Two for each length of a pause, because one may begin after the holder has got its tail."""

SAME, OTHER, UNNAMED = "the stream", "another stream", "no stream"


class Holder(NamedTuple):
    is_frozen: bool = False
    checked_for: int = 0
    is_stale: bool = False
    """Whether a plain token was granted above its snapshot."""
    refusals: int = 0
    length: int = 0
    """The length of its latest pause since its last commit."""
    is_pending: bool = False
    left: int = 0
    """The remaining ticks of its pause."""


class State(NamedTuple):
    holders: tuple[Holder, ...] = (Holder(), Holder())
    waited: int | None = None
    """The age of the oldest delayed request."""


# The rules, which the planted bugs replace.


def is_delayed(named):
    """Rule `lock-pauses-stream`."""
    return named != OTHER


def next_length(length):
    return min(2 * length or PAUSE_MIN, PAUSE_MAX)


def left_after_tick(holder):
    """Rule `pause-is-bounded`: a pause expires, and nothing extends it."""
    return max(holder.left - 1, 0)


def may_begin(state):
    """Rule `delayed-tokens-go-first`."""
    return state.waited is None


# The steps.


def _is_paused(state):
    return any(each.left for each in state.holders)


def _grant_plain(state):
    return State(tuple(each._replace(is_stale=True) for each in state.holders))


def _serve(state):
    if state.waited is not None and not _is_paused(state):
        state = _grant_plain(state)
    for index, each in enumerate(state.holders):
        if each.is_pending and may_begin(state):
            state = _with_holder(state, index, each._replace(is_pending=False, left=each.length))
    return state


def _with_holder(state, index, holder):
    return state._replace(holders=with_item(state.holders, index, holder))


def request_plain(named, state):
    if not (_is_paused(state) and is_delayed(named)):
        return None if named == OTHER else _grant_plain(state)._replace(waited=state.waited)
    if named == OTHER:
        return "a writer of another stream waits"
    return state._replace(waited=state.waited or 0)


def request_commit(index, state):
    holder = state.holders[index]
    if holder.is_frozen:
        return None
    if not holder.is_stale:
        return _serve(_with_holder(state, index, Holder()))
    holder = holder._replace(is_stale=False, checked_for=0, refusals=holder.refusals + 1)
    if not (holder.left or holder.is_pending):
        holder = holder._replace(is_pending=True, length=next_length(holder.length))
    return _serve(_with_holder(state, index, holder))


def take_lock(index, state):
    """A new lock has a pause at once. A holder may instead keep its lock for further commits."""
    holder = state.holders[index]
    if holder.is_frozen or holder.length or not may_begin(state):
        return None
    return _with_holder(state, index, Holder(length=PAUSE_MIN, left=PAUSE_MIN))


def freeze(index, state):
    frozen = state.holders[index]._replace(is_frozen=True, checked_for=0, refusals=0)
    return _with_holder(state, index, frozen)


def tick(state):
    if any(each.checked_for == CHECK for each in state.holders):
        return None
    holders = tuple(
        each._replace(
            left=left_after_tick(each), checked_for=each.checked_for + (not each.is_frozen)
        )
        for each in state.holders
    )
    return _serve(State(holders, None if state.waited is None else state.waited + 1))


def violation(state):
    if any(each.refusals > REFUSALS_MAX for each in state.holders):
        return "a conditional writer starves"
    if (state.waited or 0) >= PAUSE_MAX:
        return "a plain writer waits for longer than one pause"
    return ""


def models():
    """Return the models by name."""
    steps = {
        "plain writer": {f"names {e}": partial(request_plain, e) for e in (SAME, OTHER, UNNAMED)},
        "clock": {"ticks": tick},
        **{
            f"holder {n}": {
                "takes a lock": partial(take_lock, n),
                "commits": partial(request_commit, n),
                "freezes": partial(freeze, n),
            }
            for n in range(2)
        },
    }
    return {"stream-pauses": AtomicModel("stream-pauses", State(), steps, violation)}


# Planted bugs.


def _rule(name, replacement):
    return (Patch(sys.modules[__name__], name, replacement),)


def nothing_delayed():
    """Row locks delay no plain tokens."""
    return _rule("is_delayed", lambda _: False)


def unnamed_not_delayed():
    """The tokens of older clients are granted during a pause."""
    return _rule("is_delayed", lambda named: named == SAME)


def all_delayed():
    """A pause delays the plain tokens of every stream."""
    return _rule("is_delayed", lambda _: True)


def never_longer():
    """Pauses stay too short for a slow holder."""
    return _rule("next_length", lambda _: PAUSE_MIN)


def until_commit():
    """A pause lasts until its holder commits."""
    return _rule("left_after_tick", lambda holder: holder.left)


def overlapping():
    """A pause begins although plain requests are waiting."""
    return _rule("may_begin", lambda _: True)


STREAM_PAUSE_BUGS = {
    "stream-pauses-" + bug.__name__.replace("_", "-"): ("stream-pauses", bug)
    for bug in (
        *(nothing_delayed, unnamed_not_delayed, all_delayed),
        *(never_longer, until_commit, overlapping),
    )
}
