"""Iterators of the embedded log start at their call, in both APIs."""

import corfu
import corfu.sync


async def test_async_follow_starts_at_its_call(tmp_path):
    async with corfu.local(tmp_path, file_bytes=4 << 20) as log:
        await log.stream("s").append(b"old")
        records = log.stream("s").follow()
        await log.stream("s").append_many([b"new", b"newer"])
        assert (await anext(records)).data == b"new"


def test_blocking_iterators_start_at_their_call(tmp_path):
    with corfu.sync.local(tmp_path, file_bytes=4 << 20) as log:
        stream, table = log.stream("s"), log.table("t")
        table.put("a", "0")
        stream.append(b"old")
        records = [log.follow(), stream.follow()]
        batches = [log.follow_batches(), stream.follow_batches()]
        tables = [log.follow_arrow(), stream.follow_arrow()]
        changes = table.watch()
        stream.append(b"new")
        table.put("a", "1")
        table.delete("a")
        assert [next(each).data for each in records] == [b"new"] * 2
        assert [next(each)[0].data for each in batches] == [b"new"] * 2
        assert [next(each)["data"][0].as_py() for each in tables] == [b"new"] * 2
        assert [next(changes), next(changes)] == [(b"a", b"1"), (b"a", None)]
