"""A run fails when its work stops, and not because that work takes long."""

import asyncio
from dataclasses import replace

import pytest

from corfu.errors import UnavailableError
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.checks.watchdog import (
    expect_progress,
    inner_step,
    report_done,
    report_remaining,
    wait_until_finished,
    wait_until_none,
)
from corfu.tools.lab.sim.clients import transactions
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.seed import simulate
from corfu.tools.lab.sim.world import World
from tests.sim.harness import as_test, passing_run

LIMIT_S = 10.0
SMALL = Options(
    replicas=1, chains=1, units_per_chain=1, spares=0, clients=0, soon=True, seconds=0.5,
    only_faults=frozenset(), transactors=1, transact_gap_s=0.05, settle_s=LIMIT_S,
)  # fmt: skip


@as_test
def without_servers(test_body):
    world = World(0, SMALL)
    try:
        world.loop.run(test_body(world))
    finally:
        world.loop.close()


@without_servers
async def test_slow_work_that_keeps_shrinking_passes(world):
    async with expect_progress(world, "stopped"):
        for left in range(20, 0, -1):
            report_remaining("work", left)
            await asyncio.sleep(0.9 * LIMIT_S)
    async with expect_progress(world, "stopped", lambda: [-int(world.loop.now / 5)]):
        await asyncio.sleep(5 * LIMIT_S)
    until = world.loop.now + 5 * LIMIT_S
    await wait_until_none(world, "rule", lambda: ["left"] * int((until - world.loop.now) / 5), 1.0)
    assert world.loop.now > 27 * LIMIT_S


@without_servers
async def test_step_fails_at_the_limit_after_its_last_progress(world):
    async def stop():
        async with expect_progress(world, "rule: stopped"):
            await asyncio.sleep(7)
            report_remaining("work", 1)
            await asyncio.Event().wait()

    with pytest.raises(RuleBroken, match=r"^rule: stopped \(no progress for 10 s\)$"):
        await stop()
    assert world.loop.now == pytest.approx(7 + LIMIT_S, abs=1)


@without_servers
async def test_attempts_that_never_come_further_are_no_progress(world):
    async def retry():
        async with expect_progress(world, "retries"):
            while True:
                for count in range(3):
                    report_done("records", count)
                    await asyncio.sleep(1)

    with pytest.raises(RuleBroken, match="retries"):
        await retry()
    assert world.loop.now < 2 * LIMIT_S


@without_servers
async def test_work_of_another_task_is_no_progress(world):
    async def work():
        for count in range(100):
            report_done("records", count)
            await asyncio.sleep(1)

    with pytest.raises(RuleBroken, match="stopped"):
        async with expect_progress(world, "stopped"):
            await asyncio.create_task(work())


@without_servers
async def test_slow_polls_neither_fail_a_wait_nor_keep_it_alive(world):
    polls = []

    async def unfinished():
        async with inner_step("the poll has stopped"):
            for count in range(3):
                report_done("records", count)
                await asyncio.sleep(0.9 * LIMIT_S)
        polls.append(world.loop.now)
        return ["a job is left"]

    with pytest.raises(RuleBroken, match="rule: a job is left"):
        await wait_until_finished(world, "rule", unfinished)
    assert 5 < len(polls) < 20


@without_servers
async def test_other_timeout_is_not_reported_as_missing_progress(world):
    with pytest.raises(TimeoutError):
        async with expect_progress(world, "stopped"), asyncio.timeout(1):
            await asyncio.sleep(2)


def change_final_scans(monkeypatch, after_record):
    """Await a function after each record that `records_of` gets."""
    records_of = transactions.records_of

    class ChangedLog:
        def __init__(self, log):
            self.log = log

        async def scan(self, **options):
            async for record in self.log.scan(**options):
                yield record
                await after_record()

    monkeypatch.setattr(transactions, "records_of", lambda log, *s: records_of(ChangedLog(log), *s))


@pytest.mark.more
def test_seed_with_slow_final_reads_passes(monkeypatch):
    change_final_scans(monkeypatch, lambda: asyncio.sleep(LIMIT_S / 2))
    assert passing_run(0, SMALL).virtual_s > 3 * LIMIT_S


@pytest.mark.more
def test_seed_whose_final_read_only_retries_fails(monkeypatch):
    async def fail():
        raise UnavailableError("no reply")

    change_final_scans(monkeypatch, fail)
    report = simulate(0, replace(SMALL, settle_s=LIMIT_S / 2))
    assert "cannot be read (no progress for 5 s)" in report.problem
    assert report.virtual_s < 2 * LIMIT_S
