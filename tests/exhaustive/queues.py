"""Model of the workers of a queue, which claim jobs and store their outcomes.

It runs the production code that plans their transactions. A transaction is planned in one step and
committed in a later one, unless a row that it has read was written meanwhile. Its worker learns the
outcome only from the rows, and may plan another first. Any worker may be evicted at any time, as if
its lease had failed, and then continues. An older worker may take slots, and knows only the cursors
and parked rows.
"""

from __future__ import annotations

from functools import lru_cache, partial
from itertools import count
from typing import NamedTuple

from corfu.messages import RangeCursor
from corfu.queues import change, ranges
from corfu.queues.change import QueueChange
from corfu.queues.claims import Claim
from corfu.queues.held_jobs import HeldJobs, Release
from corfu.queues.ranges import RANGE_KEYS, UNSET, position_slot
from corfu.queues.selection import Demand, JobSelection
from corfu.queues.state import Unfinished
from corfu.queues.view import QueueView
from corfu.queues.window import RecordWindow
from corfu.types import Position
from tests.planted.planting import ActivationCounter, _compile_edited, edit

from .atomic import AtomicModel, with_item
from .planting import Patch

START = Position(0, 0)
LOW, HIGH, ALL = (0, 512), (512, 1024), (0, 1024)
ACK, RETRY, REJECT = "ack", "retry", "reject"
OLD_WORKER, IDLE_WORKER = 8, 9


class Record(NamedTuple):
    position: Position
    data: bytes = b""
    headers: tuple = ()


def _jobs(*slot_ranges):
    """Return ascending positions, one in each of the slot ranges."""
    positions = (Position(offset, 0) for offset in count(1))
    return tuple(next(p for p in positions if a <= position_slot(p) < b) for a, b in slot_ranges)


JOBS = _jobs(HIGH, LOW, LOW)


class SmallSelection(JobSelection):
    BACKLOG_MIN, SPAN_JOBS_MIN = -100, 1


class Write(NamedTuple):
    """The fields of a `WorkerWrite` that its worker needs later."""

    passed: tuple
    running: tuple
    ended: frozenset
    claimed: tuple
    batch: tuple


class Pending(NamedTuple):
    """A transaction in flight, and what it must achieve."""

    reads: frozenset
    rows: tuple
    letters: tuple = ()
    finishes: frozenset = frozenset()
    claims: tuple = ()
    actor: str = ""
    evicted: int = 0


class Worker(NamedTuple):
    """The attributes of `HeldJobs`, and the jobs of the program."""

    singles: frozenset = frozenset()
    batch: tuple = ()
    acks: frozenset = frozenset()
    releases: tuple = ()
    in_doubt: tuple = ()
    returned_from: Position = UNSET
    writes: int = 0
    buffer: tuple = ()
    running: frozenset = frozenset()
    rejected: frozenset = frozenset()
    reset_fence: int = 0


class State(NamedTuple):
    workers: tuple[Worker, ...]
    rows: frozenset
    pending: tuple[Pending, ...] = ()
    events: int = 0
    handled: frozenset = frozenset()
    """The jobs that were acknowledged, rejected or cancelled since the last reset."""
    letters: frozenset = frozenset()
    evicted: frozenset = frozenset()


class Script(NamedTuple):
    """The scope of a model.

    Attributes:
        writes: For each worker, how many jobs each write wants. More than one are prefetched.
        outcomes: What the program does with each job.
        events: The transactions of others, in order.
        crashes: How many crashes each job has seen at the start.
    """

    writes: tuple[tuple[int, ...], ...]
    outcomes: tuple[str, ...] = (ACK, ACK)
    events: tuple[str, ...] = ()
    in_flight_max: int = 1
    crashes: int = 0

    @property
    def jobs(self):
        return JOBS[: len(self.outcomes)]


@lru_cache(maxsize=10_000)
def view_of(rows):
    return QueueView(dict(sorted(rows)))


