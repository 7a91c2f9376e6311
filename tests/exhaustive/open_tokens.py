"""Model of tokens that name their streams, and of a reader that passes open offsets.

It runs no production code. A writer requests tokens for batches of entries, gives entries up, and
may never write. Holes are filled, the leader changes and forgets, and its replies to the tail unit
are late or lost. The reader of stream "a" commits a cursor, and restarts from it.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import NamedTuple

from .atomic import AtomicModel, with_item
from .planting import Patch

OPEN, JUNK = None, ""
READ = "a"


class State(NamedTuple):
    batches: tuple[tuple[str, ...], ...]
    """The token requests that remain. An entry is a string, with one letter for each stream."""
    log: tuple[str | None, ...] = ()
    held: frozenset[tuple[int, str]] = frozenset()
    """The writer's tokens, each with the entry that it is going to write."""
    at_leader: frozenset[tuple[int, str]] = frozenset()
    reply: frozenset[tuple[int, str]] = frozenset()
    at_unit: frozenset[tuple[int, str]] = frozenset()
    position: int = 0
    cursor: int = 0
    delivered: tuple[int, ...] = ()


# The rules, which the planted bugs replace.


def named_streams(batch, _index):
    """Rule `token-names-streams`: all tokens of a request name the streams of all its entries."""
    return "".join(batch)


def entries_for(batch, _later):
    """Return the lists of entries that may get a request's tokens. Some may have been given up."""
    return batch, batch[1:]


def may_pass(streams):
    """Rule `pass-only-named`. `streams` is None if the unit does not know the token."""
    return streams is not None and READ not in streams


def log_after_failover(state):
    """A new leader grants only above all earlier tokens."""
    return state.log


# The steps.


def grant(choice, is_named, state):
    if not state.batches:
        return None
    batch, later, first = state.batches[0], state.batches[1:], len(state.log)
    named = {(first + n, named_streams(batch, n)) for n in range(len(batch)) if is_named}
    return state._replace(
        batches=later,
        log=state.log + (OPEN,) * len(batch),
        held=state.held | set(enumerate(entries_for(batch, later)[choice], first)),
        at_leader=state.at_leader | named,
    )


def decide(offset, is_fill, state):
    entry = dict(state.held).get(offset)
    if state.log[offset : offset + 1] != (OPEN,) or (entry is None and not is_fill):
        return None
    log = with_item(state.log, offset, JUNK if is_fill else entry)
    return state._replace(log=log, held=state.held - {(offset, entry)})


def fail_over(state):
    return state._replace(log=log_after_failover(state), held=frozenset(), at_leader=frozenset())


def read(state):
    at = state.position
    if at >= len(state.log):
        return None
    if state.log[at] is OPEN and not may_pass(dict(state.at_unit).get(at)):
        return None
    found = (at,) if READ in (state.log[at] or "") else ()
    return state._replace(position=at + 1, delivered=state.delivered + found)


def restart_reader(state):
    kept = tuple(at for at in state.delivered if at < state.cursor)
    return state._replace(position=state.cursor, delivered=kept)


def violation(state):
    passed = enumerate(state.log[: state.position])
    expected = tuple(at for at, entry in passed if READ in (entry or ""))
    if state.delivered == expected:
        return ""
    return f"the reader has {state.delivered} below {state.position}, but the log has {expected}"


def _model(name, *batches):
    offsets = range(sum(map(len, batches)))
    steps = {
        "writer": {
            "gets tokens": partial(grant, 0, True),
            "gets tokens after giving up an entry": partial(grant, 1, True),
            "gets tokens as an older client": partial(grant, 0, False),
            **{f"writes {n}": partial(decide, n, False) for n in offsets},
        },
        "leader": {
            "replies to the unit": lambda s: s._replace(reply=s.at_leader),
            "fails over": fail_over,
            **{f"fills {n}": partial(decide, n, True) for n in offsets},
        },
        "unit": {
            "receives the reply": lambda s: s._replace(at_unit=s.reply),
            "forgets": lambda s: s._replace(at_unit=frozenset()),
        },
        "reader": {
            "reads": read,
            "commits": lambda s: s._replace(cursor=s.position),
            "restarts": restart_reader,
        },
    }
    return AtomicModel(name, State(batches), steps, violation)


def models():
    """Return the models by name."""
    made = (
        _model("open-tokens-single", ("b",), ("a",), ("ab",)),
        _model("open-tokens-batch", ("b", "a"), ("b",)),
    )
    return {model.name: model for model in made}


# Planted bugs.


def _rule(name, replacement):
    return (Patch(sys.modules[__name__], name, replacement),)


def named_by_entry():
    """Each token names only the streams of the entry at its place in the request."""
    return _rule("named_streams", lambda batch, index: batch[index])


def token_reused():
    """The token of an entry that was given up is used for the next entry."""
    return _rule("entries_for", lambda batch, later: (batch, later[0] if later else ()))


def unknown_passed():
    """The unit passes an offset whose token it does not know."""
    return _rule("may_pass", lambda streams: READ not in (streams or ""))


def granted_again():
    """A new leader grants the last offset again if it is unwritten."""
    return _rule("log_after_failover", lambda s: s.log[:-1] if s.log[-1:] == (OPEN,) else s.log)


OPEN_TOKEN_BUGS = {
    "open-tokens-" + bug.__name__.replace("_", "-"): (model, bug)
    for bug, model in (
        (named_by_entry, "open-tokens-batch"),
        (token_reused, "open-tokens-single"),
        (unknown_passed, "open-tokens-single"),
        (granted_again, "open-tokens-single"),
    )
}
