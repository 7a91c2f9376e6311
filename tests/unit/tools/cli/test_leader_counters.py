"""The problems that only the leader's counters show."""

from dataclasses import dataclass
from types import SimpleNamespace

from corfu.messages import VACANCY_COUNTER
from corfu.tools.cli.clients import admin_client


@dataclass
class OneLeader:
    problems: tuple = ()
    leader_address = "leader"
    replicas = (SimpleNamespace(address="leader", answer=object()),)


async def test_vacancy_is_reported_although_the_first_requests_time_out(monkeypatch):
    replies = [{}, {}, {"leader": {f"{VACANCY_COUNTER}2": 1}}]

    async def counts(servers):
        assert servers == ["leader"]
        return replies.pop(0)

    monkeypatch.setattr(admin_client, "with_replica_disks", lambda health, _: health)
    client = SimpleNamespace(counts=counts)
    health = await admin_client.AdminClient._with_replica_counters(client, OneLeader())
    (problem,) = health.problems
    assert "was removed by a recovery" in problem
