"""The console's search for records: filters, paging and limits, on a simulated cluster."""

import pytest

from corfu.errors import UnknownStreamError
from corfu.formats.batches import Codec
from corfu.formats.entry import encode_entry
from corfu.tools.console import search
from corfu.tools.console.records import record_value, records_json
from tests.sim.inspection import all_pages, values
from tests.sim.kafka_records import mixed
from tests.sim.large_appends import KEY, run_large
from tests.sim.members import simulated
from tests.unit.corfu.batching import RECORDS, entry_of


@simulated
async def test_filters_select_by_stream_key_and_text(log, world):
    s, t = log.stream("s"), log.stream("t")
    await log.append(b"plain")
    await log.append_many(
        [
            s.record("Größe".encode(), key=b"user-1", headers=[("trace", b"Abc"), ("no", None)]),
            t.record(b"second", key=b"user-1"),
            s.record(None, key=b"\xff\0"),
            s.record(b"last", key=b"user-10"),
        ]
    )
    for query, expected in (
        ({"stream": "t"}, [b"second"]),
        ({"key": "user-1"}, ["Größe".encode(), b"second"]),
        ({"key": "0xff00"}, [b""]),
        ({"text": "PLA"}, [b"plain"]),
        ({"text": "GRÖSSE"}, ["Größe".encode()]),
        ({"text": "aBC"}, ["Größe".encode()]),
        ({"text": "user-1", "stream": "s"}, ["Größe".encode(), b"last"]),
        ({"text": "last", "key": "user-1"}, []),
    ):
        assert values(await records_json(log, query)) == expected, query
    plain, first, _, null, _ = (await records_json(log, {}))["records"]
    assert (plain["stream"], plain["key"], plain["is_null"]) == (None, None, False)
    assert (first["stream"], first["key"], null["is_null"]) == ("s", "dXNlci0x", True)
    assert [(each["name"], each["value"]) for each in first["headers"]] == [
        ("trace", "QWJj"),
        ("no", None),
    ]
    with pytest.raises(UnknownStreamError):
        await records_json(log, {"stream": "missing"})


@pytest.mark.more
@simulated
async def test_pages_hold_every_record_once_in_both_directions(log, world):
    await mixed(log)
    for backwards in (False, True):
        for count in "134":
            found, _ = await all_pages(log, {"stream": "s", "count": count}, backwards=backwards)
            assert found == [b"%d" % n for n in range(10)]
    end = (await records_json(log, {}))["end"]
    await log.append(b"new")
    assert values(await records_json(log, {"until": end})) == [b"new"]


@pytest.mark.more
@simulated
async def test_search_stops_at_its_budget_and_the_next_one_continues(log, world):
    for n in range(60):
        await log.append(b"needle %d" % n if n in (0, 40, 59) else b"other")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(search, "SEARCH_COST_MAX", 20_000)
        patch.setattr(search, "_WINDOW_COST", 10_000)
        patch.setattr(search, "_WINDOW_COST_MAX", 30_000)
        for backwards in (False, True):
            found, pages = await all_pages(log, {"text": "needle"}, backwards=backwards)
            assert (found, pages > 4) == ([b"needle 0", b"needle 40", b"needle 59"], True)


@simulated
async def test_unreadable_entries_and_positions_outside_the_log_are_reported(log, world):
    await log.append(b"trimmed")
    await log.append_entry(entry_of((1, 0, RECORDS), codec=Codec.GZIP, miscount=1))
    await log.append_entry(encode_entry([b"kept"], 2**63, b"labels of a later version"))
    await log.trim(1)
    page = await records_json(log, {})
    assert (values(page), page["skipped"], page["has_older"]) == ([b"kept"], 1, False)
    assert "label counts 4 records" in page["error"]
    assert "trim" in (await records_json(log, {"from": "0"}))["error"]
    assert "the tail is 3" in (await records_json(log, {"from": "9"}))["error"]
    for position in ("0", "2.1", "3", "x"):
        with pytest.raises(ValueError, match=r"no record|not an offset"):
            await record_value(log, {"position": position})


@pytest.mark.more
def test_large_record_is_searched_whole_and_sent_in_part():
    async def steps(world, log, _):
        data = bytes(30_000) + b"needle"
        position = await log.stream("a").append(data, key=KEY)
        (record,) = (await records_json(log, {"text": "needle", "stream": "a"}))["records"]
        assert (record["bytes"], record["key_bytes"]) == (len(data), len(KEY))
        assert len(str(record)) < 25_000
        assert await record_value(log, {"position": str(position)}) == data
        assert len((await records_json(log, {"raw": "true"}))["records"]) > 1

    run_large(steps)
