"""The conditions of a gateway's appends keep duplicates out, and delay no partition's leader."""

import asyncio

import pytest

from corfu.gateway.kafka.broker.commit_copier import CommitCopier
from corfu.sequencer.settings import SequencerSettings
from tests.sim.archived_topics import produce
from tests.sim.gateways import scenario_test
from tests.sim.held_offsets import FAULTS, duration, hold_offset
from tests.sim.kafka_transactions import commit_without_copies, native, started

pytestmark = pytest.mark.rule("claims-fence-tokens")


async def produce_below_the_floor(scenario):
    """Produce with a condition that the leader refuses. Return how long that takes."""
    fencing = scenario.gateways[0].gateway.broker.writer._fencing

    def outdated():
        del fencing.of_batches
        return fencing.of_batches().as_of(0)

    fencing.of_batches = outdated
    return await duration(produce(scenario, (None, b"a", 0)))


@FAULTS
@scenario_test(sequencer=SequencerSettings(written_hashes_max=2))
async def test_refusal_that_tables_cause_waits_for_no_timer_or_other_writer(scenario, fault):
    log = await scenario.log()
    await scenario.create("t")
    usual = await duration(produce(scenario, (None, b"a", 0)))
    await hold_offset(scenario, fault, "other")
    writing = [asyncio.ensure_future(log.table("rows").put(f"{n}", b"x")) for n in range(4)]
    await asyncio.sleep(0.05)
    assert await produce_below_the_floor(scenario) < usual + 0.01
    await asyncio.gather(*writing)


@scenario_test()
async def test_copy_is_not_repeated_while_another_copier_holds_its_token(scenario, monkeypatch):
    host, other = scenario.gateways[0], await scenario.log()
    broker, producer = host.gateway.broker, await started(scenario)
    await producer.write(0, b"committed")
    begin, entries = broker.log.begin_entry, asyncio.Queue()

    def divert(entry, _deadline, condition):
        if not (condition and len(condition.hashes) > 8):
            return begin(entry, _deadline, condition)
        del broker.log.begin_entry
        entries.put_nowait((entry, condition))
        return asyncio.Future()

    broker.log.begin_entry = divert
    await commit_without_copies(producer)
    (entry, condition), core = await entries.get(), scenario.leaders()[0].process.core
    slow, _, process = scenario.client()
    await slow.open(timeout=20)
    first = core.tail
    process.run(slow.begin_entry, entry, scenario.loop.time() + 10, condition)
    while core.tail == first:  # noqa: ASYNC110 - a grant sets no event
        await asyncio.sleep(1e-5)
    process.pause()
    scenario.loop.call_later(0.2, process.resume)
    await other.stream("other").append(b"x")
    await host.group.run(asyncio.ensure_future, broker.catch_up_on(resources=()))
    assert first in broker._replayer.deferred.open
    await host.group.run(asyncio.ensure_future, CommitCopier(broker).copy_all())
    assert await native(scenario) == [b"committed"]
