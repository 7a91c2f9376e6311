"""Using a log from another event loop fails immediately."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path

import pytest

import corfu
from corfu.client.log_client import LogClient
from corfu.log import Log, close_with_loop
from corfu.runtime.event_loop import EventLoopCheck, until_loop_ends
from tests.unit.corfu.client_world import FakeCluster, run


async def _first(records: object) -> object:
    return await anext(records)  # type: ignore[call-overload]


async def _submitted(log: Log) -> object:
    return await log.submit(b"x")


CALLS: dict[str, Callable[[Log], Awaitable[object]]] = {
    "append": lambda log: log.append(b"x"),
    "append with a timeout": lambda log: log.append(b"x", timeout=1),
    "append_many": lambda log: log.append_many([b"x"]),
    "submit": _submitted,
    "read": lambda log: log.read(0),
    "scan": lambda log: _first(log.scan()),
    "follow": lambda log: _first(log.follow(0)),
    "follow the latest": lambda log: _first(log.follow()),
    "seek": lambda log: log.seek(0),
    "tail": lambda log: log.tail(),
    "fill": lambda log: log.fill(0),
    "trim": lambda log: log.trim(0),
}


async def _refused(log: Log) -> list[str]:
    """Return the calls that another event loop may not make."""
    found = []
    for name, call in CALLS.items():
        try:
            await call(log)
        except corfu.UsageError as error:
            if "another event loop" in str(error):
                found.append(name)
    return found


def test_local_log_in_a_second_loop_refuses_every_call(tmp_path: Path) -> None:
    async def opened() -> Log:
        log = await corfu.local(tmp_path / "log")
        await log.append(b"x")
        return log

    with asyncio.Runner() as own:
        log = own.run(opened())
        with asyncio.Runner() as other:
            assert other.run(_refused(log)) == list(CALLS)
            with pytest.raises(corfu.UsageError, match="another event loop"):
                other.run(log.close())
        # In its own loop the log keeps working, even after a pause.
        assert own.run(log.append(b"y")).offset == 1
        own.run(log.close())


@pytest.mark.usefixtures("each_way")
def test_client_that_is_not_in_its_loop_refuses_every_call_and_sends_nothing() -> None:
    here = True

    async def test(cluster: FakeCluster, log: LogClient) -> None:
        nonlocal here
        await log.append(b"x")
        asked = len(cluster.asked)
        here = False
        assert await _refused(log) == list(CALLS)
        with pytest.raises(corfu.UsageError, match="another event loop"):
            await log.close()
        assert len(cluster.asked) == asked
        here = True

    run(test, here=lambda: here)


def test_own_loop_is_distinguished_from_others_in_any_thread() -> None:
    async def made() -> EventLoopCheck:
        return EventLoopCheck()

    async def asked(own: EventLoopCheck) -> bool:
        return own()

    def elsewhere(work: Callable[[], Coroutine[object, object, bool]], runner: Runner) -> bool:
        found: list[bool] = []
        thread = threading.Thread(target=lambda: found.append(runner(work())))
        thread.start()
        thread.join()
        return found[0]

    loop = asyncio.new_event_loop()
    own = loop.run_until_complete(made())
    assert not own()
    assert loop.run_until_complete(asked(own))
    assert not asyncio.run(asked(own))
    assert not elsewhere(lambda: asked(own), asyncio.run)
    # A loop may be resumed in another thread.
    assert elsewhere(lambda: asked(own), loop.run_until_complete)
    assert loop.run_until_complete(asked(own))
    loop.close()


def test_log_left_open_is_closed_with_its_loop_and_reports_why() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        left = log.submit(b"x")
        await close_with_loop(log)
        assert (await left).offset == 0
        assert await _refused(log) == list(CALLS)
        await log.close()

    run(test)


@pytest.mark.more
def test_local_log_left_open_frees_its_folder_with_its_loop(tmp_path: Path) -> None:
    async def left_open() -> tuple[Log, Awaitable[corfu.Position]]:
        log = await corfu.local(tmp_path / "log")
        return log, log.submit(b"x")

    async def read_again() -> bytes:
        async with corfu.local(tmp_path / "log") as log:
            return (await log.read(0))[0].data

    log, _ = asyncio.run(left_open())
    assert asyncio.run(read_again()) == b"x"
    assert asyncio.run(_refused(log)) == list(CALLS)


def test_end_of_the_loop_is_reported_once() -> None:
    ends: list[str] = []

    async def note() -> None:
        ends.append("ended")

    async def begin() -> object:
        lifetime = until_loop_ends(note)
        await anext(lifetime)
        assert not ends
        return lifetime

    lifetime = asyncio.run(begin())
    assert ends == ["ended"]
    del lifetime
    assert ends == ["ended"]


Runner = Callable[[Coroutine[object, object, bool]], bool]
