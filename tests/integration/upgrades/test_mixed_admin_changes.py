"""The commands of both releases change a cluster at each stage of its upgrade."""

import asyncio

import pytest

import corfu
from tests.integration.releases import mixed_cluster, old_prefix
from tests.integration.running import command, program_output, run

pytestmark = [
    pytest.mark.processes,
    pytest.mark.more,
    pytest.mark.timeout(600),
    pytest.mark.rule("changes-name-revision"),
]


def change(cluster, prefix, number):
    """Make changes with and without a Paxos command of their own."""

    def output(*words):
        return program_output(cluster, *prefix, *command(*words))

    output("retention", "set", "--time", f"{number}d", "--yes")
    assert f"the last {number} d" in output("retention", "show")
    output("trim", number, "--yes")
    moved = [output("sequencer", "transfer", replica) for replica in (1, 2)]
    assert "replica 2 leads, epoch" in moved[-1]


async def test_commands_work_with_an_old_leader_and_before_and_after_the_upgrade(tmp_path):
    async with mixed_cluster(tmp_path) as mixed:
        async with corfu.connect(mixed.cluster) as log:
            positions = [await log.append(b"x") for _ in range(5)]
        await asyncio.to_thread(change, mixed.cluster, (), 2)
        await mixed.upgrade_stopped()
        await asyncio.to_thread(change, mixed.cluster, old_prefix(), 3)
        await run(mixed.cluster, "sequencer", "upgrade")
        await asyncio.to_thread(change, mixed.cluster, old_prefix(), 4)
        async with corfu.connect(mixed.cluster) as log:
            assert [each.position async for each in log.scan()] == [
                each for each in positions if each.offset >= 4
            ]
