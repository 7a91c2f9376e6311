"""Model of the workers of a queue, and of the dispatchers that serve their requests.

It runs the production code that plans reports and transactions. A transaction is planned in one
step and committed in a later one, unless a row that it has read was written meanwhile. Several
dispatchers may serve the same request, even after its worker has sent the next one, and any reply
may be lost. Any worker may be evicted at any time, as if its lease had failed, and then continues.
A worker of release 0.3 may take slots at any time, which yields the tables that it can have stored.
"""

from __future__ import annotations

from functools import lru_cache, partial
from itertools import count, permutations
from typing import NamedTuple

from msgspec.structs import replace

from corfu.formats.labels import new_record
from corfu.messages import RangeCursor
from corfu.queues import change, ranges, write_batch
from corfu.queues.change import QueueChange
from corfu.queues.claims import Claim, Span, WorkerRow, worker_key
from corfu.queues.held_jobs import HeldJob, HeldJobs, PlannedReport
from corfu.queues.ranges import RANGE_KEYS, UNSET, position_slot
from corfu.queues.requests import (
    Demand,
    QueueStatus,
    Release,
    WriteEffect,
    WriteRequest,
    row_version,
)
from corfu.queues.selection import JobSelection
from corfu.queues.state import Unfinished
from corfu.queues.view import ALL_SLOTS, QueueView
from corfu.queues.window import RecordWindow
from corfu.queues.write_batch import WriteBatch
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
    key: bytes | None = None
    headers: tuple = ()


def _jobs(*slot_ranges):
    """Return ascending positions, one in each of the slot ranges."""
    positions = (Position(offset, 0) for offset in count(1))
    return tuple(next(p for p in positions if a <= position_slot(p) < b) for a, b in slot_ranges)


JOBS = _jobs(HIGH, LOW, LOW)


class SmallSelection(JobSelection):
    BACKLOG_MIN, SPAN_JOBS_MIN = -100, 1


LETTERS = {job: new_record("dead", str(job).encode(), None, (), None) for job in JOBS}


class Pending(NamedTuple):
    """A transaction in flight, and what it must achieve."""

    reads: frozenset
    rows: tuple
    letters: tuple = ()
    finishes: frozenset = frozenset()
    claims: tuple = ()
    actor: str = ""
    evicted: int = 0
    results: tuple = ()


