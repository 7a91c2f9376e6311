"""A program that only appends and reads loads no code of queues, tables or groups."""

import sys

import pytest

from tests.integration.running import program_output

pytestmark = [pytest.mark.processes, pytest.mark.more]

UNUSED = (
    "corfu.backlog",
    "corfu.groups.joiner",
    "corfu.groups",
    "corfu.groups.handler_calls",
    "corfu.member",
    "corfu.queues.position_ranges",
    "corfu.queues",
    "corfu.sync.member",
    "corfu.sync.queue_run",
    "corfu.sync.tables",
    "corfu.sync.work_queue",
    "corfu.transactional",
)

ASYNC = """
import asyncio, sys, corfu

async def main():
    async with corfu.connect() as log:
        position = await log.append(b"a")
        assert (await log.read(position)).data == b"a"
        stream = log.stream("async")
        await stream.append(b"b", key="k", delay=1)
        await stream.append_many([b"c"])
        await stream.submit(b"d")
        assert [each.data async for each in log.scan(position)] == [b"a", b"b", b"c", b"d"]
        assert (await stream.last(key="k")).data == b"b"
        followers = [stream.follow(position) for _ in range(20)] + [log.follow(position)]
        assert [(await anext(each)).data for each in followers] == [b"b"] * 20 + [b"a"]
    print(*sys.modules)

    async with corfu.connect() as log:
        await log.table("async-table").put("k", b"v")
        assert await log.table("async-table").get("k") == b"v"

asyncio.run(main())
"""

BLOCKING = """
import sys, corfu.sync

with corfu.sync.connect() as log:
    position = log.append(b"a")
    assert log.read(position).data == b"a"
    stream = log.stream("blocking")
    stream.append(b"b", key="k", delay=1)
    stream.append_many([b"c"])
    stream.submit(b"d").result()
    assert [each.data for each in log.scan(position)] == [b"a", b"b", b"c", b"d"]
    assert stream.last(key="k").data == b"b"
    assert [next(each.follow(position)).data for each in (log, stream)] == [b"a", b"b"]
print(*sys.modules)

with corfu.sync.connect() as log:
    table = log.table("blocking-table")
    log.transact(lambda tx: tx.put(table, "k", b"v"))
    assert table.get("k") == b"v"
"""


@pytest.mark.parametrize("opening", ["connect()", "local('log')"])
@pytest.mark.parametrize("script", [ASYNC, BLOCKING], ids=["async", "blocking"])
def test_appends_and_reads_load_no_queue_table_or_group_code(
    shared_cluster, tmp_path, script, opening
):
    command = sys.executable, "-c", script.replace("connect()", opening)
    loaded = program_output(shared_cluster.cluster, *command, cwd=tmp_path).split()
    assert "corfu.log" in loaded
    assert [name for name in loaded if name.startswith(UNUSED)] == []
