"""`corfu key`, and the other commands and the console in a cluster that requires keys."""

import json
import tarfile
from urllib.error import HTTPError

import pytest

from corfu import sync
from tests.integration.consoles import console, get
from tests.integration.running import complaint, corfu, free_shape, on_terminal, small_cluster

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("key commands")]


@pytest.mark.more
def test_dev_with_keys_admits_only_clients_with_a_key(tmp_path):
    script = f"""cd {tmp_path}; umask 022
        corfu key create writer shop > shop.key
        echo one | corfu append --key shop.key > /dev/null 2>&1
        corfu read
        CORFU_KEY= corfu read"""
    options = ("--data", str(tmp_path / "log"), *free_shape())
    done = corfu("dev", "--require-keys", *options, "--", "sh", "-ec", script)
    assert (done.returncode, done.stdout) == (2, b"one\n"), done.stderr
    assert b"CORFU_KEY" in done.stderr
    assert (tmp_path / "shop.key").stat().st_mode & 0o777 == 0o600


@pytest.mark.more
def test_dev_without_keys_ignores_the_key_of_another_cluster(tmp_path, monkeypatch):
    assert corfu("key", "init", str(tmp_path)).returncode == 0
    monkeypatch.setenv("CORFU_KEY", str(tmp_path / "admin.key"))
    options = ("--data", str(tmp_path / "log"), *free_shape())
    status = corfu("dev", *options, "--", "corfu", "status").stdout.splitlines()
    assert b"keys: none" in status
    assert status[-1] == b"healthy"
    assert "made without keys" in complaint(corfu("dev", "--require-keys", *options))


@pytest.mark.more
def test_key_not_yet_known_to_the_servers_works_only_for_status(tmp_path):
    with small_cluster(tmp_path / "log") as early:
        assert early.with_key(None, f"key init {early.folder}").returncode == 0
        assert b"asked without one" in early.with_key("admin", "status").stdout
        assert early.with_key("cluster", f"alive {early.cluster} --whole").returncode == 0
        assert "runs without keys" in complaint(early.with_key("admin", "append --timeout 2"))


def states(keyed):
    return {each["name"]: each["state"] for each in keyed.as_admin("key ls")["keys"]}


@pytest.fixture(scope="module")
def keyed(tmp_path_factory):
    folder = tmp_path_factory.mktemp("keys") / "log"
    with small_cluster(folder, "--require-keys", replicas=2, spares=1) as made:
        for role in ("reader", "writer"):
            made.create_key(role, role)
        assert made.with_key("writer", "append --stream clicks").returncode == 0
        with (
            sync.connect(made.cluster, key=made.key_file("reader")) as log,
            log.group("audit", streams=["clicks"]),
        ):
            pass
        yield made


LEAST = {
    "reader": "status, read, tail, top -n 1, holes, entry 0, unit ls, chain ls, chain show 0, "
    "chain check, layout show, layout history, sequencer status, stream ls, stream show clicks, "
    "group ls, group show audit, retention show, trim 0 --dry-run",
    "writer": "append, fill 0, stream create orders, verify --seconds 1",
    "admin": "trim 0, scrub, retention set --time 7d, retention off, unit drain 1 --dry-run, "
    "group reset audit --to end, key ls, key create reader x --dry-run, key require",
}


@pytest.mark.long
@pytest.mark.parametrize(
    ("role", "line"), [(role, line) for role, lines in LEAST.items() for line in lines.split(", ")]
)
def test_command_works_with_its_role_and_names_it_when_refusing_a_lower_one(keyed, role, line):
    lower = {"reader": None, "writer": "reader", "admin": "writer"}[role]
    refused = keyed.with_key(lower, line)
    assert refused.returncode == 2, refused.stderr
    assert (f"{role}'s" if lower else "CORFU_KEY") in complaint(refused)
    done = keyed.with_key(role, line)
    assert done.returncode == 0, done.stderr


