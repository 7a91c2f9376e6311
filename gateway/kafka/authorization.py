"""The checks with which the request table declares what a tenant needs for each request.

The operations and error codes are those of Kafka's broker with its StandardAuthorizer. A check
depends only on names, so a denial does not reveal whether a resource exists. The checks of a row
run in order, each around the later ones and the handler.
"""

from __future__ import annotations

import copy
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import compress
from typing import Any

from msgspec import Struct

from corfu.cluster.rights import CLUSTER_NAME, Operation, ResourceType
from corfu.gateway.core.access import Principal
from corfu.gateway.kafka.handlers.config_defs import ConfigResourceType
from corfu.gateway.kafka.state.errors import Code, RefusedError

from . import messages as m
from . import wire
from .messages import Request, RequestContext

Serve = Callable[[Any], Awaitable[Any]]
"""Passes a request to the later checks and the handler, and returns the response."""

DENIED = {
    ResourceType.TOPIC: Code.TOPIC_AUTHORIZATION_FAILED,
    ResourceType.GROUP: Code.GROUP_AUTHORIZATION_FAILED,
    ResourceType.CLUSTER: Code.CLUSTER_AUTHORIZATION_FAILED,
    ResourceType.TRANSACTIONAL_ID: Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
}
"""The error code of a denial, by resource type."""

_CHECK_US = 1
"""Estimated cost of checking one name."""

_TRANSACTION_KEY = 1


def denial(operation: Operation, resource_type: ResourceType) -> RefusedError:
    """Return the error for a denied operation."""
    text = f"Authorization failed: this key has no right to {operation} on this {resource_type}."
    return RefusedError(DENIED[resource_type], text)


def require(tenant: Principal, operation: Operation, kind: ResourceType, name: str) -> None:
    """Raise RefusedError unless the tenant may perform the operation on a resource."""
    if not tenant.check(operation, kind, name):
        raise denial(operation, kind)


class Check(Struct, frozen=True):
    """An operation that a request performs on resources of one type."""

    operation: Operation
    resource_type: ResourceType

    async def apply(
        self, tenant: Principal, context: RequestContext, serve: Serve, request: Any
    ) -> Any:
        """Return the response for a tenant, or raise RefusedError to deny the whole request."""
        raise NotImplementedError


def serve_checked(
    checks: Sequence[Check],
    handler: Callable[[Any, RequestContext], Awaitable[Any]],
    tenant: Principal,
    context: RequestContext,
    request: Request,
) -> Awaitable[Any]:
    """Start a tenant's request. If all checks are `InHandler`, the handler is called at once."""
    serve: Serve = lambda allowed: handler(allowed, context)  # noqa: E731
    for check in reversed(checks):
        if not isinstance(check, InHandler):
            serve = partial(check.apply, tenant, context, serve)
    return serve(request)


class InHandler(Check, frozen=True):
    """A check that the handler makes, because it needs the gateway state to learn the names."""


class OnCluster(Check, frozen=True):
    """An operation on the cluster, where tenants have no rights."""

    resource_type: ResourceType = ResourceType.CLUSTER

    async def apply(
        self, tenant: Principal, context: RequestContext, serve: Serve, request: Any
    ) -> Any:
        """See `Check`."""
        require(tenant, self.operation, self.resource_type, CLUSTER_NAME)
        return await serve(request)


class Named(Check, frozen=True):
    """The whole request needs the right to the name, or to all names, in its field `field`."""

    field: str

    async def apply(
        self, tenant: Principal, context: RequestContext, serve: Serve, request: Any
    ) -> Any:
        """See `Check`."""
        value = getattr(request, self.field)
        if isinstance(value, str):
            require(tenant, self.operation, self.resource_type, value)
        else:
            async for name in context.budget.paced(value or (), _CHECK_US):
                require(tenant, self.operation, self.resource_type, name)
        return await serve(request)


class EachItem(Check, frozen=True):
    """Each item of a list needs the right. The handler gets only the items that are allowed.

    Attributes:
        items: The request's list.
        name: The field of an item that holds the name; None if the items are names.
        results: The response's list, to which the errors of denied items are appended.
        is_atomic: Whether a denied item prevents the others too.
    """

    items: str
    name: str | None
    results: str
    is_atomic: bool = False

    def resource_of(self, request: Any, item: Any) -> tuple[ResourceType, str]:
        """Return the type and the name of the resource that an item refers to."""
        return self.resource_type, item if self.name is None else getattr(item, self.name)

    async def apply(
        self, tenant: Principal, context: RequestContext, serve: Serve, request: Any
    ) -> Any:
        """See `Check`."""
        items, budget = getattr(request, self.items), context.budget
        checks = (tenant.check(self.operation, *self.resource_of(request, e)) for e in items)
        is_allowed = await budget.collect(checks, _CHECK_US)
        if all(is_allowed):
            return await serve(request)
        kind = m.RESPONSES[type(request)]
        response, is_served = kind(), any(is_allowed) and not self.is_atomic
        if is_served:
            # Not `replace`: `__post_init__` would restore the list from an old version's fields.
            allowed = copy.copy(request)
            setattr(allowed, self.items, list(compress(items, is_allowed)))
            response = await serve(allowed)
        setattr(response, self.results, results := list(getattr(response, self.results)))
        for item, is_item_allowed in zip(items, is_allowed, strict=True):
            if not is_item_allowed:
                error = denial(self.operation, self.resource_of(request, item)[0])
            elif is_served:
                continue
            else:
                error = RefusedError(Code.OPERATION_NOT_ATTEMPTED)
            results.append(await budget.run(wire.error_item(kind, self.results, item, error)))
        return response


