"""The handler for Kafka's ACL requests, which read and change the rules of tenants.

An ACL is stored as given. Only those forms are accepted that a `Rule` can express.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import NamedTuple

from corfu.cluster.rights import RULES_MAX, Operation, ResourceType, RightsChange, Rule
from corfu.core.steps import Steps
from corfu.errors import AccessError, CorfuError, UnavailableError
from corfu.gateway.core.access import AccessControl
from corfu.gateway.core.failures import is_temporary
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.gateway.kafka.messages import (
    AclFilter,
    CreateAclsRequest,
    CreateAclsResponse,
    DeleteAclsRequest,
    DeleteAclsResponse,
    DescribeAclsRequest,
    DescribeAclsResponse,
    RequestContext,
)
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.keys import Role
from corfu.messages import RIGHTS_PER_MESSAGE_MAX

from .admin_common import report_errors

_ANY, _MATCH, _LITERAL, _PREFIXED = 1, 2, 3, 4
"""Kafka's pattern types. `_ANY` is also the wildcard of a filter's other numeric fields."""
_ALLOW = 3
_USER, _ANY_HOST = "User:", "*"
_ACL_US = 3
"""Estimated cost of validating an ACL, or of comparing it with a filter."""


class _Acl(NamedTuple):
    label: str
    rule: Rule

    @property
    def resource(self) -> tuple[int, str, int]:
        """The resource type, name and pattern type, in Kafka's numbers."""
        return (
            self.rule.resource_type,
            self.rule.name,
            _PREFIXED if self.rule.prefixed else _LITERAL,
        )

    @property
    def entry(self) -> tuple[str, str, int, int]:
        """The principal, host, operation and permission type."""
        return _USER + self.label, _ANY_HOST, self.rule.operation, _ALLOW

    def as_deleted(self) -> DeleteAclsResponse.Acl:
        kind, name, pattern = self.resource
        return DeleteAclsResponse.Acl(Code.NONE, None, kind, name, pattern, *self.entry)


def require_admin(context: RequestContext) -> str:
    """Return the name of the admin who has logged in, or raise RefusedError."""
    session = context.session
    if session.role is Role.ADMIN and session.user:
        return session.user
    if session.principal is not None:
        session.principal.record_denial("the administration of rights and quotas")
    raise RefusedError(
        Code.CLUSTER_AUTHORIZATION_FAILED, "ACLs and quotas need a login with an admin's key"
    )


@contextlib.contextmanager
def leader_refusals() -> Iterator[None]:
    """Turn the leader's refusals into RefusedError. See `report_errors` for temporary failures."""
    try:
        yield
    except UnavailableError as error:
        if is_temporary(error):
            raise
        raise RefusedError(Code.REQUEST_TIMED_OUT, str(error)) from error
    except AccessError as error:
        raise RefusedError(Code.CLUSTER_AUTHORIZATION_FAILED, f"the gateway: {error}") from error
    except CorfuError as error:
        raise RefusedError(Code.INVALID_REQUEST, str(error)) from error


