"""Handles requests about rules, quotas and gateway marks, and checks the marks. No I/O."""

from __future__ import annotations

from collections.abc import Callable

from corfu.keys import KeyName, Role, role_of
from corfu.link.access import action_of
from corfu.messages import (
    NOT_MARKED,
    ChangeRights,
    CheckPartitionDeletion,
    CreateGatewayStream,
    DeleteGatewayStream,
    GetRightsStatus,
    ListRights,
    MarkGateway,
    Message,
    RemoveDeletedStreams,
    RemoveStreams,
    RightsAre,
    RightsStatusIs,
    RunPartitionDeletion,
    SetGatewayPolicy,
    SetTopicPolicies,
    StreamPolicy,
    TopicPolicy,
)
from corfu.messages.overloads import ActivateArchiveAsGateway, EnableTenants
from corfu.sequencer.events import OrderReceived, PendingEffects
from corfu.sequencer.state.credentials import has_tenants, label_of, rules_of, valid_roles
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.policies import state_of
from corfu.sequencer.state.tenants import (
    ChangeKeyRights,
    ChangeMark,
    is_marked,
    rights_page,
    rights_revision,
    settings_of,
)
from corfu.text.commands import command_text
from corfu.types import Address, RequestId

from .context import Handler, HandlerContext
from .requests import (
    LeaderRequests,
    RejectedError,
    RequestHandler,
)

MARKED_REQUESTS: tuple[type[Message], ...] = (
    ListRights,
    ChangeRights,
    EnableTenants,
    RemoveStreams,
    RemoveDeletedStreams,
    SetTopicPolicies,
    ActivateArchiveAsGateway,
    CreateGatewayStream,
    SetGatewayPolicy,
    DeleteGatewayStream,
    CheckPartitionDeletion,
    RunPartitionDeletion,
)
"""The requests that may need a marked key: rule `mark-is-checked`."""

_NO_KEYS = "rights and quotas belong to keys, and this cluster has none: see `corfu key init`"


def needs_mark(directory: Directory, message: Message) -> bool:
    """Return False for the forms of `MARKED_REQUESTS` that any writer may send."""
    if isinstance(message, SetTopicPolicies):
        return not all(_is_within_retention(directory, each) for each in message.topics)
    return True


def _is_within_retention(directory: Directory, topic: TopicPolicy) -> bool:
    """Return True if a policy deletes at most what the log's retention, set by an admin, does.

    `protects_only` leaves managed streams unchanged. The other case lets a new topic inherit the
    log's retention; with revision 0, it loses against any policy that is stored concurrently.
    """
    is_default = topic == TopicPolicy(topic.stream, 0, StreamPolicy())
    return topic.protects_only or (is_default and state_of(directory, topic.stream).is_new_topic)


class TenantHandler:
    """Handles `GetRightsStatus`, `ListRights`, `ChangeRights` and `MarkGateway`."""

    def __init__(
        self, core: HandlerContext, outbox: PendingEffects, leader: LeaderRequests
    ) -> None:
        self._core = core
        self._out = outbox
        self._leader = leader
        self.key_of_request: Callable[[RequestId], KeyName | None] = lambda _: None
        """Returns the key that authenticated a request. The process sets it."""
        self.requests: dict[type[Message], RequestHandler] = {
            GetRightsStatus: self._on_get_status,
            ListRights: self._on_list,
            ChangeRights: self._on_change,
            EnableTenants: self._on_change,
            MarkGateway: self._on_mark,
        }

    def checking_mark(self, handle: Handler) -> Handler:
        """Return a handler that refuses unmarked keys, and passes other requests to `handle`."""

        def check_and_handle(message: Message, sender: Address, now: float) -> None:
            if not self._core.leads:
                self._core.not_leader(message.request, sender)
            elif (
                self._counts_as_marked(message.request)
                or self._is_from_archiver(message)
                or not needs_mark(self._core.directory, message)
            ):
                handle(message, sender, now)
            else:
                name = self.key_of_request(message.request)
                label = name and label_of(self._core.directory, name)
                advice = (
                    f"an admin can run `{command_text('corfu key gateway add', label or 'NAME')}`"
                )
                text = f"{action_of(type(message))} {NOT_MARKED}: {advice}"
                self._leader.refuse(message, sender, text)

        return check_and_handle

    def _is_from_archiver(self, message: Message) -> bool:
        """While keys are required, only a server's request names no key (rule `own-name-only`)."""
        is_removal = isinstance(message, RemoveDeletedStreams)
        return is_removal and self.key_of_request(message.request) is None

    def _counts_as_marked(self, request: RequestId) -> bool:
        """While keys are optional, a request without one has every right, so any request does."""
        directory = self._core.directory
        rules = rules_of(directory)
        is_required = rules is not None and rules.required
        return not is_required or is_marked(directory, self.key_of_request(request))

    def _status(self, request: RequestId) -> RightsStatusIs:
        directory = self._core.directory
        return RightsStatusIs(
            request,
            rights_revision(directory),
            has_tenants(directory),
            self._counts_as_marked(request),
            is_open=True,
        )

    async def _on_get_status(self, message: GetRightsStatus) -> Message:
        await self._leader.confirm()
        return self._status(message.request)

    async def _on_list(self, message: ListRights) -> Message:
        await self._leader.confirm()
        directory = self._core.directory
        keys, more = rights_page(directory, message.label, message.skip)
        revision = rights_revision(directory)
        if message.label is not None:
            # Changes for other keys must not make a gateway read a tenant's pages again.
            revision = settings_of(directory, message.label).rules_revision
        return RightsAre(message.request, revision, keys, more)

    async def _on_change(self, message: ChangeRights | EnableTenants) -> Message:
        name, directory = self.key_of_request(message.request), self._core.directory
        is_gateway = name is not None and role_of(name) < Role.ADMIN
        if (is_gateway or message.admin) and Role.ADMIN not in valid_roles(
            directory, message.admin
        ):
            text = "a gateway changes rights and quotas only for an admin who has logged in"
            raise RejectedError(text)
        if isinstance(message, EnableTenants):
            return self._status(message.request)
        return await self._change(ChangeKeyRights(message.based_on, message.changes), message)

    async def _on_mark(self, message: MarkGateway) -> Message:
        command = ChangeMark(message.based_on, message.label, message.marked)
        return await self._change(command, message)

    async def _change(self, command: ChangeKeyRights | ChangeMark, message: Message) -> Message:
        directory = self._core.directory
        if problem := _NO_KEYS if rules_of(directory) is None else command.problem(directory):
            raise RejectedError(problem)
        await self._leader.decide(command)
        self._out.notify(OrderReceived(message, self._leader.sender_of(message)))
        return self._status(message.request)
