"""Programs of the last release share a new cluster, and an embedded log, with current ones."""

import asyncio
import sys

import pytest

import corfu
from tests.integration.releases import old_environment
from tests.integration.running import DEADLINE_S, program_output

pytestmark = [pytest.mark.processes, pytest.mark.more]

CREATE_GUARDED = """
import sys, corfu.sync

with corfu.sync.connect(sys.argv[1]) as log:
    log.stream("guarded", guarded=True).append(b"first", unchanged_since=0)
"""

CONDITIONS = """
import sys, corfu, corfu.sync

with corfu.sync.connect(sys.argv[1]) as log:
    log.stream("plain").append(b"old", key="a")
    log.transact(lambda tx: (tx.put(log.table("t"), "k", "v"), tx.append("plain", b"tx", key="b")))
    stream = log.stream("guarded", guarded=True)
    for key in ("written", "unwritten"):
        try:
            stream.append(b"old", key=key, unchanged_since=int(sys.argv[2]))
        except corfu.ChangedError:
            print(key)
"""

PUT = """
import sys, corfu.sync
with corfu.sync.local(sys.argv[1], file_bytes=4 << 20) as log:
    print(log.table("users").items())
    log.table("users").put("ada", "secret")
    log.table("users").put("bob", "kept")
"""


async def old_output(program, *arguments):
    env = await asyncio.to_thread(old_environment)
    argv = sys.executable, "-c", program, *arguments
    return await asyncio.to_thread(program_output, None, *argv, env=env)


async def test_conditions_of_old_and_current_writers_see_each_other(shared_cluster):
    async with corfu.connect(shared_cluster.cluster, timeout=DEADLINE_S) as log:
        plain = log.stream("plain")
        await old_output(CREATE_GUARDED, shared_cluster.cluster)
        since = (await log.stream("guarded").submit(b"new", key="written")).offset
        changed = await old_output(CONDITIONS, shared_cluster.cluster, since)
        assert changed.split() == ["written"]
        records = [each async for each in plain.scan()]
        assert [each.key for each in records] == [b"a", b"b"]
        for each in records:
            with pytest.raises(corfu.ChangedError):
                await plain.append(b"late", key=each.key, unchanged_since=each.position.offset)
        await plain.append(b"unrelated", key="c", unchanged_since=since)


async def test_embedded_log_is_shared_before_and_after_a_deletion(tmp_path):
    for rows in ([], [(b"bob", b"kept")]):
        assert await old_output(PUT, tmp_path) == f"{rows}\n"
        async with corfu.local(tmp_path, file_bytes=4 << 20) as log:
            assert await log.table("users").get("ada") == b"secret"
            await log.stream("plain").append(b"x", unchanged_since=await log.tail())
            await log.table("users").erase_key("ada", purge=True)
        assert not any(b"secret" in path.read_bytes() for path in tmp_path.iterdir())