class AclHandler:
    """Handles DescribeAcls, CreateAcls and DeleteAcls. Any gateway with a marked key can."""

    def __init__(self, broker: Broker, access: AccessControl) -> None:
        self._log = broker.log
        self._access = access

    async def describe(
        self, request: DescribeAclsRequest, context: RequestContext
    ) -> DescribeAclsResponse:
        """Handle DescribeAcls."""
        await self._require_tenants()
        require_admin(context)
        found = await context.budget.run(_matching(request, await self._stored()))
        response = DescribeAclsResponse
        found.sort(key=lambda acl: acl.resource)
        return response(
            resources=[
                response.Resource(kind, name, pattern, [response.Acl(*each.entry) for each in acls])
                for (kind, name, pattern), acls in groupby(found, lambda acl: acl.resource)
            ]
        )

    async def create(
        self, request: CreateAclsRequest, context: RequestContext
    ) -> CreateAclsResponse:
        """Handle CreateAcls. An unsupported ACL does not prevent the others."""
        await self._require_tenants()
        admin = require_admin(context)
        if len(request.creations) > RULES_MAX:
            raise RefusedError(Code.INVALID_REQUEST, f"there can be at most {RULES_MAX:,} ACLs")
        results, valid = [], []
        async for creation in context.budget.paced(request.creations, _ACL_US):
            results.append(result := CreateAclsResponse.Result())
            with report_errors(result):
                valid.append((_parse(creation), result))
        failed = await self._change([acl for acl, _ in valid], admin, is_removal=False)
        for acl, result in valid:
            if (error := failed.get(acl)) is not None:
                result.error_code, result.error_message = error.code, error.text
        return CreateAclsResponse(results)

    async def delete(
        self, request: DeleteAclsRequest, context: RequestContext
    ) -> DeleteAclsResponse:
        """Handle DeleteAcls: remove the ACLs that match any filter."""
        await self._require_tenants()
        admin = require_admin(context)
        stored, response = await self._stored(), DeleteAclsResponse
        results = []
        matches: list[tuple[_Acl, DeleteAclsResponse.Acl]] = []
        for each in request.filters:
            results.append(result := response.Result())
            with report_errors(result):
                found = await context.budget.run(_matching(each, stored))
                if len(matches) + len(found) > 2 * RULES_MAX:
                    raise RefusedError(Code.INVALID_REQUEST, "the filters match too many ACLs")
                result.matching_acls = [acl.as_deleted() for acl in found]
                matches += zip(found, result.matching_acls, strict=True)
        failed = await self._change([acl for acl, _ in matches], admin, is_removal=True)
        for acl, shown in matches:
            if (error := failed.get(acl)) is not None:
                shown.error_code, shown.error_message = error.code, error.text
        return response(results)

    async def _require_tenants(self) -> None:
        """Without tenants, answer like a Kafka without an authorizer, which MirrorMaker accepts."""
        if self._access.has_key and not self._access.has_tenants:
            # The first tenant may be newer than the last poll.
            with leader_refusals():
                await self._access.refresh()
        if not self._access.has_tenants:
            text = "ACLs apply to tenants, and there are none: see `corfu key create tenant`"
            raise RefusedError(Code.SECURITY_DISABLED, text)

    async def _stored(self) -> list[_Acl]:
        with leader_refusals():
            rights = await self._log.tenants.rights(request_deadline(self._log))
        return [_Acl(label, rule) for label, each in rights.items() for rule in each.rules]

    async def _change(
        self, acls: Iterable[_Acl], admin: str, *, is_removal: bool
    ) -> dict[_Acl, RefusedError]:
        """Add or remove ACLs, in one change per user and message. Return the errors by ACL."""
        by_label: dict[str, list[Rule]] = {}
        for label, rule in dict.fromkeys(acls):
            by_label.setdefault(label, []).append(rule)
        failed: dict[_Acl, RefusedError] = {}
        deadline = request_deadline(self._log)
        for label, rules in by_label.items():
            for start in range(0, len(rules), RIGHTS_PER_MESSAGE_MAX):
                part = tuple(rules[start : start + RIGHTS_PER_MESSAGE_MAX])
                change = (
                    RightsChange(label, remove=part) if is_removal else RightsChange(label, part)
                )
                try:
                    with leader_refusals():
                        await self._log.tenants.change([change], deadline, admin=admin)
                except RefusedError as error:
                    failed |= {_Acl(label, rule): error for rule in part}
                else:
                    deadline = request_deadline(self._log)
        await self._access.refresh_if_available()
        return failed


def _parse(acl: CreateAclsRequest.Creation) -> _Acl:
    """Return the rule for an ACL, or raise RefusedError with the reason why there is none."""
    label = acl.principal.removeprefix(_USER)
    for is_unsupported, reason in (
        (
            acl.permission_type != _ALLOW,
            "only ALLOW is supported: whatever no ACL allows is denied",
        ),
        (acl.host != _ANY_HOST, f"the host must be *, not {acl.host!r:.60}: rights follow the key"),
        (
            label in (acl.principal, "", "*"),
            f"the principal must be User:NAME with a tenant's name, not {acl.principal!r:.60}",
        ),
        (
            acl.resource_pattern_type not in (_LITERAL, _PREFIXED),
            "the pattern type must be LITERAL or PREFIXED",
        ),
        (
            acl.resource_type not in list(ResourceType),
            "the resource must be a topic, a group or a transactional id",
        ),
        (acl.operation not in list(Operation), f"operation {acl.operation} is not supported"),
    ):
        if is_unsupported:
            raise RefusedError(Code.INVALID_REQUEST, reason)
    is_prefixed = acl.resource_pattern_type == _PREFIXED
    rule = Rule(
        ResourceType(acl.resource_type), acl.resource_name, is_prefixed, Operation(acl.operation)
    )
    if problem := rule.problem():
        raise RefusedError(Code.INVALID_REQUEST, problem)
    return _Acl(label, rule)


def _matching(wanted: AclFilter | DescribeAclsRequest, acls: Iterable[_Acl]) -> Steps[list[_Acl]]:
    """Return the ACLs that a filter selects, or raise RefusedError if it is invalid."""
    pattern_type, name = wanted.pattern_type_filter, wanted.resource_name_filter
    numbers = wanted.resource_type_filter, pattern_type, wanted.operation, wanted.permission_type
    yield _ACL_US
    if min(numbers) < _ANY or pattern_type > _PREFIXED:
        raise RefusedError(Code.INVALID_REQUEST, "the filter has a field with the value UNKNOWN")
    if wanted.permission_type not in (_ANY, _ALLOW) or wanted.host_filter not in (None, _ANY_HOST):
        return []
    found = []
    for acl in acls:
        yield _ACL_US
        rule = acl.rule
        if (
            wanted.resource_type_filter in (_ANY, rule.resource_type)
            and wanted.operation in (_ANY, rule.operation)
            and wanted.principal_filter in (None, _USER + acl.label)
            and pattern_type in (_ANY, _MATCH, acl.resource[2])
            and (
                name is None
                or (rule.matches(name) if pattern_type == _MATCH else name == rule.name)
            )
        ):
            found.append(acl)
    return found
