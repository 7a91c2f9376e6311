"""Tables and transactions on real clusters: errors, access keys, compression and old programs."""

import asyncio
import json
import subprocess
import sys

import pytest

import corfu
from tests.integration.running import DEADLINE_S, complaint, eventually, small_cluster
from tests.integration.running import corfu as run_corfu

pytestmark = [pytest.mark.processes, pytest.mark.more]


class Client:
    """Makes the calls of one test through either the asynchronous or the blocking API."""

    def __init__(self, runner, cluster):
        self._runner = runner
        self._cluster = cluster
        self._logs = []

    def wait(self, result):
        async def awaited():
            return await result

        return result if self._runner is None else self._runner.run(awaited())

    def connect(self, cluster=None, **options):
        connect = corfu.sync.connect if self._runner is None else corfu.connect
        self._logs.append(self.wait(connect(cluster or self._cluster, **options)))
        return self._logs[-1]

    def first(self, iterator):
        return next(iterator) if self._runner is None else self.wait(anext(iterator))

    def scan(self, stream):
        async def scanned():
            return [record.data async for record in stream.scan()]

        return [r.data for r in stream.scan()] if self._runner is None else self.wait(scanned())

    def copy(self, log, table, key, stream):
        """Append a row's value to a stream, in a transaction."""

        def blocking(tx):
            tx.append(stream, tx.get(table, key))

        async def asynchronous(tx):
            tx.append(stream, await tx.get(table, key))

        self.wait(log.transact(blocking if self._runner is None else asynchronous))

    def process(self, log, group, stream, handle, **options):
        """Process all records of a stream."""

        def process_some():
            self._process_until_idle(log, group, stream, handle, options)
            return self.wait(log.group_lag(group))

        # On a busy machine, the idle timeout can end before the next record has been read.
        eventually(process_some, lambda lag: lag == 0)

    def _process_until_idle(self, log, group, stream, handle, options):
        member = log.group(group, streams=[stream], idle_timeout=0.5)

        async def process():
            async with member as joined:
                await joined.process(handle, **options)

        if self._runner is not None:
            self.wait(process())
            return
        with member as joined:
            joined.process(handle, **options)

    def close(self):
        for log in self._logs:
            self.wait(log.close())


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with small_cluster(tmp_path_factory.mktemp("transactions") / "log") as running:
        yield running


@pytest.fixture(scope="module")
def keyed(tmp_path_factory):
    with small_cluster(tmp_path_factory.mktemp("keyed") / "log", "--require-keys") as running:
        for role in ("reader", "writer"):
            running.create_key(role, role)
        yield running


@pytest.fixture(params=["async", "sync"])
def api(request):
    """The kind of API, which also prefixes the names that a test uses in a shared cluster."""
    return request.param


@pytest.fixture
def client(api, cluster):
    with asyncio.Runner() as runner:
        made = Client(runner if api == "async" else None, cluster.cluster)
        yield made
        made.close()


def test_transaction_that_is_too_large_names_the_remedy_and_writes_nothing(client, api):
    def write(tx, log, megabytes):
        tx.put(log.table(f"{api}.sizes"), "megabytes", str(megabytes))
        for _ in range(2 * megabytes):
            tx.append(f"{api}.blobs", bytes(500_000))

    log = client.connect()
    client.wait(log.transact(write, log, 1))
    tail = client.wait(log.tail())
    with pytest.raises(corfu.TooLargeError, match="append less at a time"):
        client.wait(log.transact(write, log, 20))
    with pytest.raises(corfu.TooLargeError, match="make it smaller"):
        client.wait(log.table(f"{api}.sizes").put("megabytes", bytes(20_000_000)))
    assert client.wait(log.tail()) == tail
    assert client.wait(log.table(f"{api}.sizes").get("megabytes")) == b"1"

    client.wait(log.transact(write, log, 2))
    assert client.wait(log.table(f"{api}.sizes").get("megabytes")) == b"2"
    assert len(client.scan(log.stream(f"{api}.blobs"))) == 6


def test_result_that_is_too_large_becomes_a_dead_letter_without_its_writes(client, api):
    log = client.connect()
    seen = log.table(f"{api}.seen")
    client.wait(log.stream(f"{api}.in").append_many([b"1", b"17000000", b"3"]))

    def handle(tx, record):
        tx.put(seen, record.data, b"")
        tx.append(f"{api}.out", bytes(int(record.data)))

    client.process(log, f"{api}.sizer", f"{api}.in", handle, dead=f"{api}.dead")
    assert sorted(map(len, client.scan(log.stream(f"{api}.out")))) == [1, 3]
    assert client.scan(log.stream(f"{api}.dead")) == [b"17000000"]
    assert client.wait(seen.items()) == [(b"1", b""), (b"3", b"")]


