"""Routes each Kafka request to its handler, after checking the client's role or rights.

Together with a `Broker`, this is a complete gateway except for the sockets.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from corfu.client.services import reporting
from corfu.gateway.core.access import AccessControl
from corfu.gateway.core.tasks import run_until_first
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.commit_copier import CommitCopier
from corfu.gateway.kafka.broker.read_cache import ReadCache
from corfu.gateway.kafka.broker.scheduler import WorkBudget
from corfu.gateway.kafka.broker.usage_report import report_usage
from corfu.gateway.kafka.handlers.acls import AclHandler
from corfu.gateway.kafka.handlers.client_quotas import ClientQuotaHandler
from corfu.gateway.kafka.handlers.commit_expiry import CommitExpiry
from corfu.gateway.kafka.handlers.config_defs import TopicDefaults
from corfu.gateway.kafka.handlers.configs import ConfigHandler
from corfu.gateway.kafka.handlers.direct_offsets import DirectOffsetHandler
from corfu.gateway.kafka.handlers.direct_produce import DirectProduceHandler
from corfu.gateway.kafka.handlers.fetch import FetchHandler
from corfu.gateway.kafka.handlers.group_admin import GroupAdminHandler
from corfu.gateway.kafka.handlers.groups import KafkaGroupHandler
from corfu.gateway.kafka.handlers.metadata import MetadataHandler
from corfu.gateway.kafka.handlers.offsets import OffsetHandler
from corfu.gateway.kafka.handlers.plain_produce import PlainProduceHandler
from corfu.gateway.kafka.handlers.produce import ProduceHandler
from corfu.gateway.kafka.handlers.sasl import SaslHandler, SaslSettings
from corfu.gateway.kafka.handlers.transactions import TransactionHandler, identify_client
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.listeners import Listener
from corfu.keys import Role
from corfu.types import Address

from . import messages as m
from .authorization import serve_checked
from .connection import ClientConnection, CloseConnectionError, ConnectionManager
from .messages import Request, RequestContext, Response
from .required_rights import REQUIRED_RIGHTS
from .wire import RequestHeader, error_response

Handler = Callable[[Any, RequestContext], Awaitable[Response]]
"""Called in the order in which requests arrive. It may return a future, which saves a task."""

_READER_ROLES = tuple(role for role in Role if role >= Role.READER)
_WRITER_ROLES = tuple(role for role in Role if role >= Role.WRITER)


class RequestRouter:
    """Creates the request handlers, runs their background tasks, and dispatches requests."""

    def __init__(self, broker: Broker, defaults: TopicDefaults, sasl: SaslSettings) -> None:
        self.broker = broker
        self.access = AccessControl(broker.log, has_key=sasl.has_key)
        self._background_tasks: list[Callable[[], Awaitable[None]]] = []
        """The `run` methods of the handlers and other components that have one."""
        self._routes: dict[type[Request], tuple[Handler, Role | None]] = {
            m.ApiVersionsRequest: (self._api_versions, None)
        }
        """The handler and minimum role for each request. A role of None needs no login.

        Tenants need the rights in `REQUIRED_RIGHTS` instead of a role.
        """
        cache = ReadCache(broker)
        self._add_records(cache)
        groups = KafkaGroupHandler(broker)
        self._add_groups(groups, cache)
        self._add_transactions(groups)
        self._add_topics(defaults)
        self._add_logins(sasl)
        self._add_rights()
        self.connections = ConnectionManager(
            self._routes,
            self._dispatch,
            broker.scheduler,
            self._start_direct,
            self._start_empty_fetch,
            self._start_plain,
        )
        broker.on_slots.append(self._on_slots_changed)
        # Requests in progress have already caught up, and would report existing topics as unknown.
        broker.on_rollback.append(self._abort_all)
        self.access.on_changed.append(self._abort_unconfirmed)

    def _abort_all(self) -> None:
        for connection in list(self.connections.open):
            connection.abort()

    def _abort_unconfirmed(self) -> None:
        # A tenant whose rights cannot be confirmed has none. Its requests in progress would get
        # authorization errors, which clients treat as final, or empty listings.
        for connection in list(self.connections.open):
            if (principal := connection.session.principal) is not None and principal.is_expired:
                connection.abort()

    def _on_slots_changed(self, _gained: frozenset[int], lost: frozenset[int]) -> None:
        # A withdrawn gateway cannot learn the outcome of its appends. Its clients would wait for
        # their request timeout before they look for the new leader.
        if lost and self.broker.is_withdrawn:
            self._abort_all()

    def _add_records(self, cache: ReadCache) -> None:
        produce, offsets = ProduceHandler(self.broker, cache), OffsetHandler(self.broker, cache)
        fetch = FetchHandler(self.broker, cache, produce.coalescer)
        self._empty_fetches = fetch.empty
        self._direct_offsets = DirectOffsetHandler(self.broker, cache)
        self.direct_produce = DirectProduceHandler(self.broker, cache, produce)
        self._plain_produce = PlainProduceHandler(self.broker, cache, produce)
        self._background_tasks += [cache.run, produce.run, self.direct_produce.run]
        self._routes |= {
            m.ProduceRequest: (produce.produce, Role.WRITER),
            m.FetchRequest: (fetch.fetch, Role.READER),
            m.ListOffsetsRequest: (offsets.list_offsets, Role.READER),
            m.OffsetForLeaderEpochRequest: (offsets.end_of_epoch, Role.READER),
            m.DescribeProducersRequest: (offsets.describe_producers, Role.READER),
            m.DeleteRecordsRequest: (offsets.delete_records, Role.ADMIN),
        }

    def _add_transactions(self, groups: KafkaGroupHandler) -> None:
        handler = TransactionHandler(self.broker, lambda: self.connections.accepted, self._sessions)
        handler.on_offsets.append(groups.on_transaction_offsets)
        copier = CommitCopier(self.broker)
        handler.on_commit.append(copier.wait_for_copies)
        self._background_tasks += [handler.run, copier.run]
        self._routes |= {
            m.InitProducerIdRequest: (handler.init_producer_id, Role.WRITER),
            m.AddPartitionsToTxnRequest: (handler.add_partitions, Role.WRITER),
            m.AddOffsetsToTxnRequest: (handler.add_offsets, Role.WRITER),
            m.TxnOffsetCommitRequest: (handler.commit_offsets, Role.WRITER),
            m.EndTxnRequest: (handler.end, Role.WRITER),
            m.DescribeTransactionsRequest: (handler.describe, Role.READER),
            m.ListTransactionsRequest: (handler.list_all, Role.READER),
        }

    def _add_groups(self, handler: KafkaGroupHandler, cache: ReadCache) -> None:
        admin = GroupAdminHandler(self.broker, handler, cache)
        self._background_tasks += [handler.run, admin.run]
        if retention_s := self.broker.settings.offsets_retention_s:
            self._background_tasks.append(CommitExpiry(self.broker, handler, retention_s).run)
        self._routes |= {
            m.JoinGroupRequest: (handler.join, Role.READER),
            m.SyncGroupRequest: (handler.sync, Role.READER),
            m.HeartbeatRequest: (handler.heartbeat, Role.READER),
            m.LeaveGroupRequest: (handler.leave, Role.READER),
            m.ConsumerGroupHeartbeatRequest: (handler.consumer_heartbeat, Role.READER),
            m.OffsetCommitRequest: (handler.commit, Role.READER),
            m.OffsetFetchRequest: (handler.fetch_offsets, Role.READER),
            m.ListGroupsRequest: (admin.list_groups, Role.READER),
            m.DescribeGroupsRequest: (admin.describe, Role.READER),
            m.ConsumerGroupDescribeRequest: (admin.describe_consumers, Role.READER),
            m.DeleteGroupsRequest: (admin.delete, Role.ADMIN),
            m.OffsetDeleteRequest: (admin.delete_offsets, Role.ADMIN),
        }

    def _add_topics(self, defaults: TopicDefaults) -> None:
        configs = ConfigHandler(self.broker, defaults)
        handler = MetadataHandler(self.broker, defaults)
        self._routes |= {
            m.MetadataRequest: (handler.metadata, Role.READER),
            m.FindCoordinatorRequest: (handler.find_coordinator, Role.READER),
            m.DescribeClusterRequest: (handler.describe_cluster, Role.READER),
            m.CreateTopicsRequest: (handler.create_topics, Role.WRITER),
            m.DeleteTopicsRequest: (handler.delete_topics, Role.ADMIN),
            m.CreatePartitionsRequest: (handler.create_partitions, Role.ADMIN),
            m.ElectLeadersRequest: (handler.elect_leaders, Role.ADMIN),
            m.ListPartitionReassignmentsRequest: (handler.list_reassignments, Role.READER),
            m.DescribeLogDirsRequest: (handler.describe_log_dirs, Role.READER),
            m.DescribeConfigsRequest: (configs.describe, Role.READER),
            m.ListConfigResourcesRequest: (configs.list_resources, Role.READER),
            m.AlterConfigsRequest: (configs.alter, Role.ADMIN),
            m.IncrementalAlterConfigsRequest: (configs.alter_incrementally, Role.ADMIN),
        }

    def _add_logins(self, settings: SaslSettings) -> None:
        handler = self._logins = SaslHandler(
            self.broker.log,
            self.access,
            settings,
            self._sessions,
            lambda host, reason: self.connections.log_close(host, CloseConnectionError(reason)),
        )
        if (external := handler.external) is not None:
            first = self.broker.listeners[0]
            address = str(Address(first.host, first.port))
            self._background_tasks.append(lambda: external.run(address))
        if settings.has_key:
            self._background_tasks.append(lambda: report_usage(self.access, self.broker))
        self._routes |= {
            m.SaslHandshakeRequest: (handler.handshake, None),
            m.SaslAuthenticateRequest: (handler.authenticate, None),
        }

    def _add_rights(self) -> None:
        acls = AclHandler(self.broker, self.access)
        quotas = ClientQuotaHandler(self.broker, self.access)
        # These handlers check for an admin's login themselves, once there is something to protect.
        self._routes |= {
            m.DescribeAclsRequest: (acls.describe, Role.READER),
            m.CreateAclsRequest: (acls.create, Role.READER),
            m.DeleteAclsRequest: (acls.delete, Role.READER),
            m.DescribeClientQuotasRequest: (quotas.describe, Role.READER),
            m.AlterClientQuotasRequest: (quotas.alter, Role.READER),
            m.DescribeUserScramCredentialsRequest: (quotas.describe_credentials, Role.READER),
        }

    def _sessions(self) -> list[m.ClientSession]:
        return [each.session for each in self.connections.open]

    def connect(
        self,
        role: Role | None,
        listener: Listener,
        mechanisms: tuple[str, ...],
        *,
        has_certificate_logins: bool = False,
    ) -> ClientConnection:
        """Return the protocol for a new connection, which has `role` without logging in.

        While tenants exist, every client must log in.
        """
        connection = ClientConnection(
            self.connections,
            None if self.access.has_tenants else role,
            self._logins.log_in_by_certificate if has_certificate_logins else None,
        )
        connection.session.listener, connection.session.mechanisms = listener, mechanisms
        return connection

    async def run(self) -> None:
        """Serve until `broker.stop()` has handed over all slots.

        Raises:
            CorfuError: The gateway cannot continue.
        """
        await self.access.refresh(self.broker.log.settings.timeout_s)
        async with reporting(
            self.broker.log, self.broker.report, self.broker.reachability.on_reply
        ):
            tasks = [self.broker.run(), *map(self._when_ready, self._background_tasks)]
            try:
                await run_until_first(*tasks, self.access.run())
            finally:
                for connection in self.connections.open:
                    connection.close()

    async def _when_ready(self, work: Callable[[], Awaitable[None]]) -> None:
        await self.broker.ready.wait()
        await work()

    def _start_direct(
        self, connection: ClientConnection, api_key: int, buffer: memoryview, size: int
    ) -> bool:
        """Start a direct Produce or ListOffsets, or return False."""
        session = connection.session
        if api_key == m.ListOffsetsRequest.api_key:
            start = self._direct_offsets.start
            return _needs_no_checks(session, _READER_ROLES) and start(connection, buffer, size)
        if not (
            _needs_no_checks(session, _WRITER_ROLES)
            and self.direct_produce.start(connection, buffer, size)
        ):
            return False
        session.transactional_id = session.transactional_id or ""
        return True

    def _start_plain(
        self,
        session: m.ClientSession,
        budget: WorkBudget,
        received: tuple[memoryview, memoryview],
        count_max: int,
    ) -> m.PlainProduce | asyncio.Event | None:
        if not _needs_no_checks(session, _WRITER_ROLES):
            return None
        if (started := self._plain_produce.start(session, budget, received, count_max)) is not None:
            session.transactional_id = session.transactional_id or ""
        return started

    def _start_empty_fetch(
        self, connection: ClientConnection, header: RequestHeader, request: m.FetchRequest
    ) -> bool:
        is_allowed = _needs_no_checks(connection.session, _READER_ROLES)
        return is_allowed and self._empty_fetches.start(connection, header, request)

    def _dispatch(self, request: Request, context: RequestContext) -> Awaitable[Response]:
        if self.broker.is_rolled_back:
            raise CloseConnectionError("the gateway is replaying the log from an older checkpoint")
        handler, required_role = self._routes[type(request)]
        role, principal = context.session.role, context.session.principal
        if required_role is not None and (role is None or context.session.external_login):
            if context.session.login_error:
                return self._refuse_login(request, context)
            self._require_login(context.session)
        if principal is not None and principal.rules is not None:
            if (checks := REQUIRED_RIGHTS.get(type(request))) is None:
                principal.record_denial(type(request).__name__)
                raise RefusedError(
                    Code.CLUSTER_AUTHORIZATION_FAILED, "tenants cannot send this request"
                )
            identify_client(request, context)
            return serve_checked(checks, handler, principal, context, request)
        if required_role is not None and role is not None and role < required_role:
            if principal is not None:
                principal.record_denial(
                    f"{type(request).__name__}, which needs the role {required_role}"
                )
            raise RefusedError(
                _authorization_error(request),
                f"this request requires the role {required_role}, not {role}",
            )
        identify_client(request, context)
        return handler(request, context)

    async def _refuse_login(self, request: Request, context: RequestContext) -> Response:
        """Deny a request and disconnect. Outside SASL, Kafka has no error for a failed login."""
        session, listener = context.session, context.session.listener
        reason = CloseConnectionError(f"its login failed: {session.login_error}")
        self.connections.log_close(session.host, reason)
        session.close()
        error = RefusedError(_authorization_error(request), session.login_error)
        response = await context.budget.run(error_response(request, error))
        if isinstance(response, m.MetadataResponse) and listener is not None:
            # Java ignores a response without brokers, and would report only a timeout.
            response.brokers = [
                m.MetadataResponse.Broker(self.broker.node, listener.host, listener.port)
            ]
        return response

    def _require_login(self, session: m.ClientSession) -> None:
        """Raise CloseConnectionError if the client's login is missing or has expired."""
        if session.role is None:
            expected = "SASL" if session.mechanisms else "a client certificate"
            raise CloseConnectionError(f"it did not log in; this port takes {expected}")
        login = session.external_login
        if login is not None and self.broker.log.endpoint.now() >= login.expires_at:
            raise CloseConnectionError(f"its login by {login.method} has expired")

    async def _api_versions(
        self, request: m.ApiVersionsRequest, context: RequestContext
    ) -> Response:
        oldest, newest = request.versions
        if not oldest <= context.version <= newest:
            own = m.ApiVersionsResponse.Api(request.api_key, oldest, newest)
            return m.ApiVersionsResponse(Code.UNSUPPORTED_VERSION, [own])
        return m.ApiVersionsResponse(
            api_keys=[
                # Older librdkafka compresses only if Produce v0 is listed. Kafka lists it too, and
                # also rejects it.
                m.ApiVersionsResponse.Api(
                    key, 0 if kind is m.ProduceRequest else kind.versions[0], kind.versions[1]
                )
                for key, kind in sorted(self.connections.offered.items())
            ]
        )


def _needs_no_checks(session: m.ClientSession, roles: tuple[Role, ...]) -> bool:
    """Return True if a client has one of these roles, and no rules, quota or login that expires."""
    is_metered = session.principal is not None and session.principal.is_metered
    return session.role in roles and session.external_login is None and not is_metered


def _authorization_error(request: Request) -> Code:
    """Return the error code that tells a client that its role is too low for a request."""
    match request:
        case m.DeleteGroupsRequest() | m.OffsetDeleteRequest():
            return Code.GROUP_AUTHORIZATION_FAILED
        case m.InitProducerIdRequest(transactional_id=None) | m.ElectLeadersRequest():
            return Code.CLUSTER_AUTHORIZATION_FAILED
        case (
            m.InitProducerIdRequest()
            | m.AddPartitionsToTxnRequest()
            | m.AddOffsetsToTxnRequest()
            | m.TxnOffsetCommitRequest()
            | m.EndTxnRequest()
        ):
            return Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        case _:
            return Code.TOPIC_AUTHORIZATION_FAILED
