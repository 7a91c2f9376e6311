"""A client that keeps stalling has its appends relayed, so that no reader waits for it."""

import asyncio
import logging
from collections import Counter

import pytest

from corfu.client.appends.stalls import TAIL_AGE_S
from corfu.client.settings import ClientSettings
from corfu.messages import RELAY_OFFSETS_MAX, Filled, GetToken
from corfu.sequencer.handlers.relay import RelayHandler
from tests.sim.stalls import STALL_S, Stalls, append, put, stalls_test

pytestmark = pytest.mark.more


@pytest.fixture
def relays(monkeypatch):
    """The relay requests that a leader without the fast path gets."""
    seen, handle = [], RelayHandler.handle

    def recording(self, message, *arguments, **options):
        seen.append(message)
        return handle(self, message, *arguments, **options)

    monkeypatch.setattr(RelayHandler, "handle", recording)
    return seen


async def append_1_kb(log, data):
    await append(log, data.ljust(1000))


async def increment(log, _data):
    async def add(tx):
        tx.put(log.table("rows"), "sum", b"%d" % (int(await tx.get(log.table("rows"), "sum")) + 1))

    await log.transact(add)


@pytest.mark.parametrize(
    ("write", "tasks"), [(append, 1), (append_1_kb, 30), (put, 1), (put, 12), (increment, 1)]
)
@stalls_test(window_offsets_min=4, entry_bytes_target=ClientSettings().entry_bytes_target)
async def test_readers_stop_waiting_within_a_second(world, write, tasks):
    """One entry is relayed at a time, so it must have the default size to take all calls."""
    await world.start_writer(write, tasks)
    world.stall()
    await asyncio.sleep(1)
    before = len(world.acknowledged)
    assert await world.longest_wait_s() < STALL_S / 3
    assert len(world.acknowledged) >= before + 3 * tasks
    await world.finish()


@stalls_test(units_per_chain=1, chains=2, keys="on")
async def test_chains_of_one_unit_take_relays_with_keys(world):
    await world.start_writer(put, 3)
    world.stall()
    await asyncio.sleep(1)
    assert await world.longest_wait_s() < STALL_S / 3


@pytest.mark.parametrize(
    "options", [{"client": ClientSettings(relay_when_stalling=False)}, {"older_share": 1.0}]
)
def test_without_relays_readers_wait_and_the_writer_proceeds(options):
    async def steps(world):
        await world.start_writer(append)
        world.stall()
        await asyncio.sleep(1)
        before = len(world.acknowledged)
        assert await world.longest_wait_s() > STALL_S / 2
        assert len(world.acknowledged) > before

    Stalls(**options).play(steps)


@stalls_test()
async def test_writer_whose_stalls_exceed_the_hole_timeout_makes_progress(world):
    stall_s = 1.1 * TAIL_AGE_S
    await world.start_writer(append)
    world.stall(stall_s)
    await world.longest_wait_s(7.2 * stall_s)
    before = len(world.acknowledged)
    assert await world.longest_wait_s(4.3 * stall_s) < 0.03
    assert len(world.acknowledged) >= before + 3


@stalls_test()
async def test_entry_is_relayed_although_the_known_tail_is_stale(world):
    await world.start_writer(append)
    world.stall()
    await asyncio.sleep(1.02)
    other, driver, _ = world.client()
    await other.open()
    many = GetToken(driver.new_request(), other.epoch, 3 * RELAY_OFFSETS_MAX, 0, 0, 0, 0)
    await driver.ask(world.leader.address, many, 1)
    assert await world.longest_wait_s(0.4) < STALL_S / 3


@pytest.mark.rule("every-token-checked")
@stalls_test()
async def test_relayed_transactions_lose_no_update(world):
    await world.start_writer(increment, 2)
    world.stall()
    for _ in range(8):
        await asyncio.sleep(0.55)
        await increment(world.prompt, b"")
    await world.finish()
    assert int(await world.prompt.table("rows").get("sum")) == 8 + len(world.acknowledged)


@pytest.mark.rule("ungranted-is-unsettled")
@stalls_test()
async def test_unanswered_relays_are_appended_once_after_a_failover(world):
    await world.start_writer(put, 5)
    world.stall()
    await asyncio.sleep(1.02)
    writer = world.log_drivers[-1].address
    other, driver, _ = world.client()
    await other.open()
    world.network.block([host.address for host in world.hosts], [writer])
    many = GetToken(driver.new_request(), other.epoch, 2 * RELAY_OFFSETS_MAX, 0, 0, 0, 0)
    await driver.ask(world.leader.address, many, 1)
    await asyncio.sleep(2 * STALL_S)
    world.leader.kill()
    world.network.heal()
    await asyncio.sleep(6)
    assert await world.longest_wait_s() < STALL_S / 3
    await world.finish()
    keys = Counter([each.key async for each in world.prompt.stream("rows").scan()])
    assert keys == Counter([b"sum", *(b"%d" % each for each in world.acknowledged)])


