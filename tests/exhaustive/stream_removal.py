"""Model of the removal of a deleted stream, beside a writer that caches the stream's id.

One tick is the time for which an id stays valid. Appends are atomic, because the real delay has a
margin for those in flight. For a guarded stream, the check is FindGuarded, and the lookup is
CreateGuarded.
"""

from __future__ import annotations

import sys
from typing import NamedTuple

from .atomic import AtomicModel
from .planting import Patch

REVISIONS = 5


class State(NamedTuple):
    stream: int = 1
    """The id that the name has, or will get when it is created again."""
    exists: bool = True
    is_hidden: bool = False
    revision: int = 0
    written: frozenset[int] = frozenset()
    """The ids that have records which nobody has deleted."""
    cached: int | None = 1
    is_checked: bool = False
    """Whether the writer has checked its id during this tick."""
    found: int | None = None
    """The revision at which the remover has found the stream deleted."""
    waited: int = 0
    request: int | None = None
    """The revision in the last request, which may be applied late or repeatedly."""


def has_waited(state):
    return state.waited == 2


def is_unused(state):
    return state.stream not in state.written


def is_unchanged(state):
    return state.is_hidden and state.revision == state.request


def id_after_tick(state):
    return state.cached if state.is_checked else None


def _delete(state):
    if not state.exists or state.revision >= REVISIONS:
        return None
    written = state.written - {state.stream}
    return state._replace(is_hidden=True, revision=state.revision + 1, written=written)


def _look_up(state):
    revision = state.revision + state.is_hidden
    return state._replace(
        exists=True, is_hidden=False, revision=revision, cached=state.stream, is_checked=True
    )


def _check(state):
    return state._replace(cached=None if state.is_hidden else state.cached, is_checked=True)


def _append(state):
    return state.cached and state._replace(written=state.written | {state.cached})


def _tick(state):
    waited = min(2, state.waited + 1)
    return state._replace(cached=id_after_tick(state), is_checked=False, waited=waited)


def _find(state):
    return state._replace(found=state.revision, waited=0) if state.is_hidden else None


def _read(state):
    return state._replace(request=state.found) if has_waited(state) and is_unused(state) else None


def _remove(state):
    if state.request is None or not is_unchanged(state):
        return None
    return state._replace(stream=state.stream + 1, exists=False, is_hidden=False)


def _violation(state):
    return "a record belongs to a removed stream" if state.written - {state.stream} else ""


def models():
    steps = {
        "admin": {"deletes": _delete},
        "writer": {"looks up": _look_up, "checks": _check, "appends": _append},
        "clock": {"ticks": _tick},
        "remover": {"finds": _find, "reads": _read},
        "leader": {"removes": _remove},
    }
    return {"stream-removal": AtomicModel("stream-removal", State(), steps, _violation)}


def _replacing(name, function):
    return (Patch(sys.modules[__name__], name, function),)


def without_delay():
    """The remover reads the stream before all cached ids have expired."""
    return _replacing("has_waited", lambda state: state.waited > 0)


def without_read():
    """The remover does not look for records since the deletion."""
    return _replacing("is_unused", lambda state: True)


def without_revision():
    """The leader removes a stream that was restored and deleted again."""
    return _replacing("is_unchanged", lambda state: state.is_hidden)


def without_expiry():
    """A writer that cannot reach the leader keeps its ids."""
    return _replacing("id_after_tick", lambda state: state.cached)


REMOVAL_BUGS = {
    "removal-" + bug.__name__.replace("_", "-"): ("stream-removal", bug)
    for bug in (without_delay, without_read, without_revision, without_expiry)
}
