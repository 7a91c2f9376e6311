"""Ctrl-C while processes are being started."""

from __future__ import annotations

import signal
import threading

import pytest

from corfu.tools.cli.local.processes import interrupts_deferred


def test_interrupt_delivered_to_another_thread_is_deferred() -> None:
    """A signal mask covers one thread, but the handler always runs in the main thread."""
    over, steps = threading.Event(), list[str]()
    older = threading.Thread(target=over.wait)
    older.start()

    def start_all() -> None:
        with interrupts_deferred():
            assert older.ident is not None
            signal.pthread_kill(older.ident, signal.SIGINT)
            over.set()
            older.join()
            steps.append("all is started")

    try:
        with pytest.raises(KeyboardInterrupt):
            start_all()
    finally:
        over.set()
        older.join()
    assert steps == ["all is started"]


def test_interrupt_outside_the_block_is_raised_immediately() -> None:
    with interrupts_deferred():
        pass
    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGINT)
