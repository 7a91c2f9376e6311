"""A writer that holds a token delays only the readers of the streams that the token names."""

from __future__ import annotations

import asyncio

import pytest

from corfu.client.settings import ClientSettings
from corfu.formats.compression import Compression
from corfu.formats.filters import open_streams
from corfu.tools.lab.sim.fault.client_processes import connect
from corfu.types import State
from tests.filtering import Seen, entry_of, following, only, put, token
from tests.sim.filtered_reads import run

MINE, OTHER = entry_of(1), entry_of(2)
PROMPT_S = 0.004
FILTERS = pytest.mark.parametrize("wanted", [only(1), only(1, *range(9, 99))], ids=["one", "many"])


@pytest.mark.more
@pytest.mark.rule("pass-only-named")
@FILTERS
@pytest.mark.parametrize("chains", [1, 2])
def test_follower_and_scan_pass_tokens_of_other_streams(chains, wanted):
    async def steps(_world, writer, reader):
        seen = await following(reader, wanted)
        held = [await token(writer, streams) for streams in ((2,), (), (2, 3))]
        own = await put(writer, MINE)
        await asyncio.sleep(PROMPT_S)
        assert seen.offsets == [own]
        end = (await token(writer, (2,))).offset + 1
        async with asyncio.timeout(PROMPT_S):
            assert (await Seen().read(reader, wanted, 0, end)).offsets == [own]
        late = await put(writer, OTHER, held[0])
        assert (await Seen().read(reader, only(2), 0, end)).offsets == [late]

    run(steps, chains=chains)


@pytest.mark.more
@pytest.mark.rule("pass-only-named")
@FILTERS
@pytest.mark.parametrize("streams", [(1, 2), None], ids=["own", "unnamed"])
def test_follower_waits_for_a_token_that_may_match_but_not_for_later_ones(streams, wanted):
    async def steps(_world, writer, reader):
        seen = await following(reader, wanted)
        slow = await token(writer, streams)
        await token(writer, (2,))
        own = await put(writer, MINE)
        await asyncio.sleep(0.05)
        assert seen.offsets == []
        await put(writer, MINE, slow)
        await asyncio.sleep(PROMPT_S)
        assert seen.offsets == [slow.offset, own]

    run(steps, chains=1)


def test_reader_of_all_streams_gets_open_offsets_in_order():
    async def steps(_world, writer, reader):
        seen = await following(reader, only()._replace(lists_open=True))
        for streams in ((2,), (), (2, 3)):
            await token(writer, streams)
        await put(writer, MINE)
        await asyncio.sleep(PROMPT_S)
        found = [(value.offset, value.state, open_streams(value)) for value in seen.values]
        assert found == [(0, State.EMPTY, {2}), (2, State.EMPTY, {2, 3}), (3, State.DATA, set())]

    run(steps, chains=2)


def interleaved(log):
    return log.append_many([log.stream(name).record(b"x" * 20) for name in "ab" * 50])


APPENDS = {
    "plain": lambda log: log.append(b"x"),
    "small": lambda log: log.stream("a").append(b"x"),
    "long": lambda log: log.stream("a").append(bytes(200_000)),
    "large": lambda log: log.stream("a").append(bytes(2 << 20)),
    "interleaved": interleaved,
    "conditional": lambda log: log.table("t").put("k", b"x"),
}


@pytest.mark.more
@pytest.mark.rule("token-names-streams")
@pytest.mark.parametrize("fast_path_share", [0.0, 1.0])
@pytest.mark.parametrize(
    ("kind", "codec"), [*((kind, None) for kind in APPENDS), ("interleaved", "zstd")]
)
def test_client_killed_with_its_first_token_delays_no_other_stream(kind, codec, fast_path_share):
    async def steps(world, writer, reader):
        async def append():
            await APPENDS[kind](await connect(world))

        await writer.stream("mine").create()
        seen = await following(reader, only(writer.directory.known["mine"]))
        handler = world.leaders()[0].process.core._token_handler
        process, first = world.loop.group("victim"), handler.next
        process.run(asyncio.create_task, append())
        while handler.next == first:  # noqa: ASYNC110 - a grant sets no event
            await asyncio.sleep(1e-5)
        process.kill()
        own = await writer.stream("mine").append(b"x")
        await asyncio.sleep(PROMPT_S)
        assert seen.offsets == [own.offset]
        assert await reader.internals.backend.fill(first, reader.endpoint.now() + 1) is State.JUNK

    client = ClientSettings(compression=Compression(codec))
    run(steps, client=client, native_share=fast_path_share, spread_share=0.0)
