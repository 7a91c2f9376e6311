"""The table of `corfu bench calls`: a small workload for each public call and data command."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

import corfu

from .call_data import COUNT, EVENTS, PER_KEY, QUIET, VALUE
from .call_sample import Sample
from .cliffs import Interface

Step = Callable[[Sample], Awaitable[object]]


@dataclass(frozen=True, slots=True)
class Workload:
    """A call or a command. Those with the same name do the same, and are compared.

    Attributes:
        name: The public call, and after a space what distinguishes this workload.
        action: A call of either API, or arguments of `corfu`, in which `s` is the `Sample`.
        count: The records, rows or lines that it must return, if that is checked.
        prepare: Runs before each sample with another log object, and is not measured.
        uses: Further public calls that it makes.
        is_endless: Whether the command must be interrupted after `count` lines.
    """

    name: str
    action: Step | str
    count: int | None = None
    prepare: Step | None = None
    uses: tuple[str, ...] = ()
    is_endless: bool = False

    def runs_with(self, interface: Interface) -> bool:
        """Return True for a command and the command line, or for a call and an API."""
        return isinstance(self.action, str) == (interface == "command")


OPEN = Workload("connect", lambda s: s.log.tail(), uses=("local",))
"""The only workload whose time includes opening the log."""


async def _submit(s: Sample) -> object:
    submitted = s.log.submit(VALUE)
    await s.wait(s.log.drain())
    return await s.wait(submitted)


async def _write_stream(s: Sample) -> object:
    positions = await s.wait(s.own.append_many([s.own.record(VALUE, key=key) for key in s.rows]))
    s.end = positions[-1].offset + 1
    return positions


def _put_row(s: Sample) -> Awaitable[object]:
    return s.own_table.put(s.row, VALUE)


async def _write_key(s: Sample) -> None:
    await s.events.append_many([s.events.record(VALUE, key=s.name)] * PER_KEY)
    await s.users.put(s.name, VALUE)


async def _update_row(s: Sample) -> None:
    def update(tx: corfu.Transaction) -> object:
        tx.put(s.users, s.row, VALUE)
        tx.delete(s.users, s.name)
        tx.append(s.own, VALUE)
        return tx.get(s.users, s.rows[0])

    await s.wait(s.log.transact(update))


def _join(s: Sample, stream: str = QUIET) -> Awaitable[corfu.Member]:
    return s.enter(s.log.group(s.name, streams=[stream]))


async def _iterate_group(stream: str, s: Sample) -> int:
    return await s.take(await _join(s, stream), COUNT)


async def _iterate_batches(s: Sample) -> int:
    member = await _join(s)
    taken = await s.take(member.batches(wait=0), COUNT, len)
    member.done()
    member.cursor(min(member.slots))
    return taken


async def _handle(method: str, s: Sample) -> int:
    """Run a member's method with a handler, until that has had all records of `QUIET`."""
    member, seen = await _join(s), set[corfu.Position]()

    def handle(*arguments: corfu.StreamRecord | list[corfu.StreamRecord]) -> None:
        given = arguments[-1]
        records = [given] if isinstance(given, corfu.StreamRecord) else given
        seen.update(record.position for record in records)
        if len(seen) == COUNT:
            member.stop()

    await s.wait(getattr(member, method)(handle))
    return len(seen)


def _open_queue(s: Sample, stream: str = QUIET) -> Awaitable[corfu.WorkQueue]:
    return s.enter(s.log.queue(s.name, streams=[stream], dead=f"{s.name}.dead"))


async def _work(stream: str, finish: Callable[[corfu.Job], None], s: Sample) -> int:
    """Finish `COUNT` jobs of a new queue."""
    queue = await _open_queue(s, stream)

    def count(job: corfu.Job) -> int:
        finish(job)
        return 1

    taken = await s.take(queue, COUNT, count)
    await s.wait(queue.flush())
    return taken


_reject_jobs = partial(_work, QUIET, corfu.Job.reject)
_ack_jobs = partial(_work, QUIET, corfu.Job.ack)
_large_group, _large_queue = partial(_join, stream=EVENTS), partial(_open_queue, stream=EVENTS)


async def _run_queue(s: Sample) -> int:
    queue, seen = await _open_queue(s), set[corfu.Position]()

    def handle(job: corfu.Job) -> None:
        seen.add(job.position)
        if len(seen) == COUNT:
            queue.stop()

    await s.wait(queue.run(handle))
    return len(seen)


W = Workload