class Worker(NamedTuple):
    """The attributes of `HeldJobs`, and the jobs of the program."""

    singles: frozenset = frozenset()
    batch: tuple = ()
    acks: frozenset = frozenset()
    releases: tuple = ()
    unclaimed: frozenset = frozenset()
    span: tuple | None = None
    version: int = row_version(0, WriteEffect.REGISTERED)
    returned_from: Position = UNSET
    writes: int = 0
    buffer: tuple = ()
    running: frozenset = frozenset()
    rejected: frozenset = frozenset()
    reset_fence: int = 0
    planned: PlannedReport | None = None
    request: WriteRequest | None = None
    delayed: WriteRequest | None = None
    """Its first request, which a replaced dispatcher may still serve once."""
    snapshot: int = 1
    """Stands for the offset after the last write of its row."""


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
        in_flight_max: The number of dispatchers.
        has_delayed: Whether a dispatcher may serve a request after its worker has the result.
        crashes: How many crashes each job has seen at the start.
        has_lookahead: Whether the second worker gets jobs from a lookahead, the last one first.
        has_stored_spans: Whether the table starts with spans, and with slots that are not shared.
    """

    writes: tuple[tuple[int, ...], ...]
    outcomes: tuple[str, ...] = (ACK, ACK)
    events: tuple[str, ...] = ()
    in_flight_max: int = 1
    has_delayed: bool = False
    crashes: int = 0
    has_lookahead: bool = False
    has_stored_spans: bool = False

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


def held_jobs(worker):
    held = HeldJobs()
    held.singles = dict.fromkeys(sorted(worker.singles), HeldJob(0.0))
    held.batch, held.span, held.unclaimed = list(worker.batch), worker.span, set(worker.unclaimed)
    held.acks, held.releases = set(worker.acks), dict(worker.releases)
    held.version, held.reset_fence = worker.version, worker.reset_fence
    held.returned_from = worker.returned_from
    return held


def updated(state, number, **changes):
    worker = state.workers[number]._replace(**changes)
    return state._replace(workers=with_item(state.workers, number, worker))


def with_worker(state, number, held, **changes):
    return updated(
        state,
        number,
        singles=frozenset(held.singles),
        batch=tuple(held.batch),
        acks=frozenset(held.acks),
        releases=tuple(sorted(held.releases.items())),
        unclaimed=frozenset(held.unclaimed),
        span=held.span,
        returned_from=held.returned_from if held.span else UNSET,
        version=held.version,
        reset_fence=held.reset_fence,
        **changes,
    )


def with_pending(state, built, actor, **more):
    new = Pending(frozenset(built.reads), tuple(built.rows), actor=actor, **more)
    return state._replace(pending=tuple(sorted((*state.pending, new), key=lambda e: e.actor)))


def selection(script, edited, claims_ahead=False):
    window = RecordWindow(START)
    window.add(list(map(Record, script.jobs)), START, 0.0)
    return SmallSelection(edited, window, 1.0, {}, window.records[::-1] if claims_ahead else None)


def commit(index, is_answered, state):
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
    # What was finished only by the spans is repeated once an old worker has taken slots.
    drops_spans = own.actor == "old worker" or (own.actor == "share" and before.spans[1:])
    if own.actor != "reset" and not drops_spans and (again := was_finished - finished):
        return f"job {min(again)} was finished, and would be delivered again"
    if lost := finished - state.handled:
        return f"job {min(lost)} is finished, although no worker has handled it"
    if ignored := own.finishes - finished:
        return f"the outcome of job {min(ignored)} does not count"
    if taken := [e for e in own.claims if e in was_finished or before.worker_of(e)]:
        return f"job {taken[0]} is claimed, although it is finished or held"
    if len(set(own.claims)) < len(own.claims) or len(set(own.letters)) < len(own.letters):
        return "one transaction claims or rejects a job twice"
    if twice := (state.letters | was_finished).intersection(own.letters):
        return f"job {min(twice)} gets a dead letter after it was finished"
    jobs = [each for each in JOBS if own.evicted and before.worker_of(each) == own.evicted]
    if jobs[1:] and any(before.parked.get(each) != after.parked.get(each) for each in jobs):
        return "a crash uses up a try of a job that was not alone"
    return answer(
        own.results, is_answered, state._replace(letters=state.letters.union(own.letters))
    )


def answer(results, is_answered, state):
    for request, result in results:
        number = request.worker - 1
        if result.effect is not WriteEffect.REGISTERED and state.workers[number].request != request:
            return "a request takes effect after its worker has got a result"
        state = updated(state, number, snapshot=state.workers[number].snapshot + 1)
        if is_answered and state.workers[number].request == request:
            state = receive(number, result, state)
    return state


# The steps of a worker.


def give_back(number, state):
    if (worker := state.workers[number]).request is not None:
        return None
    held = held_jobs(worker)
    singles = [each for each in worker.buffer if each in worker.singles]
    held.give_back(singles, len(worker.buffer) - len(singles))
    return with_worker(state, number, held, buffer=())


def receive(number, result, state):
    """Apply a result, as `JobDelivery.on_result` does."""
    worker = state.workers[number]
    state = updated(state, number, request=None, planned=None)
    if result.effect is WriteEffect.REGISTERED:
        state = give_back(number, state)
        (held := held_jobs(state.workers[number])).on_registered(0.0)
    else:
        (held := held_jobs(worker)).on_stored(worker.planned, 0.0)
        state = updated(state, number, rejected=worker.rejected - {*worker.planned.report.rejected})
    if result.reset_fence > held.reset_fence:
        held.on_reset(result.reset_fence)
        state = updated(state, number, buffer=(), running=frozenset(), rejected=frozenset())
    new = held.hold(result, 0.0)
    buffer = *state.workers[number].buffer, *(each.position for each in new.claimed), *new.batch
    return with_worker(state, number, held, buffer=buffer)


def learn(number, state):
    """Repeat the request, and get its result from a dispatcher that finds it in the rows."""
    request = state.workers[number].request
    result = request and write_batch.earlier_result(view_of(state.rows), request)
    return receive(number, result, state) if result else state


def send(script, number, state):
    worker = state.workers[number]
    if worker.request is not None or worker.writes == len(script.writes[number]):
        return None
    undelivered = len(set(worker.buffer) - worker.singles)
    planned = held_jobs(worker).plan(sorted(worker.rejected), undelivered)
    wanted = 0 if worker.buffer else script.writes[number][worker.writes]
    if planned.is_empty and not wanted:
        return None
    waiting = wanted if script.crashes else min(wanted, 1)
    demand = Demand(waiting, wanted - waiting, 9, is_idle=planned.is_idle)
    letters = tuple(map(LETTERS.get, planned.report.rejected))
    request = WriteRequest(
        number + 1, 0, demand, QueueStatus(), (), planned.report, letters=letters
    )
    if script.has_delayed and not worker.writes:
        state = updated(state, number, delayed=request)
    return updated(state, number, planned=planned, request=request, writes=worker.writes + 1)


def start(number, state):
    if not (worker := state.workers[number]).buffer:
        return None
    changes = {"buffer": worker.buffer[1:], "running": worker.running | {worker.buffer[0]}}
    return with_worker(state, number, held_jobs(worker), **changes)


def finish(script, number, index, state):
    worker, job, outcome = state.workers[number], JOBS[index], script.outcomes[index]
    if job not in worker.running:
        return None
    held, rejected = held_jobs(worker), worker.rejected
    if outcome == RETRY:
        held.releases[job] = Release(counts=True)
    elif outcome == REJECT:
        rejected |= {job}
    else:
        held.acks.add(job)
    if outcome != RETRY and worker.reset_fence == view_of(state.rows).reset_fence:
        state = state._replace(handled=state.handled | {job})
    return with_worker(state, number, held, running=worker.running - {job}, rejected=rejected)


# The steps of a dispatcher.


def serve(script, requests, state):
    view = view_of(state.rows)
    in_flight = sum(each.actor == "dispatcher" for each in state.pending)
    if in_flight == script.in_flight_max or None in requests or view.shared != ALL_SLOTS:
        return None
    if any(write_batch.earlier_result(view, each) for each in requests):
        return None
    batch = WriteBatch(view, 0, 1.0)
    for request in requests:
        batch.add(request)
    results, finishes, claims, given_up = [], set(), [], set()
    chosen = selection(script, batch.change, script.has_lookahead and requests[0].worker == 2)
    for request, result in zip(batch.requests, batch.finish(chosen), strict=True):
        # A count for each row orders its versions as offsets do, and gives fewer states.
        version = row_version(state.workers[request.worker - 1].snapshot, result.effect)
        batch.change.rows[worker_key(request.worker)] = WorkerRow(version, True).encode()
        lists = {"claimed": tuple(result.claimed), "batch": tuple(result.batch), "records": ()}
        results.append((request, replace(result, version=version, **lists)))
        if result.effect is not WriteEffect.REGISTERED:
            finishes.update(request.report.acked, request.report.rejected)
            claims += *(each.position for each in result.claimed), *result.batch
            if kept := request.report.span:
                given_up.update(
                    e for e in JOBS if e >= kept[1] and view.worker_of(e) == request.worker
                )
    return with_pending(
        *(state, batch.change.build(), "dispatcher"),
        letters=tuple(Position.parse(each.data) for each in batch.letters),
        finishes=frozenset(finishes),
        claims=tuple(each for each in claims if each not in given_up),
        results=tuple(results),
    )


def serve_current(script, numbers, state):
    return serve(script, [state.workers[each].request for each in numbers], state)


def serve_delayed(script, number, state):
    return serve(script, [state.workers[number].delayed], updated(state, number, delayed=None))


def sharing_of(view):
    return change.share_slots(view, [RangeCursor(*ALL, 0, START)], view.fence + 1)


def share(state):
    view = view_of(state.rows)
    if view.shared == ALL_SLOTS or any(each.actor == "share" for each in state.pending):
        return None
    return with_pending(state, sharing_of(view), "share")


# The transactions of others.


def claim_of_old_worker(view):
    """Take the high slots. It differs from sharing them only in the range's owner."""
    reads, rows = ranges.share_ranges(view.rows, [RangeCursor(*HIGH, 0, START)], view.fence + 1)
    own = view_of(applied(view.rows, rows)).ranges[-1]._replace(worker=OLD_WORKER, writes=0)
    return ranges.RangeChange(reads, [*rows, (RANGE_KEYS[own.first], own.encode())])


