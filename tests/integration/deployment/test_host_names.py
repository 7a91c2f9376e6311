"""Clusters with host names, on machines whose own name is 127.0.1.1."""

import pytest

from tests.integration.named_site import named_site

pytestmark = [pytest.mark.processes, pytest.mark.more]

APPEND = """
import sys, corfu.sync
for cluster in sys.argv[1:]:
    with corfu.sync.connect(cluster) as log:
        position = log.append(cluster.encode() * 1000)
        assert [each.data for each in log.scan(position)] == [cluster.encode() * 1000]
"""


def unit_addresses(status):
    return sorted(unit["address"] for unit in status["units"])


def fragments_created(machine):
    names, values = (
        line.split() for line in machine.output("head", "-2", "/proc/net/snmp").splitlines()
    )
    return int(values[names.index("FragCreates")])


@pytest.mark.rule("loopback-stays-local")
@pytest.mark.parametrize(
    ("keys", "fast_path"), [(True, True), pytest.param(False, False, marks=pytest.mark.long)]
)
def test_client_appends_through_any_address_of_a_replica(tmp_path, keys, fast_path):
    with named_site(tmp_path, keys=keys, fast_path=fast_path) as site:
        first, second = site.node1.address, site.node2.address
        site.sh(site.node1, f"ip addr add {first}0/24 dev eth0")
        site.start()
        assert unit_addresses(site.healthy(site.node1)) == [f"{first}:9710", f"{second}:9710"]
        site.python(site.node1, APPEND, "node1:9700", "localhost:9700", "127.0.1.1:9700")
        site.node1.output("corfu", "alive", "node1:9710")
        assert fragments_created(site.node1) == 0
        # This machine knows no names, and also uses the replica's secondary address.
        site.set_names(site.app, [])
        site.python(site.app, APPEND, f"{first}:9700", f"{first}0:9700")
        status = site.healthy(site.app, cluster=f"{first}0:9700")
        assert not any(f"{first}0" in remark for remark in status["remarks"])
        (replica,) = status["replicas"]
        assert (replica["address"], replica["up"]) == ("node1:9700", True)
        assert replica["version"] is not None, "it was asked by its name"


def test_ipv6_cluster_is_reached_by_name(tmp_path):
    with named_site(tmp_path, keys=True) as site:
        for number, host in enumerate(site.hosts, 1):
            site.sh(host, f"ip addr add fd00::{number}/64 dev eth0 nodad")
        site.publish_names("fd00::")
        site.start({
            "sequencer-1": "",
            "storage-1": "--listen [::]:9710 --advertise node1:9710 --cluster node1:9700",
            "storage-2": "--listen node2:9710 --cluster node1:9700",
        })  # fmt: skip
        assert unit_addresses(site.healthy(site.pod)) == ["[fd00::2]:9710", "[fd00::3]:9710"]
        site.python(site.node1, APPEND, "node1:9700")
        site.set_names(site.app, [f"{site.node1.address} node1", "fd00::2 node1"])
        site.python(site.app, APPEND, "unknown:9700,node1:9700")
