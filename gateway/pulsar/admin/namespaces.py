"""Admin requests about the cluster, tenants and namespaces.

A namespace exists if it was created or has a topic, and a tenant if it was created or has a
namespace. The right on either is the right on the prefix of its streams' names.
"""

from __future__ import annotations

from collections.abc import Iterable
from http import HTTPStatus

from msgspec import Struct
from msgspec.structs import replace

from corfu.cluster.rights import Operation
from corfu.gateway.core.http_exchange import HttpError
from corfu.gateway.core.pulsar_rows import NamespaceRow, Strategy
from corfu.gateway.pulsar.protocol.names import DEFAULT_NAMESPACE, checked_namespace, stream_prefix
from corfu.health.problems import ProblemCode

from .calls import CLUSTER, AdminCall, AdminResponse, conflict, not_found, precondition_failed

NAMESPACES_MAX = 1000
"""The limit on the stored namespaces in which a key other than an admin's may create topics."""


class _Policies(Struct, rename={"deduplication": "deduplicationEnabled"}):
    deduplication: bool | None = None
    schema_compatibility_strategy: Strategy | None = None


_UNSUPPORTED_POLICIES = (
    *("retention_policies", "message_ttl_in_seconds", "backlog_quota_map", "persistence"),
    *("subscription_expiration_time_minutes", "inactive_topic_policies", "compaction_threshold"),
    *("encryption_required", "schema_validation_enforced", "subscription_types_enabled"),
    *("autoTopicCreationOverride", "autoSubscriptionCreationOverride", "offload_policies"),
    *("max_producers_per_topic", "max_consumers_per_topic", "max_consumers_per_subscription"),
    *("max_unacked_messages_per_consumer", "max_unacked_messages_per_subscription"),
    *("max_subscriptions_per_topic", "max_topics_per_namespace", "delayed_delivery_policies"),
    *("publishMaxMessageRate", "topicDispatchRate", "subscriptionDispatchRate"),
)
"""Admin clients send all fields of a namespace's policies. These must be null or empty."""


def _is_set(value: object) -> bool:
    if isinstance(value, dict):
        return any(each not in (None, {}, []) for each in value.values())
    return bool(value)


def _refuse_fields(call: AdminCall, names: Iterable[str], remedy: str) -> None:
    """Refuse a request whose body sets any of these fields, which would have no effect."""
    body = call.json(dict[str, object], {})
    if found := [name for name in names if _is_set(body.get(name))]:
        raise precondition_failed(f"{found[0]} is not supported: {remedy}")


def _refuse_grants(call: AdminCall, name: str) -> None:
    """Refuse a field that grants rights. Without keys, every client already has all of them."""
    if call.caller.principal is not None:
        _refuse_fields(call, [name], "give rights to a key with `corfu key allow`")


async def check_health(call: AdminCall) -> AdminResponse:
    """Succeed if messages can be sent and read."""
    return await _fail_during_outages(call, ignored=())


async def check_ready(call: AdminCall) -> AdminResponse:
    """Like `check_health`, but succeed in a full cluster, whose consumers still need a gateway."""
    return await _fail_during_outages(call, ignored=(ProblemCode.CLUSTER_FULL,))


async def _fail_during_outages(call: AdminCall, ignored: Iterable[ProblemCode]) -> AdminResponse:
    if codes := (await call.service.health.outages()).difference(ignored):
        # The caller has no token, so it learns no addresses.
        labels = ", ".join(sorted(each.label for each in codes))
        raise HttpError(HTTPStatus.SERVICE_UNAVAILABLE, f"{labels}: see corfu status")
    await call.service.catalog.catch_up()
    return AdminResponse(b"ok", {"content-type": "text/plain"})


async def list_clusters(_call: AdminCall) -> list[str]:
    """List the only cluster."""
    return [CLUSTER]


async def list_tenants(call: AdminCall) -> list[str]:
    """List the tenants that the caller may describe."""
    found = {each.partition("/")[0] for each in await _namespaces(call)}
    stored, allows = call.service.catalog.tenants(), call.caller.allows
    return sorted(found | {e for e in stored if allows(Operation.DESCRIBE, stream_prefix(e))})


async def get_tenant(call: AdminCall) -> dict[str, list[str]]:
    """Describe a tenant. It has no admin roles, because rights belong to keys."""
    await _existing_tenant(call)
    return {"adminRoles": [], "allowedClusters": [CLUSTER]}


