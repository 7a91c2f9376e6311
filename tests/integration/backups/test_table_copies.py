"""Copies of tables, reused names, and internal rows, with real processes and files."""

import asyncio
import itertools

import pytest

import corfu
from tests.integration.running import attempt, local_cluster
from tests.sim.name_uses import NATIVE_USES, delete, read, write

pytestmark = pytest.mark.more


async def test_embedded_log_frees_deleted_names_and_hides_internal_rows(tmp_path):
    pairs = {f"{old}-{new}": (old, new) for old, new in itertools.product(NATIVE_USES, repeat=2)}
    async with corfu.local(tmp_path) as log:
        for name, (old, new) in pairs.items():
            await write(log, old, name, b"old")
            await delete(log, old, name)
            assert await log.table(name).get(b"old") is None
            await write(log, new, name, b"new")
        with pytest.raises(corfu.UsageError, match="stream"):
            await log.table("stream-stream").create()
        async with log.queue("q", streams=["stream-stream"]) as queue:
            await anext(aiter(queue))
    async with corfu.local(tmp_path) as log:
        assert [await read(log, name) for name in pairs] == [[b"new"]] * len(pairs)
        assert [each.data async for each in log.scan()] == [b"new"] * len(pairs)


async def test_embedded_log_keeps_a_stream_whose_append_precedes_the_table(tmp_path):
    async with corfu.local(tmp_path) as log:
        for turns in range(8):
            stream = log.stream(f"s{turns}")
            await stream.append(b"old")
            await stream.delete()
            await log.append(b"other")
            creation = asyncio.ensure_future(log.table(stream.name).create())
            for _ in range(turns):
                await asyncio.sleep(0)
            results = await asyncio.gather(stream.append(b"new"), creation, return_exceptions=True)
            refused = [isinstance(each, corfu.UsageError) for each in results]
            assert sorted(refused) == [False, True]
            assert await read(log, stream.name) == ([] if refused[0] else [b"new"])


@pytest.mark.processes
async def test_import_restores_tables_and_the_order_of_all_records(tmp_path):
    async with (
        local_cluster(tmp_path / "log", sequencers=1, chains=1, replicas=1) as cluster,
        corfu.connect(cluster.cluster) as log,
    ):

        async def command(*arguments):
            result = await attempt(cluster.cluster, *map(str, arguments))
            assert result.returncode == 0, result.stderr
            return result.stdout

        users, large = log.table("users"), b"x" * 1_500_000
        row = await users.put("ada", b', "slot": 1')
        await log.stream("events").append(b"event", key="ada")
        await users.put("bob", b"\xff")
        await log.append(b"no stream")
        await users.put("large", large)
        await users.delete("bob")
        assert b"stream users: 1 record" in await command("entry", row.offset)
        (exported := tmp_path / "all.jsonl").write_bytes(await command("read", "-o", "jsonl"))
        before = [each.data async for each in log.scan()]
        await users.drop()
        tail = await log.tail()
        await command("append", "--jsonl", exported)
        assert [each.data async for each in log.scan(tail)] == before
        rows = [await users.get(key) for key in ("ada", "bob", "large")]
        assert rows == [b', "slot": 1', None, large]

        exported.write_bytes(await command("read", "--stream", "users", "-n", 1, "-o", "jsonl"))
        for name in ("users-copy", "events"):
            await command("append", "--jsonl", "--stream", name, exported)
        assert await log.table("users-copy").get("ada") == rows[0]
        assert (await log.stream("events").last()).data == rows[0]
