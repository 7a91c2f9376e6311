"""Relayed appends: a small entry goes to the leader with its token request."""

from __future__ import annotations

import asyncio
from types import ModuleType

import pytest

from corfu.client.appends.relay import RelayWriter
from corfu.client.appends.shared_fills import SharedFills
from corfu.client.appends.write import Inconclusive
from corfu.client.log_client import LogClient
from corfu.errors import AppendUnknownError
from corfu.messages import (
    FanOutWrite,
    Fill,
    GetFeatures,
    GetToken,
    Grant,
    Message,
    NotLeader,
    Offer,
    Rejected,
    Rejection,
    RelayAppend,
    Relayed,
    Stored,
    Write,
)
from corfu.types import Address, Epoch, Offset, Position, State
from tests.unit.corfu.client_world import (
    DROP,
    REPLICAS,
    TRIP_S,
    Drop,
    FakeCluster,
    junk_at,
    make_layout,
    marked,
    records_written,
    run,
)

pytestmark = pytest.mark.usefixtures("each_way")

FAR = {"spread_path_s": TRIP_S / 2}


def carrying() -> FakeCluster:
    cluster = FakeCluster()
    cluster.carries = True
    return cluster


async def ready(cluster: FakeCluster, log: LogClient) -> None:
    """Append to both chains, so that all servers are probed for features."""
    for _ in range(2):
        await log.append(b"first")
        await asyncio.sleep(0.5)
    cluster.asked.clear()


def asked(cluster: FakeCluster) -> list[str]:
    kinds = (RelayAppend, GetToken, FanOutWrite, Offer, Write, Fill)
    return [type(message).__name__ for _, message in cluster.asked if isinstance(message, kinds)]


def test_entry_is_sent_to_the_leader_with_its_token_request() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        await ready(cluster, log)
        began = cluster.now()
        assert await log.append(b"a") == Position(Offset(2), 0)
        assert cluster.now() - began < 1.5 * TRIP_S
        assert await log.append(b"b") == Position(Offset(3), 0)
        assert asked(cluster) == ["RelayAppend", "RelayAppend"]
        assert records_written(cluster)[2:] == [(b"a",), (b"b",)]
        assert {unit.address for unit in cluster.layout.units} <= set(cluster.greeted)

    run(test, carrying(), **FAR)


@pytest.mark.parametrize("has_distant_unit", [False, True])
def test_entry_is_not_relayed_through_a_near_leader(has_distant_unit):
    async def slow_units(to, _message):
        if has_distant_unit and to not in REPLICAS:
            await asyncio.sleep(2 * TRIP_S)

    async def test(cluster, log):
        cluster.script = slow_units
        await ready(cluster, log)
        await log.append(b"a")
        assert "RelayAppend" not in asked(cluster)
        assert ("FanOutWrite" in asked(cluster)) == has_distant_unit

    run(test, carrying(), spread_path_s=2 * TRIP_S)


@pytest.mark.parametrize("carried", [False, True])
def test_near_units_that_were_busy_when_first_asked_get_the_chain_back(carried):
    async def busy(_to, message):
        if isinstance(message, GetFeatures):
            await asyncio.sleep(2 * TRIP_S)

    async def test(cluster, log):
        usual, cluster.script, cluster.carries = cluster.script, busy, carried
        await ready(cluster, log)
        await log.append(b"a")
        assert ("RelayAppend" if carried else "FanOutWrite") in asked(cluster)
        cluster.script = usual
        await asyncio.sleep(5)
        # Without a pause, so that an entry is in flight when the client stops relaying.
        records = [b"%d" % number for number in range(20)]
        for record in records:
            await log.append(record)
        assert asked(cluster)[-2:] == ["GetStreamToken", "Write"]
        assert records_written(cluster)[3:] == [(record,) for record in records]

    run(test, spread_path_s=2 * TRIP_S)