async def create_tenant(call: AdminCall) -> None:
    """Create a tenant. This creates no key."""
    tenant = call.path["tenant"]
    checked_namespace(f"{tenant}/default")
    _refuse_grants(call, "adminRoles")
    if tenant in await list_tenants(call):
        raise conflict(f"tenant {tenant} already exists")
    await call.service.catalog.set_tenant(tenant, exists=True)


async def delete_tenant(call: AdminCall) -> None:
    """Delete a tenant that has no namespaces."""
    if namespaces := await list_namespaces(call):
        raise conflict(f"the tenant still has the namespace {namespaces[0]}: delete that first")
    await call.service.catalog.set_tenant(call.path["tenant"], exists=False)


async def list_namespaces(call: AdminCall) -> list[str]:
    """List a tenant's namespaces that the caller may describe."""
    tenant = await _existing_tenant(call)
    return sorted(each for each in await _namespaces(call) if each.startswith(f"{tenant}/"))


async def get_policies(call: AdminCall) -> dict[str, object]:
    """Describe a namespace's policies."""
    row = await _row(call)
    return {
        "replication_clusters": [CLUSTER],
        "deduplicationEnabled": row.deduplication,
        "schema_compatibility_strategy": row.schema_strategy.name,
    }


async def create_namespace(call: AdminCall) -> None:
    """Create a namespace, with its deduplication and its strategy for schemas."""
    _refuse_fields(call, _UNSUPPORTED_POLICIES, "omit it. A retention can be set for each topic")
    _refuse_grants(call, "auth_policies")
    policies = call.json(_Policies, _Policies())
    if call.namespace in await _namespaces(call):
        raise conflict(f"namespace {call.namespace} already exists")
    strategy = policies.schema_compatibility_strategy or Strategy.UNDEFINED
    await _change(call, deduplication=policies.deduplication, schema_strategy=strategy)


async def delete_namespace(call: AdminCall) -> None:
    """Delete a namespace that has no topics."""
    await _row(call)
    if call.namespace == DEFAULT_NAMESPACE:
        raise precondition_failed(f"{DEFAULT_NAMESPACE} cannot be deleted")
    if await call.service.catalog.topics(call.namespace):
        raise conflict(f"namespace {call.namespace} still has topics: delete them first")
    await call.service.catalog.set_namespace(call.namespace, None)


async def get_deduplication(call: AdminCall) -> bool | None:
    """Return a namespace's deduplication policy, if it has one."""
    return (await _row(call)).deduplication


async def set_deduplication(call: AdminCall) -> None:
    """Enable or disable deduplication for the topics that have no policy of their own."""
    await _row(call)
    await _change(call, deduplication=call.json(bool))


async def remove_deduplication(call: AdminCall) -> None:
    """Return a namespace to the gateways' default."""
    await _row(call)
    await _change(call, deduplication=None)


async def get_schema_strategy(call: AdminCall) -> Strategy:
    """Return a namespace's schema compatibility strategy."""
    return (await _row(call)).schema_strategy


async def set_schema_strategy(call: AdminCall) -> None:
    """Set a namespace's schema compatibility strategy."""
    await _row(call)
    await _change(call, schema_strategy=call.json(Strategy))


async def _namespaces(call: AdminCall) -> set[str]:
    """Return the namespaces on which the caller has a right, or on one of whose topics."""
    catalog, allows = call.service.catalog, call.caller.allows
    used = {
        name.namespace for name in await catalog.topics() if allows(Operation.DESCRIBE, name.stream)
    }
    stored = DEFAULT_NAMESPACE, *catalog.namespaces()
    return used | {each for each in stored if allows(Operation.DESCRIBE, stream_prefix(each))}


async def _existing_tenant(call: AdminCall) -> str:
    if (tenant := call.path["tenant"]) not in await list_tenants(call):
        raise not_found(f"tenant {tenant[:128]}")
    return tenant


async def _row(call: AdminCall) -> NamespaceRow:
    catalog = call.service.catalog
    if not await catalog.has_namespace(call.namespace):
        raise not_found(f"namespace {call.namespace}")
    return catalog.namespace(call.namespace)


async def _change(call: AdminCall, **policies: object) -> None:
    catalog, caller = call.service.catalog, call.caller
    if not caller.is_admin and call.namespace not in (stored := catalog.namespaces()):
        own = sum(caller.allows(Operation.CREATE, stream_prefix(each)) for each in stored)
        if own >= NAMESPACES_MAX:
            text = f"a key may create at most {NAMESPACES_MAX:,} namespaces: delete one first"
            raise HttpError(HTTPStatus.FORBIDDEN, text)
    await catalog.change_namespace(call.namespace, lambda row: replace(row, **policies))
    await call.service.refresh()
