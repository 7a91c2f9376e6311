"""The consumer group member API, on a simulated cluster."""

import asyncio
import functools
import random

import pytest

import corfu
from corfu.messages import GetGroup, GroupDone, RangeCursor, ResetGroup
from tests.sim.members import join, produce, rest, simulated


async def reset(log, to):
    ask = functools.partial(
        log.internals.backend.cluster.ask_leader, deadline=log.internals.now() + 5, doing=""
    )
    shown = await ask(GetGroup(log.endpoint.new_request(), "g"))
    run = RangeCursor(0, 1024, shown.fence, to)
    answer = await ask(
        ResetGroup(log.endpoint.new_request(), "g", shown.summary.group, run, False, 1)
    )
    assert isinstance(answer, GroupDone)


@pytest.mark.more
@simulated
async def test_record_at_which_a_loop_exits_is_redelivered_unless_done(log, world):
    await produce(log, range(6), keys=3)
    async with join(log) as member:
        first = aiter(member)
        assert [(await anext(first)).data for _ in range(2)] == [b"0", b"1"]
        assert (await anext(aiter(member))).data == b"1"
        with pytest.raises(corfu.UsageError, match="only one loop"):
            await anext(first)
    async with join(log) as member:
        assert (await anext(aiter(member))).data == b"1"
        member.done()
    assert await rest(log) == [2, 3, 4, 5]
    assert await rest(log) == []


@pytest.mark.more
@simulated
async def test_members_that_come_and_go_with_many_in_progress_process_nothing_twice(log, world):
    rng, seen, owners = random.Random(1), [], {}
    await produce(log, range(1500), keys=50)

    async def work(begin_s, for_s):
        async def on_slots(gained, lost):
            await asyncio.sleep(0.01)
            assert all(owners.pop(slot) is member for slot in lost)
            assert not gained & owners.keys()
            owners.update(dict.fromkeys(gained, member))

        async def handle(record):
            await asyncio.sleep(rng.expovariate(30))
            assert owners[record.slot] is member
            assert record.slot in member.slots
            seen.append(record)

        await asyncio.sleep(begin_s)
        async with join(log, on_slots=on_slots) as member:
            asyncio.get_running_loop().call_later(for_s, member.stop)
            await member.run(handle, parallel=8)

    await asyncio.gather(work(0, 1), work(0.3, 1.2), work(0.6, 0.3), work(0.6, 1))
    assert 300 < len(seen) < 1500
    assert not owners
    numbers = [int(record.data) for record in seen] + await rest(log)
    for key in range(50):
        assert [n for n in numbers if n % 50 == key] == list(range(key, 1500, 50))
        fences = [record.fence for record in seen if int(record.key) == key]
        assert fences == sorted(fences)


@pytest.mark.more
@simulated
async def test_handler_that_raises_ends_run_after_the_others_and_is_not_done(log, world):
    await produce(log, range(4), keys=2)

    async def handle(record):
        await asyncio.sleep(0.1 + int(record.data))
        return 1 / int(record.data)

    with pytest.raises(ZeroDivisionError):
        async with join(log) as member:
            await member.run(handle, parallel=4, tries=2, dead=False)
    assert await rest(log) == [0, 2, 3]


@pytest.mark.more
@simulated
async def test_record_that_fails_every_try_is_dead_lettered_and_its_slot_continues(log, world):
    positions, tried = await produce(log, range(2)), []
    await log.stream("s").append(b"0", key=b"0", headers={"large": bytes(65_400)})
    await produce(log, [2])

    def handle(record):
        tried.append(int(record.data))
        if 2 / tried[-1] == 1:
            member.stop()

    async with join(log) as member:
        await member.run(handle, tries=3, dead="dead")
    assert tried == [0, 0, 0, 1, 0, 0, 0, 2]
    letter, large = [record async for record in log.stream("dead").scan()]
    assert (letter.key, letter.data, large.data) == (b"0", b"0", b"0")
    assert (large.key, large.headers[0]) == (b"0", ("large", bytes(65_400)))
    assert letter.time == (await log.read(positions[0])).time
    assert dict(letter.headers)["corfu.position"] == str(positions[0]).encode()
    assert dict(letter.headers)["corfu.error"] == b"ZeroDivisionError: division by zero"
    assert await rest(log) == []


