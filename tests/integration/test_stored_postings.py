"""A stored posting file is still used, and finds the records that it was written for.

Record n of the stream "orders" has the data n and the key `order-{n % 20}`, in an entry of its own.
"""

import pytest

import corfu
from tests.integration.releases import on_free_ports, unpacked
from tests.integration.running import dev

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
