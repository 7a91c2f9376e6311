"""The options of `corfu append` and `corfu read`, and shell completion, on a real cluster."""

import json

import pytest
from pyarrow import parquet

import corfu.sync
from tests.integration.manual.pages import blocks
from tests.integration.running import DEADLINE_S, program_output, small_cluster

pytestmark = [pytest.mark.processes, pytest.mark.more]


@pytest.fixture
def cluster(tmp_path):
    with small_cluster(tmp_path / "data") as running:
        yield running.cluster


def shell(script, cluster, folder):
    bash = "bash", "-eo", "pipefail", "-c"
    return program_output(cluster, *bash, script, cwd=folder, seconds=4 * DEADLINE_S)


def test_jsonl_copies_records_exactly(cluster, tmp_path):
    with corfu.sync.connect(cluster) as log:
        one, other = log.stream("one"), log.stream("other")
        headers = [("h", b"\xff"), ("h", None), ("é\n", b"")]
        log.append_many(
            [
                one.record(b"\xff\r\n", key=b"\xfe", headers=headers, time=-1.000001),
                b"bare\0",
                other.record(None, key=b""),
            ]
        )
        one.append(b"\0" * 1_100_000)
        one.append("\ufeff\u202e".encode())
        end = log.tail()
        copy = f"corfu read -o jsonl --to {end} | corfu append --jsonl -o json"
        assert json.loads(shell(copy, cluster, tmp_path))["records"] == 5

        def contents(*bounds):
            labelled = log.scan(*bounds, streams=["one", "other"])
            return [each.data for each in log.scan(*bounds)], [
                (each.stream, each.data, each.key, each.headers, each.time) for each in labelled
            ]

        assert contents(end) == contents(0, end)


def test_read_selects_by_record_key(cluster, tmp_path):
    script = r"""
    printf 'a,1\n,2\nb,3\na,4\nc,5\n\xff,6\n' | corfu append --stream s --binary --key-sep , >&2
    by_key() { corfu read --stream s --delimiter '' --record-key "$@"; echo; }
    by_key a
    by_key a --last 1
    by_key '' --record-key $'\xff' --follow -n 2
    by_key absent --last 1
    by_key b -o parquet --file b.parquet >&2
    """
    assert shell(script, cluster, tmp_path).splitlines() == ["14", "4", "26", ""]
    assert parquet.read_table(tmp_path / "b.parquet")["data"].to_pylist() == [b"3"]


@pytest.mark.long
def test_examples_of_the_reference_page_run(cluster, tmp_path):
    script = "".join(blocks("clients/command-line.md", "sh"))
    printed = shell(f"OTHER_CLUSTER=$CORFU_CLUSTER\n{script}", cluster, tmp_path)
    [first_output] = blocks("clients/command-line.md", "text")
    assert first_output + "mug\nlamp\nlamp\n" in printed
    assert (tmp_path / "basket.txt").read_text() == "mug\ntent\nlamp\n" * 2


@pytest.mark.long
def test_group_is_completed_and_commits_nothing_that_a_full_disk_refused(cluster, tmp_path):
    script = r"""
        printf '\xef\xbb\xbfa\r\nb\r\n' | corfu append --stream s > /dev/null
        corfu read --group export --stream s > /dev/full || echo "status $?"
        corfu read --group export
        eval "$(corfu completion bash)"
        COMP_WORDS=(corfu read --group ex) COMP_CWORD=3
        _corfu_completion corfu
        echo "${COMPREPLY[@]}"
    """
    assert shell(script, cluster, tmp_path) == "status 5\na\nb\nexport\n"
