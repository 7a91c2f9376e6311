"""The background loop that the heartbeats of all group members share."""

import asyncio
import queue

from corfu.runtime.shared_loop import SharedLoop

DEADLINE_S = 60


def test_tasks_share_one_loop_which_closes_before_the_last_is_reported():
    shared, running, done = SharedLoop("test"), queue.Queue(), queue.Queue()

    async def job():
        running.put(asyncio.get_running_loop())
        await asyncio.Event().wait()

    def on_done(task):
        done.put((task.cancelled(), task.get_loop().is_closed()))

    for _ in range(2):
        cancels = [shared.start(job, on_done) for _ in range(2)]
        assert running.get(timeout=DEADLINE_S) is running.get(timeout=DEADLINE_S)
        for cancel, is_last in zip(cancels, (False, True), strict=True):
            cancel()
            assert done.get(timeout=DEADLINE_S) == (True, is_last)
            cancel()


def test_error_of_a_task_reaches_its_owner():
    done = queue.Queue()

    async def job():
        raise KeyError("wanted")

    SharedLoop("test").start(job, done.put)
    assert isinstance(done.get(timeout=DEADLINE_S).exception(), KeyError)
