"""The order in which a mirror's `CommitQueue` runs commits and raises errors."""

import asyncio
from functools import partial

import pytest

from corfu.errors import ChangedError, UnavailableError
from corfu.tools.mirror.commit_queue import CommitQueue


def run(batches, events, failing=None):
    """Read some batches and then fail. The commit of the batch `failing` fails too."""
    queue = CommitQueue()

    async def commit(number):
        await asyncio.sleep(0)
        if number == failing:
            raise ChangedError("another process has committed")
        events.append(number)

    async def read():
        try:
            for number in range(batches):
                await queue.put(partial(commit, number))
            raise UnavailableError("the source is down")
        finally:
            events.append("reader ended")

    asyncio.run(queue.run(read))


def test_reader_runs_ahead_and_its_error_follows_the_earlier_commits():
    events = []
    with pytest.raises(UnavailableError):
        run(3, events)
    assert events == ["reader ended", 0, 1, 2]


def test_failed_commit_discards_later_ones_and_stops_the_reader():
    events = []
    with pytest.raises(ChangedError):
        run(100, events, failing=2)
    assert events == [0, 1, "reader ended"]
