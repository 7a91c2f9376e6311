"""Files with records, keys or tokens are created only through `corfu.runtime.private_files`."""

import ast
import errno
import os
import stat
from pathlib import Path

import pytest

from corfu.runtime.disk import FileDisk
from corfu.runtime.private_files import make_private, open_private, write_private
from corfu.tools.backup.files import PREFIX
from corfu.tools.cli.lifecycle.backup import writable_store

ROOT = Path(__file__).parent.parent
FOLDERS = ("archiver", "corfu", "gateway", "sequencer", "storage_units", "tools")

OTHER_WRITERS = {
    "corfu/runtime/private_files.py": {"open_private"},
    # These open /dev/null, a file in memory, or a temporary file of mode 600.
    "corfu/runtime/standard_streams.py": {"occupy_standard_streams"},
    "gateway/http_server.py": {"_private_file"},
    "tools/cli/main.py": {"_end"},
    # Options, scripts and markers, which the users of services and containers must read.
    "tools/cli/deployment/platform_machines.py": {"_write_local"},
}
"""The functions that create files in another way. Those hold no records, keys or tokens."""

CREATING_CALLS = {
    *("write_text", "write_bytes", "touch", "creat", "mknod", "FileIO", "FileHandler"),
    *("copyfile", "copy2", "copytree", "mkstemp", "NamedTemporaryFile", "OSFile", "extractall"),
}


def creates_file(call):
    function = ast.unparse(call.func)
    name, keywords = function.rpartition(".")[2], {each.arg: each.value for each in call.keywords}
    if function == "os.open":
        return "O_RDONLY" not in ast.unparse(call.args[1]) or "O_CREAT" in ast.unparse(call)
    if name != "open":
        return name in CREATING_CALLS or function in ("shutil.copy", "shutil.move")
    if "fileobj" in keywords or ast.unparse(keywords.get("opener", call)) == "open_private":
        return False
    modes = [*call.args[function == "open" : 2], keywords.get("mode")]
    texts = [each.value for each in modes if isinstance(each, ast.Constant)]
    return any(isinstance(text, str) and text[:1] in ("w", "a", "x") for text in texts)


def writers(node, function="the module"):
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        function = node.name
    if isinstance(node, ast.Call) and creates_file(node):
        yield function
    for child in ast.iter_child_nodes(node):
        yield from writers(child, function)


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


@pytest.fixture(autouse=True)
def _no_umask():
    before = os.umask(0)
    yield
    os.umask(before)


def test_only_the_listed_functions_create_files_in_another_way():
    found = {}
    for path in (each for folder in FOLDERS for each in (ROOT / folder).rglob("*.py")):
        name = path.relative_to(ROOT).as_posix()
        is_product = not name.startswith(("tools/lab/", "corfu/fastpath/target/"))
        if is_product and (functions := set(writers(ast.parse(path.read_text())))):
            found[name] = functions
    assert found == OTHER_WRITERS


@pytest.mark.parametrize(
    "source",
    [
        "open(p, 'wb')",
        "open(p, mode='a')",
        "p.open('x')",
        "tarfile.open(p, 'x:gz')",
        "os.open(p, flags, 0o640)",
        "p.write_text('')",
        "shutil.copy(a, b)",
    ],
)
def test_scan_finds_each_way_to_create_a_file(source):
    assert list(writers(ast.parse(source))) == ["the module"]


def test_written_file_is_private_whether_it_is_new_or_not(tmp_path):
    (tmp_path / "old").write_text("a longer text")
    for name in ("new", "old"):
        write_private(tmp_path / name, "token")
        assert (mode_of(tmp_path / name), (tmp_path / name).read_text()) == (0o600, "token")


def test_file_that_is_only_read_and_a_pipe_keep_their_modes(tmp_path):
    (tmp_path / "file").touch(0o644)
    os.mkfifo(tmp_path / "pipe", 0o644)
    os.close(open_private(tmp_path / "file", os.O_RDONLY))
    os.close(open_private(tmp_path / "pipe", os.O_RDWR))
    assert mode_of(tmp_path / "file") == mode_of(tmp_path / "pipe") == 0o644


def test_data_folder_gets_private_files(tmp_path):
    disk = FileDisk(tmp_path)
    disk.write("journal", 0, b"record")
    disk.close()
    assert mode_of(tmp_path / "journal") == 0o600


async def test_backup_corrects_the_modes_of_its_own_files_only(tmp_path):
    for name in (f"{PREFIX}old", "unrelated"):
        (tmp_path / name).touch(0o644)
    with writable_store(str(tmp_path), leaves_room=False) as store:
        await store.put(f"{PREFIX}new", b"records")
    assert mode_of(tmp_path / f"{PREFIX}old") == mode_of(tmp_path / f"{PREFIX}new") == 0o600
    assert mode_of(tmp_path / "unrelated") == 0o644


def test_backup_warns_of_modes_that_it_cannot_change(tmp_path, monkeypatch, capsys):
    def refuse(*_):
        raise PermissionError(errno.EPERM, "Operation not permitted")

    (old := tmp_path / f"{PREFIX}old").touch(0o644)
    monkeypatch.setattr(os, "chmod", refuse)
    assert not make_private(old)
    with writable_store(str(tmp_path)):
        assert "other users have access to 1 file" in capsys.readouterr().err