def with_stored_spans(rows):
    """Return a table whose spans have passed the first job, which is in an old worker's slots."""
    edited = QueueChange(view_of(rows := applied(rows, claim_of_old_worker(view_of(rows)).rows)))
    edited.spans = [Span(JOBS[1], JOBS[2], is_abandoned=True), Span(JOBS[2], UNSET)]
    return applied(rows, edited.build().rows)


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
    return built and with_pending(state._replace(events=state.events + 1), built, event, **more)


def violation(script, state):
    view = view_of(state.rows)
    if view.shared != ALL_SLOTS:
        return ""
    jobs = list(filter(view.is_unfinished, script.jobs))
    claim = selection(script, QueueChange(view)).select(IDLE_WORKER, Demand(1, tries=9))
    if not claim.claimed and not all(map(view.worker_of, jobs)):
        return "a job that no worker holds waits beside an idle worker"
    for number in range(len(state.workers)):
        worker = learn(number, state).workers[number]
        own = {each for each in jobs if view.worker_of(each) == number + 1}
        known = worker.singles.union(worker.batch)
        if forgotten := [each for each in own - known if each < worker.returned_from]:
            return f"job {forgotten[0]} is held by a worker that does not know it"
        is_live = number + 1 not in state.evicted and "old worker" not in script.events
        is_live &= worker.reset_fence == view.reset_fence
        if is_live and (moved := worker.running.intersection(jobs) - own):
            return f"job {min(moved)} was taken from its live worker"
        if len(own) > 1 and any(view.claim(each).crashes > 1 for each in own) and is_live:
            return "a job that has seen two crashes does not run alone"
    return ""