@pytest.mark.rule("ungranted-is-unsettled")
@stalls_test()
async def test_unanswered_relays_share_their_fills(world):
    await world.start_writer(put, 12)
    world.stall()
    await asyncio.sleep(1.02)
    writer = world.log_drivers[-1]
    ask, searched = writer.ask, Counter()

    async def counting(to, message, budget_s):
        reply = await ask(to, message, budget_s)
        if isinstance(reply, Filled) and message.end > message.offset + 1:
            searched.update((to, offset) for offset in range(reply.offset, reply.end))
        return reply

    writer.ask = counting
    world.network.block([host.address for host in world.hosts], [writer.address])
    await asyncio.sleep(2 * STALL_S)
    world.leader.kill()
    world.network.heal()
    await world.finish()
    assert set(searched.values()) == {1}
    keys = Counter([each.key async for each in world.prompt.stream("rows").scan()])
    assert keys == Counter([b"sum", *(b"%d" % each for each in world.acknowledged)])


async def fail_over_and_trim(world):
    await world.prompt.append(b"x")
    world.leader.kill()
    await asyncio.sleep(2)
    await world.prompt.trim((await world.prompt.append(b"x")).offset, force=True)


@pytest.mark.rule("relay-from-recent-tail")
@stalls_test(spread_share=1.0)
async def test_distant_client_appends_after_a_failover_and_trim_while_idle(world):
    await world.start_writer(append)
    world.writes = False
    await asyncio.gather(*world.writers)
    await fail_over_and_trim(world)
    await append(world.writer, b"after")


@pytest.mark.rule("relay-from-recent-tail")
@pytest.mark.parametrize("write", [append, put])
@stalls_test()
async def test_stalling_client_appends_after_a_failover_and_trim_while_blocked(world, write):
    await world.start_writer(write)
    world.stall()
    await asyncio.sleep(1.02)
    await world.finish()
    world.process.pause()
    await fail_over_and_trim(world)
    writing = world.process.run(asyncio.ensure_future, write(world.writer, b"after"))
    world.process.resume()
    await writing


def test_client_warns_once_and_writes_directly_when_it_is_prompt_again(relays, caplog):
    async def paced(log, data):
        await asyncio.gather(append(log, data), asyncio.sleep(0.03))

    async def steps(world):
        await world.start_writer(paced)
        assert not relays
        world.stall()
        await asyncio.sleep(3)
        world.end_stalls()
        await asyncio.sleep(3.5)
        assert relays
        relays.clear()
        await asyncio.sleep(0.5)
        assert not relays

    with caplog.at_level(logging.WARNING, "corfu.client"):
        Stalls(native_share=0.0).play(steps)
    (warning,) = [each for each in caplog.messages if "stalled" in each]
    assert "asyncio.to_thread" in warning


def test_slow_leader_is_not_mistaken_for_a_stall(relays):
    async def steps(world):
        await world.start_writer(append)
        world.process = world.leader.group
        world.stall()
        await asyncio.sleep(2)
        assert not relays

    Stalls(native_share=0.0).play(steps)


def test_bulk_producer_keeps_writing_directly(relays):
    async def steps(world):
        await world.start_writer(lambda log, _: log.append(bytes(40_000)), 6)
        world.stall(0.02)
        await asyncio.sleep(1)
        assert world.writer.internals.backend.appender._sender.stalls.relays
        assert len(relays) < 15

    Stalls(native_share=0.0).play(steps)


@stalls_test()
async def test_queue_worker_has_its_claims_and_acks_relayed(world):
    done = []

    async def work(log, _data):
        async with log.queue("work", streams=["jobs"], prefetch=False) as queue:
            async for job in queue:
                job.ack()
                await queue.flush()
                done.append(job.data)

    await (await world.log()).stream("jobs").append_many([b"%d" % each for each in range(200)])
    await world.start_writer(work)
    for _ in range(500):
        await asyncio.sleep(0 if done else 0.01)
    world.stall()
    await asyncio.sleep(1)
    before = len(done)
    assert await world.longest_wait_s() < STALL_S / 3
    assert len(set(done)) == len(done) > before