@pytest.mark.rule("placed-in-order")
def test_entry_behind_a_relayed_one_waits_and_is_relayed_too() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        await ready(cluster, log)
        first, second = await asyncio.gather(log.append(b"1"), _later(log, b"2"))
        assert first < second
        assert asked(cluster) == ["RelayAppend"] * 2

    run(test, carrying(), spread_path_s=TRIP_S / 2, gather_s=0.0)


@pytest.mark.parametrize("case", ["near", "relaying off", "large"])
def test_entry_is_not_relayed_when_that_does_not_pay(case: str) -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        cluster.carries = case != "relaying off"
        await ready(cluster, log)
        record = bytes(20_000 if case == "large" else 5)
        await log.append(record)
        assert "RelayAppend" not in asked(cluster)
        assert "GetStreamToken" in asked(cluster)

    path_s = 2 * TRIP_S if case == "near" else TRIP_S / 2
    run(test, carrying(), spread_path_s=path_s, gather_s=0.0)


async def _later(log: LogClient, record: bytes) -> Position:
    await asyncio.sleep(TRIP_S / 2)
    return await log.append(record)


@pytest.mark.rule("carried-is-offered")
def test_entry_that_the_leader_only_grants_is_sent_by_its_client() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        async def busy(to: Address, message: Message) -> Message | None:
            if not isinstance(message, RelayAppend):
                return None
            carried = await cluster.answer(to, message)
            assert isinstance(carried, Relayed)
            fields = (carried.epoch, carried.offset, 1, carried.window_end, 1000, 0)
            return Grant(message.request, *fields)

        await ready(cluster, log)
        cluster.script = busy
        assert await log.append(b"a") == Position(Offset(2), 0)
        assert asked(cluster) == ["RelayAppend", "FanOutWrite", "Offer"]

    run(test, carrying(), **FAR)


@pytest.mark.parametrize("lost", [Relayed, Stored])
def test_relayed_entry_is_resent_by_its_client_at_the_same_offset(
    lost: type[Message],
) -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        await ready(cluster, log)
        cluster.lose = lambda part: isinstance(part, lost)
        assert await log.append(b"a") == Position(Offset(2), 0)
        # Replies from all units make the leader's reply unnecessary.
        assert asked(cluster) == ["RelayAppend"] + ["FanOutWrite", "Offer"] * (lost is Stored)
        assert records_written(cluster)[2:] == [(b"a",)]

    run(test, carrying(), **FAR)


def test_client_that_units_cannot_reach_stops_relaying() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        await ready(cluster, log)
        cluster.lose = lambda part: isinstance(part, Stored)
        for _ in range(4):
            await log.append(b"a")
        assert asked(cluster).count("RelayAppend") == 2
        cluster.lose = lambda _: False
        cluster.layout = make_layout(epoch=2, first_offset=cluster.tail)
        await ready(cluster, log)
        await log.append(b"b")
        assert asked(cluster) == ["RelayAppend"]

    run(test, carrying(), **FAR)


@pytest.mark.rule("carried-is-offered", "refusal-is-not-enough")
def test_relayed_entry_whose_head_holds_junk_is_settled_by_a_fill() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        await ready(cluster, log)
        cluster.put(junk_at(2))
        cluster.tail = 2
        assert await log.append(b"a") == Position(Offset(3), 0)
        assert asked(cluster)[:2] == ["RelayAppend", "FanOutWrite"]
        assert "Fill" in asked(cluster)

    run(test, carrying(), **FAR)