class CoordinatorKeys(EachItem, frozen=True):
    """The keys of FindCoordinator, which are groups or transactional ids."""

    def resource_of(self, request: Any, item: Any) -> tuple[ResourceType, str]:
        """See `EachItem`."""
        is_transaction = request.key_type == _TRANSACTION_KEY
        return ResourceType.TRANSACTIONAL_ID if is_transaction else self.resource_type, item


class ConfigResources(EachItem, frozen=True):
    """The resources of a config request. Any but a topic or a group belongs to the cluster."""

    def resource_of(self, request: Any, item: Any) -> tuple[ResourceType, str]:
        """See `EachItem`."""
        if item.resource_type == ConfigResourceType.TOPIC:
            return ResourceType.TOPIC, item.resource_name
        if item.resource_type == ConfigResourceType.GROUP:
            return ResourceType.GROUP, item.resource_name
        return ResourceType.CLUSTER, CLUSTER_NAME


class Listed(Check, frozen=True):
    """A listing omits the resources without the right.

    Attributes:
        results: The list to filter.
        name: The field of its items that holds the name.
        within: If set, the response's list whose items each have such a list.
    """

    results: str
    name: str
    within: str | None = None

    async def apply(
        self, tenant: Principal, context: RequestContext, serve: Serve, request: Any
    ) -> Any:
        """See `Check`."""
        response = await serve(request)
        for holder in [response] if self.within is None else getattr(response, self.within):
            shown = [
                each
                async for each in context.budget.paced(getattr(holder, self.results), _CHECK_US)
                if tenant.allows(self.operation, self.resource_type, getattr(each, self.name))
            ]
            setattr(holder, self.results, shown)
        return response


class ProducerId(Check, frozen=True):
    """InitProducerId needs the right to its transactional id, or else to write to any topic."""

    async def apply(
        self, tenant: Principal, context: RequestContext, serve: Serve, request: Any
    ) -> Any:
        """See `Check`."""
        rules = tenant.rules
        if request.transactional_id is not None:
            require(tenant, self.operation, self.resource_type, request.transactional_id)
        elif rules is not None and not rules.allows_any(self.operation, ResourceType.TOPIC):
            require(tenant, Operation.IDEMPOTENT_WRITE, ResourceType.CLUSTER, CLUSTER_NAME)
        return await serve(request)


class CommittedTopics(Check, frozen=True):
    """The topics of OffsetFetch: a named one gets an error, and any other is omitted."""

    async def apply(
        self, tenant: Principal, context: RequestContext, serve: Serve, request: Any
    ) -> Any:
        """See `Check`."""
        response: m.OffsetFetchResponse = await serve(request)
        budget, right = context.budget, (self.operation, self.resource_type)
        requested = {each.group_id: each async for each in budget.paced(request.groups, _CHECK_US)}
        for group in response.groups:
            topics, is_named = [], requested[group.group_id].topics is not None
            async for topic in budget.paced(group.topics, _CHECK_US):
                if (tenant.check if is_named else tenant.allows)(*right, topic.name):
                    topics.append(topic)
                elif is_named:
                    denied = partial(
                        m.OffsetFetchResponse.Partition,
                        metadata="",
                        error_code=DENIED[self.resource_type],
                    )
                    partitions = (denied(each.partition_index) for each in topic.partitions)
                    topic.partitions = await budget.collect(partitions, _CHECK_US)
                    topics.append(topic)
            group.topics = topics
        return response


class AssignedTopics(Check, frozen=True):
    """ConsumerGroupDescribe shows a group only if the tenant has the right to its topics."""

    async def apply(
        self, tenant: Principal, context: RequestContext, serve: Serve, request: Any
    ) -> Any:
        """See `Check`."""
        response: m.ConsumerGroupDescribeResponse = await serve(request)
        groups = []
        for group in response.groups:
            names = await context.budget.count(
                topic.topic_name
                for member in group.members
                for assignment in filter(None, (member.assignment, member.target_assignment))
                for topic in assignment.topic_partitions
            )
            if all(tenant.check(self.operation, self.resource_type, name) for name in names):
                groups.append(group)
            else:
                text = "The group has topics that this key has no right to describe."
                groups.append(type(group)(DENIED[self.resource_type], text, group.group_id))
        response.groups = groups
        return response
