"""Model of a condition on one key of a stream that also has plain writers.

It runs no production code. A client reads the key, and commits if that is unchanged. Other writers
take tokens in every form, and write late or never, as the main entry of a large append does. The
leader forgets marks and fails over, also to an older release. `stream_pauses` models the progress.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import NamedTuple

from .atomic import AtomicModel, with_item
from .planting import Patch

KEY, OTHER_KEY, OTHER_STREAM, JUNK = "the key", "another key", "another stream", "junk"
TOKENS = 2


class Form(NamedTuple):
    """The form of a token request."""

    is_named: bool
    is_conditional: bool = False
    lists_keys: bool = False


FORMS = {
    # Also a Kafka or Kinesis gateway's, and that of a relayed entry whose labels list its streams.
    "named": Form(True),
    # That of an older client, or of an entry with compressed labels.
    "unnamed": Form(False),
    # Mirrors, Pulsar gateways and older transactions have hashes only of their tables.
    "named conditional": Form(True, True),
    "unnamed conditional": Form(False, True),
    "keyed conditional": Form(True, True, True),
}


class Leader(NamedTuple):
    """The memory of the process that grants tokens."""

    is_old: bool = True
    is_deposed: bool = False
    knows_plain_writers: bool = False
    key_mark: int = 0
    stream_mark: int = 0
    unnamed_mark: int = 0


class State(NamedTuple):
    is_guarded: bool
    """Whether the stream is guarded. The condition is then that of an older client."""
    leader: Leader = Leader()
    is_upgraded: bool = False
    has_plain_writers: bool = False
    """The directory's row for the guarded stream."""
    is_allowed: bool = False
    """Whether a client has cached a reply to `AllowMixedWriters`."""
    log: tuple[str, ...] = ()
    open: frozenset[int] = frozenset()
    read_at: int | None = None
    snapshot: int = 0
    committed_at: int | None = None


# The rules, which the planted bugs replace.


def is_plain_write(form):
    """Rule `plain-token-marks-streams`."""
    return not form.lists_keys


def plain_mark(leader):
    """Rule `unnamed-token-marks-all`."""
    return max(leader.stream_mark, leader.unnamed_mark)


def after_forgetting(leader):
    return leader._replace(stream_mark=0, unnamed_mark=plain_mark(leader))


def new_leader(state, is_old):
    """Rule `floor-covers-forgotten`. The leader also loads the rows of guarded streams."""
    return Leader(is_old, False, state.has_plain_writers, len(state.log))


def may_allow(state):
    """Rules `mixed-needs-upgrade` and `plain-writers-recorded`."""
    is_recorded = state.has_plain_writers or not state.is_guarded
    return state.is_upgraded and is_recorded and not state.leader.is_deposed


def entry_for(requested):
    """Rule `token-names-streams`: no token is prefetched, or reused for another entry."""
    return requested


def may_read(state):
    """A read waits for the open offsets."""
    return not state.open


# The steps.


def grant(form, entry, state):
    is_refused = state.is_guarded and not (state.is_allowed or form.lists_keys)
    if len(state.log) == TOKENS or (is_refused and entry != OTHER_STREAM):
        return None
    leader, offset = state.leader, len(state.log)
    if form.lists_keys and entry == KEY:
        leader = leader._replace(key_mark=offset + 1)
    if is_plain_write(form) and not leader.is_old:
        if not form.is_named:
            leader = leader._replace(unnamed_mark=offset + 1)
        elif entry != OTHER_STREAM:
            leader = leader._replace(stream_mark=offset + 1)
    log = (*state.log, entry_for(entry))
    return state._replace(leader=leader, log=log, open=state.open | {offset})


def decide(offset, is_fill, state):
    if offset not in state.open:
        return None
    log = with_item(state.log, offset, JUNK) if is_fill else state.log
    return state._replace(log=log, open=state.open - {offset})


def begin_epoch(is_old, state):
    if is_old and state.is_upgraded:
        return None
    return state._replace(leader=new_leader(state, is_old))


def upgrade(state):
    """A deposed leader may be old, because it may have been removed from the replicas."""
    is_possible = state.leader.is_deposed or not state.leader.is_old
    return state._replace(is_upgraded=True) if is_possible else None


def record_plain_writers(state):
    if not (state.is_upgraded and state.is_guarded):
        return None
    leader = state.leader
    if not leader.is_deposed:
        leader = leader._replace(knows_plain_writers=True)
    return state._replace(has_plain_writers=True, leader=leader)