def applied(rows, changes):
    return frozenset(row for row in (dict(rows) | dict(changes)).items() if row[1] is not None)


def finished_in(view):
    return {each for each in JOBS if not view.is_unfinished(each)}


def held_jobs(number, worker):
    held = HeldJobs(number + 1)
    held.singles, held.batch = dict.fromkeys(sorted(worker.singles), 0.0), list(worker.batch)
    held.acks, held.releases = set(worker.acks), dict(worker.releases)
    held.in_doubt = dict(worker.in_doubt)
    held._returned_from, held._writes = worker.returned_from, worker.writes
    return held


def with_worker(state, number, held, **changes):
    worker = state.workers[number]._replace(
        singles=frozenset(held.singles),
        batch=tuple(held.batch),
        acks=frozenset(held.acks),
        releases=tuple(sorted(held.releases.items())),
        in_doubt=tuple(held.in_doubt.items()),
        returned_from=held._returned_from,
        writes=held._writes,
        **changes,
    )
    return state._replace(workers=with_item(state.workers, number, worker))


def with_pending(state, built, actor, **more):
    new = Pending(frozenset(built.reads), tuple(built.rows), actor=actor, **more)
    return state._replace(pending=tuple(sorted((*state.pending, new), key=lambda e: e.actor)))


def select(script, write, held, wanted):
    window = RecordWindow(START)
    window.add(list(map(Record, script.jobs)), START, 0.0)
    waiting = wanted if script.crashes else min(wanted, 1)
    SmallSelection(write, held, window, Demand(1.0, waiting, wanted - waiting, 9)).select()


def commit(index, state):
    """Commit a transaction, drop those that conflict with it, and check its effect."""
    if index >= len(state.pending):
        return None
    own = state.pending[index]
    rows, written = applied(state.rows, own.rows), dict(own.rows)
    others = tuple(e for e in state.pending if e is not own and e.reads.isdisjoint(written))
    before, after = view_of(state.rows), view_of(rows)
    state = state._replace(rows=rows, pending=others, evicted=state.evicted | {own.evicted})
    if own.actor == "reset":
        state = state._replace(handled=frozenset(), letters=frozenset())
    elif own.actor == "cancel":
        state = state._replace(handled=state.handled | own.finishes)
    was_finished, finished = finished_in(before), finished_in(after)
    # An older worker repeats what was finished ahead of the cursor.
    if own.actor not in ("reset", "old worker") and (again := was_finished - finished):
        return f"job {min(again)} was finished, and would be delivered again"
    if lost := finished - state.handled:
        return f"job {min(lost)} is finished, although no worker has handled it"
    if ignored := own.finishes - finished:
        return f"the outcome of job {min(ignored)} does not count"
    if taken := [e for e in own.claims if e in was_finished or before.worker_of(e)]:
        return f"job {taken[0]} is claimed, although it is finished or held"
    if twice := (state.letters | was_finished).intersection(own.letters):
        return f"job {min(twice)} gets a dead letter after it was finished"
    jobs = [each for each in JOBS if own.evicted and before.worker_of(each) == own.evicted]
    if jobs[1:] and any(before.parked.get(each) != after.parked.get(each) for each in jobs):
        return "a crash uses up a try of a job that was not alone"
    return state._replace(letters=state.letters.union(own.letters))


# The steps of a worker.


def give_back(number, state):
    worker = state.workers[number]
    held = held_jobs(number, worker)
    singles = [each for each in worker.buffer if each in worker.singles]
    held.give_back(singles, len(worker.buffer) - len(singles))
    return with_worker(state, number, held, buffer=())


