"""A socket whose link is slower than its sender, in a network namespace of its own."""

import os
import shutil
import subprocess
import sys

import pytest

from corfu.fastpath import native
from tests.integration.running import DEADLINE_S

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.rule("full-buffer-queues")]

SHAPE = "ip link set lo up; tc qdisc add dev lo root tbf rate 20mbit burst 128kb limit 8mb"

PROGRAM = """
import asyncio, socket, sys
from corfu.fastpath import native
from corfu.runtime.udp import bind_udp

async def main():
    module = native() if sys.argv[1] == "rust" else None
    a, b = [await bind_udp("127.0.0.1", 0, native=module) for _ in range(2)]
    a.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65_536)
    received = bytearray()
    b.listen(lambda data, _sender: received.extend(data))
    expected = bytearray()
    for is_segmented in (True, False):
        a.set_segmentation(b.address, is_segmented)
        for part in range(10):
            datagrams = [bytes([part, number]) * 600 for number in range(100)]
            a.send([(data, b.address) for data in datagrams])
            expected += b"".join(datagrams)
        assert a.counters.blocked == 0
        while len(received) < len(expected):
            await asyncio.sleep(0.01)
    # The kernel's receive queues may reorder datagrams between CPUs.
    split = lambda data: sorted(data[at : at + 1200] for at in range(0, len(data), 1200))
    assert split(received) == split(expected)
    udp = [line.split() for line in open("/proc/net/snmp") if line.startswith("Udp:")]
    assert int(dict(zip(*udp))["SndbufErrors"]) > 0, "the buffer was never full"

asyncio.run(asyncio.wait_for(main(), 20))
"""


@pytest.mark.parametrize("kind", ["python", "rust"])
def test_datagrams_that_exceed_the_send_buffer_all_arrive(kind):
    if os.geteuid() != 0 or not all(map(shutil.which, ("unshare", "ip", "tc"))):
        pytest.skip("needs root, unshare and iproute2")
    if kind == "rust" and native() is None:
        pytest.skip("needs the fast path")
    command = ["unshare", "--net", "sh", "-ec", f'{SHAPE}; exec "$@"', "-"]
    subprocess.run([*command, sys.executable, "-c", PROGRAM, kind], check=True, timeout=DEADLINE_S)
