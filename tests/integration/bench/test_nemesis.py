"""`corfu nemesis`: a short successful run, failing runs, and an interrupted run."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from corfu.tools.lab.history.files import decode_history, encode_history
from corfu.tools.lab.history.operations import Commit, Handling
from corfu.tools.lab.nemesis.plan import ARCHIVER_KINDS, GATEWAY_KINDS
from tests.integration.running import DEADLINE_S, alive, command, corfu, environment

pytestmark = [pytest.mark.processes, pytest.mark.more]

RUN_S = 240.0
"""About 15 s on an idle machine."""

SMALL = ("--sequencers", "3", "--chains", "2", "--copies", "2", "--spares", "1", "--clients", "2")


def _nemesis(folder: Path, *arguments: str) -> subprocess.Popen[bytes]:
    """Start `corfu nemesis`; temporary folders lie in `folder`."""
    return subprocess.Popen(
        # Avoid waiting 10 s after a layout change before segments are merged.
        command("nemesis", *SMALL, "--set", "change_gap_s=1", *arguments),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={**environment(None), "TMPDIR": str(folder)},
    )


@contextlib.contextmanager
def _running(folder: Path, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    popen = _nemesis(folder, *arguments)
    try:
        yield popen
    finally:
        if popen.poll() is None:
            popen.terminate()
        popen.communicate(timeout=DEADLINE_S)


def _pids_on(folder: Path) -> list[int]:
    """Return the processes that have a path below `folder` in their command line."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            if os.fsencode(f"{folder}{os.sep}") in path.read_bytes():
                found.append(int(path.parent.name))
    return [pid for pid in found if alive(pid)]


def _wait_for_appends(popen: subprocess.Popen[bytes], folder: Path) -> Path:
    """Wait until both clients append; return the folder of the cluster."""
    give_up = time.monotonic() + DEADLINE_S
    while True:
        histories = list(folder.glob("*/history-c*.jsonl"))
        if len(histories) == 2 and all(b'"append"' in each.read_bytes() for each in histories):
            return histories[0].parent
        assert popen.poll() is None
        assert time.monotonic() < give_up
        time.sleep(0.05)


def test_nemesis_short_run_passes_and_its_history_can_be_checked_again(tmp_path: Path) -> None:
    kept = tmp_path / "kept.jsonl"
    kinds = ("--kind", "kill-leader", "--kind", "stop-tail", "--kind", "wipe")
    with _running(
        tmp_path, "--cycles", "3", "--seed", "4", *kinds, "--history", str(kept), "-o", "json"
    ) as popen:
        out, err = popen.communicate(timeout=RUN_S)
    assert popen.returncode == 0, err.decode()
    report: dict[str, Any] = json.loads(out)
    assert report["sound"]
    assert {fault["kind"] for fault in report["faults"]} == {"kill-leader", "stop-tail", "wipe"}
    assert all(fault["next_append_s"] is not None for fault in report["faults"])
    assert report["records_appended"] > 100
    assert report["records_found"] > 0
    assert err.decode().count("cycle ") == 3, "progress goes to stderr"
    assert list(tmp_path.glob("corfu-nemesis-*")) == [], "nothing is left of a sound run"

    assert corfu("nemesis", "--check", str(kept)).returncode == 0
    with kept.open() as lines:
        history, final = decode_history(lines)
    assert final is not None
    entries = dict(final.entries)
    gone = max(entries)
    del entries[gone]
    doctored = replace(final, entries=entries, junk=final.junk | {gone})
    kept.write_text("\n".join(encode_history(history, doctored)))
    checked = corfu("nemesis", "--check", str(kept))
    assert checked.returncode == 1
    assert f"at {gone}.0 has vanished" in checked.stdout.decode()


def test_nemesis_kills_and_freezes_members_and_would_see_a_record_skipped(tmp_path):
    kept, kinds = tmp_path / "kept.jsonl", {"kill-member", "stop-member", "restart-member"}
    arguments = ["--cycles=3", "--seed=4", "--set=member_dead_s=2", f"--history={kept}", "-ojson"]
    with _running(tmp_path, *arguments, *(f"--kind={kind}" for kind in sorted(kinds))) as popen:
        out, err = popen.communicate(timeout=RUN_S)
    assert popen.returncode == 0, (out + err).decode()
    report = json.loads(out)
    assert {fault["kind"] for fault in report["faults"]} == kinds
    assert report["records_handled"] > 100
    assert corfu("check", str(kept)).returncode == 0

    history, final = decode_history(kept.read_text().splitlines())
    last = max(each.place for each in history if isinstance(each, Handling))
    # Keep the delivery: only it tells the checker which cursor applies to a record without a key.
    doctored = [
        replace(each, done=False) if isinstance(each, Handling) and each.place == last else each
        for each in history
    ]
    kept.write_text("\n".join(encode_history(doctored, final)))
    checked = corfu("nemesis", "--check", str(kept))
    assert checked.returncode == 1
    assert "VIOLATION of skipped" in checked.stdout.decode()


def test_nemesis_fails_and_keeps_its_files_if_a_unit_dies_unexpectedly(tmp_path: Path) -> None:
    with _running(tmp_path, "--cycles", "50", "--seed", "4", "--kind", "kill-replica") as popen:
        folder = _wait_for_appends(popen, tmp_path)
        processes = json.loads((folder / "cluster.json").read_text())["processes"]
        (unit,) = (p for p in processes if (p["role"], p["id"]) == ("storage", 2))
        os.kill(unit["pid"], signal.SIGKILL)
        out, err = popen.communicate(timeout=RUN_S)
    assert popen.returncode == 1, err.decode()
    assert "VIOLATION: storage-2 was killed by SIGKILL" in out.decode(), err.decode()
    assert f"folder: {folder}" in out.decode()
    assert corfu("nemesis", "--check", str(folder / "history.jsonl")).returncode == 0
    assert _pids_on(tmp_path) == []