def learn(number, state):
    """Apply the present rows, as `QueueSession` and `JobDelivery.collect` do."""
    worker, view = state.workers[number], view_of(state.rows)
    held = held_jobs(number, worker)
    if (done := held.find_committed(view)) is not None:
        held.on_committed(done, 0.0)
        buffer = (*worker.buffer, *(each.position for each in done.claimed), *done.batch)
        state = with_worker(
            state, number, held, buffer=buffer, rejected=worker.rejected - done.ended
        )
    if view.reset_fence > worker.reset_fence:
        held.on_reset()
        void = {"buffer": (), "running": frozenset(), "rejected": frozenset()}
        return with_worker(state, number, held, reset_fence=view.reset_fence, **void)
    if held.batch and view.span_of(held.worker) is None:
        state = give_back(number, state)
        (held := held_jobs(number, state.workers[number])).on_span_lost(0.0)
    return with_worker(state, number, held)


def write(script, number, state):
    state, actor = learn(number, state), f"worker {number}"
    worker, view = state.workers[number], view_of(state.rows)
    in_flight = sum(each.actor == actor for each in state.pending)
    if worker.writes == len(script.writes[number]) or in_flight == script.in_flight_max:
        return None
    held = held_jobs(number, worker)
    new = held.plan(view, sorted(worker.rejected), len(set(worker.buffer) - worker.singles))
    select(script, new, held, 0 if worker.buffer else script.writes[number][worker.writes])
    new.change.delete_obsolete_rows()
    if new.is_empty:
        return None
    lists = map(tuple, (new.passed, new.running)), map(tuple, (new.claimed, new.batch))
    claims = *(each.position for each in new.claimed), *new.batch
    key = held.begin(new, has_slots=True)
    held.in_doubt[key] = Write(*lists[0], frozenset(new.ended), *lists[1])
    return with_pending(
        *(with_worker(state, number, held), new.change.build(), actor),
        letters=tuple(new.letters),
        finishes=frozenset(filter(view.is_shared, worker.acks | worker.rejected)),
        claims=tuple(each for each in claims if view.worker_of(each) != held.worker),
    )


def start(number, state):
    if not (worker := state.workers[number]).buffer:
        return None
    changes = {"buffer": worker.buffer[1:], "running": worker.running | {worker.buffer[0]}}
    return with_worker(state, number, held_jobs(number, worker), **changes)


def finish(script, number, index, state):
    worker, job, outcome = state.workers[number], JOBS[index], script.outcomes[index]
    if job not in worker.running:
        return None
    held, rejected = held_jobs(number, worker), worker.rejected
    if outcome == RETRY:
        held.releases[job] = Release(counts=True)
    elif outcome == REJECT:
        rejected |= {job}
    else:
        held.acks.add(job)
    if outcome != RETRY and worker.reset_fence == view_of(state.rows).reset_fence:
        state = state._replace(handled=state.handled | {job})
    return with_worker(state, number, held, running=worker.running - {job}, rejected=rejected)


# The transactions of others.


def shared(view, slots):
    return change.share_slots(view, [RangeCursor(*slots, 0, START)], view.fence + 1)


def claim_of_old_worker(view):
    """Take the high slots. It differs from sharing them only in the range's owner."""
    reads, rows = ranges.share_ranges(view.rows, [RangeCursor(*HIGH, 0, START)], view.fence + 1)
    own = view_of(applied(view.rows, rows)).ranges[-1]._replace(worker=OLD_WORKER, writes=0)
    return ranges.RangeChange(reads, [*rows, (RANGE_KEYS[own.first], own.encode())])


def next_event(script, state):
    if state.events == len(script.events) or any(e.actor in script.events for e in state.pending):
        return None
    view, event, more = view_of(state.rows), script.events[state.events], {}
    edited, job, built = QueueChange(view), script.jobs[-1], None
    if event == "evict" and 1 in view.workers:
        edited.evict(1)
        built, more = edited.build(), {"evicted": 1}
    elif event == "cancel" and view.is_unfinished(job) and not view.worker_of(job):
        edited.finish(job)
        built, more = edited.build(), {"finishes": frozenset({job}), "claims": (job,)}
    elif event == "reset":
        built = ranges.reset_ranges(view.rows, START, view.fence + 1)
    elif event == "old worker":
        built = claim_of_old_worker(view)
    elif event == "share" and not view.is_shared(JOBS[0]):
        built = shared(view, HIGH if view.shared else ALL)
    return built and with_pending(state._replace(events=state.events + 1), built, event, **more)


