"""Test helper: runs a test against a cluster with an archive, and against an embedded log."""

import pytest

from tests.sim.archive.cluster import ArchiveScenario
from tests.sim.embedded.logs import Folder


def on_both(body):
    @pytest.mark.parametrize("kind", ["embedded", pytest.param("cluster", marks=pytest.mark.more)])
    def test(kind):
        async def run(place):
            await body(place, await (place.log() if kind == "embedded" else place.archive_on()))

        (Folder() if kind == "embedded" else ArchiveScenario()).play(run)

    return test