@simulated
async def test_reset_while_running_redelivers_records_under_a_higher_fence(log, world):
    positions, changes = await produce(log, range(3)), []

    def on_slots(gained, lost):
        changes.append((len(gained), len(lost), member.cursor(0)))

    async with join(log, on_slots=on_slots) as member:
        records = aiter(member)
        before = [await anext(records) for _ in range(3)]
        await reset(log, positions[1])
        again = await anext(records)
        assert again.data == b"1"
        assert again.fence > before[1].fence
    assert [change[:2] for change in changes] == [(1024, 0), (1024, 1024), (0, 1024)]
    assert changes[1][2] >= positions[1]


@pytest.mark.more
@simulated
async def test_stuck_handler_is_cancelled_when_its_record_is_skipped(log, world):
    positions = await produce(log, range(2))

    async def handle(record):
        if record.data == b"0":
            await reset(log, positions[1])
            await asyncio.Event().wait()
        member.stop()

    async with join(log) as member:
        await member.run(handle)
    assert await rest(log) == []


@pytest.mark.more
@simulated
async def test_cancelled_run_gives_its_records_back(log, world):
    await produce(log, range(3), keys=3)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1.5), join(log) as member:
            await member.run(lambda record: asyncio.sleep(2 - int(record.data)), parallel=3)
    assert await rest(log) == [0]


@pytest.mark.more
@simulated
async def test_cursor_below_the_trim_mark_is_an_error_or_skipped(log, world):
    assert await rest(log) == []
    await produce(log, [0])
    await log.trim(corfu.LATEST)
    await produce(log, [1])
    with pytest.raises(corfu.TrimmedError, match="corfu group reset g --to beginning"):
        await rest(log)
    assert await rest(log, on_trimmed="skip") == [1]


@pytest.mark.more
@simulated
async def test_member_that_is_cut_off_stops_with_its_lease_and_comes_back(log, world):
    await produce(log, range(3))
    async with join(log) as member:
        records = aiter(member)
        first = await anext(records)
        world.network.isolate(world.client_addresses[-1])
        await asyncio.sleep(7)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(records), 5)
        world.network.heal()
        assert (await anext(records)).fence > first.fence


@simulated
async def test_unconfirmed_leave_is_an_error(log, world):
    log.internals.timeout_s = 2
    with pytest.raises(corfu.UnavailableError, match="may be delivered again"):
        async with join(log):
            world.network.isolate(world.client_addresses[-1])


@simulated
async def test_log_that_is_closed_ends_the_loop(log, world):
    async with join(log) as member:
        closing = asyncio.create_task(log.close())
        with pytest.raises(corfu.UsageError, match="closed"):
            await anext(aiter(member))
    await closing


@pytest.mark.more
@simulated
async def test_start_counts_for_the_first_member_only(log, world):
    await produce(log, [0])
    with pytest.raises(corfu.UnwrittenError):
        await rest(log, start=10**9)
    assert await rest(log, start=corfu.LATEST) == []
    await produce(log, [1])
    assert await rest(log, start=corfu.LATEST) == [1]


@simulated
async def test_invalid_arguments_are_reported(log, world):
    await log.stream("other").create()
    with pytest.raises(corfu.UsageError, match="`with` block"):
        aiter(join(log))
    async with join(log) as member:
        for wrong in ({"parallel": 0}, {"tries": 1.5}, {"dead": "s"}, {"dead": ""}):
            with pytest.raises(corfu.UsageError):
                await member.run(print, **wrong)
        with pytest.raises(corfu.UsageError, match=r"\bs\b.*other"):
            await log.group("g", streams=["other"]).__aenter__()
        with pytest.raises(corfu.UnknownStreamError, match="other"):
            await log.group("h", streams=["othre"]).__aenter__()
    with pytest.raises(corfu.UsageError, match="join only once"):
        await member.__aenter__()


@pytest.mark.more
@simulated
async def test_stop_releases_idle_slots_at_once_and_a_busy_one_after_its_record(log, world):
    await produce(log, range(2))
    losses = []
    async with join(log, on_slots=lambda _, lost: losses.append(len(lost))) as member:
        running = asyncio.create_task(member.run(lambda _: asyncio.sleep(1), parallel=2))
        await asyncio.sleep(0.3)
        member.stop()
        await asyncio.sleep(0.01)
        assert losses == [0, 1023]
    await running
    assert losses == [0, 1023, 1]
    assert await rest(log) == [1]
