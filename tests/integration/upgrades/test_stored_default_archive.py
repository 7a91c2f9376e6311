"""Stored folders of clusters with the default archive, before and after its activation.

In the folder `active`, a trim has kept the table `users` and deleted the first of two orders. No
gateway has run in it.
"""

import pytest

import corfu.sync
from corfu.tools.cli.deployment.deploy_file import read_defaults
from tests.integration.gateways import read_topic
from tests.integration.releases import on_free_ports, unpacked
from tests.integration.running import DEADLINE_S, dev, json_of

pytestmark = [pytest.mark.processes, pytest.mark.more]


@pytest.fixture
def stored(tmp_path):
    return unpacked("e4d45f61", tmp_path)


def test_idle_archive_is_activated_with_its_stored_settings(stored):
    with dev(on_free_ports(stored / "idle")) as running:
        shown = json_of(running.cluster, "archive", "show")
        assert (shown["idle"], shown["settings"]["hot_s"]) == (True, 7200)
        with corfu.sync.connect(running.cluster, timeout=DEADLINE_S) as log:
            log.stream("orders").create()
            log.stream("orders").retain(time=60)
        assert json_of(running.cluster, "archive", "show")["on"]


def test_active_archive_keeps_its_trim_and_serves_a_first_gateway(stored):
    with (
        dev(on_free_ports(stored / "active"), "--kafka-port", "0") as running,
        corfu.sync.connect(running.cluster, timeout=DEADLINE_S) as log,
    ):
        assert log.table("users").items() == [(b"ada", b"1")]
        assert [each.data for each in log.stream("orders").scan()] == [b"new"]
        assert [value for _, _, value in read_topic(running.kafka, "orders")] == [b"new"]


def test_deployment_keeps_its_defaults(stored):
    defaults = read_defaults(stored / "site")
    assert (defaults.places_archivers, defaults.activates_itself) == (True, True)
    assert defaults.archiver_disk == "100Gi"
