"""`corfu verify` against a live cluster that others use, and `corfu check` of what it recorded."""

from __future__ import annotations

import json
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from corfu.tools.cli.local.free_ports import free_base_port
from tests.integration.running import (
    DEADLINE_S,
    Dev,
    background,
    command,
    complaint,
    corfu,
    dev,
    environment,
    eventually,
    free_shape,
    json_of,
    output_of,
    small_cluster,
    wait_until_gone,
)

pytestmark = [pytest.mark.processes, pytest.mark.more]

WORK = ("--seconds", "4", "--rate", "200", "--seed", "3")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dev]:
    folder = tmp_path_factory.mktemp("verify") / "data"
    with small_cluster(folder, chains=2, replicas=2) as running:
        yield running


def _records(cluster: Dev) -> list[bytes]:
    """Return the log's records that were not written by `corfu verify`."""
    read = corfu("read", cluster=cluster.cluster)
    assert read.returncode == 0, read.stderr.decode()
    return [line for line in read.stdout.splitlines() if b"others-" in line]


@pytest.mark.long
def test_verify_passes_beside_other_clients_and_its_history_can_be_rechecked(
    cluster: Dev, tmp_path: Path
) -> None:
    before = b"".join(b"others-%d\n" % number for number in range(20))
    assert corfu("append", cluster=cluster.cluster, stdin=before).returncode == 0
    kept = tmp_path / "run.jsonl"
    others = subprocess.Popen(
        command("append"), stdin=subprocess.PIPE, stdout=subprocess.DEVNULL,
        env=environment(cluster.cluster),
    )  # fmt: skip
    verifying = subprocess.Popen(
        command("verify", *WORK, "--history", str(kept), "-o", "json"),
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment(cluster.cluster),
    )  # fmt: skip
    assert others.stdin is not None
    # Append duplicates: only the run's own records must be unique.
    while verifying.poll() is None:
        others.stdin.write(b"others-same\n")
        others.stdin.flush()
        time.sleep(0.05)
    others.stdin.close()
    assert others.wait(DEADLINE_S) == 0
    out, err = verifying.communicate(timeout=DEADLINE_S)
    assert verifying.returncode == 0, (out, err)

    found: dict[str, Any] = json.loads(out)
    assert found["sound"]
    assert found["start"] > 0, "what was there before is not looked at"
    kinds = {kind["kind"]: kind for kind in found["kinds"]}
    assert {"append", "append_many", "read", "scan", "follow", "tail", "fill"} <= set(kinds)
    assert "trim" not in kinds
    assert kinds["append"]["records"] > 20
    assert 0 < kinds["append"]["p50_ms"] <= kinds["append"]["p99_ms"]
    assert len(_records(cluster)) > 25, "nobody trimmed them"

    sound = corfu("check", str(kept))
    assert sound.returncode == 0, sound.stdout.decode()
    _check_with_one_result_altered(kept, found["prefix"])


def _check_with_one_result_altered(kept: Path, prefix: str) -> None:
    """Change the result of one recorded read, and expect `corfu check` to report it."""
    lines = kept.read_text().splitlines()
    reads = [
        (number, fields)
        for number, fields in enumerate(map(json.loads, lines))
        if fields["op"] == "read"
        and fields["index"] is not None
        and str(fields["seen"]).startswith(f"['{prefix}")
    ]
    (number, altered), (_, other) = (
        reads[0],
        next(each for each in reads if each[1]["seen"] != reads[0][1]["seen"]),
    )
    altered["seen"] = other["seen"]
    lines[number] = json.dumps(altered)
    kept.write_text("\n".join(lines) + "\n")
    checked = corfu("check", str(kept))
    assert checked.returncode == 1
    output = checked.stdout.decode()
    assert "VIOLATION of one-value: an offset has one value forever" in output
    assert f"{kept}:{number + 1})" in output, "the operation is named, and its line"


