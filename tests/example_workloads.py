"""Workloads for the examples of event sourcing and of a state machine, and their checkers.

A workload passes its observations to `report`, as lists that begin with their kind. It runs in the
simulator, or as a process: `python -m tests.example_workloads orders|counter NUMBER FILE`.
"""

import asyncio
import json
import os
import random
import signal
import sys
from collections import Counter, defaultdict
from contextlib import suppress
from itertools import pairwise

from msgspec.structs import astuple

import corfu
from examples.event_sourcing import Event, Orders, decode
from examples.state_machine import Replica

OUTAGES = corfu.AppendError, corfu.UnavailableError
PLACED = Event("placed", "cart", 250, "personal-data")
STEP_S = 0.25


def now():
    """Return the monotonic time, which all processes of a machine share."""
    return asyncio.get_running_loop().time()


def of_kind(observations, kind):
    return [each[1:] for each in observations if each[0] == kind]


async def repeat(step, interval_s):
    """Call a function at each multiple of an interval, so that the processes' calls conflict."""
    while True:
        await asyncio.sleep(interval_s - now() % interval_s + 0.001)
        with suppress(*OUTAGES):
            await step()


async def run_orders(orders, number, report):
    """Pay the same orders as the other processes, repeat earlier commands, and erase orders."""
    rng, erased = random.Random(number), []

    def recent(age_max):
        return str(int(now() / STEP_S) - rng.randint(0, age_max))

    async def pay():
        for order in (recent(0), rng.choice([recent(80), *erased[-1:]])):
            await orders.execute(order, PLACED)
            if int(order) % 7:
                payment = Event("paid", f"payment-{number}", PLACED.cents)
                report(["payment", order, payment.command, await orders.execute(order, payment)])

    async def erase():
        erased.append(recent(4))
        await orders.erase(erased[-1])
        report(["erased", erased[-1]])

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(repeat(pay, STEP_S))
        tasks.create_task(repeat(erase, 5))
        tasks.create_task(repeat(lambda: orders.project("unpaid"), 1))


async def check_orders(log, observations):
    """Check the events and shipments, and return the rows that a projection must have."""
    histories = defaultdict(list)
    end = await log.tail()
    async for record in Orders(log).events.scan(end=end):
        histories[record.key.decode()].append(decode(record))
    shipped = Counter([each.data.decode() async for each in log.stream("shipments").scan(end=end)])
    assert set(shipped.values()) == {1}, f"paid twice: {shipped.most_common(1)}"
    rows = {}
    for order, events in histories.items():
        kinds = [each.kind for each in events]
        if "erased" in kinds:
            assert set(kinds[kinds.index("erased") :]) == {"erased"}, f"{order} was used again"
        else:
            assert kinds == ["placed"] + ["paid"] * shipped[order], f"{order} has {kinds}"
            rows[order.encode()] = b"%d" % (0 if shipped[order] else PLACED.cents)
    for (order,) in of_kind(observations, "erased"):
        assert set(histories[order]) == {Event("erased")}, f"{order} is not erased"
    payers = {}
    for order, command, is_accepted in of_kind(observations, "payment"):
        if is_accepted:
            assert shipped[order], f"the payment of {order} is lost"
            assert payers.setdefault(order, command) == command, f"{order} accepted two payments"
        if (last := histories[order][-1]).kind != "erased":
            assert last.kind == "paid", f"the first payment of {order} was refused"
            assert is_accepted == (last.command == command), f"wrong result for {order}"
    return sorted(rows.items())


class ObservedReplica(Replica):
    """A replica that reports its states. It awaits `pause` between its next read and addition."""

    def __init__(self, log, report):
        super().__init__(log)
        self.report, self.pause = report, None

    def apply(self, state, record):
        state = super().apply(state, record)
        self.report(["state", *astuple(state)])
        return state

    async def propose(self, state, term, amount):
        if not (amount and (pause := self.pause)):
            return await super().propose(state, term, amount)
        self.pause = None
        self.report(["paused", term])
        await pause()
        try:
            return await super().propose(state, term, amount)
        finally:
            self.report(["resumed", term])


async def run_counter(replica, report):
    """Read, add 1, take part in elections and take snapshots, all concurrently."""

    async def read():
        report(["read", now(), (await replica.read()).total, now()])

    async def add():
        began = now()
        if (total := await replica.add(1)) is not None:
            report(["added", began, total, now(), replica.id])

    async def snapshot():
        await replica.snapshot()
        report(["snapshot"])

    async with asyncio.TaskGroup() as tasks:
        for step, interval_s in ((read, 0.13), (add, STEP_S), (replica.tick, 0.1), (snapshot, 7)):
            tasks.create_task(repeat(step, interval_s))


def check_counter(observations):
    """Check agreement, fencing and linearizability. The last command must have been applied."""
    states, authors = sorted(set(map(tuple, of_kind(observations, "state")))), {}
    for (offset, term, leader, total), new in pairwise([(0, 0, "", 0), *states]):
        assert new[0] > offset, f"the replicas disagree at offset {offset}"
        is_election = (new[1], new[3]) == (term + 1, total)
        assert is_election or new[1:3] == (term, leader), f"not fenced in term {term}: {new}"
        assert new[3] in (total, total + 1), f"a command is lost before {new}"
        authors.setdefault(new[3], new[2])
    additions = of_kind(observations, "added")
    for _, total, _, author in additions:
        assert authors.pop(total, None) == author, f"the addition of {total} is not in the log"
    # The totals allow only one order of the calls, which must agree with their times.
    calls = [(total, 0, began, ended) for began, total, ended, _ in additions]
    calls += [(total, 1, began, ended) for began, total, ended in of_kind(observations, "read")]
    latest_start = 0.0
    for total, _, began, ended in sorted(calls):
        latest_start = max(latest_start, began)
        assert latest_start <= ended, f"not linearizable: a call after {ended} missed {total}"


async def main(workload, number, file):
    def report(observation):
        os.write(file, f"{json.dumps(observation)}\n".encode())

    async def freeze():
        signal.raise_signal(signal.SIGSTOP)

    async with corfu.connect(timeout=30) as log:
        if workload == "orders":
            await run_orders(Orders(log), number, report)
        else:
            replica = ObservedReplica(log, report)
            replica.id = f"{number}-{replica.id}"
            signal.signal(signal.SIGUSR1, lambda *_: setattr(replica, "pause", freeze))
            await replica.open()
            await run_counter(replica, report)


if __name__ == "__main__":
    asyncio.run(
        main(sys.argv[1], int(sys.argv[2]), os.open(sys.argv[3], os.O_WRONLY | os.O_APPEND))
    )
