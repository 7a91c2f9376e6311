"""The command line: refusals, their exit statuses and their one-line messages."""

from __future__ import annotations

import errno
import fcntl
from pathlib import Path

import pytest

from corfu.runtime.disk import FileDisk
from corfu.storage_units.server import STATUS_FOLDER, STATUS_USAGE, _settings, main, parser
from corfu.storage_units.settings import UnitSettings

CLUSTER = "8f3a6c11d2e94b07"


def test_format_then_again_is_refused_unless_forced(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    folder = tmp_path / "unit"
    command = ["format", str(folder), "--id", "1", "--cluster-id", CLUSTER]
    assert main(command) == 0
    assert main(command) == STATUS_FOLDER
    assert "not empty" in capfd.readouterr().err
    assert main([*command, "--force"]) == 0
    (aside,) = (path for path in tmp_path.iterdir() if path != folder)
    assert (aside / "identity").exists()
    assert str(aside) in capfd.readouterr().out


def test_format_can_be_retried_after_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    command = ["format", str(tmp_path / "unit"), "--id", "1", "--cluster-id", CLUSTER]
    allocate = FileDisk.allocate
    made: list[str] = []

    def fill(disk: FileDisk, name: str, length: int, *, written: bool = True) -> None:
        if made:
            raise OSError(errno.ENOSPC, "No space left on device")
        made.append(name)
        allocate(disk, name, length, written=written)

    with monkeypatch.context() as patched:
        patched.setattr(FileDisk, "allocate", fill)
        assert main(command) == STATUS_FOLDER
    assert "No space left on device" in capfd.readouterr().err
    assert made
    assert main(command) == 0


@pytest.mark.parametrize(
    "arguments",
    [
        ["format", "x", "--id", "0", "--cluster-id", CLUSTER],
        ["format", "x", "--id", "1", "--cluster-id", "beef"],
        ["start", "x", "--listen", "10.0.0.256:9710"],
        ["start", "x", "--listen", "0.0.0.0:9710", "--advertise", "0.0.0.0:9710"],
        ["start", "x", "--listen", "127.0.0.1"],
        ["start", "x", "--listen", "127.0.0.1:70000"],
        ["start", "x", "--listen", "127.0.0.1:9710", "--index-cache-mb", "-1"],
        ["start", "x", "--listen", "127.0.0.1:9710", "--scrub-mb-s", "0"],
        ["start", "x", "--listen", "127.0.0.1:9710", "--scrub-mb-s", "inf"],
        ["start", "x", "--listen", "127.0.0.1:9710", "--scrub-mb-s", "fast"],
        [],
    ],
)
def test_wrong_arguments_are_usage_errors(arguments: list[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        main(arguments)
    assert ended.value.code == STATUS_USAGE


@pytest.mark.parametrize(
    ("more", "wanted"),
    [
        ([], UnitSettings().parallel_persist),
        (["--parallel-persist"], True),
        (["--no-parallel-persist"], False),
    ],
)
def test_parallel_persist_is_a_start_option(more: list[str], *, wanted: bool) -> None:
    options = parser().parse_args(["start", "x", "--listen", "127.0.0.1:9710", *more])
    assert _settings(options, options.listen).parallel_persist is wanted


def start(folder: Path) -> int:
    return main(["start", str(folder), "--listen", "127.0.0.1:0"])


def test_start_on_folder_that_is_missing_or_never_formatted_is_refused(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert start(tmp_path / "nowhere") == STATUS_FOLDER
    assert "format" in capfd.readouterr().err
    assert start(tmp_path) == STATUS_FOLDER
    assert capfd.readouterr().err.count("\n") == 1
    assert list(tmp_path.iterdir()) == []


def test_start_on_folder_in_use_is_refused(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "identity").write_bytes(b"")
    with (tmp_path / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert start(tmp_path) == STATUS_FOLDER
    assert "in use" in capfd.readouterr().err


def test_start_on_damaged_or_newer_identity_is_refused(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "identity").write_bytes(b"something else entirely")
    assert start(tmp_path) == STATUS_FOLDER
    assert "identity" in capfd.readouterr().err
    (tmp_path / "identity").write_bytes(b"CORFUUNI" + b"\x09\x00" + bytes(40))
    assert start(tmp_path) == STATUS_FOLDER
    assert "format version 9" in capfd.readouterr().err