def test_trimmed_table_names_the_remedy_and_returns_no_rows(client, api, cluster):
    name, writer, behind = f"{api}.trimmed", client.connect(), client.connect()
    client.wait(writer.table(name).put("first", "1"))
    assert client.wait(behind.table(name).get("first")) == b"1"
    cut = client.wait(writer.table(name).put("second", "2"))
    client.wait(writer.table(name).put("third", "3"))
    client.wait(writer.trim(cut.offset + 1, force=True))

    for log in (client.connect(), behind):
        table = log.table(name)
        for read in (
            lambda table=table: client.wait(table.get("third")),
            lambda table=table: client.wait(table.get("third", stale=True)),
            lambda table=table: client.wait(table.items()),
            lambda table=table: client.first(table.watch()),
            lambda table=table, log=log: client.copy(log, table, "third", f"{api}.copies"),
        ):
            with pytest.raises(corfu.TrimmedError, match=r'restore a backup.*on_lost="skip"'):
                read()
    assert client.wait(writer.tail()) == cut.offset + 2
    assert "restore a backup" in complaint(
        run_corfu("table", "get", name, "third", cluster=cluster.cluster)
    )
    assert client.wait(behind.table(name, on_lost="skip").items()) == [(b"third", b"3")]
    # The rows that one handle has accepted are still incomplete for the others.
    with pytest.raises(corfu.TrimmedError, match="restore a backup"):
        client.wait(behind.table(name).items())


def test_tables_and_processing_work_with_keys_and_compression(client, api, keyed):
    options = {"compression": "zstd", "key": keyed.folder / "writer.key"}
    writer = client.connect(keyed.cluster, **options)
    reader = client.connect(keyed.cluster, key=keyed.folder / "reader.key")
    name, value = f"{api}.rows", b"compressible " * 20_000
    client.wait(writer.table(name).put("key", value))
    client.copy(writer, writer.table(name), "key", f"{api}.in")

    def count(tx, record):
        tx.put(writer.table(name), "length", str(len(record.data)))

    client.process(writer, f"{api}.counter", f"{api}.in", count)
    assert client.wait(reader.table(name).items()) == [(b"key", value), (b"length", b"260000")]
    assert _uncompressed_copies(keyed, value) == 0

    orders = writer.stream(f"{api}.orders")
    seen = client.wait(orders.append(value, key="key")).offset
    with pytest.raises(corfu.ChangedError):
        client.wait(orders.append(value, key="key", unchanged_since=seen))
    with pytest.raises(corfu.AccessError, match="writer"):
        client.wait(reader.table(name).put("key", "other"))
    with pytest.raises(corfu.AccessError, match="writer"):
        client.copy(reader, reader.table(name), "key", f"{api}.in")
    assert client.scan(reader.stream(f"{api}.in")) == [value]


def _uncompressed_copies(running, value):
    """Return how often the unit's journal has a part of `value` uncompressed."""
    journals = list(running.folder.glob("storage-1/**/journal-*"))
    assert journals
    return sum(each.read_bytes().count(value[:1000]) for each in journals)


def test_mirror_at_a_gap_names_the_remedy_and_copies_nothing_beyond_it(client, api, cluster, keyed):
    name, key = f"{api}.mirrored", keyed.folder / "admin.key"
    source, target = client.connect(), client.connect(keyed.cluster, key=key)
    options = f"{api} --from {cluster.cluster} --streams {name} --cluster {keyed.cluster}".split()
    argv = [sys.executable, "-m", "corfu.tools", "mirror", "start", *options, "--key", str(key)]
    copy = target.stream(f"{api}.{name}")

    def copy_until(offset, *more):
        with subprocess.Popen([*argv, *more], stderr=subprocess.PIPE) as mirror:
            try:
                assert b" -> " in mirror.stderr.readline()
                client.first(copy.follow(offset, idle_timeout=DEADLINE_S))
            finally:
                mirror.kill()

    client.wait(source.stream(name).append(b"copied"))
    copy_until(client.wait(target.tail()))
    cut = client.wait(source.stream(name).append(b"trimmed"))
    client.wait(source.stream(name).append(b"after the gap"))
    client.wait(source.trim(cut.offset + 1, force=True))

    stopped = subprocess.run(argv, capture_output=True, timeout=DEADLINE_S, check=False)
    assert stopped.returncode == 1
    assert b"Run it with --skip-lost" in stopped.stderr
    assert client.scan(copy) == [b"copied"]
    copy_until(client.wait(target.tail()), "--skip-lost")
    assert client.scan(copy) == [b"copied", b"after the gap"]


def test_commands_take_a_prefix_and_drop_tables_and_removed_queues(cluster):
    def run(*words):
        return run_corfu(*words, "--cluster", cluster.cluster)

    with corfu.sync.connect(cluster.cluster) as log:
        table = log.table("drop.table")
        table.put("a/1", "x")
        table.put("b/1", "y")
        assert run("table", "drop", table.name, "--dry-run").returncode == 0
        found = run("table", "get", table.name, "--prefix", "a/", "-o", "json")
        assert json.loads(found.stdout) == [{"key": "a/1", "value": "x"}]
        assert run("table", "drop", table.name, "--yes").returncode == 0
        table.put("new", "z")
        assert table.items() == [(b"new", b"z")]

        log.stream("drop.jobs").append(b"job")
        with log.queue("drop.queue", streams=["drop.jobs"]) as queue:
            next(queue).ack()
        assert [run("queue", "drop", "drop.queue", "--yes").returncode for _ in range(2)] == [0, 1]
