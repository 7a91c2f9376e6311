"""Models of mirrors and their promotion. They run no production code.

The source has inputs in two hash slots, a group that processes them exactly once, and a table with
one row. Mirror processes copy it, and can restart at any time. A promotion can start at any time,
which is also the case of a source that was killed. The target's member starts when one has ended.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import NamedTuple

from .atomic import AtomicModel, with_item
from .planting import Patch

SLOTS = (0, 1)


class Record(NamedTuple):
    """A source record. Its position is its index. `value` is an input's position, or a row's."""

    kind: str
    slot: int = 0
    value: int | None = None


INPUT_0, INPUT_1 = Record("input", 0), Record("input", 1)
PUT, DELETE = Record("row", value=1), Record("row")


class Group(NamedTuple):
    """A group's cursor, and for each slot the position after its last processed input."""

    cursor: int = 0
    done: tuple[int, ...] = (0, 0)

    def has_done(self, position, slot):
        return position < max(self.cursor, self.done[slot])


class Source(NamedTuple):
    log: tuple[Record, ...] = ()
    group: Group = Group()
    evicted: int = 0
    removed: frozenset[int] = frozenset()
    dropped_until: int = 0
    """The position after the highest dropped tombstone. It also numbers the drops."""


class Row(NamedTuple):
    """The mirror's state in the target, as in `MirrorState`."""

    cursor: int = 0
    is_in_history: bool = False
    is_promoted: bool = False


class Copier(NamedTuple):
    """A mirror process: the row that it has last seen, and its progress in one step."""

    row: Row
    evicted: int
    """The process reads no unit below this offset, which is at most the trim mark at its start."""
    group_cursor: int | None = None
    tail: int | None = None
    harmless_drop: int = 0
    has_read_archive: bool = False


class Target(NamedTuple):
    row: Row = Row()
    copies: tuple[int, ...] = ()
    """The source position of each copied record, including the rows of the done table."""
    source_cursor: int | None = None
    is_translated: bool = False
    group: Group | None = None
    outputs: tuple[int, ...] = ()
    """The source positions of the inputs that the target's member has processed."""


class State(NamedTuple):
    copiers: tuple[Copier | None, ...]
    promotions: tuple[str, ...]
    """The next step of each promotion."""
    source: Source = Source()
    target: Target = Target()
    harmless_drop: int | None = None
    """The source's last drop of a tombstone when the mirror was created."""


# The rules, which the planted bugs replace.


def is_unchanged(seen, stored):
    """The condition of every commit. It excludes other processes, and a promoted mirror."""
    return seen == stored


def may_read_group(copier):
    """Rule `cursors-behind-outputs`, as is the next function."""
    return copier.tail is None


def may_store_group(copier):
    return copier.row.cursor >= copier.tail


def batch_end(log, start):
    """Rule `entries-stay-whole`: a row of the done table shares an entry with the next record."""
    return start + 1 + (log[start].kind == "done")


def is_in_history_after_batch(copier):
    """A unit may still have evicted entries, so only the end of a later step ends the history."""
    return copier.row.is_in_history or copier.has_read_archive


def harmless_drop_of_scan(state):
    """Rule `gaps-stop`: only the tombstones dropped before the mirror's creation are no gap."""
    return state.harmless_drop


def translate(copies, position):
    """Rule `translate-exactly`: the target position of the first copy at or after a position."""
    return sum(each < position for each in copies)


def merge_done(stored, translated):
    """A slow promotion may write after another has ended, and after members have started."""
    return tuple(map(max, stored, translated))


def warns_of_repeats(state):
    return state.target.row.is_in_history


# The source.


def _source_step(step):
    return lambda state: (after := step(state.source)) and state._replace(source=after)


def append(script, source):
    count = sum(record.kind in ("input", "row") for record in source.log)
    return source._replace(log=(*source.log, script[count])) if count < len(script) else None


def _waiting(inputs, group):
    """Return the positions and slots of those inputs that a group has not done."""
    return [(at, slot) for at, slot in inputs if not group.has_done(at, slot)]


def _inputs(records):
    return [(at, each.slot) for at, each in enumerate(records) if each.kind == "input"]


