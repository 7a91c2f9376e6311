"""A program for commit 52516c63: that of 8c6af613, and the calls and formats that were added since.

The steps, rounds and clusters are described in 3368f5f5_program.py. `52516c63.tar.xz` is the working
directory that `write` left, with the servers and client of that commit. Its keys protect nothing else.

Formats that need much data or more servers have their own samples: journal 2 (b0279785), manifest 2
and its pages (36ff9ed1), backup index 2 and its lists (47c153d2), checkpoints of queues (5cc1ce7d),
and resized clusters (878a3b73).
"""

import os
import runpy
import sys
from pathlib import Path

import corfu
import corfu.sync

previous = runpy.run_path(str(Path(__file__).with_name("8c6af613_program.py")))
base = previous["base"]
expect = base.expect
named = base.named
raises = base.raises


def write_deletions(log, n):
    """Erase a key of a stream and of a table, and give a deleted stream's name to a table."""
    patients, cards = log.stream("patients"), log.table("cards")
    patients.append_many([patients.record(b"visit-%d" % n, key=key) for key in ("ada", "bob")])
    marker = patients.append(b"erased-%d" % n, key="ada")
    expect(patients.erase_key("ada", before=marker.offset), marker.offset)
    cards.put("ada", "secret")
    cards.put(f"bob-{n}", "kept")
    cards.erase_key("ada", purge=n == 0)
    log.stream(f"reused-{n}").append("record")
    log.stream(f"reused-{n}").delete()
    log.table(f"reused-{n}").put("key", "row")
    log.purge("patients")


def check_deletions(log, rounds):
    found = [(each.key, each.data) for each in log.stream("patients").scan()]
    kept = [(b"bob", data) for data in named("visit", *rounds)]
    expect(found, [*kept, (b"ada", b"erased-%d" % rounds[-1])])
    expect(log.table("cards").items(), [(key, b"kept") for key in named("bob", *rounds)])
    for n in rounds:
        expect(log.table(f"reused-{n}").items(), [(b"key", b"row")])


def write_conditions(log, n):
    """Use conditions and a transaction on a stream that also has ordinary writers."""
    wiki = log.stream("wiki")
    draft = wiki.append(b"draft-%d" % n, key="home")
    edit = wiki.append(b"edit-%d" % n, key="home", unchanged_since=draft.offset + 1)
    late = [wiki.record(b"late", key="home")]
    with raises(corfu.ChangedError):
        wiki.append_many(late, unchanged_since=edit.offset)
    with raises(corfu.ChangedError):
        log.append_many(late, unchanged_since=edit.offset)

    def count(tx):
        tx.append(wiki, b"count-%d" % len(tx.scan(wiki, key="home")), key="home")

    log.transact(count)


def check_conditions(log, rounds):
    expected = [data for n in rounds for data in (*named("draft edit", n), *named("count", 3 * n + 2))]
    expect(base.data_of(log, "wiki"), expected)
    expect([each.data for each in log.transact(lambda tx: tx.scan("wiki", key="home"))], expected)


def write_films(log, n):
    log.stream("films").append(base.video(n), key="film")


def check_films(log, rounds):
    expect(base.data_of(log, "films"), [base.video(n) for n in rounds])


def write_inputs(log, n):
    """Give a group and a queue the stream of this round instead of that of the previous one."""
    streams, expected = ["calls", f"calls-{n}"], named("kept added", n)
    for stream, data in zip(streams, expected):
        log.stream(stream).append(data)

    found = []
    with log.group("agents", streams=streams, idle_timeout=base.WAIT_S) as member:
        for record in member:
            found.append(record.data)
            if len(found) == len(expected):
                member.stop()
    expect(sorted(found), sorted(expected))

    with log.queue("callbacks", streams=streams, idle_timeout=base.WAIT_S) as queue:
        jobs = [next(iter(queue)) for _ in expected]
        expect(sorted(job.data for job in jobs), sorted(expected))
        for job in jobs:
            job.ack()
        queue.flush()


def check_inputs(log, rounds):
    expect(base.data_of(log, "calls"), named("kept", *rounds))
    stats = log.queue_stats("callbacks")
    expect((stats.waiting, stats.running, stats.delayed), (0, 0, 0))


def write_unfinished(log, n):
    """A stream without consumers keeps its records under the policy that deletes finished ones."""
    log.stream("tickets").append(b"ticket-%d" % n)
    if n == 0:
        log.stream("tickets").retain(until_finished=True)


def check_unfinished(log, rounds):
    expect(base.data_of(log, "tickets"), named("ticket", *rounds))
    expect(base.shown("retention show --stream tickets")["until_finished"], True)


def open_embedded():
    """Open an embedded log of its own, because a purge changes what the others check."""
    return corfu.sync.local("embedded-3", file_bytes=4 << 20)


def write_embedded_segments(_, n):
    with open_embedded() as log:
        for write in (write_conditions, write_films, write_inputs, write_deletions):
            write(log, n)


def check_embedded_segments(_, rounds):
    with open_embedded() as log:
        for check in (check_conditions, check_films, check_inputs, check_deletions):
            check(log, rounds)


# The steps of the first program use this dictionary. Deletions evict, so they come first.
FEATURES = base.FEATURES
earlier = dict(FEATURES)
FEATURES.clear()
FEATURES.update(
    deletions=(write_deletions, check_deletions),
    **earlier,
    conditions=(write_conditions, check_conditions),
    films=(write_films, check_films),
    inputs=(write_inputs, check_inputs),
    unfinished=(write_unfinished, check_unfinished),
    embedded_segments=(write_embedded_segments, check_embedded_segments),
)

if __name__ == "__main__":
    os.environ.pop("CORFU_KEY", None)
    with base.connect() as admin_log:
        base.STEPS[sys.argv[1]](admin_log, *sys.argv[2:])
    sys.stdout.write("all calls work\n")
