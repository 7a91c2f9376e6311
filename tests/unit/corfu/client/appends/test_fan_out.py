"""Fan-out writes: when they are used, and how the units' replies are interpreted."""

from __future__ import annotations

import asyncio
import math

import pytest

from corfu import ClientSettings, connect
from corfu.client.appends.round_trips import _PROBES_MAX
from corfu.client.log_client import LogClient
from corfu.cluster.layout import Segment
from corfu.messages import (
    AlreadyWritten,
    FanOutWrite,
    FeaturesAre,
    Fill,
    GetFeatures,
    Message,
    Offer,
    Reason,
    Refused,
    Stored,
    Write,
)
from corfu.types import JUNK_ID, Address, Epoch, Offset, Position, State, UnitId
from tests.unit.corfu.client_world import (
    CHAINS,
    DROP,
    REPLICAS,
    TRIP_S,
    Drop,
    FakeCluster,
    address_of,
    junk_at,
    make_layout,
    records_written,
    run,
)

pytestmark = pytest.mark.usefixtures("each_way")

FAR = {"spread_path_s": TRIP_S / 2}
"""Settings under which every unit counts as distant."""

KINDS = (Write, FanOutWrite, Offer)


async def ready(cluster: FakeCluster, log: LogClient) -> None:
    """Append to both chains, so that their units are probed for features."""
    for _ in range(2):
        await log.append(b"first")
        await asyncio.sleep(1)
    cluster.asked.clear()


def sent(cluster: FakeCluster) -> list[tuple[str, int]]:
    """Return the messages that were sent with an entry, and their destinations."""
    base = address_of(0).port
    asked = [(type(m).__name__, to.port - base) for to, m in cluster.asked if isinstance(m, KINDS)]
    return sorted(asked, key=lambda each: each[1])


def test_sequential_appends_are_fanned_out() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        await ready(cluster, log)
        assert await log.append(b"a") == Position(Offset(2), 0)
        assert sent(cluster) == [("FanOutWrite", 1), ("Offer", 2)]
        fanned_out, offer = (m for _, m in cluster.asked if isinstance(m, FanOutWrite | Offer))
        assert (fanned_out.entry_id, fanned_out.entry) == (offer.entry_id, offer.entry)
        assert await log.append(b"b") == Position(Offset(3), 0)
        assert sent(cluster)[2:] == [("FanOutWrite", 3), ("Offer", 4)]
        assert records_written(cluster)[2:] == [(b"a",), (b"b",)]

    run(test, **FAR)


@pytest.mark.parametrize("case", ["near", "off", "unknown", "one silent", "large"])
def test_entry_uses_the_chain_when_fan_out_does_not_pay(case: str) -> None:
    async def one_unit_is_older(to: Address, message: Message) -> Drop | None:
        return DROP if isinstance(message, GetFeatures) and to == address_of(2) else None

    async def test(cluster: FakeCluster, log: LogClient) -> None:
        if case == "one silent":
            cluster.script = one_unit_is_older
        cluster.offers = case != "unknown"
        await ready(cluster, log)
        record = bytes(20_000 if case == "large" else 5)
        await log.append(record)
        assert [name for name, _ in sent(cluster)] == ["Write"]

    path_s = {"near": 2 * TRIP_S, "off": math.inf}.get(case, TRIP_S / 2)
    run(test, spread_path_s=path_s, gather_s=0.0)


@pytest.mark.parametrize(
    ("ticks", "fanned_out"), [(0.5, False), (1.1, True), (1.4, True), (1.9, True)]
)
def test_distance_is_judged_right_by_a_clock_as_coarse_as_the_threshold(ticks, fanned_out):
    # uvloop's clock counts whole milliseconds, and one millisecond is the default threshold.
    tick_s = TRIP_S / ticks

    async def test(cluster, log):
        exact = cluster.now
        cluster.now = lambda: exact() // tick_s * tick_s
        await ready(cluster, log)
        await log.append(b"a")
        await log.append(b"b")
        assert {name for name, _ in sent(cluster)} == (
            {"FanOutWrite", "Offer"} if fanned_out else {"Write"}
        )

    run(test, spread_path_s=tick_s)


def test_fan_out_is_off_on_loopback_unless_configured():
    def path_s(cluster, settings=None):
        return connect(cluster, settings=settings)._settings.spread_path_s

    assert path_s("127.0.0.1:1") == math.inf
    assert path_s("127.0.0.1:1", ClientSettings(spread_path_s=0.0)) == 0.0
    assert path_s("192.0.2.1:1") == 0.001


def test_entries_that_are_in_flight_together_use_the_chain() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        await ready(cluster, log)
        await asyncio.gather(*(log.append(bytes(900)) for _ in range(3)))
        assert [name for name, _ in sent(cluster)] == ["Write"] * 3

    run(test, spread_path_s=TRIP_S / 2, entry_bytes_target=1024)