def _after_processing(records, group, slot):
    """Return the next input of a slot and the group after its commit, or None."""
    for at, own in _waiting(_inputs(records), group):
        if own == slot:
            return at, group._replace(done=with_item(group.done, slot, at + 1))
    return None


def process(slot, source):
    if (found := _after_processing(source.log, source.group, slot)) is None:
        return None
    at, group = found
    entry = Record("done", slot, at), Record("output", slot, at)
    return source._replace(log=source.log + entry, group=group)


def release(source):
    waiting = _waiting(_inputs(source.log), source.group)
    cursor = waiting[0][0] if waiting else len(source.log)
    return source._replace(group=source.group._replace(cursor=cursor))


def compact(source):
    """Evict everything, and remove the rows that later ones replace."""
    rows = [(at, r[:2]) for at, r in enumerate(source.log) if r.kind in ("done", "row")]
    last = {key: at for at, key in rows}
    removed = source.removed | {at for at, key in rows if at < last[key]}
    return source._replace(evicted=len(source.log), removed=removed)


def drop_tombstone(source):
    for at in range(source.dropped_until, source.evicted):
        if source.log[at] == DELETE:
            return source._replace(removed=source.removed | {at}, dropped_until=at + 1)
    return None


# A mirror process. Its steps return the new process and the new target.


def _copier_step(step, number):
    def run(state):
        copier = state.copiers[number]
        if copier is None or (after := step(state, copier)) is None:
            return None
        return state._replace(copiers=with_item(state.copiers, number, after[0]), target=after[1])

    return run


def start(number, state):
    """Start a process, or start again after a crash, a conflict or an unknown outcome."""
    row, drop = state.target.row, state.harmless_drop
    copier = None if row.is_promoted else Copier(row, state.source.dropped_until)
    return state._replace(
        copiers=with_item(state.copiers, number, copier),
        harmless_drop=state.source.dropped_until if drop is None else drop,
    )


def read_group(state, copier):
    if not may_read_group(copier):
        return None
    return copier._replace(group_cursor=state.source.group.cursor), state.target


def read_tail(state, copier):
    if copier.tail is not None:
        return None
    tail, drop = len(state.source.log), harmless_drop_of_scan(state)
    return copier._replace(tail=tail, harmless_drop=drop), state.target


def copy(state, copier, *, from_archive):
    source, first = state.source, copier.row.cursor
    is_readable = first < source.evicted if from_archive else first >= copier.evicted
    if first >= (copier.tail or 0) or not is_readable:
        return None
    if from_archive and source.dropped_until > max(copier.harmless_drop, first):
        return None, state.target
    end = batch_end(source.log, first)
    found = [at for at in range(first, end) if not (from_archive and at in source.removed)]
    copier = copier._replace(has_read_archive=copier.has_read_archive or from_archive)
    row = Row(end, is_in_history_after_batch(copier))
    target = state.target._replace(copies=(*state.target.copies, *found))
    return _commit(copier, copier._replace(row=row), target)


def end_step(state, copier):
    if copier.tail is None or not may_store_group(copier):
        return None
    target, is_complete = state.target, copier.row.cursor >= copier.tail
    if copier.group_cursor is not None:
        target = target._replace(source_cursor=copier.group_cursor)
    row = Row(copier.row.cursor, copier.has_read_archive) if is_complete else copier.row
    return _commit(copier, Copier(row, copier.evicted), target)


def _commit(before, after, target):
    if not is_unchanged(before.row, target.row):
        return None
    return after, target._replace(row=after.row._replace(is_promoted=target.row.is_promoted))


# A promotion, and the target's member.


def _copied(state):
    return [state.source.log[at] for at in state.target.copies]


def promote(number, state):
    """Take a promotion's next step. Each step is one request."""
    target, step = state.target, state.promotions[number]
    if step == "fence":
        target, step = target._replace(row=target.row._replace(is_promoted=True)), "read"
    elif step == "read":
        is_missing = target.source_cursor is None
        step = "no group" if is_missing else "ended" if target.is_translated else "create"
    elif step == "create":
        group, cursor = target.group or Group(), translate(target.copies, target.source_cursor)
        group = group._replace(cursor=max(group.cursor, cursor))
        target, step = target._replace(group=group), "write done"
    elif step == "write done":
        ends = {each.slot: each.value + 1 for each in _copied(state) if each.kind == "done"}
        done = tuple(translate(target.copies, ends.get(slot, 0)) for slot in SLOTS)
        group = target.group._replace(done=merge_done(target.group.done, done))
        target, step = target._replace(group=group), "mark"
    elif step == "mark":
        target, step = target._replace(is_translated=True), "ended"
    return state._replace(target=target, promotions=with_item(state.promotions, number, step))


