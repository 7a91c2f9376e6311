"""`corfu dev`: starting, stopping, resuming, and its errors."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from corfu.tools.cli.local.free_ports import free_base_port
from tests.integration.running import (
    DEADLINE_S,
    alive,
    command,
    complaint,
    corfu,
    dev,
    environment,
    free_shape,
    run_dev,
    shape_options,
    succeeded,
    wait_until_gone,
)

pytestmark = pytest.mark.processes


@pytest.mark.more
def test_dev_with_a_command_exits_with_its_status_and_leaves_no_process(tmp_path: Path) -> None:
    folder = tmp_path / "log"
    script = (
        f"cp {folder}/cluster.json {tmp_path}/seen.json;"
        'echo "$CORFU_CLUSTER"; echo one | corfu append -o json; exit 7'
    )
    result = corfu("dev", "--data", str(folder), *free_shape(), "--", "sh", "-c", script)
    seen = json.loads((tmp_path / "seen.json").read_text())
    first, second = result.stdout.decode().splitlines()
    assert first == seen["cluster"]
    assert json.loads(second)["records"] == 1
    assert result.returncode == 7
    assert [each["role"] for each in seen["processes"]] == ["storage", "sequencer", "archiver"]
    assert not [p["pid"] for p in seen["processes"] if alive(p["pid"])]


TRIM = "corfu table put users ada 1; corfu status; corfu trim $(corfu tail) --yes"


@pytest.mark.more
def test_new_folder_has_an_idle_archive_that_keeps_tables_in_a_trim(tmp_path):
    folder, script = tmp_path / "log", f"{TRIM}; corfu table get users ada"
    output = run_dev(folder, *free_shape(), "--", "sh", "-ec", script)
    assert "archive: idle until it is needed; 1 archiver" in output
    assert output.splitlines()[-1] == "1"
    assert "omit --no-archive" in complaint(corfu("dev", "--data", folder, "--no-archive"))


@pytest.mark.more
def test_folder_without_an_archive_stays_so_and_trims_tables_only_by_force(tmp_path):
    run_dev(tmp_path / "log", *free_shape(), "--no-archive", "--", "true")
    script = f"{TRIM} 2>&1 || corfu trim $(corfu tail) --yes --force"
    output = run_dev(tmp_path / "log", "--", "sh", "-ec", script)
    assert re.search(r"archive: off.*table users keeps its rows.*trimmed below", output, re.S)
    assert not [*tmp_path.glob("log/archiver*")]


@pytest.mark.more
def test_archivers_beyond_three_add_capacity_instead_of_copies(tmp_path):
    status = "corfu", "status", "-o", "json"
    output = run_dev(tmp_path / "log", *free_shape(), "--archivers", "4", "--", *status)
    archive = json.loads(output)["archive"]
    assert (archive["copies_wanted"], len(archive["archivers"])) == (3, 4)


@pytest.mark.more
def test_dev_prints_one_json_line_when_ready(tmp_path: Path) -> None:
    folder = tmp_path / "log"
    options = *free_shape(), "-o", "json"
    popen = subprocess.Popen(
        command("dev", "--data", str(folder), *options),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=environment(None),
    )
    try:
        assert popen.stdout is not None
        told = json.loads(popen.stdout.readline())
        known = json.loads((folder / "cluster.json").read_text())
        assert told == {"folder": str(folder), **known}
        assert corfu("tail", cluster=told["cluster"]).stdout == b"0\n"
        os.kill(told["processes"][0]["pid"], signal.SIGKILL)
        assert popen.stderr is not None
        assert b"storage-1" in popen.stderr.readline()
    finally:
        popen.terminate()
        rest, _ = popen.communicate(timeout=DEADLINE_S)
    assert (popen.returncode, rest) == (0, b"")


@pytest.mark.more
def test_dev_with_a_command_prints_its_json_on_stderr(tmp_path: Path) -> None:
    options = *free_shape(), "-o", "json"
    result = corfu("dev", "--data", str(tmp_path / "log"), *options, "--", "corfu", "tail")
    assert (result.returncode, result.stdout) == (0, b"0\n")
    assert json.loads(result.stderr)["folder"] == str(tmp_path / "log")


@pytest.mark.more
def test_dev_with_a_killed_command_exits_with_128_plus_the_signal(tmp_path: Path) -> None:
    options = free_shape()
    command = ("sh", "-c", "kill -TERM $$")
    result = corfu("dev", "--data", str(tmp_path / "log"), *options, "--", *command)
    assert result.returncode == 128 + signal.SIGTERM


@pytest.mark.more
def test_dev_second_run_continues_and_refuses_another_shape(tmp_path: Path) -> None:
    folder = tmp_path / "log"
    port = free_base_port(2)
    with dev(folder, *shape_options(port)) as running:
        assert corfu("append", cluster=running.cluster, stdin=b"kept\n").returncode == 0
        in_use = corfu("dev", "--data", str(folder))
        assert in_use.returncode == 5
        assert "is in use" in complaint(in_use)
        assert running.stop(signal.SIGINT) == 0
        wait_until_gone(running.pids)
    other = corfu("dev", "--data", str(folder), "--base-port", str(port + 1))
    assert other.returncode == 2
    assert f"--base-port {port}" in complaint(other)
    more = corfu("dev", "--data", str(folder), "--chains", "2")
    assert more.returncode == 2
    result = corfu("dev", "--data", str(folder), "--", "corfu", "read")
    assert (result.returncode, result.stdout) == (0, b"kept\n")


@pytest.mark.more
def test_killing_dev_ends_its_servers(tmp_path: Path) -> None:
    with dev(tmp_path / "log", *free_shape()) as running:
        running.stop(signal.SIGKILL)
        wait_until_gone(running.pids)


@pytest.mark.more
def test_servers_import_nothing_from_the_current_folder(tmp_path):
    """In a checkout, its folder `corfu` would otherwise hide the installed package."""
    for name in ("corfu.py", "random.py"):
        (tmp_path / name).write_text("raise SystemExit('imported from the current folder')")
    program = Path(sys.executable).with_name("corfu")
    argv = program, "dev", "--data", "log", *free_shape(), "--", program, "status"
    options = {"cwd": tmp_path, "env": environment(None), "timeout": 2 * DEADLINE_S}
    succeeded(subprocess.run(argv, capture_output=True, check=False, **options))


@pytest.mark.more
def test_dev_reports_a_process_that_died(tmp_path: Path) -> None:
    folder = tmp_path / "log"
    kill = (
        "import json, os, sys, time; "
        "os.kill(json.load(open(sys.argv[1]))['processes'][0]['pid'], 9); time.sleep(1)"
    )
    command = (sys.executable, "-c", kill, str(folder / "cluster.json"))
    options = free_shape()
    said = corfu("dev", "--data", str(folder), *options, "--", *command).stderr.decode()
    assert re.search(
        r"^20\d\d-\d\d-\d\d \d\d:\d\d:\d\d storage-1 \(pid \d+\) was killed", said, re.M
    )


@pytest.mark.more
def test_dev_names_a_port_that_is_in_use(tmp_path: Path) -> None:
    port = free_base_port(2)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.bind(("127.0.0.1", port + 1))
        result = corfu("dev", "--data", str(tmp_path / "log"), *shape_options(port))
    assert result.returncode == 5
    assert f"127.0.0.1:{port + 1}" in complaint(result)
    # Nothing is fixed yet: the folder can be made with other ports.
    assert not (tmp_path / "log" / "dev.json").exists()


@pytest.mark.more
def test_dev_on_a_folder_with_another_clusters_unit_names_it(tmp_path: Path) -> None:
    for name in ("one", "two"):
        options = free_shape()
        made = corfu("dev", "--data", str(tmp_path / name), *options, "--", "true")
        assert made.returncode == 0, made.stderr
    (tmp_path / "one" / "storage-1").rename(tmp_path / "mine")
    (tmp_path / "two" / "storage-1").rename(tmp_path / "one" / "storage-1")
    result = corfu("dev", "--data", str(tmp_path / "one"), "--", "true")
    assert result.returncode == 5
    assert f"{tmp_path}/one/storage-1 belongs to " in complaint(result)
    (tmp_path / "one" / "storage-1").rename(tmp_path / "two" / "storage-1")
    (tmp_path / "mine").rename(tmp_path / "one" / "storage-1")
    assert corfu("dev", "--data", str(tmp_path / "one"), "--", "true").returncode == 0


@pytest.mark.more
def test_dev_after_interrupted_formatting_begins_again(tmp_path: Path) -> None:
    folder = tmp_path / "log"
    (folder / "storage-1").mkdir(parents=True)
    (folder / "storage-1" / "half").write_text("")
    (folder / "dev.json").write_text('{"format": 1, "formatted": false, "shape": {}}')
    options = free_shape()
    result = corfu("dev", "--data", str(folder), *options, "--", "corfu", "tail")
    assert (result.returncode, result.stdout) == (0, b"0\n")