def violation(script, state):
    view = view_of(state.rows)
    jobs = [each for each in script.jobs if view.is_unfinished(each) and view.is_shared(each)]
    idle = HeldJobs(IDLE_WORKER)
    select(script, claim := idle.plan(view, [], 0), idle, 1)
    if not claim.claimed and not all(map(view.worker_of, jobs)):
        return "a job that no worker holds waits beside an idle worker"
    for number in range(len(state.workers)):
        worker = learn(number, state).workers[number]
        own = {each for each in jobs if view.worker_of(each) == number + 1}
        known = worker.singles.union(worker.batch)
        if forgotten := [each for each in own - known if each < worker.returned_from]:
            return f"job {forgotten[0]} is held by a worker that does not know it"
        is_live = number + 1 not in state.evicted and "old worker" not in script.events
        if is_live and (moved := worker.running.intersection(jobs) - own):
            return f"job {min(moved)} was taken from its live worker"
        if len(own) > 1 and any(view.claim(each).crashes > 1 for each in own) and is_live:
            return "a job that has seen two crashes does not run alone"
    return ""


def _model(name, script):
    commits = {f"commits {index}": partial(commit, index) for index in range(4)}
    steps = {"cluster": {"begins an event": partial(next_event, script), **commits}}
    for n in range(len(script.writes)):
        steps[f"worker {n}"] = {
            "writes": partial(write, script, n),
            "reads": partial(learn, n),
            "starts a job": partial(start, n),
            "gives back": partial(give_back, n),
            **{f"finishes {j}": partial(finish, script, n, j) for j in range(len(script.jobs))},
        }
    rows = applied((), shared(QueueView({}), ALL).rows)
    suspects = QueueChange(view_of(rows))
    for job in script.jobs if script.crashes else ():
        suspects.park(job, Unfinished(), Claim(crashes=script.crashes))
    workers, rows = (Worker(),) * len(script.writes), applied(rows, suspects.build().rows)
    first = State(workers, rows, evicted=frozenset({0}))
    return AtomicModel(name, first, steps, partial(violation, script))


def models():
    """Return the models by name."""
    scripts = {
        "claims": Script(((1, 1), (1, 0)), (RETRY, ACK), ("evict",)),
        "spans": Script(((2, 0), (1, 0)), (ACK, ACK, ACK), ("evict",)),
        "dead-letters": Script(((1, 0, 0), (1, 0)), (REJECT,), ("evict",), in_flight_max=2),
        "unknown-outcomes": Script(((2, 1, 1),), (ACK, RETRY, ACK), in_flight_max=2),
        "crashes": Script(((2, 0), (2,)), events=("evict",), crashes=1),
        "cancel": Script(((2, 2, 0),), events=("cancel",)),
        "reset": Script(((2, 1, 1),), (RETRY, ACK), ("reset", "share")),
        "sharing": Script(((2,), (1, 0)), (ACK, ACK, ACK), ("old worker", "share")),
        "old-worker": Script(((2, 1), (1,)), (ACK, ACK, ACK), ("old worker", "share")),
    }
    return {f"queue-{name}": _model(f"queue-{name}", each) for name, each in scripts.items()}


# Planted bugs.


def _edited(owner, name, old, new):
    function = _compile_edited(edit(owner, name, (old, new)), ActivationCounter())
    return (Patch(owner, name, function),)


def claim_reads_only_the_fence():
    """A write does not depend on the rows that it changes."""
    return _edited(QueueChange, "build", "[*self._reads, *rows]", "[FENCE_KEY]")


