"""Work queues of the embedded log, and the validation of their arguments."""

import asyncio
import sys
import threading
from contextlib import closing
from datetime import timedelta

import pytest

import corfu


@pytest.fixture
def log(tmp_path):
    with corfu.sync.local(tmp_path, file_bytes=4 << 20) as opened:
        opened.stream("jobs").append_many([b"%d" % number for number in range(6)])
        yield opened


@pytest.mark.more
def test_closing_the_log_stores_the_outcomes_of_an_open_worker(log, tmp_path):
    queue = log.queue("q", streams=["jobs"]).__enter__()
    jobs = [next(queue) for _ in range(6)]
    jobs[0].retry(after=timedelta(days=7))
    jobs[2].retry()
    for job in jobs[3:]:
        job.ack()
    with pytest.raises(corfu.UsageError, match="already acknowledged"):
        jobs[3].reject()
    log.close()
    with pytest.raises(corfu.UsageError, match="will be delivered again"):
        jobs[1].ack()
    with corfu.sync.local(tmp_path) as again, again.queue("q", streams=["jobs"]) as queue:
        again.stream("jobs").append(b"new")
        found = {(job.data, job.deliveries) for job in (next(queue), next(queue), next(queue))}
        assert found == {(b"1", 1), (b"2", 2), (b"new", 1)}
        assert again.streams() == ["jobs"]


@pytest.mark.more
def test_threads_share_the_jobs_of_one_worker(log):
    log.stream("jobs").append_many([b"%d" % number for number in range(6, 10_000)])
    seen = []

    def work():
        for job in queue:
            job.ack()
            seen.append(int(job.data))
            if len(seen) == 10_000:
                queue.stop()

    with log.queue("q", streams=["jobs"]) as queue:
        threads = [threading.Thread(target=work) for _ in range(3)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        queue.flush()
    assert sorted(seen) == list(range(10_000))


def test_dead_letter_that_exceeds_a_large_append_omits_the_data(log):
    log.stream("large").append(b"job", key="k", headers={"h": bytes(1_048_480)})
    with log.queue("q", streams=["large"], dead="dead") as queue:
        next(queue).reject(ValueError("too large"))
    (letter,) = log.stream("dead").scan()
    assert (letter.data, letter.key) == (None, b"k")
    assert dict(letter.headers)["corfu.error"] == b"ValueError: too large"


@pytest.mark.parametrize(
    ("name", "options", "text"),
    [
        ("a b", {}, "a queue cannot be named 'a b'"),
        ("x" * 244, {}, "may have 243 characters"),
        ("q", {"tries": 0}, "tries must be None or from 1"),
        ("q", {"prefetch": 10}, "prefetch must be True or False"),
        ("q", {"dead": "jobs"}, "must not be one of the queue's input streams"),
        ("q", {"streams": "jobs"}, "must be a list"),
        ("q", {"streams": ["job"]}, "did you mean 'jobs'"),
    ],
)
def test_invalid_argument_is_refused(log, name, options, text):
    with pytest.raises(corfu.UsageError, match=text):
        log.queue(name, **{"streams": ["jobs"]} | options).__enter__()


def test_invalid_delay_is_refused_and_leaves_the_job_unfinished(log):
    with pytest.raises(corfu.UsageError, match="inside its `with` block"):
        iter(log.queue("q", streams=["jobs"]))
    with log.queue("q", streams=["jobs"]) as queue:
        job = next(queue)
        for delay in (-1, float("nan"), float("inf"), "5", True):
            with pytest.raises(corfu.UsageError, match="delay must be a number of seconds"):
                log.stream("jobs").append(b"", delay=delay)
            with pytest.raises(corfu.UsageError, match="after must be a number of seconds"):
                job.retry(after=delay)
        job.ack()


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"handle": 5}, "must be a function"),
        ({"parallel": 0}, "parallel must be an integer from 1"),
        ({"backoff": -1}, "backoff must be a number of seconds"),
        ({"timeout": 0}, "timeout must be above 0"),
        ({"handle": lambda _: (yield)}, "is a generator"),
        ({"processes": 4}, "processes must be True or False"),
        ({"handle": lambda _: None, "processes": True}, "a handler that can be pickled"),
        ({"handle": asyncio.sleep}, "cannot call an `async` function"),
    ],
)
def test_invalid_argument_of_run_is_refused_and_uses_no_try(log, options, text):
    with pytest.raises(corfu.UsageError, match=text), log.queue("q", streams=["jobs"]) as queue:
        queue.run(**{"handle": print} | options)
    with log.queue("q", streams=["jobs"]) as queue:
        assert ((job := next(queue)).data, job.deliveries) == (b"0", 1)


def test_handler_that_returns_a_future_of_a_stopped_loop_does_not_finish_its_job(log):
    with (
        closing(asyncio.new_event_loop()) as loop,
        pytest.raises(corfu.UsageError, match="cannot call an `async` function"),
        log.queue("q", streams=["jobs"]) as queue,
    ):
        queue.run(lambda _job: loop.create_future())
    with log.queue("q", streams=["jobs"]) as queue:
        assert ((job := next(queue)).data, job.deliveries) == (b"0", 1)


def test_handler_that_exits_ends_run_and_becomes_a_dead_letter(log):
    for _ in range(2):
        queue = log.queue("q", streams=["jobs"], tries=1, dead="dead")
        with pytest.raises(SystemExit), queue:
            queue.run(lambda job: job.data == b"2" and sys.exit(3), parallel=3)
    (letter,) = log.stream("dead").scan()
    assert (letter.data, dict(letter.headers)["corfu.error"]) == (b"2", b"SystemExit: 3")


def test_rejected_job_goes_to_the_default_stream_and_can_be_replayed(log):
    with log.queue("q", streams=["jobs"]) as queue:
        next(queue).reject("no such user")
    (letter,) = log.stream("q.dead").scan()
    assert (letter.data, dict(letter.headers)["corfu.error"]) == (b"0", b"no such user")
    assert (log.queue_stats("q").dead, log.replay_dead_letters("q")) == (1, 1)


@pytest.mark.parametrize("method", ["run", "run_batches", "process"])
def test_group_with_tries_has_a_default_dead_letter_stream(log, method):
    with log.group("g", streams=["jobs"], idle_timeout=0.2) as member:
        getattr(member, method)(lambda *_: 1 / 0, tries=1)
    assert sorted(int(each.data) for each in log.stream("g.dead").scan()) == [*range(6)]
