"""Submitting a goal to the leader and waiting for it to finish.

This module uses only ports, so the simulator runs the same code. A submitted goal belongs to the
cluster, so the submitter may disconnect. Submitting the same goal again finds the existing one.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import AsyncIterator, Callable

from corfu.admin.admin_client import AdminClient, statuses
from corfu.client.cluster import Cluster
from corfu.client.settings import ClientSettings
from corfu.cluster.goals import Goal, GoalRecord, GoalStatus
from corfu.errors import Outcome, UnavailableError
from corfu.messages import GoalIs, Rejected, SetGoal, StatusIs
from corfu.types import Address, ClusterId, GoalId

_REPLY_TIMEOUT_S = 3.0
"""Timeout per request. A new leader first waits a second to learn which units are alive."""

_POLL_S = 0.25
_STATUS_S = 1.0


async def set_goal(
    cluster: Cluster, goal: Goal, timeout_s: float, *, dry_run: bool = False, undo: bool = False
) -> GoalIs:
    """Submit a goal, cancel it (`undo`), or only plan either. Return the leader's reply.

    Raises:
        UnavailableError: No leader replied in time. Unless this is a dry run, the goal may have
            been submitted.
    """
    deadline = cluster.endpoint.now() + timeout_s
    message = SetGoal(cluster.endpoint.new_request(), goal, dry_run, undo)
    outcome: Outcome = "not_applied" if dry_run else "unknown"
    try:
        reply = await cluster.ask_until_ready(message, deadline, f"{goal}", _REPLY_TIMEOUT_S)
    except UnavailableError as error:
        raise UnavailableError(str(error), outcome) from error
    if not isinstance(reply, GoalIs):
        answer = reply.detail if isinstance(reply, Rejected) else type(reply).__name__
        raise UnavailableError(f"{goal}: the leader answered: {answer}", outcome)
    return reply


async def newest_status(cluster: Cluster) -> StatusIs | None:
    """Return the status of the replica that has applied the most slots; None if none responds."""
    answers = await statuses(cluster.endpoint, cluster.replicas, _STATUS_S)
    return max(answers, key=lambda answer: (answer.applied, answer.granting), default=None)


async def watch(
    cluster: Cluster, id_: GoalId, on_status: Callable[[StatusIs], None], timeout_s: float
) -> GoalRecord:
    """Wait until a goal finishes and return its record. `on_status` receives each status.

    Raises:
        UnavailableError: No replica that knows the goal responded for `timeout_s`.
    """
    heard_at = cluster.endpoint.now()
    while True:
        status = await newest_status(cluster)
        known = [] if status is None else [r for r in status.goal_records if r.goal.id == id_]
        if status is not None and known:
            heard_at = cluster.endpoint.now()
            on_status(status)
            if known[0].status is not GoalStatus.ACTIVE:
                return known[0]
        elif cluster.endpoint.now() - heard_at >= timeout_s:
            raise UnavailableError("no replica that knows the goal is responding", "unknown")
        await cluster.endpoint.sleep(_POLL_S)


WATCH_TIMEOUT_S = 30.0
"""How long to keep waiting for a goal while no replica responds. Elections take less."""


@contextlib.asynccontextmanager
async def leader_client(
    client: AdminClient, replicas: tuple[Address, ...], timeout_s: float, rng: random.Random
) -> AsyncIterator[Cluster]:
    """Yield a `Cluster` that uses an admin client's socket, and has fetched a layout."""

    def learn(cluster: ClusterId) -> None:
        client.driver.link.cluster = cluster

    cluster = Cluster(client.driver, ClientSettings(), rng, replicas, learn)
    try:
        await cluster.open(timeout_s)
        yield cluster
    finally:
        cluster.close()
