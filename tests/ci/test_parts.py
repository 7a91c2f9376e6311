"""The division of the tests, and the record of the full run."""

import subprocess
from collections import Counter

import click
import pytest

from tests.ci import record
from tests.ci.parts import Parts, matches
from tests.ci.runner import ALONE

PARTS = Parts.of_checkout()


def test_every_test_file_runs_once_in_the_gate_or_in_a_part():
    selections = [PARTS.select([name]) for name in (None, *PARTS.parts)]
    assert Counter(file for each in selections for file in each.files) == Counter(PARTS.test_files)
    assert all(each.files or each.scripts for each in selections)


@pytest.mark.parametrize("pattern", [*PARTS.gate, *ALONE])
def test_every_listed_pattern_matches_a_test_file(pattern):
    assert any(matches(file, [pattern]) for file in PARTS.test_files)


@pytest.mark.parametrize(
    ("source", "test"),
    [
        ("archiver/stores/s3.py", "tests/integration/archive/test_s3_store.py"),
        ("corfu/client/log_client.py", "tests/integration/core/test_streams.py"),
        ("corfu/queues/dispatcher.py", "tests/integration/queues/test_queue_workers.py"),
        ("docs/operate/upgrades.md", "tests/integration/upgrades/test_wheel_upgrade.py"),
        ("examples/pulsar/run.sh", "tests/integration/pulsar/test_pulsar_admin.py"),
        ("gateway/kafka/router.py", "tests/integration/kafka/test_kafka_clients.py"),
        ("sequencer/leader/term.py", "tests/integration/bad_cases/test_epoch_phases.py"),
        ("sequencer/paxos/acceptor.py", "tests/exhaustive/test_explorer.py"),
        ("tests/integration/releases.py", "tests/integration/upgrades/test_wheel_upgrade.py"),
    ],
)
def test_changed_source_selects_the_tests_of_its_subject(source, test):
    assert test in PARTS.select([PARTS.part_of(source)]).files


@pytest.fixture
def git(tmp_path):
    def git(line):
        identity = "-c user.name=test -c user.email=test@example.com -c commit.gpgsign=false"
        subprocess.run(["git", *identity.split(), *line.split()], cwd=tmp_path, check=True)

    (tmp_path / record.FILE).parent.mkdir(parents=True)
    (tmp_path / record.FILE).write_text("{}")
    (tmp_path / "old.py").write_text("text")
    for line in ("init -q", "add .", "commit -qm first"):
        git(line)
    return git


def test_changes_include_both_names_of_a_moved_file_and_uncommitted_files(tmp_path, git):
    runs = record.Record(tmp_path)
    first = runs.tested_commit()
    runs.save("core", first)
    assert runs.tested_commit() == first
    git("mv old.py moved.py")
    git("commit -qam second")
    (tmp_path / "new.py").touch()
    assert runs.changes_since("core") == {str(record.FILE), "old.py", "moved.py", "new.py"}
    assert runs.tested_commit() is None


def test_gate_fails_if_a_part_has_failed_or_is_too_old(tmp_path, git, monkeypatch):
    monkeypatch.setattr(record, "COMMITS_MAX", 1)
    runs = record.Record(tmp_path)
    runs.save("core", runs.tested_commit())
    runs.forget("core")
    with pytest.raises(click.ClickException, match=r"no recorded run.*PARTS=core"):
        runs.changes_since("core")
    runs.save("core", runs.tested_commit())
    git("commit -qam second")
    assert runs.changes_since("core") == {str(record.FILE)}
    git("commit -qm third --allow-empty")
    with pytest.raises(click.ClickException, match=r"2 commits ago.*PARTS=core"):
        runs.changes_since("core")