@pytest.mark.more
def test_alive_needs_a_key_only_for_the_whole_cluster(keyed):
    assert keyed.with_key(None, f"alive {keyed.cluster}").returncode == 0
    assert "CORFU_KEY" in complaint(keyed.with_key(None, f"alive {keyed.cluster} --whole"))
    assert keyed.with_key("reader", f"alive {keyed.cluster} --whole").returncode == 0


@pytest.mark.more
def test_revoke_has_a_dry_run_and_is_undone_with_the_cluster_key(keyed):
    assert "key" not in keyed.create_key("reader", "laptop")
    assert keyed.as_admin("key revoke laptop --dry-run")["steps"]
    assert states(keyed)["laptop"] == "valid"
    assert keyed.as_admin("key revoke laptop")["pending"] == []
    assert states(keyed)["laptop"] == "revoked"
    assert "revoked" in complaint(keyed.with_key("laptop", "status"))
    assert keyed.with_key("cluster", "key revoke laptop --undo").returncode == 0
    assert keyed.with_key("laptop", "tail").returncode == 0


@pytest.mark.more
def test_status_reports_a_revoked_key_in_an_open_cluster_too(keyed):
    keyed.create_key("reader", "lost")
    keyed.as_admin("key revoke lost")
    keyed.as_admin("key require --undo")
    refused = keyed.with_key("lost", "status")
    keyed.as_admin("key require")
    assert "revoked" in complaint(refused)


@pytest.mark.more
def test_create_that_cannot_output_the_key_creates_none(keyed):
    before = states(keyed)
    for words, status in (
        ("reader", 1),
        ("new --dry-run", 0),
        (f"new --file {keyed.key_file('admin')}", 5),
        (f"new --file {keyed.key_file('missing/new')}", 5),
    ):
        assert keyed.with_key("admin", f"key create reader {words}").returncode == status
    assert states(keyed) == before


def admin_on_terminal(keyed, line, typed=b""):
    return on_terminal(keyed, *line.split(), "--key", "admin.key", typed=typed, cwd=keyed.folder)


@pytest.mark.more
def test_create_on_a_terminal_writes_a_file_and_shows_no_key(keyed):
    shown = "wrote the reader key seen to seen.key\r\n"
    assert admin_on_terminal(keyed, "key create reader seen") == (0, shown)
    assert keyed.with_key("seen", "tail").returncode == 0


@pytest.mark.more
def test_require_on_a_terminal_asks_before_it_locks_somebody_out(keyed):
    keyed.as_admin("key require --undo")
    for typed, status, then in ((b"\n", 1, 0), (b"y\n", 0, 2)):
        assert keyed.with_key(None, "tail").returncode == 0
        ended, shown = admin_on_terminal(keyed, "key require", typed)
        assert (ended, "127.0.0.1" in shown) == (status, True), shown
        assert keyed.with_key(None, "tail").returncode == then


@pytest.mark.more
def test_bundle_is_complete_with_a_reader_key_and_contains_no_key(keyed, tmp_path):
    file = tmp_path / "bundle.tar.gz"
    done = keyed.with_key("reader", f"debug bundle --file {file} --log {keyed.key_file('cluster')}")
    assert done.returncode == 0
    with tarfile.open(file) as archive:
        assert [name for name in archive.getnames() if name.endswith(".errors")] == []
        assert not any(b"corfu-key-" in archive.extractfile(each).read() for each in archive)


@pytest.mark.more
async def test_console_with_a_readers_key_serves_records_and_changes_nothing(keyed):
    async with console(keyed.cluster, "--key", keyed.key_file("reader")) as url:
        assert b"\ncorfu_keys_required 1\n" in await get(f"{url}/metrics")
        assert json.loads(await get(f"{url}/records"))["records"]
        with pytest.raises(HTTPError, match="401"):
            await get(f"{url}/records", Authorization="")
    line = "console --listen 127.0.0.1:0 --token secret --allow-admin"
    assert "requires an admin's key" in complaint(keyed.with_key("reader", line))
