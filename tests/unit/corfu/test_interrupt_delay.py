"""The delay of Ctrl-C during a batch of `process`."""

import asyncio
import signal
from contextlib import ExitStack

import pytest

from corfu.runtime.interrupts import delay_interrupt, observe_stop_signals


@pytest.fixture(autouse=True)
def _default_handler():
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


def interrupt():
    signal.raise_signal(signal.SIGINT)


def test_error_of_the_first_signal_waits_for_the_last_block():
    delays = []
    with ExitStack() as outer:
        outer.enter_context(delay_interrupt(lambda: delays.append("outer")))
        with delay_interrupt(lambda: delays.append("inner")) as delay:
            interrupt()
        assert (delay.is_interrupted, delays) == (True, ["outer"])
        with pytest.raises(KeyboardInterrupt):
            outer.close()
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


def test_second_signal_does_not_wait():
    with delay_interrupt(list):
        interrupt()
        with pytest.raises(KeyboardInterrupt):
            interrupt()


def test_handler_of_the_program_gets_each_signal_at_once():
    calls = []
    signal.signal(signal.SIGINT, lambda number, _: calls.append(number))
    with delay_interrupt(list) as delay:
        interrupt()
        interrupt()
        assert (calls, delay.is_interrupted) == ([signal.SIGINT] * 2, False)
    assert len(calls) == 2


@pytest.mark.parametrize(("signals", "expected"), [(1, ["signalled", "awaited"]), (2, [])])
def test_asyncio_cancels_after_the_block_and_raises_at_a_second_signal(signals, expected):
    steps = []

    async def main():
        with delay_interrupt(list):
            for _ in range(signals):
                interrupt()
            steps.append("signalled")
            await asyncio.sleep(0)
            steps.append("awaited")
        await asyncio.sleep(0)
        steps.append("continued")

    with pytest.raises(KeyboardInterrupt):
        asyncio.run(main())
    assert steps == expected


def test_handler_is_restored_if_a_queue_worker_outlasts_the_block():
    with ExitStack() as worker, delay_interrupt(list):
        worker.enter_context(observe_stop_signals(list))
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