def _model(name, script):
    numbers = range(len(script.writes))
    steps = {
        "cluster": {"begins an event": partial(next_event, script)},
        "dispatcher": {"shares the slots": share},
    }
    for index in range(script.in_flight_max + 1):
        steps["cluster"][f"commits {index}"] = partial(commit, index, True)
        steps["cluster"][f"commits {index} without a reply"] = partial(commit, index, False)
    for some in (*permutations(numbers, 1), *permutations(numbers, 2)):
        steps["dispatcher"][f"serves {some}"] = partial(serve_current, script, some)
    for n in numbers:
        steps["dispatcher"][f"serves {n} again"] = partial(serve_delayed, script, n)
        steps[f"worker {n}"] = {
            "sends": partial(send, script, n),
            "repeats": partial(learn, n),
            "starts a job": partial(start, n),
            "gives back": partial(give_back, n),
            **{f"finishes {j}": partial(finish, script, n, j) for j in range(len(script.jobs))},
        }
    rows = applied((), sharing_of(QueueView({})).rows)
    suspects = QueueChange(view_of(rows))
    for job in script.jobs if script.crashes else ():
        suspects.park(job, Unfinished(), Claim(crashes=script.crashes))
    suspects.rows |= {
        worker_key(n + 1): WorkerRow(Worker().version, True).encode() for n in numbers
    }
    workers, rows = (Worker(),) * len(script.writes), applied(rows, suspects.build().rows)
    if script.has_stored_spans:
        rows = with_stored_spans(rows)
    first = State(workers, rows, evicted=frozenset({0}))
    return AtomicModel(name, first, steps, partial(violation, script))


