"""The order of a client's entries while several are in flight."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from corfu.client.appends import encoder, order
from corfu.cluster.layout import Segment
from corfu.errors import AppendError, AppendUnknownError, NotAppendedError
from corfu.formats.entry_ids import predecessor_of
from corfu.messages import (
    FEATURE_FAN_OUT,
    Fill,
    GetFeatures,
    GetToken,
    Reason,
    Refused,
    Write,
    WrongEpoch,
)
from corfu.sequencer.settings import SequencerSettings
from corfu.types import Offset
from tests.unit.corfu.client_world import (
    CHAINS,
    DROP,
    TRIP_S,
    FakeCluster,
    address_of,
    begin_pipelining,
    make_layout,
    records_written,
    run,
)

pytestmark = pytest.mark.usefixtures("each_way")

TARGET = 1024


def record(number):
    """Return a record that fills an entry."""
    return b"%d" % number + bytes(900)


def begin(log, numbers, **options):
    return [asyncio.create_task(log.append(record(each), **options)) for each in numbers]


def stored(cluster):
    """Return the numbers of the records in the log, in its order."""
    records = [each for records in records_written(cluster) for each in records]
    return [int(each.rstrip(b"\0")) for each in records if len(each) > 900]


def lose_write(cluster, number):
    """Lose every Write at the first offset of one record."""
    lost = []

    async def script(to, message):
        if isinstance(message, Write) and message.entry.endswith(record(number)):
            lost.append(message.offset)
            return DROP if message.offset == lost[0] else None
        return None

    cluster.script = script


def close_second_chain(cluster):
    """Begin an epoch whose open segment has only the first chain."""
    old = Segment(Offset(0), Offset(100), CHAINS)
    cluster.layout = make_layout(2, 100, (old, Segment(Offset(100), None, CHAINS[:1])))
    cluster.tail = 100


@pytest.mark.rule("one-chain-at-a-time")
def test_entries_in_flight_use_one_chain_and_the_other_offsets_are_filled():
    async def test(cluster, log):
        await begin_pipelining(cluster, log)
        offsets = [each.offset for each in await asyncio.gather(*begin(log, range(5)))]
        assert offsets == list(range(offsets[0], offsets[0] + 10, 2))
        named = [predecessor_of(each.entry_id, each.offset) for each in cluster.requests(Write)]
        assert named == [None, *offsets[:-1]]
        assert len(cluster.requests(Fill)) == 1
        assert sorted(cluster.held) == list(range(10))

    run(test, entry_bytes_target=TARGET)


@pytest.mark.rule("one-chain-at-a-time")
def test_lost_fill_of_unused_offsets_is_repeated():
    async def test(cluster, log):
        async def lose_first_fill(to, message):
            return DROP if isinstance(message, Fill) and len(cluster.requests(Fill)) == 1 else None

        await begin_pipelining(cluster, log)
        cluster.script = lose_first_fill
        await asyncio.gather(*begin(log, range(5)))
        await asyncio.sleep(1)
        assert sorted(cluster.held) == list(range(10))

    run(test, entry_bytes_target=TARGET)


@pytest.mark.rule("one-chain-at-a-time")
def test_bursts_take_the_chains_in_turn():
    async def test(cluster, log):
        await begin_pipelining(cluster, log)
        bursts = [await asyncio.gather(*begin(log, range(3))) for _ in range(4)]
        chains = [burst[0].offset % 2 for burst in bursts]
        assert chains in ([0, 1, 0, 1], [1, 0, 1, 0])

    run(test, entry_bytes_target=TARGET)


def test_serial_appends_leave_no_junk():
    async def test(cluster, log):
        assert [(await log.append(b"x")).offset for _ in range(6)] == list(range(6))

    run(test)


@pytest.mark.rule("later-settled-first")
@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("lost", [0, 3, 7])
def test_entry_that_loses_its_offset_is_written_again_with_all_later_ones(ordered, lost):
    async def test(cluster, log):
        await begin_pipelining(cluster, log)
        lose_write(cluster, lost)
        positions = await asyncio.gather(*begin(log, range(8)))
        assert positions == sorted(positions)
        assert stored(cluster) == list(range(8))
        assert len(cluster.requests(GetToken)) <= 4

    run(test, entry_bytes_target=TARGET, ordered=ordered)


@pytest.mark.rule("placed-in-order")
def test_tokens_that_are_granted_out_of_order_are_given_up():
    async def test(cluster, log):
        async def delay_first_request(to, message):
            if isinstance(message, GetToken) and len(cluster.requests(GetToken)) == 1:
                await asyncio.sleep(0.01)

        await begin_pipelining(cluster, log)
        cluster.script = delay_first_request
        await asyncio.gather(*begin(log, range(6)))
        assert stored(cluster) == list(range(6))
        await asyncio.sleep(1)
        assert sorted(cluster.held) == list(range(cluster.tail))

    run(test, entry_bytes_target=TARGET, tokens_per_request_max=2)


@pytest.mark.rule("overtaken-fails")
def test_entry_fails_instead_of_following_a_later_one():
    async def test(cluster, log):
        await begin_pipelining(cluster, log)
        lose_write(cluster, 1)
        first, second, third = begin(log, range(3))
        await asyncio.gather(first, third)
        with pytest.raises(NotAppendedError, match=order.OVERTAKEN):
            await second
        assert stored(cluster) == [0, 2]

    run(test, FakeCluster(obeys_predecessors=False), entry_bytes_target=TARGET)


@pytest.mark.parametrize("short", [0, 1, 2])
def test_append_that_times_out_fails_no_other(short):
    async def test(cluster, log):
        await begin_pipelining(cluster, log)
        lose_write(cluster, 0)
        tasks = [begin(log, [n], timeout=0.05 if n == short else 30)[0] for n in range(3)]
        with pytest.raises(AppendUnknownError):
            await tasks.pop(short)
        await asyncio.gather(*tasks)
        assert stored(cluster) == [each for each in range(3) if each != short]

    run(test, entry_bytes_target=TARGET)


def test_ordered_log_appends_nothing_behind_a_failed_entry():
    async def test(cluster, log):
        await begin_pipelining(cluster, log)
        lose_write(cluster, 1)
        tasks = [begin(log, [n], timeout=0.05 if n == 1 else 30)[0] for n in range(12)]
        results = await asyncio.gather(*tasks, return_exceptions=True)
        assert [isinstance(each, AppendError) for each in results] == [False] + [True] * 11
        await log.append(record(99))
        assert stored(cluster) == [0, 99]

    run(test, entry_bytes_target=TARGET, entries_in_flight_max=4, ordered=True)


@pytest.mark.rule("down-chain-is-passed")
@pytest.mark.parametrize("is_stored", [False, True])
def test_later_entries_pass_one_only_once_its_chain_has_left_the_open_segment(is_stored):
    async def test(cluster, log):
        async def second_chain_is_down(to, message):
            if to not in map(address_of, CHAINS[1]):
                return None
            if is_stored and isinstance(message, Write):
                cluster.write(message)
            return DROP

        await begin_pipelining(cluster, log)
        script, cluster.script = cluster.script, second_chain_is_down
        (stalled,) = begin(log, [0])
        await asyncio.sleep(0.5)
        later = begin(log, [1, 2])
        await asyncio.sleep(3)
        assert not any(each.done() for each in later)
        close_second_chain(cluster)
        async with asyncio.timeout(3):
            await asyncio.gather(*later)
        cluster.script = script
        results = await asyncio.gather(stalled, return_exceptions=True)
        assert isinstance(results[0], NotAppendedError) is not is_stored
        assert stored(cluster) == [0, 1, 2][not is_stored :]

    run(test, entry_bytes_target=TARGET)


@pytest.mark.rule("old-units-one-entry")
def test_one_entry_is_in_flight_until_the_units_are_upgraded():
    async def test(cluster, log):
        await begin_pipelining(cluster, log)
        lose_write(cluster, 2)
        await asyncio.gather(*begin(log, range(5)))
        assert stored(cluster) == list(range(5))
        assert {each.count for each in cluster.requests(GetToken)} == {1}
        assert not cluster.requests(GetFeatures)
        cluster.unit_features = FakeCluster.unit_features
        cluster.layout = make_layout(2, cluster.tail)
        await asyncio.gather(*begin(log, range(5)))
        assert max(each.count for each in cluster.requests(GetToken)) > 1

    old = FakeCluster(unit_features=FEATURE_FAN_OUT, obeys_predecessors=False)
    run(test, old, entry_bytes_target=TARGET)


@pytest.mark.rule("down-chain-is-passed")
def test_passed_entry_that_loses_its_offset_fails_promptly_beside_a_later_entry():
    async def test(cluster, log):
        is_back = False

        async def second_chain_is_down(to, message):
            if to in map(address_of, CHAINS[1]) and not is_back:
                return DROP
            if isinstance(message, Fill) and to in map(address_of, CHAINS[1]):
                later.extend(begin(log, [1]))
            return None

        await begin_pipelining(cluster, log)
        cluster.script, later = second_chain_is_down, []
        (stalled,) = begin(log, [0])
        await asyncio.sleep(0.5)
        close_second_chain(cluster)
        await asyncio.sleep(3)
        is_back = True
        async with asyncio.timeout(15):
            await asyncio.wait([stalled])
        await asyncio.gather(*later)
        assert stored(cluster) == ([1] if stalled.exception() else [0, 1])

    run(test, entry_bytes_target=TARGET)


def test_abandoned_part_of_a_large_append_fails_no_call_of_an_ordered_log(monkeypatch):
    monkeypatch.setattr(encoder, "check_large_allowed", AsyncMock())

    async def test(cluster, log):
        async def second_chain_is_down(to, message):
            return DROP if to in map(address_of, CHAINS[1]) else None

        await begin_pipelining(cluster, log)
        await log.append(b"the next main entry is on the first chain")
        cluster.script, deadline = second_chain_is_down, cluster.now() + 5
        large = asyncio.create_task(log.append_many([bytes(1 << 19)] * 4, timeout=5))
        await asyncio.sleep(0.5)
        close_second_chain(cluster)
        await large
        # The parts of the first attempt time out while this call lingers in the queue.
        await asyncio.sleep(deadline - 0.05 - cluster.now())
        await log.append(b"unrelated")

    run(test, ordered=True, linger_s=0.1, gather_s=0.1)


def test_entry_that_follows_another_is_not_fanned_out():
    """If the fast path hands over two entries together, the later one may come first."""

    async def test(cluster, log):
        async def refuse_in_reverse_order(to, message):
            if not isinstance(message, Write) or message.offset >= end:
                return None
            if message.entry.endswith(record(0)):
                await asyncio.sleep(TRIP_S)
                cluster.attached = attached
            elif attached is not None:
                cluster.attached = (attached[0], lambda: None)
            return Refused(message.request, message.epoch, message.offset, Reason.NO_SPACE)

        for _ in CHAINS:
            await log.append(b"measures a chain")
            await asyncio.sleep(0.5)
        attached, end = cluster.attached, cluster.tail + 4
        cluster.script = refuse_in_reverse_order
        await asyncio.gather(*begin(log, range(2)))
        assert stored(cluster) == [0, 1]

    run(test, entry_bytes_target=TARGET, spread_path_s=TRIP_S / 2)


@pytest.mark.rule("one-chain-at-a-time")
def test_fill_of_unused_offsets_is_repeated_until_a_probe_has_raised_the_window():
    async def test(cluster, log):
        async def refuse_fills(to, message):
            if isinstance(message, Fill) and cluster.now() < probed_at:
                return Refused(message.request, message.epoch, message.offset, Reason.ABOVE_WINDOW)
            return None

        await begin_pipelining(cluster, log)
        cluster.script, probed_at = refuse_fills, cluster.now() + SequencerSettings().probe_s
        await asyncio.gather(*begin(log, range(5)))
        await asyncio.sleep(1)
        assert sorted(cluster.held) == list(range(10))

    run(test, entry_bytes_target=TARGET)


@pytest.mark.rule("down-chain-is-passed")
def test_later_entries_pass_one_whose_head_answers_but_stays_in_the_old_epoch():
    async def test(cluster, log):
        async def head_is_cut_off_from_the_servers(to, message):
            if to not in map(address_of, CHAINS[1]):
                return None
            if isinstance(message, Fill) and message.epoch > 1:
                return WrongEpoch(message.request, 1, message.offset)
            return DROP

        await begin_pipelining(cluster, log)
        cluster.script = head_is_cut_off_from_the_servers
        (stalled,) = begin(log, [0], timeout=10)
        await asyncio.sleep(0.05)
        close_second_chain(cluster)
        await log.append(record(1), timeout=5)
        with pytest.raises(AppendUnknownError):
            await stalled

    run(test, entry_bytes_target=TARGET)