_OTHERS = (
    OPEN,
    W("Log.close", lambda s: s.log.close()),
    W("Log.tail", lambda s: s.log.tail()),
    W("Log.tail", "tail"),
    W("Log.seek", lambda s: s.log.seek(s.time)),
    W("Log.streams", lambda s: s.log.streams()),
    W("Log.streams", "stream ls"),
    W("Log.read", lambda s: s.log.read(s.position), 1),
    W("Log.read", "read --from {s.position} -n 1", 1),
    W("Log.scan", lambda s: s.take(s.log.scan(), COUNT), COUNT),
    W("Log.scan", "read -n 100", COUNT),
    W("Log.scan streams", lambda s: s.take(s.log.scan(streams=[QUIET])), COUNT),
    W("Log.scan_batches", lambda s: s.take(s.log.scan_batches(), COUNT, len), COUNT),
    W("Log.scan_arrow", lambda s: s.take(s.log.scan_arrow(), COUNT, len), COUNT),
    W("Log.to_arrow", lambda s: s.log.to_arrow(streams=[QUIET]), COUNT),
    W("Log.follow", lambda s: s.take(s.log.follow(0), COUNT), COUNT),
    W("Log.follow", "read --follow -n 100 --from 0", COUNT),
    W("Log.follow_batches", lambda s: s.take(s.log.follow_batches(0), COUNT, len), COUNT),
    W("Log.follow_arrow", lambda s: s.take(s.log.follow_arrow(0), COUNT, len), COUNT),
    W("Log.fill", lambda s: s.log.fill(s.position.offset)),
    W("Log.fill", "fill {s.position.offset}"),
    # Streams.
    W("Stream.read", lambda s: s.quiet.read(s.position), 1, uses=("Log.stream",)),
    W("Stream.last", lambda s: s.quiet.last(), 1),
    W("Stream.last", "read --stream quiet --last 1", 1),
    W("Stream.last key", lambda s: s.events.last(key=s.key), 1),
    W("Stream.last key", "read --stream events --record-key {s.key} --last 1", 1),
    W("Stream.last count", lambda s: s.events.last(5, key=s.key), 5),
    W("Stream.last count", "read --stream events --record-key {s.key} --last 5", 5),
    W("Stream.last absent key", lambda s: s.events.last(key=s.name), 0),
    W("Stream.scan", lambda s: s.take(s.quiet.scan()), COUNT),
    W("Stream.scan", "read --stream quiet", COUNT),
    W("Stream.scan first", lambda s: s.take(s.events.scan(), COUNT), COUNT),
    W("Stream.scan first", "read --stream events -n 100", COUNT),
    W("Stream.scan key", lambda s: s.take(s.events.scan(key=s.key)), PER_KEY),
    W("Stream.scan key", "read --stream events --record-key {s.key}", PER_KEY),
    W("Stream.scan_batches", lambda s: s.take(s.quiet.scan_batches(), size=len), COUNT),
    W("Stream.scan_arrow", lambda s: s.take(s.quiet.scan_arrow(), size=len), COUNT),
    W("Stream.to_arrow", lambda s: s.events.to_arrow(key=s.key), PER_KEY),
    W("Stream.follow", lambda s: s.take(s.events.follow(0, key=s.key), PER_KEY), PER_KEY),
    W("Stream.follow_batches", lambda s: s.take(s.quiet.follow_batches(0), COUNT, len), COUNT),
    W("Stream.follow_arrow", lambda s: s.take(s.quiet.follow_arrow(0), COUNT, len), COUNT),
    W("stream show", "stream show events"),
    # Tables.
    W("Table.get", lambda s: s.users.get(s.row), 1, uses=("Log.table",)),
    W("Table.get", "table get users {s.row}", 1),
    W("Table.get_many", lambda s: s.users.get_many(s.rows), COUNT),
    W("Table.items", lambda s: s.users.items(s.prefix), COUNT),
    W("Table.items", "table get users --prefix {s.prefix}", COUNT),
    W("Table.watch", lambda s: s.take(s.users.watch(s.prefix), COUNT), COUNT),
    W("Table.watch", "table watch users --prefix {s.prefix}", COUNT, is_endless=True),
    W("Transaction.get", lambda s: s.log.transact(lambda tx: tx.get(s.users, s.row)), 1),
    W(
        "Transaction.get_many",
        lambda s: s.log.transact(lambda tx: tx.get_many(s.users, s.rows)),
        COUNT,
    ),
    W("Transaction.items", lambda s: s.log.transact(lambda tx: tx.items(s.users, s.prefix)), COUNT),
    W("table ls", "table ls"),
    # Writes.
    W("Log.append", lambda s: s.log.append(VALUE)),
    W("Log.append", "append"),
    W("Log.append_many", lambda s: s.log.append_many([VALUE] * COUNT), COUNT),
    W("Log.submit", _submit, uses=("Log.drain",)),
    W("Stream.create", lambda s: s.own.create()),
    W("Stream.create", "stream create {s.name}"),
    W("Stream.append", lambda s: s.events.append(VALUE, key=s.name)),
    W("Stream.append", "append --stream events"),
    W("Stream.append_many", _write_stream, COUNT, uses=("Stream.record",)),
    W("Stream.submit", lambda s: s.events.submit(VALUE, key=s.name)),
    W("Table.create", lambda s: s.own_table.create()),
    W("Table.put", lambda s: s.users.put(s.row, VALUE)),
    W("Table.put", "table put users {s.row} value"),
    W("Table.delete", lambda s: s.users.delete(s.name), prepare=_write_key),
    W("Table.delete", "table rm users {s.name}", prepare=_write_key),
    W(
        "Log.transact",
        _update_row,
        uses=("Transaction.put", "Transaction.delete", "Transaction.append"),
    ),
    # Consumer groups.
    W("Log.group", partial(_iterate_group, QUIET), COUNT),
    W("Log.group", "read --stream quiet --group {s.name} -n 100", COUNT),
    W("Log.group backlog", partial(_iterate_group, EVENTS), COUNT),
    W("Member.batches", _iterate_batches, COUNT, uses=("Member.done", "Member.cursor")),
    *(
        W(f"Member.{method}", partial(_handle, method), COUNT, uses=("Member.stop",))
        for method in ("run", "run_batches", "process", "process_batches")
    ),
    W("Log.group_lag", lambda s: s.log.group_lag(s.name), prepare=_large_group),
    W("Log.group_lag", "group show {s.name}", prepare=_large_group),
    W("Log.drop_group", lambda s: s.log.drop_group(s.name), prepare=_join),
    W("Log.drop_group", "group drop {s.name} --yes", prepare=_join),
    W("group ls", "group ls", prepare=_join),
    W("group reset", "group reset {s.name} --to end --yes", prepare=_join),
    W("group skip", "group skip {s.name} {s.position} --with-earlier --yes", prepare=_join),
    # Work queues.
    W("Log.queue", _ack_jobs, COUNT, uses=("Job.ack", "WorkQueue.flush")),
    W("Log.queue backlog", partial(_work, EVENTS, corfu.Job.ack), COUNT),
    W("Job.retry", partial(_work, QUIET, partial(corfu.Job.retry, after=3600)), COUNT),
    W("Job.reject", _reject_jobs, COUNT),
    W("WorkQueue.run", _run_queue, COUNT, uses=("WorkQueue.stop",)),
    W("Log.queue_stats", lambda s: s.log.queue_stats(s.name), prepare=_large_queue),
    W("Log.queue_stats", "queue show {s.name}", prepare=_large_queue),
    W("Log.cancel_job", lambda s: s.log.cancel_job(s.name, s.position), prepare=_open_queue),
    W("Log.cancel_job", "queue cancel {s.name} {s.position} --yes", prepare=_open_queue),
    W("Log.replay_dead_letters", lambda s: s.log.replay_dead_letters(s.name), prepare=_reject_jobs),
    W("Log.replay_dead_letters", "queue replay {s.name} --yes", prepare=_reject_jobs),
    W("queue ls", "queue ls", prepare=_open_queue),
    W("queue reset", "queue reset {s.name} --to end --yes", prepare=_open_queue),
)