def test_nemesis_interrupted_leaves_no_process_and_no_folder(tmp_path: Path) -> None:
    with _running(tmp_path, "--cycles", "50", "--seed", "4", "--kind", "stop-tail") as popen:
        folder = _wait_for_appends(popen, tmp_path)
        assert len(_pids_on(folder)) == 8 + 2 + 3
        popen.send_signal(signal.SIGINT)
        popen.communicate(timeout=RUN_S)
    assert popen.returncode == 130
    assert _pids_on(tmp_path) == []
    assert not folder.exists()


def test_nemesis_refuses_what_it_cannot_do(tmp_path: Path) -> None:
    for arguments in (
        ("--kind", "stop-middle", *SMALL),
        ("--kind", "kill-member", "--members", "0"),
        ("--kind", "kill-gateway", "--archive"),
        ("--kind", "kill-archiver", "--kafka"),
        ("--kind", "no-such-kind"),
        ("--sequencers", "2"),
        ("--cycles", "0"),
    ):
        refused = corfu("nemesis", *arguments)
        assert refused.returncode == 2
        assert refused.stdout == b""
    (tmp_path / "history.jsonl").write_text("{}")
    assert corfu("nemesis", "--check", str(tmp_path / "history.jsonl")).returncode == 5


def test_nemesis_with_keys_passes(tmp_path):
    folder = tmp_path / "run"
    kinds = ("--kind", "kill-leader", "--kind", "wipe", "--cycles", "2", "--members", "1")
    with _running(tmp_path, "--require-keys", "--data", str(folder), *kinds, "-o", "json") as popen:
        out, err = popen.communicate(timeout=RUN_S)
    assert popen.returncode == 0, (out + err).decode()
    assert json.loads(out)["records_found"] > 0
    assert len(list(folder.glob("*/keys"))) == 8, "every server has rules for keys"


@pytest.mark.long
@pytest.mark.timeout(3 * RUN_S)
def test_nemesis_with_all_features_consumes_every_record_of_each_gateway(tmp_path):
    pytest.importorskip("pulsar")
    kinds = [f"--kind={kind}" for kind in sorted(GATEWAY_KINDS | ARCHIVER_KINDS | {"kill-cluster"})]
    kept = tmp_path / "kept.jsonl"
    options = "--all-features", "--cycles=7", "--members=1", f"--history={kept}", "-ojson"
    with _running(tmp_path, *options, *kinds) as popen:
        out, err = popen.communicate(timeout=2 * RUN_S)
    assert popen.returncode == 0, (out + err).decode()
    report = json.loads(out)
    assert len({fault["kind"] for fault in report["faults"]}) == 7
    assert report["commits"] > 0
    assert report["evicted_below"] > report["tail"] / 4
    assert list(report["gateways"]) == ["kafka", "kinesis", "pulsar"]
    for counts in report["gateways"].values():
        assert counts["acknowledged"] == counts["consumed"] == counts["reread"] > 100
    assert corfu("nemesis", "--check", str(kept)).returncode == 0
    assert _pids_on(tmp_path) == []


@pytest.mark.long
def test_nemesis_resizes_a_cluster_with_an_archive(tmp_path):
    options = "--archive", "--cycles=2", "--clients=1", "--members=0", "-ojson"
    kinds = "--kind=retire-chain", "--kind=change-copies"
    with _running(tmp_path, *options, *kinds) as popen:
        out, err = popen.communicate(timeout=RUN_S)
    assert popen.returncode == 0, (out + err).decode()
    assert {each["kind"] for each in json.loads(out)["faults"]} == {"retire-chain", "change-copies"}


def test_nemesis_bank_keeps_its_total_while_clients_units_and_leaders_are_killed(
    tmp_path: Path,
) -> None:
    kept, kinds = tmp_path / "kept.jsonl", ("kill-client", "kill-head", "kill-leader")
    options = [f"--kind={kind}" for kind in kinds] + ["--history", str(kept), "-o", "json"]
    with _running(tmp_path, "--transactions=16", "--members=0", "--cycles=3", *options) as popen:
        out, err = popen.communicate(timeout=RUN_S)
    assert popen.returncode == 0, out.decode() + err.decode()
    report = json.loads(out)
    assert sorted(fault["kind"] for fault in report["faults"]) == list(kinds)
    assert report["commits"] > 50

    history, final = decode_history(kept.read_text().splitlines())
    commits = [each for each in history if isinstance(each, Commit)]
    assert len({each.client for each in commits}) > 16, "the killed clients were replaced"
    assert corfu("check", str(kept)).returncode == 0
    history.remove(commits[0])
    kept.write_text("".join(line + "\n" for line in encode_history(history, final)))
    checked = corfu("nemesis", "--check", str(kept))
    assert checked.returncode == 1
    assert commits[0].name.encode() in checked.stdout


def test_other_python_runs_every_second_client_and_member(tmp_path):
    python, calls = tmp_path / "python", tmp_path / "calls"
    python.write_text(f'#!/bin/sh\necho "$6" >> {calls}\nexec {sys.executable} "$@"\n')
    python.chmod(0o755)
    arguments = "--cycles", "1", "--kind", "kill-spare", "--members", "2"
    with _running(tmp_path, *arguments, "--other-python", str(python)) as popen:
        _, errors = popen.communicate(timeout=RUN_S)
        assert popen.returncode == 0, errors
    assert sorted(calls.read_text().split()) == ["c2", "m2"]
