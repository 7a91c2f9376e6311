"""The offsets that a stream's policy holds in an embedded log."""

import pytest

from corfu.embedded.names import STREAMS_NAME
from corfu.errors import TrimmedError
from corfu.journal.execute import execute_all
from corfu.ports import Remove
from tests.sim.embedded.logs import embedded_test


async def data_of(stream):
    return [each.data async for each in stream.scan()]


@embedded_test()
async def test_policy_holds_no_offset_before_the_creation_of_its_stream(folder):
    log = await folder.log()
    first = await log.append("before")
    kept = await log.stream("kept").append("record")
    await log.stream("kept").retain(forever=True)
    await log.trim(kept.offset)
    with pytest.raises(TrimmedError):
        await log.read(first)
    assert (
        await log.internals.backend.edges(log.internals.deadline(None))
    ).trim_mark == kept.offset
    assert await data_of(log.stream("kept")) == [b"record"]


@embedded_test()
async def test_policy_holds_the_records_from_before_the_loss_of_the_names(folder):
    async with await folder.log() as log:
        await log.stream("kept").append("old")
        await log.stream("kept").retain(forever=True)
    execute_all(folder.disk, [Remove(STREAMS_NAME)])
    log = await folder.log()
    await log.stream("kept").append("new")
    await log.trim(await log.tail())
    assert await data_of(log.stream("kept")) == [b"old", b"new"]
