"""A whole gateway without its sockets: the desks, and which of them answers which request."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from corfu.gateway.core.broker import Books
from corfu.gateway.core.commit_copier import Copier
from corfu.gateway.core.read_cache import Shelf
from corfu.gateway.core.replay import first_of
from corfu.gateway.kafka.handlers.configs import ConfigDesk, TopicDefaults
from corfu.gateway.kafka.handlers.fetch import FetchDesk
from corfu.gateway.kafka.handlers.group_admin import GroupAdmin
from corfu.gateway.kafka.handlers.groups import Coordinator
from corfu.gateway.kafka.handlers.metadata import MetadataDesk
from corfu.gateway.kafka.handlers.offsets import OffsetDesk
from corfu.gateway.kafka.handlers.produce import ProduceDesk
from corfu.gateway.kafka.handlers.sasl import SaslDesk, SaslSettings
from corfu.gateway.kafka.handlers.transactions import TransactionDesk
from corfu.gateway.state.errors import Code, RefusedError
from corfu.keys import Role

from . import messages as m
from .connection import Connection, Connections, DismissedError
from .messages import Caller, Request, Response

Handler = Callable[[Any, Caller], Awaitable[Response]]
"""Is called in the order in which requests came; may return a future, which saves a task."""


class Gateway:
    """Answers Kafka's clients from the books."""

    def __init__(self, books: Books, defaults: TopicDefaults, sasl: SaslSettings) -> None:
        self.books = books
        self._work: list[Callable[[], Awaitable[None]]] = []
        """The `run` of each desk that has one."""
        self._table: dict[type[Request], tuple[Handler, Role | None]] = {
            m.ApiVersionsRequest: (self._api_versions, None)
        }
        """Who answers each request, and the least role that may ask; None: before a login too."""
        shelf = Shelf(books)
        self._add_records(shelf)
        self._add_groups(shelf)
        self._add_transactions()
        self._add_topics(defaults)
        self._add_logins(sasl)
        self.connections = Connections(self._table, self._answer)

    def _add_records(self, shelf: Shelf) -> None:
        producing, offsets = ProduceDesk(self.books, shelf), OffsetDesk(self.books, shelf)
        self._work += [shelf.run, producing.run]
        self._table |= {
            m.ProduceRequest: (producing.produce, Role.WRITER),
            m.FetchRequest: (FetchDesk(self.books, shelf).fetch, Role.READER),
            m.ListOffsetsRequest: (offsets.list_offsets, Role.READER),
            m.OffsetForLeaderEpochRequest: (offsets.end_of_epoch, Role.READER),
            m.DescribeProducersRequest: (offsets.describe_producers, Role.READER),
            m.DeleteRecordsRequest: (offsets.delete_records, Role.ADMIN),
        }

    def _add_transactions(self) -> None:
        desk = TransactionDesk(self.books, lambda: self.connections.accepted)
        self._work += [desk.run, Copier(self.books).run]
        self._table |= {
            m.InitProducerIdRequest: (desk.init_producer_id, Role.WRITER),
            m.AddPartitionsToTxnRequest: (desk.add_partitions, Role.WRITER),
            m.AddOffsetsToTxnRequest: (desk.add_offsets, Role.WRITER),
            m.TxnOffsetCommitRequest: (desk.commit_offsets, Role.WRITER),
            m.EndTxnRequest: (desk.end, Role.WRITER),
            m.DescribeTransactionsRequest: (desk.describe, Role.READER),
            m.ListTransactionsRequest: (desk.list_all, Role.READER),
        }

    def _add_groups(self, shelf: Shelf) -> None:
        desk = Coordinator(self.books)
        admin = GroupAdmin(self.books, desk, shelf)
        self._work += [desk.run, admin.run]
        self._table |= {
            m.JoinGroupRequest: (desk.join, Role.READER),
            m.SyncGroupRequest: (desk.sync, Role.READER),
            m.HeartbeatRequest: (desk.heartbeat, Role.READER),
            m.LeaveGroupRequest: (desk.leave, Role.READER),
            m.ConsumerGroupHeartbeatRequest: (desk.beat, Role.READER),
            m.OffsetCommitRequest: (desk.commit, Role.READER),
            m.OffsetFetchRequest: (desk.committed, Role.READER),
            m.ListGroupsRequest: (admin.list_groups, Role.READER),
            m.DescribeGroupsRequest: (admin.describe, Role.READER),
            m.ConsumerGroupDescribeRequest: (admin.describe_consumers, Role.READER),
            m.DeleteGroupsRequest: (admin.delete, Role.ADMIN),
            m.OffsetDeleteRequest: (admin.uncommit, Role.ADMIN),
        }

    def _add_topics(self, defaults: TopicDefaults) -> None:
        configs = ConfigDesk(self.books, defaults)
        desk = MetadataDesk(self.books, defaults)
        self._table |= {
            m.MetadataRequest: (desk.metadata, Role.READER),
            m.FindCoordinatorRequest: (desk.find_coordinator, Role.READER),
            m.DescribeClusterRequest: (desk.describe_cluster, Role.READER),
            m.CreateTopicsRequest: (desk.create_topics, Role.WRITER),
            m.DeleteTopicsRequest: (desk.delete_topics, Role.ADMIN),
            m.CreatePartitionsRequest: (desk.create_partitions, Role.ADMIN),
            m.ElectLeadersRequest: (desk.elect_leaders, Role.ADMIN),
            m.ListPartitionReassignmentsRequest: (desk.list_reassignments, Role.READER),
            m.DescribeLogDirsRequest: (desk.describe_log_dirs, Role.READER),
            m.DescribeAclsRequest: (desk.describe_acls, Role.READER),
            m.DescribeConfigsRequest: (configs.describe, Role.READER),
            m.ListConfigResourcesRequest: (configs.list_resources, Role.READER),
            m.AlterConfigsRequest: (configs.alter, Role.ADMIN),
            m.IncrementalAlterConfigsRequest: (configs.alter_incrementally, Role.ADMIN),
        }

    def _add_logins(self, settings: SaslSettings) -> None:
        desk = SaslDesk(
            self.books.log,
            settings,
            lambda: [each.session for each in self.connections.open],
            lambda host, why: self.connections.complain(host, DismissedError(why)),
        )
        self._work.append(desk.run)
        self._table |= {
            m.SaslHandshakeRequest: (desk.handshake, None),
            m.SaslAuthenticateRequest: (desk.authenticate, None),
        }

    def connect(self, role: Role | None) -> Connection:
        """Return the protocol for a new connection, which has `role` without logging in."""
        return Connection(self.connections, role)

    async def run(self) -> None:
        """Work until `books.stop()` has handed everything over.

        Raises:
            CorfuError: The gateway cannot go on.
        """
        try:
            await first_of(self.books.run(), *map(self._when_ready, self._work))
        finally:
            for connection in self.connections.open:
                connection.close()

    async def _when_ready(self, work: Callable[[], Awaitable[None]]) -> None:
        await self.books.ready.wait()
        await work()

    def _answer(self, request: Request, caller: Caller) -> Awaitable[Response]:
        handler, least = self._table[type(request)]
        role = caller.session.role
        if least is not None:
            if role is None:
                raise DismissedError("it did not log in; this port takes SASL")
            if role < least:
                raise RefusedError(_denial(request), f"this takes the role {least}, not {role}")
        return handler(request, caller)

    async def _api_versions(self, request: m.ApiVersionsRequest, caller: Caller) -> Response:
        oldest, newest = request.versions
        if not oldest <= caller.version <= newest:
            own = m.ApiVersionsResponse.Api(request.api_key, oldest, newest)
            return m.ApiVersionsResponse(Code.UNSUPPORTED_VERSION, [own])
        return m.ApiVersionsResponse(
            api_keys=[
                # Older librdkafka compresses only if Produce 0 is listed. Kafka lists it too, and
                # does not take it either.
                m.ApiVersionsResponse.Api(
                    key, 0 if kind is m.ProduceRequest else kind.versions[0], kind.versions[1]
                )
                for key, kind in sorted(self.connections.offered.items())
            ]
        )


def _denial(request: Request) -> Code:
    """Return the code by which a client understands that its role is too low for a request."""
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
