"""`corfu stream` and `corfu retention`, as an operator uses them."""

from __future__ import annotations

import asyncio

import pytest
from click.testing import CliRunner

from corfu import connect
from corfu.tools.cli.common.arguments import SIZE, TIME
from corfu.tools.cli.lifecycle.retention import retention
from tests.integration.running import DEADLINE_S, attempt, complaint, local_cluster, run_json

pytestmark = pytest.mark.more


@pytest.mark.parametrize(
    "words",
    ["", "--time 7", "--time 6M", "--time 0d", "--time -1d", "--bytes 1X", "--bytes 9999999T"],
)
def test_ambiguous_retention_limit_is_rejected(words):
    # No cluster string: it must not come as far as that.
    said = CliRunner().invoke(retention, ["set", "--cluster", "", *words.split()])
    assert said.exit_code == 2
    assert (words or "--time").split()[0] in said.output


def test_bounds_are_read_with_their_units():
    assert [TIME(text) for text in ("90s", "1.5h", "7d")] == [90, 5400, 604_800]
    assert [SIZE(text) for text in ("512", "100G", "1.5 kB", "2MiB")] == [
        512,
        10**11,
        1500,
        2 << 20,
    ]


@pytest.mark.processes
async def test_stream_is_shown_and_shrinks_as_the_dry_run_said(tmp_path):
    async with (
        local_cluster(tmp_path / "log", sequencers=1, chains=2, replicas=1) as cluster,
        connect(cluster.cluster) as log,
        asyncio.timeout(2 * DEADLINE_S),
    ):
        places = [await log.stream("clicks").append(bytes(1000)) for _ in range(20)]
        assert [
            each["created"] for each in await run_json(cluster, "stream", "create", "clicks", "b")
        ] == [
            False,
            True,
        ]
        assert (await run_json(cluster, "stream", "show", "clicks"))["last"]["position"] == str(
            places[-1]
        )
        wrong = await attempt(cluster, "stream", "show", "clics")
        assert "did you mean 'clicks'?" in complaint(wrong)
        plan = {"held_bytes": 0}
        while plan["held_bytes"] < 19_000:
            plan = await run_json(cluster, "retention", "set", "--bytes", "4.5k", "--dry-run")
        assert (plan["mark_before"], plan["mark"]) == (0, places[15].offset)
        await run_json(cluster, "retention", "set", "--bytes", "4.5k")
        while (shown := await run_json(cluster, "retention", "show"))["mark_before"] != plan[
            "mark"
        ]:
            assert shown["bytes"] == 4500
        await run_json(cluster, "retention", "off")
        shown = await run_json(cluster, "stream", "show", "clicks", "--count")
        assert (shown["records"], shown["retention"]["bytes"]) == (5, None)
