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
def log(request, tmp_path, commit):
    folder = unpacked(commit, tmp_path) / request.param
    if request.param == "embedded":
        with corfu.sync.local(folder) as opened:
            yield opened
    else:
        with dev(on_free_ports(folder)) as running, corfu.sync.connect(running.cluster) as opened:
            yield opened


@pytest.mark.parametrize("commit", ["a1758bc"])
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


@pytest.mark.parametrize("commit", ["a75ce2e6"])
def test_stored_progress_in_a_removed_stream_still_applies(log):
    """Stream b was removed after the queue had retried b1, and the group had processed it."""

    def copy(tx, record):
        tx.append(log.stream("out"), record.data)
        member.stop()

    with log.queue("q", streams=["a", "b"], idle_timeout=DEADLINE_S) as queue:
        jobs = [next(iter(queue)) for _ in range(2)]
        assert {job.data: job.deliveries for job in jobs} == {b"b1": 2, b"b2": 1}
    with log.group("g", streams=["a", "b"], idle_timeout=DEADLINE_S) as member:
        member.process(copy)
    assert [each.data for each in log.stream("out").scan()] == [b"a1", b"b1", b"a2", b"b2"]


@pytest.mark.parametrize("commit", ["0176c763"])
def test_stored_hold_on_a_dead_letter_and_cursor_of_a_removed_stream_still_apply(log):
    """Job a1 was trimmed and then replayed, and its dead letter has a retention of a second."""
    log.purge("dead", timeout=DEADLINE_S)
    with log.queue("q", streams=["a", "b"], idle_timeout=DEADLINE_S) as queue:
        assert {next(iter(queue)).data for _ in range(2)} == {b"a1", b"b2"}
