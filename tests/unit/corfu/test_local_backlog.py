"""Counts, cancellations and replays through the blocking API of the embedded log."""

import pytest

import corfu


@pytest.fixture
def log(tmp_path):
    with corfu.sync.local(tmp_path, file_bytes=4 << 20) as opened:
        yield opened


def reject_next(log):
    with log.queue("q", streams=["jobs"], dead="dead") as queue:
        job = next(queue)
        job.reject()
        return job


@pytest.mark.more
def test_cancellations_and_replays_outlast_the_process(log, tmp_path):
    positions = log.stream("jobs").append_many([b"dead", b"cancelled", b"waiting"])
    reject_next(log)
    assert log.cancel_job("q", positions[1])
    assert (log.queue_stats("q").waiting, log.queue_stats("q").dead) == (1, 1)
    assert log.replay_dead_letters("q", (each.position for each in log.stream("dead").scan())) == 1
    log.close()
    with corfu.sync.local(tmp_path) as again, again.queue("q", streams=["jobs"]) as queue:
        assert again.replay_dead_letters("q") == 0
        assert {next(queue).data, next(queue).data} == {b"dead", b"waiting"}
        assert again.queue_stats("q") == corfu.QueueStats(0, 2, 0, 0, 0.0, 1)


def test_letter_without_contents_is_replayed_only_while_its_job_exists(log):
    position = log.stream("jobs").append(b"job", headers={"h": bytes((1 << 20) - 100)})
    reject_next(log)
    assert log.replay_dead_letters("q") == 1
    assert reject_next(log).data == b"job"
    log.trim(position.offset + 1)
    with pytest.raises(corfu.LogStateError, match="1 of the dead letters"):
        log.replay_dead_letters("q")
    assert log.queue_stats("q").dead == 1


def test_group_lag_counts_only_the_records_of_its_streams(log):
    positions = log.stream("s").append_many([b"x"] * 5)
    log.stream("other").append(b"x")
    with log.group("g", streams=["s"], start=positions[2]):
        assert log.group_lag("g") == 3


def test_invalid_arguments_are_refused(log):
    log.stream("jobs").append(b"x")
    reject_next(log)
    for call, text in (
        (lambda: log.queue_stats("missing"), "no queue 'missing'"),
        (lambda: log.group_lag("missing"), "no group 'missing'"),
        (lambda: log.cancel_job("q", 0), "expected a corfu.Position"),
        (lambda: log.replay_dead_letters("q", corfu.Position(1, 0)), "expected a corfu.Position"),
    ):
        with pytest.raises(corfu.UsageError, match=text):
            call()
