"""A restore checks first that it fits."""

import pytest

from corfu.errors import UsageError
from corfu.tools.lab.sim.machine.disk import SimDisk
from tests.sim.backup import Restored, Source

pytestmark = pytest.mark.more


def test_restore_adds_up_the_units_of_a_disk_and_says_how_much_is_missing(monkeypatch):
    async def back_up(source):
        await (await source.log()).append(source.entropy(50_000))
        await source.back_up()

    (source := Source(archivers=0)).play(back_up)
    monkeypatch.setattr(SimDisk, "free_bytes", lambda _: 70_000)
    with pytest.raises(UsageError, match=r"unit 1 needs at least 30\.1 kB more"):
        Restored(source, archivers=0, units_per_chain=2)