def process_copy(slot, state):
    target = state.target
    if "ended" not in state.promotions:
        return None
    if (found := _after_processing(_copied(state), target.group, slot)) is None:
        return None
    outputs = tuple(sorted((*target.outputs, target.copies[found[0]])))
    return state._replace(target=target._replace(group=found[1], outputs=outputs))


def violation(state):
    source, target, copied = state.source, state.target, _copied(state)
    below = range(target.row.cursor)
    if list(target.copies) != [n for n in below if n in target.copies or n not in source.removed]:
        return f"the copies {target.copies} are not the source below {target.row.cursor}"
    rows = [
        [DELETE, *(each for each in records if each.kind == "row")][-1]
        for records in (source.log[: target.row.cursor], copied)
    ]
    if rows[0] != rows[1] and not target.row.is_in_history:
        return f"the source's row is {rows[0].value}, but the target's is {rows[1].value}"
    if "ended" not in state.promotions or target.group is None:
        return ""
    outputs = [*target.outputs, *(each.value for each in copied if each.kind == "output")]
    for at, slot in _inputs(copied):
        count = outputs.count(target.copies[at])
        if count == 0 and target.group.has_done(at, slot):
            return f"input {target.copies[at]} counts as done, but has no output"
        if count > 1 and not warns_of_repeats(state):
            return f"input {target.copies[at]} has {count} outputs, without a warning"
    return ""


def _model(name, script, *, copiers=1, promotions=1, archive=False):
    source = {"appends": partial(append, script)}
    copier = {"reads the tail": read_tail, "ends its step": end_step}
    copier["copies from a unit"] = partial(copy, from_archive=False)
    if promotions:
        source |= {f"processes slot {slot}": partial(process, slot) for slot in SLOTS}
        source["stores the group's cursor"] = release
        copier["reads the group's cursor"] = read_group
    if archive:
        source |= {"compacts": compact, "drops a tombstone": drop_tombstone}
        copier["copies from the archive"] = partial(copy, from_archive=True)
    steps = {"source": {action: _until_fenced(_source_step(s)) for action, s in source.items()}}
    for number in range(copiers):
        own = {action: _copier_step(step, number) for action, step in copier.items()}
        steps[f"mirror{number}"] = {"starts": partial(start, number), **own}
    for number in range(promotions):
        steps[f"promotion{number}"] = {"takes a step": partial(promote, number)}
    steps["member"] = {f"processes slot {slot}": partial(process_copy, slot) for slot in SLOTS}
    return AtomicModel(name, State((None,) * copiers, ("fence",) * promotions), steps, violation)


def _until_fenced(step):
    """Stop the source at the promotion. Its later steps could as well have come just before."""
    return lambda state: None if state.target.row.is_promoted else step(state)


# Two-way mirrors. A cluster is its registered targets, and its records' streams and hop counts.


class Pair(NamedTuple):
    steps: tuple[int, ...] = (0, 0)
    cursors: tuple[int, ...] = (0, 0)
    registered: tuple[str | None, ...] = (None, None)
    logs: tuple[tuple[tuple[str, int], ...], ...] = ((("a", 0),), (("a", 0),))


def opening_steps():
    """Rule `copies-are-not-copied`."""
    return "check", "register", "check"


def run_opposite(own, source_stream, target_stream, pair):
    """Take the next step of the mirror whose source is the cluster `own`."""
    other, step = 1 - own, (*opening_steps(), "copy")[pair.steps[own]]
    if step == "check" and pair.registered[own] == source_stream:
        return None
    if step == "register":
        pair = pair._replace(registered=with_item(pair.registered, other, target_stream))
    if step != "copy":
        return pair._replace(steps=with_item(pair.steps, own, pair.steps[own] + 1))
    new = pair.logs[own][pair.cursors[own] :]
    copies = tuple((target_stream, hops + 1) for stream, hops in new if stream == source_stream)
    if any(hops > 1 for _, hops in copies):
        return "a copy was copied again"
    return pair._replace(
        cursors=with_item(pair.cursors, own, len(pair.logs[own])),
        logs=with_item(pair.logs, other, pair.logs[other] + copies),
    )