def read(state):
    """Read the key, or check the log after a refusal (rule `log-decides`)."""
    if state.committed_at is not None or not may_read(state):
        return None
    tail = len(state.log)
    if state.read_at is None or _has_record(state, state.snapshot, tail):
        state = state._replace(read_at=tail)
    return state._replace(snapshot=tail)


def commit(state):
    leader, is_ready = state.leader, state.read_at is not None and state.committed_at is None
    if not (is_ready and (state.is_guarded or state.is_allowed)):
        return None
    is_mixed = leader.knows_plain_writers or not state.is_guarded
    if max(leader.key_mark, plain_mark(leader) if is_mixed else 0) > state.snapshot:
        return None
    return state._replace(committed_at=len(state.log))


def _has_record(state, start, end):
    return any(state.log[at] == KEY and at not in state.open for at in range(start, end))


def violation(state):
    if state.committed_at is None or not _has_record(state, state.read_at, state.committed_at):
        return ""
    return f"the key has changed between {state.read_at} and the commit at {state.committed_at}"


def models():
    """Return the models by name."""
    steps = {
        "writer": {
            **{
                f"gets a {name} token for {entry}": partial(grant, form, entry)
                for name, form in FORMS.items()
                for entry in (KEY, OTHER_KEY, OTHER_STREAM)
            },
            **{f"writes {n}": partial(decide, n, False) for n in range(TOKENS)},
        },
        "sequencer": {
            "elects another leader": lambda s: s._replace(
                leader=s.leader._replace(is_deposed=True)
            ),
            "begins an epoch": partial(begin_epoch, False),
            "begins an epoch with an older release": partial(begin_epoch, True),
            "enables the feature": upgrade,
            "records plain writers": record_plain_writers,
            "allows mixed writers": lambda s: s._replace(is_allowed=s.is_allowed or may_allow(s)),
            "forgets": lambda s: s._replace(leader=after_forgetting(s.leader)),
            **{f"fills {n}": partial(decide, n, True) for n in range(TOKENS)},
        },
        "client": {"reads": read, "commits": commit},
    }
    first = {"mixed-writers-plain": State(False), "mixed-writers-guarded": State(True)}
    return {name: AtomicModel(name, state, steps, violation) for name, state in first.items()}


# Planted bugs.


def _rule(name, replacement):
    return (Patch(sys.modules[__name__], name, replacement),)


def conditional_unmarked():
    """A conditional token marks only its hashes, although it names further streams."""
    return _rule("is_plain_write", lambda form: not form.is_conditional)


def unnamed_ignored():
    """A token that names no streams conflicts with nothing."""
    return _rule("is_plain_write", lambda form: form.is_named and not form.lists_keys)


def forgotten_without_floor():
    """The leader forgets the marks of streams without raising that of unnamed tokens."""
    return _rule("after_forgetting", lambda leader: leader._replace(stream_mark=0))


def no_floor_after_failover():
    """A new leader accepts snapshots from before its epoch."""
    return _rule("new_leader", lambda s, is_old: Leader(is_old, False, s.has_plain_writers))


def row_not_replicated():
    """Only the leader's memory records that a guarded stream has plain writers."""
    return _rule("new_leader", lambda s, is_old: Leader(is_old, key_mark=len(s.log)))


def allowed_before_upgrade():
    """A client relies on the present leader's release, which can still be rolled back."""
    return _rule("may_allow", lambda s: not (s.leader.is_old or s.leader.is_deposed))


def allowed_before_seal():
    """A new leader admits plain writers while its predecessor still grants tokens."""
    return _rule("may_allow", lambda s: s.has_plain_writers)


def token_reused():
    """A token that was requested for another stream is used for the key."""
    return _rule("entry_for", lambda _: KEY)


def open_offset_passed():
    """The check of the log passes the unwritten main entry of a large append."""
    return _rule("may_read", lambda _: True)


MIXED_WRITER_BUGS = {
    "mixed-writers-" + bug.__name__.replace("_", "-"): (f"mixed-writers-{model}", bug)
    for bug, model in (
        (conditional_unmarked, "plain"),
        (unnamed_ignored, "guarded"),
        (forgotten_without_floor, "plain"),
        (no_floor_after_failover, "plain"),
        (row_not_replicated, "guarded"),
        (allowed_before_upgrade, "plain"),
        (allowed_before_seal, "guarded"),
        (token_reused, "plain"),
        (open_offset_passed, "plain"),
    )
}
