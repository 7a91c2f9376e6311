"""The directory: its rows, its file beside the snapshot, and the ages that it keeps."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from corfu.codec import BODY_BYTES_MAX
from corfu.errors import CorruptionError, WireError
from corfu.journal.execute import execute_all
from corfu.journal.format import JournalSettings
from corfu.messages import FindStreams, NotLeader, Transfer
from corfu.sequencer.handlers.features import INITIAL_FEATURES
from corfu.sequencer.paxos.node import _values
from corfu.sequencer.paxos.storage import (
    directory_operations,
    read_identity,
    read_snapshot,
    restore,
    snapshot_operations,
)
from corfu.sequencer.state import retention
from corfu.sequencer.state.directory import (
    CreateStreams,
    Directory,
    DirectoryCommand,
    Kind,
    OpenDirectory,
)
from corfu.sequencer.state.model import decode, enabling_command, encode
from corfu.sequencer.state.retention import STEP_S_MAX, OffsetAges, RecordTailSample, samples_of
from tests.unit.sequencer.replica_bench import SETTINGS, ReplicaCluster


def test_digest_depends_on_the_rows_and_not_on_their_history():
    rng, directory, seen = random.Random(1), Directory(), {}
    for _ in range(500):
        kind, name = rng.choice((Kind.RANGES, 200)), rng.choice((b"", b"a"))
        if rng.random() < 0.4:
            directory.remove(kind, name)
        else:
            directory.put(kind, name, rng.choice((b"", b"a")))
        copy = Directory.unpack(directory.pack())
        assert (copy.digest, list(copy.entries(kind))) == (
            directory.digest,
            list(directory.entries(kind)),
        )
        rows = tuple(frozenset(copy.entries(each).items()) for each in (Kind.RANGES, 200))
        assert seen.setdefault(rows, directory.digest) == directory.digest
    assert len(set(seen.values())) == len(seen) > 50


def test_row_has_the_documented_bytes_and_is_refused_when_cut():
    directory = Directory()
    directory.put_number(Kind.STREAM, b"ab", 7)
    data = directory.pack()
    assert data.hex() == "01020008000000" + "6162" + "0700000000000000"
    for length in range(1, len(data)):
        with pytest.raises(WireError):
            Directory.unpack(data[:length])


@pytest.mark.parametrize("name", ["", "a b", "..", "é", "a\n", "a" * 250])
def test_streams_with_one_bad_name_are_all_refused(name):
    directory = Directory()
    assert "cannot be named" in CreateStreams(("good", name)).apply(directory)
    assert directory.pack() == b""


@pytest.mark.parametrize(
    ("kind", "most", "what"),
    [
        (Kind.STREAM, 10_000, "streams"),
        (Kind.GROUP, 10_000, "groups"),
        (Kind.RANGES, 50_000, "runs"),
    ],
)
def test_each_limit_has_its_own_error(kind, most, what):
    assert Directory().full(kind, most) is None
    assert f"at most {most:,} {what}: " in Directory().full(kind, most + 1)


def test_partitioned_leader_does_not_report_a_stream_as_missing():
    pump = ReplicaCluster(1)
    pump.start()
    pump.run_until(lambda: pump.granting() is not None)
    leader = pump.leader()
    for command in map(enabling_command, INITIAL_FEATURES):
        pump.act(leader, lambda core, it=command: core.propose(it, lambda _: None, pump.now))
    pump.run_until(lambda: not pump.core(leader).feature_handler.missing)
    pump.cut_off.add(leader)
    pump.deliver(leader, FindStreams(pump.request(), ("a",), False))
    pump.run(2)
    assert [type(message) for _, _, message in pump.to_client] == [NotLeader]


@pytest.mark.rule("old-versions-stay-out")
@pytest.mark.parametrize("commands", [0, 3])
def test_old_replica_that_is_asked_to_lead_does_not_keep_the_others_from_it(commands):
    """With later commands it drops the promises; without, it wins and cannot catch up."""
    pump = ReplicaCluster(1)
    pump.start()
    pump.run_until(lambda: pump.granting() is not None)
    pump.run(1)
    leader = pump.leader()
    old = leader % 3 + 1
    pump.dropped = lambda _, to, message: (
        to == old and any(isinstance(decode(value), DirectoryCommand) for value in _values(message))
    )
    for command in (OpenDirectory(1), *[CreateStreams(("a",))] * commands):
        pump.act(leader, lambda core, it=command: core.propose(it, lambda _: None, pump.now))
        pump.run(0.5)
    pump.deliver(leader, Transfer(pump.request(), old))
    pump.run_until(lambda: pump.granting() is None)
    pump.run_until(lambda: pump.granting() is not None, 3)


@pytest.mark.rule("votes-fit-a-promise")
def test_replica_with_late_snapshots_accepts_only_what_fits_a_promise():
    pump = ReplicaCluster(
        1, 1, settings=replace(SETTINGS, journal=JournalSettings(file_bytes=2 << 20))
    )
    pump.start()
    pump.run_until(lambda: pump.granting() is not None)
    group, outcomes = pump.core(1).paxos, []
    group.snapshot_wanted = lambda: None
    for _ in range(30):
        large = CreateStreams(("a" * 249,) * 200)
        pump.act(1, lambda core, it=large: core.propose(it, outcomes.append, pump.now))
    pump.run(1)
    assert 0 < len(outcomes) * len(encode(large)) < BODY_BYTES_MAX // 2
    del group.snapshot_wanted
    pump.run(2)
    assert [each.accepted for each in outcomes] == [True] * 30


def folder_and_two_snapshots():
    disk = ReplicaCluster(1).nodes[1].disk
    identity = read_identity(disk)
    learner = restore(disk, identity, SETTINGS).learner
    operations, rows = (), {0: b""}
    for slot, command in enumerate((OpenDirectory(1), CreateStreams(("a",))), 1):
        learner.learn(slot, encode(command))
        operations += directory_operations(identity, learner, slot - 1)
        operations += snapshot_operations(slot, learner.state)
        rows[slot] = learner.directory.pack()
    return disk, operations, rows


@pytest.mark.rule("state-travels-with-directory", "old-versions-stay-out")
def test_power_cut_at_any_step_of_a_snapshot_leaves_state_and_directory_of_one_slot():
    slots = set()
    for done in range(len(folder_and_two_snapshots()[1]) + 1):
        for seed in range(3):
            disk, operations, rows = folder_and_two_snapshots()
            execute_all(disk, operations[:done])
            disk.power_cut(random.Random(seed))
            # An old version reads these two files alone.
            assert disk.read("identity", 8, 1) == b"\2" or read_snapshot(disk)[0] == 0
            learner = restore(disk, read_identity(disk), SETTINGS).learner
            assert learner.directory.pack() == rows[learner.applied]
            assert read_snapshot(disk)[0] == learner.applied
            assert disk.read("identity", 8, 1) == (b"\2" if learner.applied else b"\1")
            slots.add(learner.applied)
    assert slots == {0, 1, 2}


@pytest.mark.parametrize("harm", ["missing", "damaged", "not this snapshot's"])
def test_folder_without_its_own_whole_directory_is_refused(harm):
    disk, operations, _ = folder_and_two_snapshots()
    execute_all(disk, operations)
    if harm == "missing":
        disk.remove("directory")
    elif harm == "damaged":
        disk.flip("directory", disk.size("directory") - 1, 0)
    else:
        execute_all(disk, operations[:5])
    with pytest.raises(CorruptionError, match=f"directory: {harm}.*must be replaced"):
        restore(disk, read_identity(disk), SETTINGS)


@pytest.mark.rule("retention-errs-late")
def test_clock_that_jumps_or_is_stated_twice_ages_nothing():
    directory = Directory()
    assert RecordTailSample(0, 1000, 10, 0).apply(directory) is None
    assert RecordTailSample(0, 9_000_000, 20, 0).apply(directory) is not None
    ages = OffsetAges(directory, 5.0)
    ages.advance(directory, 10, 1e9)
    assert (ages.age_s(9), ages.age_s(10)) == (STEP_S_MAX, 0)
    assert (ages.older_than(2), ages.older_than(3)) == (10, 0)


@pytest.mark.rule("retention-errs-late")
def test_thinned_samples_make_entries_a_little_younger_and_never_older(monkeypatch):
    monkeypatch.setattr(retention, "SAMPLES_MAX", 64)
    directory = Directory()
    for second in range(2000):
        RecordTailSample(second * 1000, (second + 1) * 1000, second + 1, 0).apply(directory)
    assert len(samples_of(directory)) == 64
    ages = OffsetAges(directory, 0.0)
    for offset in range(2000):
        assert 0.8 * (1999 - offset) <= ages.age_s(offset) <= 1999 - offset
