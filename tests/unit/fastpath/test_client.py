"""The client's fast path in isolation: its messages, results and handovers to Python."""

from __future__ import annotations

import asyncio
from types import ModuleType

import pytest

from corfu.errors import AppendUnknownError
from corfu.formats.entry import decode_entry, headers_of
from corfu.formats.labels import summary_of
from corfu.messages import GetToken, Grant, Write
from corfu.types import Epoch, Offset, Position, RequestId
from tests.unit.fastpath.client_bench import SESSION, World


@pytest.fixture
def world(fast_path: ModuleType) -> World:
    return World(fast_path)


async def test_submitted_records_resolve_to_their_positions(world: World) -> None:
    submitted = [world.client.submit(b"%d" % number) for number in range(3)]
    future = asyncio.get_running_loop().create_future()
    world.client.append((b"own", b"call"), 30.0, future)
    waiting = asyncio.ensure_future(submitted[1])
    await asyncio.sleep(0)
    assert world.woken == [0.0]
    write = world.append(7)
    assert decode_entry(write.entry).records == (b"0", b"1", b"2", b"own", b"call")
    assert (write.offset, write.window_end, write.entry_id) == (7, 999, bytes(range(144, 160)))
    assert not submitted[0].done()
    assert world.client.resolve_completed() == (7, 12, 3, False)
    assert submitted[0].done()
    assert await submitted[2] == await submitted[2] == Position(Offset(7), 2)
    assert await waiting == Position(Offset(7), 1)
    assert await future == Position(Offset(7), 3)
    assert world.client.resolve_completed() is None


async def test_available_position_is_the_result_of_the_await_iterator(world: World) -> None:
    submitted = world.client.submit(b"1")
    world.append(7)
    world.client.resolve_completed()
    with pytest.raises(StopIteration) as ended:
        # This is how `await` takes the result while a program is traced.
        next(iter(submitted.__await__()))
    assert ended.value.value == Position(Offset(7), 0)


async def test_position_is_reused_only_if_the_program_has_dropped_it(world: World) -> None:
    submitted = [world.client.submit(b"x") for _ in range(4)]
    world.append(7)
    world.client.resolve_completed()
    assert [hash(await each) for each in submitted] == [hash((7, n)) for n in range(4)]
    assert [await each for each in submitted] == [(7, n) for n in range(4)]


async def test_unusual_submits_use_the_fallback(world: World) -> None:
    world.client.submit(bytearray(b"1"))  # type: ignore[arg-type]
    world.client.submit(b"2", timeout="long")  # type: ignore[arg-type]
    world.client.submit(bytes(5000))
    world.client.submit(b"3", timeout=True)
    world.client.open = False
    world.client.submit(b"4", timeout=None)
    given = [(b"1", None), (b"2", "long"), (bytes(5000), None), (b"3", True), (b"4", None)]
    assert world.fallback_calls == given
    assert world.client.load() == (0, 0, 0)


async def test_caller_in_another_thread_or_loop_uses_the_fallback(world: World) -> None:
    world.client.submit(b"1")
    await asyncio.to_thread(world.client.submit, b"2")
    assert world.fallback_calls == [(b"2", None)]
    world.pump()
    world.in_loop = False
    world.client.submit(b"3")
    assert world.fallback_calls == [(b"2", None), (b"3", None)]


async def test_record_awaited_in_another_loop_is_refused_at_once(world: World) -> None:
    world.loop = asyncio.get_running_loop()
    submitted = world.client.submit(b"1")

    async def elsewhere() -> None:
        await submitted

    with pytest.raises(RuntimeError, match="different loop"):
        await asyncio.to_thread(asyncio.run, elsewhere())


