"""Clients behind a real NAT with random ports, and clients that use published ports."""

import shutil
import sys

import pytest

from corfu.fastpath import native
from tests.integration.named_site import named_site
from tests.integration.running import succeeded

pytestmark = [
    pytest.mark.processes,
    pytest.mark.more,
    pytest.mark.skipif(shutil.which("nft") is None, reason="needs nftables"),
]

APPEND = """
import sys, corfu.sync
with corfu.sync.connect("app:19700", address_map=sys.argv[1]) as log:
    for _ in range(20):
        log.stream("orders").append(b"order")
    print(log.stats.entries_slow_path)
"""

LATENCY = """
import asyncio, statistics, time, corfu
async def main():
    async with corfu.connect() as log:
        took = []
        for _ in range(500):
            began = time.perf_counter()
            await log.append(bytes(100))
            took.append(time.perf_counter() - began)
    print(statistics.median(took))
asyncio.run(main())
"""


def publish_ports(site):
    """Let `pod` reach the servers only through ports of `app`. Return its address map."""
    first, second = site.node1.address, site.node2.address
    site.put_pod_behind_nat()
    site.sh(site.pod, "ip route flush via 198.19.0.1")
    site.set_names(site.pod, ["198.19.0.1 app"])
    site.sh(site.app, f"""
        nft 'add chain ip nat in {{ type nat hook prerouting priority -100; }}'
        nft add rule ip nat in iifname port3 udp dport 19700 dnat to {first}:9700
        nft add rule ip nat in iifname port3 udp dport 19710 dnat to {first}:9710
        nft add rule ip nat in iifname port3 udp dport 19711 dnat to {second}:9710""")  # fmt: skip
    return f"*:9700=app:19700,{first}:9710=app:19710,{second}:9710=app:19711"


@pytest.mark.parametrize(
    ("keys", "fast_path"), [(True, True), pytest.param(False, False, marks=pytest.mark.long)]
)
def test_published_ports_work_with_an_address_map_and_status_asks_for_one(
    tmp_path, keys, fast_path
):
    with named_site(tmp_path, keys=keys, fast_path=fast_path) as site:
        rules = publish_ports(site)
        site.start()
        variable = f"CORFU_ADDRESS_MAP={rules}"
        status = site.healthy(site.pod, variable, cluster="app:19700")
        assert len({unit["machine"] for unit in status["units"]}) == 2
        slow_entries = int(site.python(site.pod, APPEND, rules))
        assert slow_entries < 20 or not fast_path or native() is None
        read = site.run(site.pod, variable, "corfu", "read", cluster="app:19700")
        assert succeeded(read).count("order") == 20
        unmapped = site.run(site.pod, "corfu", "status", "-o", "json", cluster="app:19700")
        assert unmapped.returncode == 1, unmapped
        assert b"allow UDP to that port, or set CORFU_ADDRESS_MAP" in unmapped.stdout


@pytest.mark.long
@pytest.mark.parametrize("keys", [False, True], ids=["open", "keys"])
@pytest.mark.parametrize("fast_path", [True, False], ids=["fast", "python"])
def test_latency_behind_nat_is_at_most_twice_that_of_a_direct_client(tmp_path, keys, fast_path):
    """Run with -s to see the medians. Each is the best of three alternating rounds."""
    with named_site(tmp_path, keys=keys, fast_path=fast_path) as site:
        site.put_pod_behind_nat()
        site.start()
        site.healthy(site.pod)
        rounds = [
            [float(site.python(at, LATENCY)) for at in (site.app, site.pod)] for _ in range(3)
        ]
    direct_s, nat_s = map(min, zip(*rounds, strict=True))
    sys.stdout.write(
        f"{keys=} {fast_path=}: direct {1e6 * direct_s:.0f} us, NAT {1e6 * nat_s:.0f} us\n"
    )
    assert nat_s <= 2 * direct_s
