"""The queues of the datagrams that wait for room in the send buffer."""

import pytest

from corfu.runtime.backlog import Backlog
from corfu.runtime.segmentation import GsoBatch
from corfu.types import Address

pytestmark = pytest.mark.rule("full-buffer-queues")


def batch(port, length):
    return GsoBatch(bytes(length), Address("127.0.0.1", port), 0, 1)


def test_peers_take_turns_and_each_keeps_its_order():
    backlog = Backlog()
    for port, length in [(1, 1), (1, 2), (1, 3), (2, 4), (2, 5)]:
        assert backlog.put(batch(port, length))
    assert [len(each.data) for each in iter(backlog.take, None)] == [1, 4, 2, 5, 3]


def test_one_peer_leaves_room_for_the_others():
    backlog = Backlog()
    for _ in range(2):
        counts = [sum(backlog.put(batch(port, 1 << 16)) for _ in range(99)) for port in (1, 2, 3)]
        assert counts == [64, 32, 16]
        assert len(list(iter(backlog.take, None))) == sum(counts)
