"""A program for commit 833f009a: that of 52516c63, and the calls and formats that were added since.

The steps, rounds and clusters are described in 3368f5f5_program.py. `833f009a.tar.xz` is the working
directory that `write` left, with the servers and client of that commit. Its keys protect nothing else.

833f009a_disasters.py writes the formats that need failed servers. Accepted copies (bffb1561) and the
move of an archive to S3 (dfe85123) have their own samples.
"""

import os
import runpy
import subprocess
import sys
from pathlib import Path

import corfu
import corfu.sync

previous = runpy.run_path(str(Path(__file__).with_name("52516c63_program.py")))
base = previous["base"]
expect = base.expect
named = base.named
raises = base.raises


def write_recounts(log, n):
    """Drop the table that a group has written, and then the group, which starts again."""
    counts, last = log.table("counts"), b"vote-%d" % n

    def count(tx, record):
        tx.put(counts, record.data, str(n))
        if record.data == last:
            member.stop()

    log.stream("votes").append(last)
    if n:
        counts.drop()
        with (
            raises(corfu.UsageError, "the table counts was dropped"),
            log.group("tellers", streams=["votes"], idle_timeout=base.WAIT_S) as member,
        ):
            member.process(count)
    log.drop_group("tellers")
    with log.group("tellers", streams=["votes"], idle_timeout=base.WAIT_S) as member:
        member.process(count)


def check_recounts(log, rounds):
    rows = [(key, b"%d" % rounds[-1]) for key in named("vote", *rounds)]
    expect(log.table("counts").items(), rows)


def write_histories(log, n):
    """Create a stream after evictions, and read its whole history, which retention then keeps."""
    ledger = log.stream(f"ledger-{n}")
    ledger.append(b"opened", key="ada", unchanged_since=0)
    log.transact(lambda tx: tx.append(ledger, b"%d" % len(tx.scan(ledger)), key="ada"))


def check_histories(log, rounds):
    for name in (f"ledger-{n}" for n in rounds):
        expect([each.data for each in log.transact(lambda tx: tx.scan(name))], [b"opened", b"1"])


def write_server_ids(log, n):
    base.run(f"deploy reserve storage-{10 + n} sequencer-{10 + n}")


def check_server_ids(log, rounds):
    for role in ("storage", "sequencer"):
        argv = base.command(f"deploy reserve {role}-{10 + rounds[-1]}")
        refused = subprocess.run(argv, capture_output=True, text=True, timeout=2 * base.WAIT_S)
        expect((refused.returncode, "has taken" in refused.stderr), (2, True))


def open_embedded():
    return corfu.sync.local("embedded-4", file_bytes=4 << 20)


def write_embedded_recounts(_, n):
    with open_embedded() as log:
        for write in (write_recounts, write_histories):
            write(log, n)


def check_embedded_recounts(_, rounds):
    with open_embedded() as log:
        for check in (check_recounts, check_histories):
            check(log, rounds)


# The steps of the first program use this dictionary.
FEATURES = base.FEATURES
FEATURES.update(
    recounts=(write_recounts, check_recounts),
    histories=(write_histories, check_histories),
    server_ids=(write_server_ids, check_server_ids),
    embedded_recounts=(write_embedded_recounts, check_embedded_recounts),
)

if __name__ == "__main__":
    os.environ.pop("CORFU_KEY", None)
    with base.connect() as admin_log:
        base.STEPS[sys.argv[1]](admin_log, *sys.argv[2:])
    sys.stdout.write("all calls work\n")
