"""The handler for Kafka's quota requests, which read and change the byte rates of keys."""

from __future__ import annotations

import math
from collections.abc import Sequence

from corfu.cluster.rights import DEFAULT_LABEL, QuotaChange, QuotaKind, RightsChange
from corfu.gateway.core.access import AccessControl
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.gateway.kafka.messages import (
    AlterClientQuotasRequest,
    AlterClientQuotasResponse,
    DescribeClientQuotasRequest,
    DescribeClientQuotasResponse,
    DescribeUserScramCredentialsRequest,
    DescribeUserScramCredentialsResponse,
    QuotaEntity,
    RequestContext,
)
from corfu.gateway.kafka.state.errors import Code, RefusedError

from .acls import leader_refusals, require_admin
from .admin_common import report_errors

_KINDS = {"producer_byte_rate": QuotaKind.PRODUCE, "consumer_byte_rate": QuotaKind.FETCH}
_USER = "user"
_ENTITY_TYPES = (_USER, "client-id", "ip")
_EXACT, _DEFAULT, _SPECIFIED = 0, 1, 2
"""The match types of a filter's component."""
_ENTRY_US = 20
"""Estimated cost of one entity."""


class ClientQuotaHandler:
    """Handles the requests of `kafka-configs` for users. Any gateway with a marked key can."""

    def __init__(self, broker: Broker, access: AccessControl) -> None:
        self._log = broker.log
        self._access = access

    async def describe(
        self, request: DescribeClientQuotasRequest, context: RequestContext
    ) -> DescribeClientQuotasResponse:
        """Handle DescribeClientQuotas. A cluster without keys has none."""
        response = DescribeClientQuotasResponse
        if not self._access.has_key:
            return response(entries=[])
        require_admin(context)
        _check_filter(request.components)
        with leader_refusals():
            rights = await self._log.tenants.rights(request_deadline(self._log))
        entries = []
        async for label, each in context.budget.paced(rights.items(), _ENTRY_US):
            limits = {key: each.quotas.of(kind) for key, kind in _KINDS.items()}
            values = [response.Value(key, n) for key, n in limits.items() if n is not None]
            if values and _matches(request, label):
                entries.append(response.Entry([QuotaEntity(_USER, label or None)], values))
        return response(entries=entries)

    async def alter(
        self, request: AlterClientQuotasRequest, context: RequestContext
    ) -> AlterClientQuotasResponse:
        """Handle AlterClientQuotas. With `validate_only`, the user need not exist."""
        if not self._access.has_key:
            text = "quotas belong to keys, and this gateway has none: see `corfu key init`"
            raise RefusedError(Code.INVALID_REQUEST, text)
        admin, results = require_admin(context), []
        deadline = request_deadline(self._log)
        async for entry in context.budget.paced(request.entries, _ENTRY_US):
            results.append(result := AlterClientQuotasResponse.Entry(entity=entry.entity))
            with report_errors(result):
                change = RightsChange(_label_of(entry.entity), quotas=_changes_of(entry.ops))
                if change.quotas and not request.validate_only:
                    with leader_refusals():
                        await self._log.tenants.change([change], deadline, admin=admin)
                    deadline = request_deadline(self._log)
        await self._access.refresh_if_available()
        return AlterClientQuotasResponse(results)

    async def describe_credentials(
        self, request: DescribeUserScramCredentialsRequest, context: RequestContext
    ) -> DescribeUserScramCredentialsResponse:
        """Handle DescribeUserScramCredentials, which `kafka-configs` sends after reading quotas.

        No credentials are stored, because passwords are derived from the cluster key.
        """
        response = DescribeUserScramCredentialsResponse
        text = "logins use access keys: see `corfu key ls`"
        results = (
            response.Result(e.name, Code.RESOURCE_NOT_FOUND, text) for e in request.users or ()
        )
        return response(results=await context.budget.collect(results, 1))


def _check_filter(components: Sequence[DescribeClientQuotasRequest.Component]) -> None:
    types = [each.entity_type for each in components]
    if len(set(types)) < len(types) or not set(types) <= set(_ENTITY_TYPES):
        text = f"a filter can name each of {', '.join(_ENTITY_TYPES)} once, and no other entity"
        raise RefusedError(Code.INVALID_REQUEST, text)
    for each in components:
        if each.match_type not in (_EXACT, _DEFAULT, _SPECIFIED) or (each.match is None) == (
            each.match_type == _EXACT
        ):
            text = "a filter needs a name for an exact match, and none for any other"
            raise RefusedError(Code.INVALID_REQUEST, text)


def _matches(request: DescribeClientQuotasRequest, label: str) -> bool:
    """Return True if a filter selects the user with this label. No other entity has quotas."""
    if not request.components:
        return not request.strict
    first, *others = request.components
    if others or first.entity_type != _USER:
        return False
    if first.match_type == _EXACT:
        return label == first.match and label != DEFAULT_LABEL
    return first.match_type == _SPECIFIED or label == DEFAULT_LABEL


def _label_of(entity: Sequence[QuotaEntity]) -> str:
    if len(entity) != 1 or entity[0].entity_type != _USER or entity[0].entity_name == "":
        text = (
            "quotas apply to a user, by name or as the default, and not to client ids or addresses"
        )
        raise RefusedError(Code.INVALID_REQUEST, text)
    return entity[0].entity_name or DEFAULT_LABEL


def _changes_of(ops: Sequence[AlterClientQuotasRequest.Op]) -> tuple[QuotaChange, ...]:
    changes: dict[str, QuotaChange] = {}
    for op in ops:
        if op.key not in _KINDS:
            text = f"the quota {op.key!r:.60} is not supported: use {' or '.join(_KINDS)}"
            raise RefusedError(Code.INVALID_REQUEST, text)
        if op.key in changes:
            raise RefusedError(Code.INVALID_REQUEST, f"the quota {op.key} is given twice")
        if not op.remove and not (math.isfinite(op.value) and op.value == int(op.value)):
            raise RefusedError(
                Code.INVALID_REQUEST, f"{op.key} must be a whole number, not {op.value}"
            )
        changes[op.key] = QuotaChange(_KINDS[op.key], None if op.remove else int(op.value))
        if problem := changes[op.key].problem():
            raise RefusedError(Code.INVALID_REQUEST, problem)
    return tuple(changes.values())