def models():
    """Return the models by name."""
    scripts = {
        "claims": Script(((1, 1, 0), (1,)), (RETRY, ACK), ("evict",)),
        "spans": Script(((2, 0, 0), (1,)), (ACK, ACK, ACK), ("evict",)),
        "dead-letters": Script(((1, 0, 0), (1, 0)), (REJECT,), ("evict",), in_flight_max=2),
        "unknown-outcomes": Script(((2, 1, 1),), (ACK, RETRY, ACK), in_flight_max=2),
        "delayed-requests": Script(((2, 1, 1),), (RETRY, ACK), ("evict",), has_delayed=True),
        "lookahead": Script(((2, 0), (1, 0)), in_flight_max=2, has_lookahead=True),
        "crashes": Script(((2, 0), (2,)), events=("evict",), crashes=1),
        "cancel": Script(((2, 2, 0),), events=("cancel",)),
        "reset": Script(((2, 1, 1),), (RETRY, ACK), ("reset",)),
        "sharing": Script(((2,), (1, 0)), (ACK, ACK, ACK), has_stored_spans=True),
        "old-worker": Script(((2, 1), (1,)), (ACK, ACK, ACK), ("old worker",)),
        "late-sharing": Script(((1, 0, 1),), events=("old worker", "reset")),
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
    """A write does not depend on the row that a reset writes."""
    return _edited(QueueChange, "__init__", "[FENCE_KEY]", "[]")


def late_ack_is_ignored():
    """Only the present holder of a job can finish it."""
    is_held = "lambda job: view.worker_of(job) == worker"
    return _edited(WriteBatch, "_store", "view.is_unfinished", is_held)


def finished_job_has_no_mark():
    """Finishing a job ahead of the cursor only deletes its rows."""
    return _edited(QueueChange, "finish", "Claim(FINISHED)", "NO_CLAIM")


def late_retry_releases():
    """An evicted worker's retry releases the job, which another worker is running."""
    return _edited(WriteBatch, "_store", "view.worker_of(position) == worker", "True")


def letter_for_finished_job():
    """A rejection does not check that the job is still unfinished."""
    return _edited(WriteBatch, "_store", "view.is_unfinished", "None")


def running_job_leaves_span_without_row():
    """A span is shortened past a running job without parking it."""
    return _edited(WriteBatch, "_claim_running", "(worker, NO_WORKER)", "(NO_WORKER,)")


def returned_jobs_leave_no_span():
    """The prefetched jobs that a worker gives back count as finished."""
    return _edited(WriteBatch, "_shorten_span", ", Span(end, span.end))", ")")


def cursor_passes_spans():
    """The cursor is that of the last span, so that the jobs of the others are below it."""
    return _edited(QueueChange, "_shared_ranges", "self.spans[0]", "self.spans[-1]")


def only_last_span_is_claimed():
    """Idle workers ignore the spans that others have given up."""
    return _edited(JobSelection, "__init__", "in change.spans if", "in change.spans[-1:] if")


def evicted_worker_takes_job_back():
    """An evicted worker gets the claim of its running job, although another worker holds it."""
    return _edited(
        WriteBatch, "_claim_running", "view.worker_of(position) in (worker, NO_WORKER) and", ""
    )


def repeated_request_omits_claims():
    """The result of a request whose first reply was lost does not list the claims."""
    return _edited(write_batch, "_stored_result", "view.held.get(worker, ())", "()")


def unknown_span_is_passed():
    """A worker that has missed the jobs of its span reports them as acknowledged."""
    return _edited(HeldJobs, "hold", "result.span[0]", "UNSET")


def request_is_served_without_row():
    """A delayed request is served again after its worker was evicted."""
    return _edited(
        WriteBatch, "_must_register", "row is None or row.version != report.version or ", ""
    )


def report_outlasts_reset():
    """A report from before a reset is stored after it."""
    return _edited(WriteBatch, "_must_register", " or view.reset_fence > report.reset_fence", "")


def batch_changes_job_twice():
    """Two reports about one job share a transaction."""
    return _edited(WriteBatch, "_fits", " or not self.change.jobs.isdisjoint(jobs)", "")


def sharing_outlasts_reset():
    """Sharing does not depend on the rows that it has read, and restores cursors after a reset."""
    return _edited(change, "share_slots", "[*reads, SPANS_KEY]", "[]")


def sharing_ignores_stored_cursors():
    """All slots start at the group's cursor, which lags behind the table's."""
    (patch,) = _edited(ranges, "share_ranges", "each.cursor == UNSET", "True")
    return (Patch(change, patch.name, patch.new),)


def crash_blames_all():
    """A crash counts as a try of each job that the worker held."""
    return _edited(QueueChange, "evict", "len(held) == 1 and span is None", "True")


def suspects_run_together():
    """Jobs that were in two crashes are claimed like any others."""
    return _edited(JobSelection, "_must_isolate", "excess < 0", "True")


def cancel_misses_span():
    """A cancellation does not conflict with the claim of a span."""
    return _edited(QueueChange, "build", "self._writes_spans or ", "")


def lookahead_ignores_spans():
    """A job of the lookahead is claimed although it is in a worker's span."""
    return _edited(JobSelection, "_claim_ahead", "if is_free and", "if")


def sharing_keeps_spans():
    """The spans also apply to the slots that become shared."""
    return _edited(change, "share_slots", "[*rows, (SPANS_KEY, None)]", "rows")


def reset_under_old_fence():
    """A reset leaves the earlier rows valid."""
    return _edited(ranges, "reset_ranges", "reset_fence=fence", "reset_fence=0")


QUEUE_BUGS = {
    "queue-" + bug.__name__.replace("_", "-"): (f"queue-{model}", bug)
    for bug, model in (
        (claim_reads_only_the_fence, "dead-letters"),
        (no_fence, "reset"),
        (late_ack_is_ignored, "dead-letters"),
        (finished_job_has_no_mark, "cancel"),
        (late_retry_releases, "claims"),
        (letter_for_finished_job, "dead-letters"),
        (running_job_leaves_span_without_row, "spans"),
        (returned_jobs_leave_no_span, "spans"),
        (cursor_passes_spans, "spans"),
        (only_last_span_is_claimed, "spans"),
        (evicted_worker_takes_job_back, "claims"),
        (repeated_request_omits_claims, "unknown-outcomes"),
        (unknown_span_is_passed, "unknown-outcomes"),
        (request_is_served_without_row, "delayed-requests"),
        (report_outlasts_reset, "reset"),
        (batch_changes_job_twice, "dead-letters"),
        (sharing_outlasts_reset, "late-sharing"),
        (sharing_ignores_stored_cursors, "old-worker"),
        (crash_blames_all, "crashes"),
        (suspects_run_together, "crashes"),
        (cancel_misses_span, "cancel"),
        (sharing_keeps_spans, "sharing"),
        (reset_under_old_fence, "reset"),
        (lookahead_ignores_spans, "lookahead"),
    )
}
