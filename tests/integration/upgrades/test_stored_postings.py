"""A stored posting file is still used, and finds the records that it was written for.

Record n of the stream "orders" has the data n and the key `order-{n % 20}`, in an entry of its own.
"""

import asyncio

import pytest

import corfu
from corfu.admin.stream_stats import ReadBudget
from corfu.storage_units.storage.posting_file import read_footer
from tests.integration.releases import disk_of, on_free_ports, unpacked
from tests.integration.running import DEADLINE_S, dev
from tests.sim.inspection import figures, meter_of

pytestmark = [pytest.mark.processes, pytest.mark.more]


async def test_stored_posting_file_answers_reads_by_key(tmp_path):
    folder = on_free_ports(unpacked("879783d2", tmp_path) / "cluster")
    assert list(folder.glob("storage-1/postings-*"))
    with dev(folder) as running:
        async with corfu.connect(running.cluster) as log:
            orders = log.stream("orders")
            assert len([each async for each in orders.scan()]) == 100
            for number in range(20):
                found = [int(each.data) async for each in orders.scan(key=f"order-{number}")]
                assert found == list(range(number, 100, 20))
                assert int((await orders.last(key=f"order-{number}")).data) == found[-1]
    (unit_log,) = folder.rglob("storage-1.log")
    assert "postings-" not in unit_log.read_text()


def test_stored_files_of_two_stripes_with_equal_bounds_are_both_accepted(tmp_path):
    disk = disk_of(unpacked("a8f9dd44", tmp_path) / "postings")
    assert {read_footer(disk, name).offsets for name in disk.names()} == {
        range(20),
        range(0, 20, 2),
    }


async def test_stored_totals_count_the_records_and_a_table_keeps_a_released_name(tmp_path):
    """Of 200 records of 3 bytes, half are evicted. The table "users" replaced a deleted stream."""
    folder = on_free_ports(unpacked("187ee9c7", tmp_path) / "cluster")
    assert list(folder.glob("storage-1/postings-*"))
    with dev(folder) as running:
        async with corfu.connect(running.cluster) as log:
            assert await log.table("users").get("ada") == b"row"
            assert len([each async for each in log.stream("orders").scan()]) == 200
            meter = meter_of(log)
            async with asyncio.timeout(DEADLINE_S):
                while (report := await meter.measure(ReadBudget(cost=0))).problems:  # noqa: ASYNC110
                    await asyncio.sleep(0.1)
            counts = {name: each[:2] for name, each in figures(report).items()}
            assert counts == {"orders": (200, 600), "users": (1, 3)}
    assert "postings-" not in next(folder.rglob("storage-1.log")).read_text()
