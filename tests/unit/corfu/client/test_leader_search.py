"""How quickly a client finds the next leader after its leader has failed."""

import pytest

from corfu.client.log_client import LogClient
from corfu.messages import GetToken, Message, NotLeader
from corfu.types import Address, Epoch
from tests.unit.corfu.client_world import DROP, REPLICAS, Drop, FakeCluster, run

OLD, NEW, OTHER = REPLICAS


def search_s(elected_s: float, leader: Address, *, hint: Address | None) -> float:
    """Return the duration of an append whose leader, OLD, stops replying as it starts.

    Args:
        elected_s: Time at which there is a leader again.
        leader: That leader.
        hint: The leader that the other replicas name until then.
    """

    async def test(cluster: FakeCluster, log: LogClient) -> float:
        await log.append(b"found OLD")
        began = cluster.now()

        async def gone(to: Address, message: Message) -> Message | Drop | None:
            if not isinstance(message, GetToken):
                return None
            elected = cluster.now() - began >= elected_s
            if elected and to == leader:
                return None
            if to == OLD:
                return DROP
            return NotLeader(message.request, Epoch(1), leader if elected else hint)

        cluster.script = gone
        await log.append(b"x", timeout=20.0)
        return cluster.now() - began

    return run(test)


@pytest.mark.parametrize("elected_s", [0.2, 0.35, 0.45, 0.55, 0.65])
@pytest.mark.parametrize("leader", [NEW, OTHER])
@pytest.mark.parametrize("hint", [None, OLD])
def test_new_leader_is_found_soon_though_others_still_name_the_silent_one(
    elected_s: float, leader: Address, hint: Address | None
) -> None:
    # The old leader times out after 0.4 s. From then on the waits only double.
    assert search_s(elected_s, leader, hint=hint) <= 1.5 * max(elected_s, 0.4)


def test_leader_that_was_silent_for_a_while_is_asked_again() -> None:
    assert search_s(0.5, OLD, hint=OLD) <= 1.0
    assert search_s(3.0, OLD, hint=OLD) <= 4.5


def test_replica_that_timed_out_gets_a_shorter_timeout() -> None:
    # It is tried again once it is no longer avoided, while there is still no leader.
    assert search_s(0.95, NEW, hint=None) <= 1.6
