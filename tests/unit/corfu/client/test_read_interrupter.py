"""Reads that run in their caller's task."""

import asyncio

import pytest

from corfu.client.reads.interrupts import ReadInterrupter


def test_read_after_the_event_loop_has_closed_raises_runtime_error():
    reads = ReadInterrupter()
    assert asyncio.run(reads.run(asyncio.sleep(0, "value"))) == "value"
    with pytest.raises(RuntimeError, match="must run in a task"):
        reads.run(asyncio.sleep(0)).send(None)