@pytest.mark.rule("ungranted-is-unsettled")
@pytest.mark.parametrize("stands", ["there", "nowhere", "trimmed", "trimmed, as one head knows"])
def test_entry_of_a_dead_leader_is_searched_for_in_the_next_epoch(stands: str) -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        await ready(cluster, log)

        async def dying(to: Address, message: Message) -> Message | Drop | None:
            if not isinstance(message, RelayAppend):
                return None
            if cluster.layout.epoch == message.epoch:
                # Others have appended meanwhile.
                cluster.tail = 7
                if stands == "there":
                    cluster.delivered(message, Offset(5))
                if stands == "trimmed":
                    cluster.trim_mark = 6
                    for offset in range(2, 6):
                        cluster.store(marked(offset, State.TRIMMED))
                if stands == "trimmed, as one head knows":
                    for offset in (3, 5):
                        cluster.store(marked(offset, State.TRIMMED))
                cluster.layout = make_layout(epoch=2, first_offset=20)
                cluster.tail = 20
                return DROP
            return Rejected(message.request, cluster.layout.epoch, Rejection.WRONG_EPOCH, "")

        cluster.script = dying
        if stands.startswith("trimmed"):
            with pytest.raises(AppendUnknownError, match="trimmed"):
                await log.append(b"a")
            return
        assert await log.append(b"a") == Position(Offset(5 if stands == "there" else 20), 0)
        assert records_written(cluster)[2:] == [(b"a",)]

    run(test, carrying(), **FAR)


def test_search_for_an_entry_continues_after_an_unanswered_fill() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        await ready(cluster, log)
        fills = {}

        async def lossy(to: Address, message: Message) -> Message | Drop | None:
            if isinstance(message, Fill):
                # No two consecutive fills are answered, and each of the two chains needs one.
                return DROP if fills.setdefault(message.request, len(fills)) % 2 else None
            if isinstance(message, RelayAppend) and message.epoch == 1:
                cluster.layout, cluster.tail = make_layout(epoch=2, first_offset=20), 20
                return Rejected(message.request, Epoch(2), Rejection.WRONG_EPOCH, "")
            return None

        cluster.script = lossy
        assert await log.append(b"a") == Position(Offset(20), 0)
        assert len(fills) == 3

    run(test, carrying(), **FAR)


@pytest.mark.rule("ungranted-is-unsettled")
def test_entry_without_any_reply_has_an_unknown_outcome() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        await ready(cluster, log)

        async def cut_off(to: Address, message: Message) -> Message | Drop | None:
            if isinstance(message, RelayAppend):
                return DROP if to == REPLICAS[0] else NotLeader(message.request, Epoch(1), None)
            return None

        cluster.script = cut_off
        with pytest.raises(AppendUnknownError, match="leader"):
            await log.append(b"a")

    run(test, carrying(), **FAR)


def test_concurrent_searches_time_out_together():
    async def test(cluster, log):
        async def silent(_to, message):
            return DROP if isinstance(message, Fill) else None

        await ready(cluster, log)
        cluster.script = silent
        fills, layout = SharedFills(log.internals.backend.cluster), cluster.layout
        head, began = layout.chain_of(0)[0], cluster.now()
        with fills.searching():
            results = await asyncio.gather(*(fills.fill(layout, head, 0, 2) for _ in range(20)))
        assert {type(each) for each in results} == {Inconclusive}
        assert len({each.request for _, each in cluster.asked if isinstance(each, Fill)}) == 1
        assert cluster.now() - began < 2 * log.internals.backend.cluster.settings.unit_budget_s

    run(test, carrying(), **FAR)


def test_consecutive_losses_do_not_lengthen_the_wait_for_units() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        await ready(cluster, log)
        took = []
        for number in range(12):
            # One unit's reply is lost each time, and the other's arrives.
            units = [unit.id for unit in cluster.layout.chain_of(Offset(cluster.tail))]
            cluster.lose = lambda part, lost=units[0]: (
                isinstance(part, Stored) and part.unit == lost
            )
            began = cluster.now()
            await log.append(b"%d" % number)
            took.append(cluster.now() - began)
        assert max(took) < 6 * TRIP_S

    run(test, carrying(), **FAR)


def test_fast_path_relays_entries_by_itself(
    either: ModuleType | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        await ready(cluster, log)
        # The Python path does not take them over.
        monkeypatch.setattr(RelayWriter, "append", None)
        for _ in range(5):
            assert await log.submit(b"a") == Position(Offset(cluster.tail - 1), 0)
        assert asked(cluster) == ["RelayAppend"] * 5

    if either is None:
        pytest.skip("no compiled path here")
    run(test, carrying(), **FAR)
