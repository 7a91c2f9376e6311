"""The first round of an embedded log's cleaner."""

import asyncio

import pytest

from corfu.embedded.cleaner import Cleaner
from tests.sim.embedded.logs import embedded_test


@pytest.mark.parametrize("exits", [False, True])
@embedded_test()
async def test_first_round_waits_for_the_end_of_the_start(folder, monkeypatch, exits):
    async def count(_):
        rounds.append(None)

    await (await folder.log()).table("t").put("k", b"1")
    log, rounds = await folder.log(), []
    monkeypatch.setattr(Cleaner, "_round", count)
    await log.table("t").put("k", b"2")
    await asyncio.sleep(0.5)
    assert not rounds
    await (log.close() if exits else asyncio.sleep(1))
    assert rounds
