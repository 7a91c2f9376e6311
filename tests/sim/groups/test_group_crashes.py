"""Records that crash the members of a group, and dead letters, on a simulated cluster."""

import asyncio

import pytest

from corfu.errors import UsageError
from corfu.groups import dead_letters, isolation
from corfu.streams import StreamRecord
from corfu.types import Position
from tests.sim.members import letters, produce, simulated, supervise

pytestmark = pytest.mark.rule("crash-counts-alone")


@pytest.mark.more
@simulated
async def test_record_that_crashes_at_once_is_the_only_dead_letter(log, world):
    await produce(log, range(10), keys=5)
    await log.stream("s").append(b"-1", key=b"0", headers={"trace": b"ab"}, time=5.25)
    await produce(log, range(10, 20), keys=5)
    done = set()

    async def handle(record, crash):
        if record.data == b"-1":
            await crash()
        await asyncio.sleep(0.01)
        done.add(int(record.data))

    assert (
        await supervise(world, handle, lambda: len(done) == 20, parallel=8, tries=2, dead="dead")
        == 4
    )
    (letter,) = await letters(log)
    assert (letter.key, letter.data, letter.time) == (b"0", b"-1", 5.25)
    assert letter.headers[0] == ("trace", b"ab")
    assert b"the process died in 2 of 2 tries" in dict(letter.headers)["corfu.error"]


@pytest.mark.more
@simulated
async def test_crashing_record_becomes_a_dead_letter_despite_failovers(log, world):
    await produce(log, range(3))
    done, crashes = [], []

    async def handle(record, crash):
        if record.data == b"1":
            crashes.append(record)
            if len(crashes) in (2, 4):
                (leader,) = world.leaders()
                leader.kill()
                leader.start()
            await crash()
        done.append(record.data)

    await supervise(world, handle, lambda: b"2" in done, tries=1, dead="dead")
    assert [letter.data for letter in await letters(log)] == [b"1"]


@pytest.mark.more
@simulated
async def test_unrelated_deaths_cause_no_dead_letter_and_limit_parallelism_only_briefly(log, world):
    await produce(log, range(200), keys=50)
    done, running, most, deaths = set(), set(), [], []

    async def handle(record, crash):
        if len(deaths) < 2 and len(running) == 7:
            deaths.append(running.clear())
            await crash()
        running.add(record.data)
        most.append(len(running))
        await asyncio.sleep(0.5)
        running.remove(record.data)
        done.add(record.data)

    assert await supervise(world, handle, lambda: len(done) == 200, parallel=8, dead="dead") == 2
    assert await letters(log) == []
    assert most[14:33] == [1] * 19
    assert max(most[33:45]) == 8


@pytest.mark.long
@simulated
async def test_isolation_grows_until_it_reaches_a_record_that_crashes_slowly(log, world):
    await produce(log, range(4), keys=4)
    done = set()

    async def handle(record, crash):
        await asyncio.sleep(2 if record.data == b"3" else 2.5)
        if record.data == b"3":
            await crash()
        done.add(record.data)

    found = []

    async def watch():
        await log.stream("dead").create()
        found.append(await anext(log.stream("dead").follow()))

    watching = asyncio.create_task(watch())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(isolation, "_PERIOD_S", 1.0)
        assert await supervise(world, handle, lambda: found, parallel=4, dead="dead") > 3
    await watching
    assert [letter.data for letter in await letters(log)] == [b"3"]


def test_dead_letter_that_cannot_be_appended_whole_names_what_it_omits(caplog):
    appended = []

    async def append(letter):
        if letter.data is not None:
            raise UsageError("run `corfu gateway upgrade`")
        appended.append(letter)

    record = StreamRecord("s", Position(3, 1), b"data", b"key", (("a", b"b"),), 7.5)
    asyncio.run(dead_letters.append_dead_letter(append, "dead", "g", record, ValueError("no")))
    (letter,) = appended
    assert (letter.key, letter.time_us) == (b"key", 7_500_000)
    assert dict(letter.headers)["corfu.position"] == b"3.1"
    assert dict(letter.headers)["corfu.omitted"] == b"run `corfu gateway upgrade`"
    assert "omits its data and headers" in caplog.text
