"""Planted bugs in work queues."""

from __future__ import annotations

from corfu.queues import ranges
from corfu.queues.membership import QueueMembership
from corfu.queues.ranges import OwnedRanges
from corfu.queues.session import QueueSession
from corfu.queues.table import QueueTable

from .bug import LOSSY, NEVER_S, Bug, sim_options
from .planting import edit
from .transactions import SMALL


def _bug(name, broken, owner, method, *changes, **options):
    own = {"queue_workers": 2, "job_gap_s": 0.03, "worker_fault_gap_s": 0.15, "clients": 0}
    own |= {"soon": True, "seconds": 1.5, "settle_s": 20.0, "fault_gap_s": NEVER_S}
    options = sim_options(**own | SMALL | {"member_dead_s": 0.3} | options)
    return Bug(name=name, broken=broken, edits=(edit(owner, method, *changes),), options=options)


BUGS = (
    _bug(
        "queue-no-fence",
        "A worker writes although a later claim has taken its slots.",
        *(OwnedRanges, "is_fenced"),
        ("return any(", "return planted.when(bool(later)) and False and any("),
    ),
    _bug(
        "queue-load-before-fence",
        "A worker takes the parked rows from what it has read before its claim.",
        *(QueueTable, "claim"),
        (
            "    ranges = await until_available(",
            "    early = planted(dict(self._log.tables.rows.get(self._table.name, {})))\n"
            "    ranges = await until_available(",
        ),
        ("(ranges, await until_available(self._log, self._name, self.rows)", "(ranges, early"),
    ),
    _bug(
        "queue-two-appends-in-flight",
        "A worker begins its next write while a slow one is still in flight.",
        *(QueueSession, "_write"),
        (
            "await context.table.store(owned, write, letters.records(finished), large=large)",
            "store = context.table.store(owned, write, letters.records(finished), large=large)\n"
            "        task = background_task(asyncio.get_running_loop(), store)\n"
            "        task.add_done_callback(lambda _: task.cancelled() or task.exception())\n"
            "        await asyncio.wait([task], timeout=0.02)\n"
            "        planted.when(not task.done()) or task.result()",
        ),
        network=LOSSY,
    ),
    _bug(
        "queue-cursor-written-separately",
        "A worker stores its cursor in one append, and the parked rows in the next.",
        *(QueueTable, "store"),
        (
            "await self._write(tx, write)",
            "parked = [row for row in write.rows if row[0].startswith(b'P')]\n"
            "            cursors = [row for row in write.rows if row not in parked]\n"
            "            await self._write(tx, write._replace(rows=cursors))",
        ),
        (
            "await tx.commit(large=large)",
            "await tx.commit(large=large)\n"
            "            for key, value in planted(parked):\n"
            "                await self._table._write(self._table._record(key, value), None)",
        ),
        network=LOSSY,
    ),
    _bug(
        "queue-dead-letter-written-separately",
        "A worker appends dead letters before the write that finishes their jobs.",
        *(QueueTable, "store"),
        (
            "tx.append_records(letters)",
            "await self._log.append_all(tuple(planted(letters)), self._log.deadline(None))",
        ),
    ),
    _bug(
        "queue-reset-under-old-fence",
        "A reset keeps the fence of the present owners, whose next write undoes it.",
        *(ranges, "reset_ranges"),
        ("GROUP_SLOTS, fence,", "GROUP_SLOTS, planted(1),"),
        queue_reset=True,
        queue_workers=1,
        worker_fault_gap_s=NEVER_S,
    ),
    _bug(
        "queue-lease-renewed-for-old-jobs",
        "A renewed lease lets a worker deliver jobs whose slots another worker has had meanwhile.",
        *(QueueMembership, "_publish_lease"),
        ("self._lease_until if is_current else -math.inf", "planted(math.inf)"),
    ),
    _bug(
        "queue-deaths-not-counted",
        "After a worker's death, the next one delivers jobs without storing their counts first.",
        *(QueueSession, "__init__"),
        ("owned.deaths and context.options.tries", "planted.when(owned.deaths > 0) and False"),
        crashing_jobs=1,
        seconds=0.5,
    ),
)
