"""`LockQueue` against its definition."""

import random

import pytest

from corfu.formats.conditions import RowHashes
from corfu.transactional.lock_queue import LockQueue


@pytest.mark.rule("locks-in-order")
@pytest.mark.parametrize("seed", range(5))
def test_lock_is_held_exactly_when_no_earlier_one_conflicts(seed):
    rng, queue, held = random.Random(seed), LockQueue(), []
    for number in range(400):
        if rng.randrange(20) < len(queue.locks):
            removed = rng.choice(list(queue.locks))
            held = [each for each in held if each != removed] + queue.remove(removed)
        else:
            rows = RowHashes(*(frozenset(rng.sample(range(6), rng.randrange(3))) for _ in "rw"))
            held += [number] * queue.add(number, RowHashes.decode(*rows.encode()))
        locks = queue.locks.items()
        assert sorted(held) == [
            lock
            for lock, a in locks
            if not any(n < lock and (a.reads & b.writes or a.writes & b.reads) for n, b in locks)
        ]