def no_fence():
    """A write does not depend on the row that a reset or an older worker writes."""
    return _edited(QueueChange, "__init__", "[FENCE_KEY]", "[]")


def late_ack_is_ignored():
    """Only the present holder of a job can finish it."""
    is_late = "view.worker_of(position) != self.worker"
    return _edited(HeldJobs, "_end", "not view.is_unfinished(position)", is_late)


def finished_job_has_no_mark():
    """Finishing a job ahead of the cursor only deletes its rows."""
    return _edited(QueueChange, "finish", "Claim(FINISHED)", "NO_CLAIM")


def late_retry_releases():
    """An evicted worker's retry releases the job, which another worker is running."""
    return _edited(HeldJobs, "_end", "view.worker_of(position) == self.worker", "True")


def letter_for_finished_job():
    """A rejection does not check that the job is still unfinished."""
    return _edited(HeldJobs, "_end", "not view.is_unfinished(position)", "False")


def running_job_leaves_span_without_row():
    """A span is shortened past a running job without parking it."""
    return _edited(HeldJobs, "_shorten_span", "view.worker_of(position) == self.worker", "False")


def returned_jobs_leave_no_span():
    """The prefetched jobs that a worker gives back count as finished."""
    return _edited(HeldJobs, "_shorten_span", ", Span(end, span.end))", ")")


def cursor_passes_spans():
    """The cursor is that of the last span, so that the jobs of the others are below it."""
    return _edited(QueueChange, "_shared_ranges", "self.spans[0]", "self.spans[-1]")


def only_last_span_is_claimed():
    """Idle workers ignore the spans that others have given up."""
    return _edited(JobSelection, "select", "in self._spans:", "in self._spans[-1:]:")


def released_job_is_kept():
    """An evicted worker takes a job back as running in the write that gives it up."""
    return _edited(JobSelection, "_is_running", " and position not in self._write.ended", "")


def write_in_doubt_is_forgotten():
    """A worker looks only for its latest write."""
    return _edited(HeldJobs, "begin", "self._writes += 1", "self._writes += 1; self.in_doubt = {}")


def crash_blames_all():
    """A crash counts as a try of each job that the worker held."""
    return _edited(QueueChange, "evict", "len(held) == 1 and span is None", "True")


def suspects_run_together():
    """Jobs that were in two crashes are claimed like any others."""
    return _edited(JobSelection, "_must_isolate", "excess < 0", "True")


def cancel_misses_span():
    """A cancellation does not conflict with the claim of a span."""
    return _edited(QueueChange, "build", "self._writes_spans or ", "")


def sharing_drops_spans():
    """Slots are shared while there are spans."""
    return _edited(change, "share_slots", " or view.spans[1:]", "")


def reset_under_old_fence():
    """A reset leaves the earlier rows valid."""
    return _edited(ranges, "reset_ranges", "reset_fence=fence", "reset_fence=0")


QUEUE_BUGS = {
    "queue-" + bug.__name__.replace("_", "-"): (f"queue-{model}", bug)
    for bug, model in (
        (claim_reads_only_the_fence, "claims"),
        (no_fence, "reset"),
        (late_ack_is_ignored, "dead-letters"),
        (finished_job_has_no_mark, "cancel"),
        (late_retry_releases, "claims"),
        (letter_for_finished_job, "dead-letters"),
        (running_job_leaves_span_without_row, "spans"),
        (returned_jobs_leave_no_span, "spans"),
        (cursor_passes_spans, "spans"),
        (only_last_span_is_claimed, "spans"),
        (released_job_is_kept, "claims"),
        (write_in_doubt_is_forgotten, "unknown-outcomes"),
        (crash_blames_all, "crashes"),
        (suspects_run_together, "crashes"),
        (cancel_misses_span, "cancel"),
        (sharing_drops_spans, "sharing"),
        (reset_under_old_fence, "reset"),
    )
}