def test_units_are_probed_once_per_epoch_and_again_only_if_distant() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        for _ in range(6):
            await log.append(b"a")
            await asyncio.sleep(0.1)
        near = log.settings.spread_path_s > TRIP_S
        # The leader is probed once, and does not relay. `PipelineSupport` asks each unit too.
        assert len(cluster.requests(GetFeatures)) == 4 * (1 if near else _PROBES_MAX) + 1 + 4
        cluster.asked.clear()
        cluster.layout = make_layout(epoch=2, first_offset=cluster.tail)
        for _ in range(4):
            await log.append(b"b")
            await asyncio.sleep(0.1)
        # The leader is probed once, and does not relay. `PipelineSupport` asks each unit too.
        assert len(cluster.requests(GetFeatures)) == 4 * (1 if near else _PROBES_MAX) + 1 + 4

    for path_s in (2 * TRIP_S, TRIP_S / 2):
        run(test, spread_path_s=path_s)


@pytest.mark.rule("stored-by-all")
@pytest.mark.parametrize("case", ["silent", "refused", "older epoch", "other unit", "head silent"])
def test_entry_that_not_all_units_of_its_layout_have_stored_is_written_at_the_same_offset(
    case: str,
) -> None:
    async def one_has_it_not(to: Address, message: Message) -> Message | Drop | None:
        if case == "head silent" and isinstance(message, FanOutWrite):
            return DROP
        if case == "head silent" or not isinstance(message, Offer):
            return None
        epoch, offset, id_ = message.epoch, message.offset, message.entry_id
        match case:
            case "silent":
                return DROP
            case "refused":
                return Refused(message.request, epoch, offset, Reason.BUSY)
            case "older epoch":
                return Stored(message.request, Epoch(epoch - 1), offset, id_, UnitId(2))
            case _:
                return Stored(message.request, epoch, offset, id_, UnitId(1))

    async def test(cluster: FakeCluster, log: LogClient) -> None:
        await ready(cluster, log)
        cluster.script = one_has_it_not
        assert await log.append(b"a") == Position(Offset(2), 0)
        assert sorted(sent(cluster)) == [("FanOutWrite", 1), ("Offer", 2), ("Write", 1)]
        writes = [m for _, m in cluster.asked if isinstance(m, KINDS)]
        assert len({(m.offset, m.entry_id, m.entry) for m in writes}) == 1
        assert records_written(cluster)[2:] == [(b"a",)]

    run(test, **FAR)


@pytest.mark.rule("refusal-is-not-enough")
def test_refusal_of_an_entry_that_was_offered_settles_its_offset_by_a_fill_alone() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        await ready(cluster, log)
        cluster.head[Offset(2)] = junk_at(2)
        assert (await log.append(b"a")).offset == 3
        assert [m.offset for m in cluster.requests(Fill)] == [2]
        kinds = [type(m) for _, m in cluster.asked if isinstance(m, (*KINDS, Fill))]
        # The next token is used only once the fill was answered.
        assert kinds.index(Fill) < kinds.index(FanOutWrite, 2)

    run(test, **FAR)


@pytest.mark.rule("refusal-is-not-enough")
def test_refused_entry_that_a_new_head_holds_after_all_is_not_appended_twice() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        await ready(cluster, log)

        async def head_dies_with_its_junk(to: Address, message: Message) -> Message | None:
            if isinstance(message, FanOutWrite | Write):
                head = (message.request, message.epoch, message.offset)
                return AlreadyWritten(*head, JUNK_ID, State.JUNK)
            if isinstance(message, Fill) and message.offset not in cluster.head:
                (offered,) = cluster.requests(Offer)
                cluster.write(replace_kind(offered))
            return None

        cluster.script = head_dies_with_its_junk
        assert (await log.append(b"a")).offset == 2
        assert records_written(cluster)[2:] == [(b"a",)]

    run(test, **FAR)


def replace_kind(offer: Offer) -> Write:
    head = (offer.request, offer.epoch, offer.offset)
    return Write(*head, offer.entry_id, offer.window_end, offer.entry)


def test_entry_appended_before_its_chain_was_lost_is_reported_as_appended() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        async def answered_late(to: Address, message: Message) -> Message | None:
            if isinstance(message, Write):
                written = cluster.write(message)
                segments = (
                    Segment(Offset(0), Offset(1), CHAINS),
                    Segment(Offset(1), None, ()),
                )
                cluster.layout = make_layout(epoch=2, first_offset=1, segments=segments)
                await log.internals.backend.cluster.refresh()
                return written
            return None

        cluster.script = answered_late
        assert await log.append(b"a", timeout=1) == Position(Offset(0), 0)

    run(test, **FAR)


def test_unknown_features_are_ignored() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        async def knows_more(to: Address, message: Message) -> Message | None:
            if isinstance(message, GetFeatures) and to not in REPLICAS:
                return FeaturesAre(message.request, 2 + 4 * (to == address_of(1)) + 1)
            return None

        cluster.script = knows_more
        await ready(cluster, log)
        await log.append(b"a")
        assert sent(cluster) == [("FanOutWrite", 1), ("Offer", 2)]

    run(test, **FAR)
