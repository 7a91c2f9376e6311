"""Refuses the configs that would promise more durability than the cluster provides."""

from __future__ import annotations

from collections.abc import Mapping

from corfu.client.log_client import LogClient
from corfu.cluster.kafka_gateways import COPIES_CONFIG
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.topic_copies import required_copies
from corfu.messages import GetStatus, StatusIs
from corfu.types import SyncMode

_FLUSH_CONFIGS = "flush.messages", "flush.ms"
_NEVER = 2**63 - 1
"""The default of both, with which Kafka leaves flushing to the operating system."""


async def fetch_copies(log: LogClient) -> int:
    """Return how many copies the cluster keeps with all units up. May raise UnavailableError."""
    request, deadline = GetStatus(log.endpoint.new_request()), log.internals.deadline(None)
    status = await log.directory.expect(StatusIs, request, deadline, "read the number of copies")
    return status.wanted_replicas


async def check_durability(
    log: LogClient, before: Mapping[str, str], after: Mapping[str, str]
) -> None:
    """Raise RefusedError if a change of validated configs asks for more copies or for fsync."""
    changed = {name: value for name, value in after.items() if value != before.get(name)}
    cluster, copies = log.internals.backend.cluster, required_copies(changed)
    if copies > 1:
        # An operator may just have changed the number.
        await cluster.refresh()
    if copies > (kept := cluster.layout.min_replicas):
        raise RefusedError(
            Code.INVALID_CONFIG,
            f"{COPIES_CONFIG}={copies} would not apply, because the cluster acknowledges a record "
            f"with {kept}: lower it, or raise --min-copies with `corfu chain copies`",
        )
    for name in _FLUSH_CONFIGS:
        value = int(changed.get(name, _NEVER))
        if value < _NEVER and cluster.layout.sync is not SyncMode.ALWAYS:
            raise RefusedError(
                Code.INVALID_CONFIG,
                f"{name}={value} would not apply, because the cluster leaves flushing to the "
                "operating system: omit it, or use a cluster with the sync mode always",
            )
