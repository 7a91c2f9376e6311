"""A stored folder with the remainders and due headers of Pulsar messages opens."""

import pytest

import corfu.sync
from tests.integration.gateways import pulsar_client
from tests.integration.releases import on_free_ports, unpacked
from tests.integration.running import DEADLINE_S, dev

pulsar = pytest.importorskip("pulsar")

pytestmark = [pytest.mark.processes, pytest.mark.more]


def test_stored_event_time_and_delay_reach_the_right_readers(tmp_path):
    folder = on_free_ports(unpacked("3ad6779", tmp_path) / "cluster")
    with dev(folder, "--pulsar-port", "0") as running, pulsar_client(running.pulsar) as client:
        reader = client.create_reader("orders", pulsar.MessageId.earliest)
        messages = [reader.read_next(int(1000 * DEADLINE_S)) for _ in range(3)]
        with corfu.sync.connect(running.cluster) as log:
            records = [(each.data, each.headers) for each in log.stream("orders").scan()]
    assert [
        (e.data(), e.event_timestamp(), e.ordering_key(), e.properties()) for e in messages
    ] == [
        (b"a", 5000, "first", {}),
        (b"b", 2**60, "second", {}),
        (b"c", 0, "", {}),
    ]
    assert records == [(b"a", ()), (b"b", ()), (b"c", (("corfu.due", b"%d" % 2**42),))]
