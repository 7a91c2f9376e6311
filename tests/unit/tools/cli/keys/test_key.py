"""`corfu key` subcommands that need no cluster, and the key status lines."""

import json

import click
import pytest

from corfu.keys import CLUSTER_KEYS_MAX
from corfu.messages.keys import KeysAre, KeyUse, Presence, ServerKeys
from corfu.runtime.key_files import find_cluster_keys, find_key
from corfu.tools.cli.main import cli
from corfu.tools.cli.reports.key_status import key_lines
from corfu.types import Address
from tests.unit.tools.cli.commands import every_command, run_command

OLD, NEW = b"\xaa" * 4, b"\xbb" * 4


@pytest.fixture
def key(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("CORFU_CLUSTER", raising=False)

    def run(line):
        status, out, err = run_command(["key", *line.split()], capsys)
        assert "corfu-key-" not in out + err
        return status, out + err

    return run


def test_init_writes_two_files_that_belong_together(key, tmp_path):
    assert key("init keys --dry-run")[0] == 0
    assert list(tmp_path.iterdir()) == []
    result = json.loads(key("init keys -o json")[1])
    (made,) = find_cluster_keys(result["cluster_key_file"], pytest.fail)
    assert find_key(result["admin_key_file"], pytest.fail) == made.first_admin()
    assert result["cluster_id"] == made.cluster.hex()


@pytest.mark.parametrize("name", ["cluster.key", "admin.key"])
def test_init_replaces_no_file(key, tmp_path, name):
    (tmp_path / name).write_text("mine")
    assert key("init")[0] == 5
    assert [each.read_text() for each in tmp_path.iterdir()] == ["mine"]


def test_rotate_adds_keys_until_the_file_is_full(key):
    key("init")
    assert key("rotate admin.key")[0] == 2
    for _ in range(CLUSTER_KEYS_MAX - 1):
        before = find_cluster_keys("cluster.key")
        assert key("rotate --dry-run")[0] == 0
        result = json.loads(key("rotate -o json")[1])
        *kept, added = find_cluster_keys("cluster.key")
        assert (tuple(kept), added.first_admin()) == (before, find_key(result["admin_key_file"]))
    assert key("rotate")[0] == 1
    assert len(find_cluster_keys("cluster.key")) == CLUSTER_KEYS_MAX


def test_every_command_that_reaches_a_cluster_takes_a_key():
    lacking = []
    for words in every_command():
        command = cli
        for word in words.split():
            command = command.get_command(click.Context(cli), word)
        options = {name for each in command.params for name in each.opts}
        if "--cluster" in options and "--key" not in options:
            lacking.append(words)
    assert lacking == ["key init"]


def cluster(*files, required=False, late=(), current=None, retired=(), keyless=()):
    """Each of `files` is a server's cluster keys, or why they are unknown."""
    servers = [
        ServerKeys(
            f"unit {id_}",
            Address("10.0.0.1", id_),
            *((file, ()) if isinstance(file, Presence) else (Presence.ANSWERS, tuple(file))),
            required and id_ not in late,
        )
        for id_, file in enumerate(files, 1)
    ]
    uses = tuple(KeyUse(None, Address(host, 1), 3) for host in keyless)
    return KeysAre(None, required, current, retired, tuple(servers), uses, 7200, ())


@pytest.mark.parametrize(
    ("found", "last"),
    [
        (cluster([], []), "delete it: corfu key init"),
        (
            cluster([OLD], [], Presence.AWAY, Presence.OLD_VERSION),
            "on 1 of 4 servers (no key: unit 2; upgrade first: unit 4; no answer: unit 3)",
        ),
        (cluster([OLD], [NEW]), "cluster key bbbbbbbb is on 1 of 2 servers (not yet: unit 1)"),
        (cluster([OLD]), "no program without a key since 2 h 0 min ago: corfu key require"),
        (cluster([OLD], keyless=["10.0.0.7"]), "lock out programs on 1 host: 10.0.0.7 (3 s ago)"),
        (cluster([OLD], [OLD], required=True, late=[2]), "required, but not yet by unit 2"),
        (
            cluster([OLD, NEW], [OLD], current=OLD),
            "bbbbbbbb is on 1 of 2 servers (not yet: unit 2)",
        ),
        (cluster([OLD, NEW], [NEW], current=NEW), "then corfu key revoke aaaaaaaa"),
    ],
)
def test_status_names_the_next_step(found, last):
    assert last in key_lines(found)[-1]


@pytest.mark.parametrize(
    "found",
    [
        cluster([OLD], Presence.AWAY, required=True, late=[2]),
        cluster([OLD, NEW], [NEW], required=True, current=NEW, retired=(OLD,)),
    ],
)
def test_status_with_nothing_left_to_do_is_one_word(found):
    assert key_lines(found) == ["required"]
