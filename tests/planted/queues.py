"""Planted bugs in work queues."""

from __future__ import annotations

from corfu.queues import ranges
from corfu.queues.change import QueueChange
from corfu.queues.delivery import JobDelivery
from corfu.queues.follower import QueueFollower
from corfu.queues.liveness import WorkerLiveness
from corfu.queues.write_batch import WriteBatch
from corfu.sequencer.handlers.queue_calls import QueueCallHandler

from .bug import LOSSY, NEVER_S, Bug, sim_options
from .planting import edit
from .transactions import SMALL

ALL_DISPATCH = ("messages.queues.CALL_BYTES_MAX=0",)
"""No request can be relayed, so the workers' own dispatchers conflict with each other."""


def _bug(name, broken, owner, method, *changes, **options):
    own = {"queue_workers": 2, "job_gap_s": 0.03, "worker_fault_gap_s": 0.15, "clients": 0}
    own |= {"soon": True, "seconds": 1.5, "settle_s": 20.0, "fault_gap_s": NEVER_S}
    options = sim_options(**own | SMALL | {"member_dead_s": 0.3} | options)
    return Bug(name=name, broken=broken, edits=(edit(owner, method, *changes),), options=options)


BUGS = (
    _bug(
        "queue-dispatcher-never-replaced",
        "The leader keeps a dispatcher that is silent.",
        *(QueueCallHandler, "_must_replace"),
        ("now >= queue.expires_at", "planted(queue.dispatcher == NO_MEMBER)"),
    ),
    _bug(
        "queue-conflict-ignored",
        "A dispatcher commits a claim although another has changed the rows that it has read.",
        *(QueueFollower, "_check_log"),
        ("if self._has_conflict or", "if (planted.when(self._has_conflict) and False) or"),
        limits=ALL_DISPATCH,
    ),
    _bug(
        "queue-live-worker-evicted",
        "A dispatcher evicts the other workers although they are members of the group.",
        *(WorkerLiveness, "on_members"),
        ("if each[0] not in members", "if planted(True)"),
        worker_fault_gap_s=NEVER_S,
    ),
    _bug(
        "queue-late-ack-discarded",
        "Only the present holder of a job can finish it.",
        *(WriteBatch, "_store"),
        (
            "if release is None:",
            "if release is None and planted.when(view.worker_of(position) != worker):\n"
            "            is_whole = False\n"
            "        elif release is None:",
        ),
        seconds=3.0,
    ),
    _bug(
        "queue-prefetch-never-expires",
        "A blocked worker keeps the jobs that it has claimed in advance.",
        *(JobDelivery, "deliver"),
        ("min(lease_until, context.now() + hold_s)", "planted(math.inf)"),
        job_burst=300,
        seconds=0.1,
        worker_fault_gap_s=NEVER_S,
    ),
    _bug(
        "queue-error-blames-all",
        "An error that ends a worker counts as a try of all its jobs.",
        *(JobDelivery, "release_all"),
        ("len(running) == 1", "planted(bool(running))"),
        crashing_jobs=2,
        worker_fault_gap_s=NEVER_S,
    ),
    _bug(
        "queue-cursor-written-separately",
        "A dispatcher stores its cursor in one append, and the parked rows in the next.",
        *(QueueFollower, "commit"),
        (
            "    try:",
            "    first = tuple(each for each in records if each.key == b'R\\0\\0')\n"
            "    if planted.when(bool(first)):\n"
            "        await log.backend.append_if(first, condition, log.deadline(None))\n"
            "        condition = Condition.always(written)\n"
            "    try:",
        ),
        network=LOSSY,
        queue_workers=1,
    ),
    _bug(
        "queue-dead-letter-written-separately",
        "A dispatcher appends dead letters apart from the write that finishes their jobs.",
        *(QueueFollower, "commit"),
        ("records = (*rows, *letters)", "records = tuple(rows)"),
        (
            "    try:",
            "    await log.append_all(tuple(planted(letters)), log.deadline(None))\n    try:",
        ),
        limits=ALL_DISPATCH,
    ),
    _bug(
        "queue-reset-under-old-fence",
        "A reset leaves the earlier claims and outcomes valid.",
        *(ranges, "reset_ranges"),
        ("reset_fence=fence", "reset_fence=planted(0)"),
        queue_reset=True,
        queue_workers=1,
        worker_fault_gap_s=NEVER_S,
    ),
    _bug(
        "queue-deaths-not-counted",
        "A job that kills its workers uses up no tries.",
        *(QueueChange, "evict"),
        ("job.deliveries + 1", "planted(job.deliveries)"),
        crashing_jobs=2,
        queue_workers=1,
        seconds=0.5,
    ),
)
