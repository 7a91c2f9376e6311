"""Java and librdkafka clients keep working while the gateways are upgraded and rolled back."""

import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer

from tests.integration.gateways import create_topic, gateway
from tests.integration.releases import old_environment, on_free_ports
from tests.integration.running import (
    background,
    dev,
    environment,
    eventually,
    free_shape,
    remove_journals,
    require_no_traceback,
    wait_until_gone,
)
from tests.kafka import downloads
from tests.size import sized

pytestmark = [
    pytest.mark.more,
    pytest.mark.processes,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not shutil.which("mvn"), reason="needs Java and Maven"),
]

NODES, PARTITIONS, WAIT_S_MAX = (1, 2, 3), 12, 120
PAUSE_S = sized(0.2, 0.2, 0.02)

RESTARTS = (
    (1, signal.SIGTERM, "new"),
    (2, signal.SIGKILL, "new"),
    (3, signal.SIGTERM, "new"),
    (1, signal.SIGKILL, "old"),
    (2, signal.SIGTERM, "old"),
)


class Pipeline:
    """librdkafka produces numbers to "in", Java copies them, and librdkafka consumes "out"."""

    def __init__(self, servers, protocol, folder, stack):
        for topic in ("in", "out"):
            create_topic(servers, topic, PARTITIONS)
        jars = downloads.kafka_jars()
        source = Path(__file__).with_name("programs") / "TransactionalCopy.java"
        downloads.compile_java(source, jars, folder)
        argv = *downloads.JAVA, "-cp", f"{jars}:{folder}", source.stem, servers, protocol
        self.java = stack.enter_context(background(argv, folder / "java.log"))
        settings = {"bootstrap.servers": servers, "log_level": 0}
        group = {"group.id": "check", "group.protocol": protocol, "auto.offset.reset": "earliest"}
        self.consumer = stack.enter_context(closing(Consumer(settings | group)))
        self.consumer.subscribe(["out"])
        self.producer = Producer(settings | {"enable.idempotence": True, "linger.ms": 200})
        self.sent, self.received = 0, [0] * PARTITIONS
        self.stopping = threading.Event()
        self.producing = stack.enter_context(ThreadPoolExecutor()).submit(self._produce)
        stack.callback(self.stopping.set)

    def _produce(self):
        while not self.stopping.wait(PAUSE_S):
            for partition in range(PARTITIONS):
                self.producer.produce("in", str(self.sent), partition=partition)
            self.producer.poll(0)
            self.sent += 1

    def _consume(self):
        assert self.java.poll() is None, "see java.log"
        for message in self.consumer.consume(10_000, 0.1):
            assert message.error() is None
            assert int(message.value()) == self.received[message.partition()]
            self.received[message.partition()] += 1
        return self.received

    def _leaders(self):
        topic = self.producer.list_topics("in", WAIT_S_MAX).topics["in"]
        return {each.leader for each in topic.partitions.values()}

    def require_progress(self):
        """Wait until all gateways lead partitions, and each partition delivers later records."""
        eventually(self._leaders, lambda found: found == set(NODES), WAIT_S_MAX)
        count = self.sent + round(2 / PAUSE_S)
        eventually(self._consume, lambda counts: min(counts) >= count, WAIT_S_MAX)

    def finish(self):
        self.stopping.set()
        self.producing.result()
        eventually(self._consume, lambda counts: set(counts) == {self.sent}, WAIT_S_MAX)


@contextmanager
def upgraded_servers(folder):
    """Run a cluster of the last release with this one, before `corfu sequencer upgrade`."""
    with dev(folder, *free_shape(), env=old_environment()) as old:
        assert old.stop() == 0
    wait_until_gone(old.pids)
    with dev(on_free_ports(folder)) as running:
        yield running.cluster
        assert running.stop() == 0
    wait_until_gone(running.pids)
    remove_journals(folder)
    require_no_traceback(folder)


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_every_record_arrives_once_and_in_order(protocol, tmp_path):
    old = old_environment()
    releases = {"old": old, "new": environment(None)}
    processes, addresses = {}, dict.fromkeys(NODES, "127.0.0.1:0")

    def start(node, release):
        options = "--node", node, "--listen", addresses[node], "--cluster", cluster
        # `upgraded_servers` searches the logs in its folder for exceptions.
        log = stack.enter_context((tmp_path / "data" / f"gateway-{node}.log").open("a"))
        running = gateway(None, "kafka", *options, env=releases[release], stderr=log)
        processes[node], addresses[node] = stack.enter_context(running)
        assert addresses[node], f"see {log.name}"

    with ExitStack() as stack, ExitStack() as clients:
        cluster = stack.enter_context(upgraded_servers(tmp_path / "data"))
        for node in NODES:
            start(node, "old")
        pipeline = Pipeline(",".join(addresses.values()), protocol, tmp_path, clients)
        pipeline.require_progress()
        for node, stop_signal, release in RESTARTS:
            processes[node].send_signal(stop_signal)
            processes[node].wait(WAIT_S_MAX)
            start(node, release)
            pipeline.require_progress()
        pipeline.finish()
        print(f"{sum(pipeline.received):,} records")  # noqa: T201
