"""`corfu append`, `read`, `entry` and `bench` with streams, on a real cluster."""

import json

import pytest

import corfu
from tests.integration.running import corfu as command
from tests.integration.running import small_cluster

pytestmark = [pytest.mark.processes, pytest.mark.more]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("streams") / "data"
    with small_cluster(folder, chains=2) as running:
        yield running.cluster


def told(cluster, line, stdin=b""):
    result = command(*line.split(), cluster=cluster, stdin=stdin)
    assert result.returncode == 0, result.stderr
    return result.stdout


def test_lines_with_keys_come_back_in_order_from_their_stream_alone(cluster):
    lines = b"".join(b"%020d\t\n" % n for n in range(20_000)) + b"k\ta\tb\n"
    told(cluster, r"append --stream clicks --key-sep \t", lines)
    told(cluster, "append --stream clicks", b"no key\n")
    with corfu.sync.connect(cluster) as log:
        for _ in range(200):
            log.stream("other").append(b"x")
    assert told(cluster, r"read --stream clicks --key-sep \t") == lines + b"no key\n"
    assert told(cluster, "read --stream clicks --last 2 --follow -n 2") == b"a\tb\nno key\n"
    both = told(cluster, "read --stream other --stream clicks --last 202 -n 3 -f %n,%k,%K;")
    assert both == b"clicks,k,1;clicks,,-1;other,,-1;"


def test_entry_names_its_streams(cluster):
    with corfu.sync.connect(cluster) as log:
        records = [log.stream(name).record(b"") for name in "ab" * 40]
        few, many = (log.append_many([*some, b""])[0].offset for some in (records[:3], records))
    said = b"stream a: 2 records, stream b: 1 record, no stream: 1 record\n"
    assert said in told(cluster, f"entry {few}")
    streams = json.loads(told(cluster, f"entry {many} -o json"))["entry"]["streams"]
    assert [(each["name"], each["records"]) for each in streams] == [("a", 40), ("b", 40)]


def test_key_that_is_too_long_ends_the_append_at_its_line(cluster):
    lines = b"a:1\n" + b"k" * 2**20 + b":2\nc:3\n"
    result = command("append", "--stream", "long", "--key-sep", ":", cluster=cluster, stdin=lines)
    assert result.returncode == 2
    assert b"line 2: a record has at most 1,048,576 bytes of keys" in result.stderr
    assert told(cluster, "read --stream long") == b"1\n"
    result = command("read", "--stream", "lung", cluster=cluster)
    assert result.returncode == 2
    assert b"did you mean 'long'?" in result.stderr


@pytest.mark.parametrize(
    ("option", "lines", "problem"),
    [
        ("--key-sep=,", b"a,1\nb;2\nc,3\n", "line 2: the key separator ',' is missing in 'b;2'"),
        ("--key-sep=;", b"a;1\n\nc;3\n", "line 2: the line is empty"),
        ("--key-sep=\t", b'a\t1\nb\t"two\nlines\t"\n', "line 2 ends within a quoted cell"),
        ("--key-field=k", b'{"k": "a"}\n\n{"K": "b"}\n{"k": "c"}\n', "line 3: the object has no"),
    ],
)
def test_line_without_a_key_ends_the_append_after_the_earlier_ones(cluster, option, lines, problem):
    name = f"keyless{option.encode().hex()}"
    result = command("append", "--stream", name, option, cluster=cluster, stdin=lines)
    assert result.returncode == 2
    assert problem in result.stderr.decode()
    assert b"1 record is certainly in the log" in result.stderr
    assert told(cluster, f"read --stream {name} -f %k") == b"a"


def test_table_put_refuses_an_oversized_input(cluster):
    result = command("table", "put", "huge", "k", "-", cluster=cluster, stdin=bytes(17 << 20))
    assert result.returncode == 2
    assert b"more than 16,777,216 bytes" in result.stderr


@pytest.mark.parametrize("way", ["", "--serial", "--batch 3 --inflight 2", "--rate 100"])
def test_bench_appends_records_with_keys(cluster, way):
    # The warm-up covers the creation of the stream, for which the first record waits.
    name, span = f"bench{len(way)}", f"--seconds 0.3 --warmup 2 --cluster {cluster}"
    told(cluster, f"bench append --stream {name} --keys 2 --size 10 {span} {way}")
    assert told(cluster, f"read --stream {name} -n 3 -f %k,") == b"00000000,00000001,00000000,"


def test_table_commands_and_the_blocking_api_share_rows(cluster):
    told(cluster, "table put stock mug 12")
    told(cluster, "table put stock logo -", b"\xff\x00")
    with corfu.sync.connect(cluster) as log:
        stock = log.table("stock")
        log.transact(lambda tx: tx.put(stock, "cup", tx.get(stock, "mug")))
    told(cluster, "table rm stock mug")
    assert told(cluster, "table ls") == b"stock\n"
    assert told(cluster, "table get stock cup") == b"12\n"
    assert json.loads(told(cluster, "table get stock -o json")) == [
        {"key": "cup", "value": "12"},
        {"key": "logo", "value_base64": "/wA="},
    ]
    assert b'"stream": "stock"' in told(cluster, "read --last 1 -o jsonl")
    for line, status, text in (
        ("table get stock mug", 1, b"has no row 'mug'"),
        ("table watch stok", 1, b"did you mean 'stock'"),
        ("append --stream stock", 2, b"is a table"),
    ):
        result = command(*line.split(), cluster=cluster, stdin=b"x\n")
        assert (result.returncode, text in result.stderr) == (status, True), result.stderr
