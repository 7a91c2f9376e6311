"""A stored cluster and embedded log keep the bounds of their histories.

Each log was trimmed between the creations of the streams "trimmed" and "created". The stream
"deleted" was deleted and used again.
"""

import pytest

import corfu
from corfu.errors import ChangedError, TrimmedError
from tests.integration.releases import on_free_ports, unpacked
from tests.integration.running import DEADLINE_S, dev
from tests.stream_transactions import history

pytestmark = [pytest.mark.processes, pytest.mark.more]


async def check_histories(log):
    assert await history(log, "created") == [b"whole"]
    assert await history(log, "deleted") == [b"again"]
    with pytest.raises(TrimmedError):
        await history(log, "trimmed")


async def test_stored_cluster_keeps_bounds_a_mirror_gap_and_plain_writers(tmp_path):
    with dev(on_free_ports(unpacked("7c7ab164", tmp_path) / "cluster")) as running:
        async with corfu.connect(running.cluster, timeout=DEADLINE_S) as log:
            await check_histories(log)
            with pytest.raises(TrimmedError, match="its mirror could not copy"):
                await history(log, "copy")
            assert await history(log, "guarded") == [b"plain"]
            # A writer that has run since before the restart does not send AllowMixedWriters again.
            log.directory.permanent["guarded"] = log.directory.guarded["guarded"].id
            guarded = log.stream("guarded")
            position = await guarded.submit(b"plain", key="b")
            with pytest.raises(ChangedError):
                await guarded.append(b"late", key="b", unchanged_since=position.offset)


async def test_stored_embedded_log_keeps_bounds_and_a_table_with_a_released_name(tmp_path):
    async with corfu.local(unpacked("7c7ab164", tmp_path) / "local", file_bytes=4 << 20) as log:
        await check_histories(log)
        assert await log.table("users").items() == [(b"ada", b"row")]
