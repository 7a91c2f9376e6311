"""A starting server's check of the versions of real servers.

The running servers stand in for old ones, because the test raises the oldest supported release.
"""

import contextlib

import pytest

from corfu import version
from corfu.runtime.disk import FileDisk
from corfu.runtime.server_command import ExitError
from corfu.runtime.start_check import refuse_old_servers
from corfu.sequencer.paxos.storage import read_snapshot
from corfu.types import Address

pytestmark = [pytest.mark.processes, pytest.mark.rule("one-release-apart")]


async def test_start_is_refused_only_beside_servers_that_are_too_old(shared_cluster, monkeypatch):
    folder = shared_cluster.folder / "sequencer-1"
    with contextlib.closing(FileDisk(folder, read_only=True)) as disk:
        layout = read_snapshot(disk)[1].active
        replica, unit = layout.replicas[0].address, layout.units[0].address
        arguments = disk, layout.cluster, (), Address("127.0.0.1", 0), [replica]
        await refuse_old_servers(*arguments, layout.units)
        monkeypatch.setattr(version, "OLDEST_RELEASE", (1000, 0))
        with pytest.raises(ExitError, match=r"upgrade the cluster to 0\.6 first") as caught:
            await refuse_old_servers(*arguments, layout.units)
    assert caught.value.status == 1
    assert f" at {replica}" in str(caught.value)
    assert f"unit 1 at {unit}" in str(caught.value)