def test_verify_trims_and_fills_when_allowed(cluster: Dev) -> None:
    flags = ("--trim", "--fill", "--clients", "2", "--processes", "1")
    kinds = {kind["kind"]: kind for kind in json_of(cluster, "verify", *WORK, *flags)["kinds"]}
    assert kinds["trim"]["answered"] > 0
    assert kinds["fill"]["answered"] > 0


def test_interrupted_verify_checks_the_partial_history_and_leaves_no_process(cluster: Dev) -> None:
    verifying = subprocess.Popen(
        command("verify", "--seconds", "600", "-o", "json"),
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment(cluster.cluster),
    )  # fmt: skip
    clients = _clients_of(verifying)
    verifying.send_signal(signal.SIGINT)
    out, err = verifying.communicate(timeout=100)
    assert verifying.returncode == 130, (out, err)
    found = json.loads(out)
    assert found["sound"]
    assert found["interrupted"]
    assert found["operations"] > 0
    wait_until_gone(clients)


def test_verify_accepts_the_compaction_of_other_users_records(tmp_path: Path) -> None:
    history, output = tmp_path / "run.jsonl", tmp_path / "verify.log"
    argv = command("verify", "--seconds", "600", "--rate", "20", "--history", str(history))
    with (
        small_cluster(tmp_path / "log", "--archive") as own,
        background(argv, output, env=environment(own)) as verifying,
    ):
        _clients_of(verifying)
        for value in ("old", "new"):
            output_of(own, "table", "put", "prices", "mug", value)
        output_of(own, "archive", "run", "--purge")
        assert output_of(own, "read", "--stream", "prices") == "new\n"
        verifying.send_signal(signal.SIGINT)
        assert verifying.wait(100) == 130, output.read_text()
    output_of(None, "check", history)


@pytest.mark.long
def test_verify_fails_if_a_client_dies(cluster: Dev) -> None:
    verifying = subprocess.Popen(
        command("verify", "--seconds", "600"),
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment(cluster.cluster),
    )  # fmt: skip
    clients = _clients_of(verifying)
    subprocess.run(["kill", "-KILL", str(clients[0])], check=True)
    out, err = verifying.communicate(timeout=100)
    assert verifying.returncode == 1, (out, err)
    assert "was killed by SIGKILL" in out.decode()
    wait_until_gone(clients)


def _clients_of(verifying: subprocess.Popen[bytes]) -> list[int]:
    """Wait until the client processes are recording, and return their process ids."""

    def children() -> list[str]:
        assert verifying.poll() is None
        return Path(f"/proc/{verifying.pid}/task/{verifying.pid}/children").read_text().split()

    found = eventually(children, lambda pids: len(pids) == 2 and all(map(_records_something, pids)))
    return [int(pid) for pid in found]


def _records_something(pid: str) -> bool:
    arguments = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    histories = [Path(each.decode()) for each in arguments if each.endswith(b".jsonl")]
    return any(history.exists() and history.stat().st_size > 0 for history in histories)


def test_verify_reports_an_unreachable_cluster() -> None:
    refused = corfu("verify", "--seconds", "1", cluster=f"127.0.0.1:{free_base_port(1)}")
    assert refused.returncode == 3
    assert "no sequencer replica" in complaint(refused)


@pytest.mark.long
def test_verify_with_transactions_passes_also_after_a_trim(tmp_path: Path) -> None:
    with dev(tmp_path / "log", *free_shape()) as own:
        options = "--seconds", "2", "--clients", "1", "--transactions", "4", "-o", "json"
        for _ in range(2):
            result = corfu("verify", *options, cluster=own.cluster)
            assert result.returncode == 0, result.stdout + result.stderr
            calls = {each["kind"]: each["calls"] for each in json.loads(result.stdout)["kinds"]}
            assert calls["transaction"] > calls["commit"] > 0
            tail = str(json.loads(result.stdout)["tail"])
            assert corfu("trim", tail, "--yes", cluster=own.cluster).returncode == 0
        assert "pass only one" in complaint(
            corfu("verify", *options, "--trim", cluster=own.cluster)
        )
