"""The timers of a core."""

import pytest

from corfu.core.timers import Timers


def test_deadline_follows_the_first_timer_wherever_it_is_set():
    timers = Timers()
    assert timers.deadline is None
    one, two = timers.add(lambda now: None), timers.add(lambda now: None)
    steps = [(one, 5, 5), (two, 0, 0), (two, 9, 5), (one, None, 9), (two, None, None)]
    for timer, at, first in steps:
        timer.set(at)
        assert timers.deadline == first


def test_run_due_runs_due_and_early_timers_once_in_the_order_of_adding():
    timers = Timers()
    timers.add(lambda now: ["due"]).set(2)
    timers.add(lambda now: ["later"]).set(3)
    timers.add(lambda now: ["early"], early=True).set(3)
    timers.add(lambda now: ["overdue"]).set(1)
    assert timers.run_due(2) == ["due", "early", "overdue"]


def test_run_due_moves_the_timer_that_ran():
    timers, times = Timers(), [1, 4]
    timers.add(times.remove, lambda: times[0])
    timers.run_due(1)
    assert timers.deadline == 4


@pytest.mark.parametrize(("old", "new"), [(None, 1), (2, 1), (1, 2), (1, None)])
def test_check_when_a_timer_was_not_moved_names_it(old, new):
    timers, times = Timers(), [old]
    timer = timers.add(times.remove, lambda: times[0])
    times[0] = new
    with pytest.raises(AssertionError, match=r"list\.remove not moved"):
        timers.check()
    timer.move()
    timers.checked = True
    assert timers.deadline == new