async def test_unanswered_write_is_handed_over_with_all_that_is_known(world: World) -> None:
    submitted = world.client.submit(b"record")
    ((_, asked),) = world.pump()
    assert isinstance(asked, GetToken)
    world.answer(Grant(asked.request, Epoch(1), Offset(4), 1, Offset(9), 0, 0))
    ((_, write),) = world.outgoing()
    assert isinstance(write, Write)
    later = world.client.submit(b"later")
    deadline = world.client.deadline
    assert deadline is not None
    world.client.tick(deadline)
    world.client.hand_over_calls()
    ((epoch, request, token, _, _, _, entries),), calls = world.client.handed_over()
    assert (epoch, RequestId(SESSION, request or 0), token) == (1, write.request, (4, 9))
    ((_, id_, body, ((records, expires_at, future, began),), _),) = entries
    assert (id_, body) == (write.entry_id, write.entry)
    # An entry's only call is never withdrawn from it, so its records are not converted.
    assert (records, expires_at, began) == ([], 30.0, 0.0)
    # After the handover, the future determines the result.
    assert not submitted.done()
    future.set_result(Position(Offset(4), 5))
    assert submitted.done()
    assert await submitted == Position(Offset(4), 5)
    assert [each[0] for each in calls] == [[b"later"]]
    calls[0][2].set_exception(AppendUnknownError("why"))
    for _ in range(2):
        with pytest.raises(AppendUnknownError, match="why"):
            await later


async def test_record_of_an_unknown_stream_waits_in_the_queue_for_the_id(world: World) -> None:
    world.client.stream("new", None).submit(b"1", key=b"k")
    world.client.submit(b"2")
    assert world.resolving == ["new"]
    assert world.client.pump(0.0, 5, None) is False
    world.streams["new"] = 9
    assert summary_of(headers_of(world.append(0).entry)).runs == ((9, 1), (0, 1))


async def test_entry_is_sent_uncompressed_after_its_codec_was_interrupted(fast_path) -> None:
    def interrupted(_entry):
        raise MemoryError

    world = World(fast_path, compress=interrupted)
    world.client.submit(b"1")
    with pytest.raises(MemoryError):
        world.pump()
    assert decode_entry(world.append(0).entry).records == (b"1",)


async def test_withdrawn_call_is_not_packed(world: World) -> None:
    futures = [asyncio.get_running_loop().create_future() for _ in range(3)]
    for number, future in enumerate(futures):
        world.client.append((b"%d" % number,), 30.0, future)
    world.client.withdraw(futures[1])
    assert decode_entry(world.append(0).entry).records == (b"0", b"2")


async def test_abandoned_calls_are_all_given_back(world: World) -> None:
    submitted = [world.client.submit(b"flying")]
    world.pump()
    submitted.append(world.client.submit(b"queued"))
    (queued,), (sent,) = world.client.abandon()
    sent.set_exception(AppendUnknownError("sent"))
    queued.set_exception(AppendUnknownError("queued"))
    for each, text in zip(submitted, ("sent", "queued"), strict=True):
        with pytest.raises(AppendUnknownError, match=text):
            await each


async def test_client_that_panics_reports_it_once_and_returns_its_calls(world: World) -> None:
    submitted = world.client.submit(b"1")
    # The request sequence numbers overflow after this one.
    world.client.refill(bytes(16), 2**64 - 1)
    for _ in range(2):
        with pytest.raises(RuntimeError, match="the compiled path failed"):
            world.client.pump(0.0, 0, None)
    assert len(world.failed) == 1
    _, (future,) = world.client.abandon()
    future.set_exception(AppendUnknownError("broken"))
    with pytest.raises(AppendUnknownError):
        await submitted


async def test_forked_client_refuses(fast_path: ModuleType, world: World) -> None:
    fast_path.forked()
    world.client.submit(b"1")
    assert world.fallback_calls == [(b"1", None)]
    with pytest.raises(RuntimeError, match="fork"):
        world.client.pump(0.0, 0, None)
    # A client created in the child works.
    assert World(fast_path).client.submit(b"1") is not None
