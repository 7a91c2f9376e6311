"""Stored folders with dropped tables and version 2 of a queue's rows open, and lose no job.

The queue has a dead letter, a replayed one, the jobs 0 to 2999 and a cancelled job. Its worker was
killed at job 500, while it also held the replayed job and prefetched ones.
"""

import pytest

import corfu.sync
from tests.integration.releases import on_free_ports, unpacked
from tests.integration.running import DEADLINE_S, dev

pytestmark = [pytest.mark.processes, pytest.mark.more]


@pytest.fixture(params=["cluster", "embedded"])
def log(request, tmp_path):
    folder = unpacked("a1758bc", tmp_path) / request.param
    if request.param == "embedded":
        with corfu.sync.local(folder) as opened:
            yield opened
    else:
        with dev(on_free_ports(folder)) as running, corfu.sync.connect(running.cluster) as opened:
            yield opened


def test_stored_drops_claims_and_replays_still_apply(log):
    assert log.table("users").items() == [(b"new", b"2")]
    assert "gone" not in log.streams()
    assert log.replay_dead_letters("work") == 1
    expected, found = [b"dead", b"replayed", *(b"%d" % n for n in range(500, 3000))], []
    with log.queue("work", streams=["jobs"], idle_timeout=DEADLINE_S) as queue:
        for job in queue:
            found.append(job.data)
            job.ack()
            if len(found) == len(expected):
                break
    assert sorted(found) == sorted(expected)
    stats = log.queue_stats("work")
    assert (stats.waiting, stats.running, stats.dead) == (0, 0, 0)