ARCHIVING = (
    # This sets a policy, which keeps the stream's records.
    W(
        "Transaction.scan",
        lambda s: s.log.transact(lambda tx: tx.scan(s.events, key=s.key)),
        PER_KEY,
    ),
    W("Stream.retain", lambda s: s.own.retain(time=3600), prepare=_write_stream),
    W("Table.retain", lambda s: s.own_table.retain(time=3600), prepare=_put_row),
    W("Log.drop_queue", lambda s: s.log.drop_queue(s.name), prepare=_open_queue),
    W("Log.drop_queue", "queue drop {s.name} --yes", prepare=_open_queue),
    W("Table.drop", lambda s: s.own_table.drop(), prepare=_put_row),
    W("Table.drop", "table drop {s.name} --yes", prepare=_put_row),
    W("Stream.trim", lambda s: s.own.trim(s.end), prepare=_write_stream),
    W("Stream.trim", "stream trim {s.name} {s.end} --yes", prepare=_write_stream),
    W("Stream.delete", lambda s: s.own.delete(), prepare=_write_stream),
    W("Stream.delete", "stream drop {s.name} --yes", prepare=_write_stream),
    W("Stream.erase_key", lambda s: s.events.erase_key(s.name), prepare=_write_key),
    W("Stream.erase_key", "stream erase events {s.name} --yes", prepare=_write_key),
    W("Table.erase_key", lambda s: s.users.erase_key(s.name), prepare=_write_key),
    W("Log.purge", lambda s: s.log.purge(s.name), prepare=_write_stream),
    W("Log.trim", lambda s: s.log.trim(s.number + 1)),
    W("Log.trim", "trim {s.number} --yes"),
)
"""The workloads that make a cluster archive its log, which is then no longer young."""

WORKLOADS = (*_OTHERS, *ARCHIVING)
