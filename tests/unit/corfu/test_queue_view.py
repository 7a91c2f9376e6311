"""The indexes of `QueueView`, compared with the rows from which they follow."""

import gc
import random

import pytest

from corfu.errors import WireError
from corfu.messages import GROUP_SLOTS, RangeCursor
from corfu.queues.claims import CLAIM_PREFIX, FINISHED, Claim, encode_claim, job_key
from corfu.queues.ranges import NO_WORKER, UNSET, reset_ranges, share_ranges
from corfu.queues.rows import PARKED_PREFIX, parked_value
from corfu.queues.state import Unfinished
from corfu.queues.view import QueueView
from corfu.types import Position

START = Position(0, 0)
POSITIONS = [Position(offset, index) for offset in (1, 256) for index in (0, 1, 256)]
RESET_FENCE = 256


def shared_view():
    view = QueueView({})
    view.apply(reset_ranges({}, START, RESET_FENCE).rows)
    view.apply(share_ranges(view.rows, [RangeCursor(0, GROUP_SLOTS, 0, START)], 300).rows)
    return view


@pytest.mark.parametrize("seed", range(4))
def test_indexes_follow_random_changes(seed):
    rng, view, jobs, workers = random.Random(seed), shared_view(), {}, {}
    for step in range(200):
        rows = []
        for position in rng.choices(POSITIONS, k=3):
            if rng.random() < 0.6:
                fence = rng.choice((None, RESET_FENCE - 1, RESET_FENCE, 300))
                job = Unfinished(rng.choice((0.0, 1.5, 2.0)), rng.randrange(2))
                rows.append((job_key(PARKED_PREFIX, position), fence and parked_value(fence, job)))
                jobs[position] = job if fence and fence >= RESET_FENCE else None
            else:
                worker = workers[position] = rng.choice((NO_WORKER, NO_WORKER, 7, FINISHED))
                rows.append((job_key(CLAIM_PREFIX, position), encode_claim(300, Claim(worker))))
        view.apply(rows)
        parked = {position: job for position, job in jobs.items() if job}
        free = sorted((job.due, at) for at, job in parked.items() if workers.get(at) != 7)
        assert list(view.claimable()) == free
        assert list(map(view.parked.get, POSITIONS)) == list(map(parked.get, POSITIONS))
        assert (len(view.parked), view.parked.first) == (len(parked), min(parked, default=UNSET))
        assert view.parked.has_any(POSITIONS[3:]) == any(at in parked for at in POSITIONS[3:])
        assert view.obsolete == QueueView(view.rows).obsolete
        # From here on, the view also keeps the decoded jobs.
        if step >= 100:
            assert dict(view.parked) == parked


@pytest.mark.parametrize(("key_bytes", "value_bytes"), [(12, 21), (14, 21), (13, 20)])
def test_parked_row_of_a_wrong_length_is_refused(key_bytes, value_bytes):
    key, value = job_key(PARKED_PREFIX, START) + b"x", parked_value(300, Unfinished())
    with pytest.raises(WireError):
        shared_view().apply([(key[:key_bytes], value[:value_bytes])])


def test_delayed_jobs_add_no_objects_for_the_garbage_collector():
    view, value = shared_view(), parked_value(300, Unfinished(1.0))
    view.apply([(job_key(PARKED_PREFIX, Position(1, n)), value) for n in range(100)])
    gc.collect(0)
    assert not any(map(gc.is_tracked, (*view._due, *view.parked._keys)))
    assert next(view.claimable()) == (1.0, view.parked.first)
    assert view.parked._decoded is None
