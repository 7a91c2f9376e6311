"""The roles of the replicas and the transfer of leadership, for commands and the console."""

from __future__ import annotations

import random
from contextlib import suppress
from dataclasses import dataclass

from corfu.admin.admin_client import AdminClient, statuses
from corfu.admin.errors import AdminError
from corfu.admin.goal_client import leader_client
from corfu.cluster.addresses import parse_addresses
from corfu.errors import UnavailableError
from corfu.health.status import ClusterStatus
from corfu.health.summary import leader_of
from corfu.messages import GetFeatures, ReplicaRole, ReplicaStatus, StatusIs, Transfer
from corfu.types import Epoch, ReplicaId, Slot

_STATUS_S = 2.0

_TRANSFER_ASK_S = 0.5

_TRANSFER_POLL_S = 0.1

_ROLES = {
    ReplicaRole.LEADS: "leads",
    ReplicaRole.FOLLOWS: "follows",
    ReplicaRole.ELECTING: "electing",
    ReplicaRole.IN_DOUBT: "in doubt",
}


@dataclass(frozen=True, slots=True)
class ReplicaRow:
    """One row of the replica table. `answer` is the replica's status, or None if it is down."""

    member: ReplicaStatus
    answer: StatusIs | None
    role: str
    behind: int | None
    """Number of chosen Paxos slots that the replica has not applied yet."""


def replica_rows(health: ClusterStatus) -> tuple[ReplicaRow, ...]:
    """Return a row for each replica, based on its own status reply.

    Replies are matched by id and incarnation, because a process with the same id but another data
    folder is not part of the cluster, and its status is meaningless.
    """
    answers = {
        (replica.answer.replica, replica.answer.incarnation): replica.answer
        for replica in health.replicas
        if replica.answer is not None
    }
    chosen = max((answer.chosen_until for answer in answers.values()), default=Slot(0))
    lines: list[ReplicaRow] = []
    for member in health.best.replicas:
        answer = answers.get((member.replica, member.incarnation))
        behind = None if answer is None else chosen - answer.applied
        role = "down" if answer is None else _ROLES[answer.role]
        lines.append(ReplicaRow(member, answer, role, behind))
    return tuple(lines)


async def transfer_leadership(
    client: AdminClient,
    cluster: str,
    to: ReplicaId,
    timeout_s: float,
    rng: random.Random,
    *,
    dry_run: bool,
) -> tuple[ReplicaId, Epoch]:
    """Make replica `to` the leader. Return the previous leader and the current epoch.

    Raises:
        AdminError: The replica is unknown, or does not respond.
        UnavailableError: There is no leader, or the replica did not become it in time.
    """
    now = client.driver.now
    until = now() + timeout_s
    health = await client.health(cluster, min(timeout_s, _STATUS_S))
    leader = health.leader
    if leader is None:
        raise UnavailableError(health.no_leader_text)
    await client.require_supported(leader, timeout_s)
    before = leader.replica
    if before == to:
        return before, leader.layout.epoch
    line = next((each for each in replica_rows(health) if each.member.replica == to), None)
    if line is None:
        raise AdminError(f"replica {to} is not a member: see corfu sequencer status")
    if line.answer is None or not line.answer.votes:
        raise AdminError(f"replica {to} does not answer, or does not vote")
    listed = parse_addresses(cluster)
    # Neither the cluster string nor a removed replica's layout lists a replacement replica.
    members = tuple({*listed, *(each.address for each in health.replicas)})
    async with leader_client(client, listed, timeout_s, rng) as connected:
        if dry_run:
            # A plan gets its revision with its first request to the leader.
            await connected.ask_leader(
                GetFeatures(connected.endpoint.new_request()), until, "transfer"
            )
            return before, leader.layout.epoch
        while now() < until:
            # Ask each leader in turn, because another replica may win an election first.
            if leader is not None and leader.replica == to:
                return before, leader.layout.epoch
            if leader is not None:
                request = Transfer(connected.endpoint.new_request(), to)
                with suppress(UnavailableError):
                    await connected.ask_leader(request, until, "transfer", _TRANSFER_ASK_S)
            await client.driver.sleep(_TRANSFER_POLL_S)
            leader = leader_of(await statuses(connected.endpoint, members, _TRANSFER_ASK_S))
    raise UnavailableError(f"replica {to} does not lead after {timeout_s:g} s", "unknown")


def transfer_plan(before: int, to: int) -> str:
    """Describe the steps of a leadership transfer."""
    return f"replica {before} asks replica {to} to lead; a new epoch begins"
