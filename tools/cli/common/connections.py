"""Opens admin clients with the access key of the running command."""

from __future__ import annotations

import contextlib
import os
import random
from collections.abc import AsyncIterator, Awaitable, Callable

from corfu.admin.admin_client import AdminClient
from corfu.admin.goal_client import leader_client
from corfu.admin.sequencer_client import transfer_leadership
from corfu.client.cluster import Cluster
from corfu.cluster.addresses import parse_addresses
from corfu.cluster.goals import Goal, GoalKind
from corfu.errors import UnavailableError
from corfu.health.status import ClusterStatus
from corfu.keys import OWN_NUMBER, AccessKey, Role, number_of
from corfu.messages import StatusIs
from corfu.ports import DeniedError
from corfu.runtime.endpoint import client_driver
from corfu.runtime.key_files import find_cluster_keys
from corfu.runtime.tcp_probe import probe_tcp
from corfu.types import Address, ClusterId, Epoch, GoalId, ReplicaId, UnitId

from .common_options import CommonOptions
from .failure import CommandError
from .options import own_key, warn
from .runner import Result, run


def connect_admin(
    replicas: tuple[Address, ...], cluster: ClusterId | None = None
) -> contextlib.AbstractAsyncContextManager[AdminClient]:
    """Open an admin client for these replicas and their units, with the command's access key."""
    return connect_admin_with_key(own_key(), replicas, cluster)


@contextlib.asynccontextmanager
async def connect_admin_with_key(
    key: AccessKey | None, replicas: tuple[Address, ...], cluster: ClusterId | None = None
) -> AsyncIterator[AdminClient]:
    """Open an admin client with the given access key, or none, ignoring the command's key."""
    async with client_driver(replicas, cluster, key=key) as driver:
        yield AdminClient(driver, key, probe_tcp)


async def with_any_key(
    replicas: tuple[Address, ...], query: Callable[[AdminClient], Awaitable[Result]]
) -> Result:
    """Run `query` against a cluster whose replicas may not have our cluster key yet.

    While a replica lacks the key, this retries with the older cluster keys in the file, and finally
    with no key. An attacker on the network path could force that fallback and forge the reply. Use
    it only for the health checks of a rolling restart, never for records or admin requests.

    Raises:
        DeniedError: Every attempt was denied. The error is that of the first attempt.
    """
    key = own_key()
    keys = [] if key is None else [key]
    if key is not None and number_of(key.name) == OWN_NUMBER:
        keys = [each.key(Role.ADMIN) for each in reversed(find_cluster_keys(warn=warn))]
    partial: list[Result] = []
    errors: list[DeniedError | CommandError | UnavailableError] = []
    for each in (*keys, None):
        async with connect_admin_with_key(each, replicas) as client:
            try:
                found = await query(client)
            except (DeniedError, CommandError, UnavailableError) as error:
                errors.append(error)
            else:
                if not client.denials:
                    return found
                partial.append(found)
            if not client.may_lack_key:
                break
    if partial:
        return partial[0]
    raise errors[0]


async def ask_replicas(replicas: tuple[Address, ...], budget_s: float) -> list[StatusIs]:
    """Open an admin client and return the status from each replica that responds."""
    async with connect_admin(replicas) as client:
        return await client.statuses(replicas, budget_s)


async def ask_health(cluster: str, budget_s: float) -> ClusterStatus:
    """Open an admin client and assess the cluster once. See `AdminClient.health`."""
    async with connect_admin(parse_addresses(cluster)) as client:
        return await client.health(cluster, budget_s)


def run_admin(
    opts: CommonOptions, work: Callable[[AdminClient, ClusterStatus], Awaitable[Result]]
) -> Result:
    """Open an admin client, assess the cluster, and return the result of `work`."""

    async def connected() -> Result:
        async with connect_admin(parse_addresses(opts.cluster)) as client:
            return await work(client, await client.health(opts.cluster, opts.status_timeout_s))

    return run(connected())


def cluster_health(opts: CommonOptions) -> ClusterStatus:
    """Assess the cluster of a command once."""
    return run(ask_health(opts.cluster, opts.status_timeout_s))


def new_goal(kind: GoalKind, *units: int, parameters: tuple[int, ...] = ()) -> Goal:
    """Return a goal with a new random id."""
    return Goal(
        GoalId(os.urandom(16)), kind, tuple(UnitId(id_) for id_ in units), parameters=parameters
    )


@contextlib.asynccontextmanager
async def open_leader_client(opts: CommonOptions) -> AsyncIterator[Cluster]:
    """Yield a `Cluster` that is connected to the replicas and has fetched a layout."""
    replicas = parse_addresses(opts.cluster)
    async with (
        connect_admin(replicas) as client,
        leader_client(client, replicas, opts.timeout, random.SystemRandom()) as cluster,
    ):
        yield cluster


async def transfer_leader(
    cluster: str, to: ReplicaId, timeout_s: float, *, dry_run: bool
) -> tuple[ReplicaId, Epoch]:
    """Open an admin client for `transfer_leadership`."""
    async with connect_admin(parse_addresses(cluster)) as client:
        rng = random.SystemRandom()
        return await transfer_leadership(client, cluster, to, timeout_s, rng, dry_run=dry_run)
