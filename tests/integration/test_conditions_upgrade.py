"""Conditions beside plain writers during a rolling upgrade, with released servers and clients."""

import asyncio
import sys

import pytest

import corfu
from corfu.errors import ChangedError, NotAppendedError, UsageError
from tests.integration.releases import mixed_cluster
from tests.integration.running import DEADLINE_S, program_output

pytestmark = [pytest.mark.processes, pytest.mark.more]

OLD_PROGRAM = """
import sys, corfu, corfu.sync

with corfu.sync.connect(sys.argv[1]) as log:
    log.stream("plain").append(b"unnamed token", key="a")
    log.transact(lambda tx: (tx.put(log.table("t"), "k", "v"), tx.append("plain", b"tx", key="b")))
    stream = log.stream("guarded", guarded=True)
    for key in ("written", "unwritten"):
        try:
            stream.append(b"old", key=key, unchanged_since=int(sys.argv[2]))
        except corfu.ChangedError:
            print(key)
"""


def test_writers_mix_only_after_the_upgrade_and_see_each_other(tmp_path):
    async def main():
        async with (
            mixed_cluster(tmp_path, "3368f5f5") as cluster,
            corfu.connect(cluster.cluster, timeout=DEADLINE_S) as log,
        ):
            plain = log.stream("plain")
            await log.stream("guarded", guarded=True).append(b"first", unchanged_since=0)
            with pytest.raises(NotAppendedError, match="conditions on plain streams"):
                await plain.append(b"refused", unchanged_since=0)
            for id_ in cluster.replicas:
                await cluster.replace(f"sequencer-{id_}", old=False)
            with pytest.raises(UsageError, match="corfu sequencer upgrade"):
                await plain.append(b"refused", unchanged_since=0)
            await log.directory.enable_features(log.internals.deadline(None))

            since = (await log.stream("guarded").submit(b"new", key="written")).offset
            argv = sys.executable, "-c", OLD_PROGRAM, cluster.cluster, since
            changed = await asyncio.to_thread(program_output, None, *argv, env=cluster.old)
            assert changed.split() == ["written"]
            records = [each async for each in plain.scan()]
            assert [each.key for each in records] == [b"a", b"b"]
            for each in records:
                with pytest.raises(ChangedError):
                    await plain.append(b"late", key=each.key, unchanged_since=each.position.offset)
            await plain.append(b"unrelated", key="c", unchanged_since=since)

    asyncio.run(main())
