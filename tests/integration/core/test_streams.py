"""The `corfu` command with closed, full or blocked stdin, stdout and stderr."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.integration.running import DEADLINE_S, command, corfu, environment

pytestmark = pytest.mark.processes

LINES = 3000
LINE = b"x" * 999 + b"\n"


@pytest.fixture(scope="module")
def cluster(shared_cluster):
    assert corfu("append", cluster=shared_cluster.cluster, stdin=LINE * LINES).returncode == 0
    return shared_cluster.cluster


def _shell(text: str, cluster: str) -> tuple[int, str]:
    """Run a command line in which "$@" is `corfu`; return its status and what it complained of."""
    done = subprocess.run(
        ["bash", "-c", text, "bash", *command()],
        env=environment(cluster),
        capture_output=True,
        timeout=DEADLINE_S,
        check=False,
    )
    return done.returncode, done.stderr.decode()


@pytest.mark.more
@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('"$@" tail >&-', "corfu: standard output: Bad file descriptor\n"),
        ('"$@" read >&-', "corfu: standard output: Bad file descriptor\n"),
        ('"$@" tail >/dev/full', "corfu: standard output: No space left on device\n"),
        ('"$@" read >/dev/full', "corfu: standard output: No space left on device\n"),
        ('"$@" tail >/dev/full 2>/dev/full', ""),
        ('"$@" tail >&- 2>&-', ""),
    ],
)
def test_output_that_cannot_be_written_is_one_line_and_status_5(
    cluster: str, text: str, said: str
) -> None:
    assert _shell(text, cluster) == (5, said)


@pytest.mark.more
def test_input_that_is_closed_is_one_line_and_status_5(cluster: str) -> None:
    status, said = _shell('"$@" append <&-', cluster)
    assert status == 5
    assert len(said.splitlines()) == 1
    assert "Bad file descriptor; 0 records are certainly in the log" in said


@pytest.mark.more
def test_closed_stderr_is_harmless(cluster: str) -> None:
    assert _shell('"$@" tail 2>&-', cluster) == (0, "")


@pytest.mark.more
@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_incomplete_write_to_an_output_file_fails(
    cluster: str, tmp_path: Path, unbuffered: str
) -> None:
    # A limit on the length of files stands for a disk that gets full in a write.
    text = f'ulimit -f 300; PYTHONUNBUFFERED={unbuffered} "$@" read >{tmp_path}/out'
    assert _shell(text, cluster) == (5, "corfu: standard output: File too large\n")


@pytest.mark.more
@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_reader_that_pauses_beyond_the_timeout_gets_all_records(
    cluster: str, tmp_path: Path, unbuffered: str
) -> None:
    text = (
        f"set -o pipefail; PYTHONUNBUFFERED={unbuffered} "
        f'"$@" read --timeout 1 | (sleep 2; cat >{tmp_path}/out)'
    )
    assert _shell(text, cluster) == (0, "")
    assert (tmp_path / "out").read_bytes() == LINE * LINES


@pytest.mark.more
def test_read_can_be_interrupted_while_its_output_is_blocked(cluster: str) -> None:
    with subprocess.Popen(
        command("read"), stdout=subprocess.PIPE, env=environment(cluster)
    ) as reading:
        assert reading.stdout is not None
        assert reading.stdout.read(1) == b"x"
        reading.terminate()
        assert reading.wait(DEADLINE_S) == 143