def _two_way(name, *streams):
    steps = {
        f"mirror{own}": {"takes a step": partial(run_opposite, own, *names)}
        for own, names in enumerate(streams)
    }
    return AtomicModel(name, Pair(), steps, lambda _: "")


def models():
    """Return the models by name."""
    made = (
        _model("mirror-groups", (INPUT_0, INPUT_1, INPUT_0)),
        _model("mirror-two-processes", (INPUT_0,), copiers=2),
        _model("mirror-two-promotions", (INPUT_0, INPUT_0), promotions=2),
        _model("mirror-archive", (INPUT_0, INPUT_0), archive=True),
        _model("mirror-tombstones", (PUT, DELETE, PUT, DELETE), promotions=0, archive=True),
        _two_way("mirror-two-way", ("a", "east.a"), ("a", "west.a")),
        _two_way("mirror-cycle", ("a", "a"), ("a", "a")),
    )
    return {model.name: model for model in made}


# Planted bugs.


def _rule(name, replacement):
    return (Patch(sys.modules[__name__], name, replacement),)


def no_condition():
    """A commit does not depend on the mirror's cursor."""
    return _rule("is_unchanged", lambda _, stored: not stored.is_promoted)


def no_fence():
    """A commit does not depend on whether the mirror was promoted."""
    return _rule("is_unchanged", lambda seen, stored: seen[:2] == stored[:2])


def cursors_read_after_tail():
    """A group's cursors are read after the source's tail."""
    return _rule("may_read_group", lambda _: True)


def cursors_stored_early():
    """A group's cursors are stored before the mirror has reached the tail."""
    return _rule("may_store_group", lambda _: True)


def entry_is_split():
    """The records of one entry are copied in separate commits."""
    return _rule("batch_end", lambda _, start: start + 1)


def units_end_history():
    """The first batch from a unit ends the history, although compaction may have passed it."""
    real = copy

    def planted(state, copier, *, from_archive):
        after = real(state, copier, from_archive=from_archive)
        if after is None or from_archive:
            return after
        row = after[1].row._replace(is_in_history=False)
        return after[0]._replace(row=row), after[1]._replace(row=row)

    return _rule("copy", planted)


def restart_forgets_drops():
    """Each scan treats the tombstones that were dropped before it began as harmless."""
    return _rule("harmless_drop_of_scan", lambda state: state.source.dropped_until)


def cursor_off_by_one():
    """A position is translated to the first copy after it."""
    return _rule("translate", lambda copies, position: sum(each <= position for each in copies))


def done_not_translated():
    """A promotion sets only the group's cursors."""
    return _rule("merge_done", lambda stored, _: stored)


def done_overwritten():
    """A promotion overwrites the rows of the done table."""
    return _rule("merge_done", lambda _, translated: translated)


def warning_needs_done_rows():
    """A promotion warns of compacted history only if a row of the done table was copied."""
    real = warns_of_repeats
    return _rule(
        "warns_of_repeats", lambda s: real(s) and any(each.kind == "done" for each in _copied(s))
    )


def checked_before_registering():
    """A mirror checks its source's registry only before it registers its own targets."""
    return _rule("opening_steps", lambda: ("check", "register"))


MIRROR_BUGS = {
    "mirror-" + bug.__name__.replace("_", "-"): (model, bug)
    for bug, model in (
        (no_condition, "mirror-two-processes"),
        (no_fence, "mirror-two-processes"),
        (cursors_read_after_tail, "mirror-two-processes"),
        (cursors_stored_early, "mirror-two-processes"),
        (entry_is_split, "mirror-two-processes"),
        (units_end_history, "mirror-archive"),
        (restart_forgets_drops, "mirror-tombstones"),
        (cursor_off_by_one, "mirror-two-processes"),
        (done_not_translated, "mirror-two-processes"),
        (done_overwritten, "mirror-two-promotions"),
        (warning_needs_done_rows, "mirror-archive"),
        (checked_before_registering, "mirror-cycle"),
    )
}
