"""Handles requests about rules, quotas and gateway marks, and checks the marks. No I/O."""

from __future__ import annotations

from collections.abc import Callable

from corfu.keys import KeyName, Role, role_of
from corfu.link.access import action_of
from corfu.messages import (
    NOT_MARKED,
    ChangeRights,
    CreateGatewayStream,
    GetRightsStatus,
    ListRights,
    MarkGateway,
    Message,
    RemoveDeletedStreams,
    RemoveStreams,
    RightsAre,
    RightsStatusIs,
    SetGatewayPolicy,
    SetTopicPolicies,
    StreamPolicy,
    TopicPolicy,
)
from corfu.messages.overloads import ActivateArchiveAsGateway, EnableTenants
from corfu.sequencer.events import OrderReceived, PendingEffects
from corfu.sequencer.state.credentials import has_tenants, label_of, rules_of, valid_roles
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.model import ApplyResult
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
from .directory import DirectoryHandler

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
        self, core: HandlerContext, outbox: PendingEffects, directory: DirectoryHandler
    ) -> None:
        self._core = core
        self._out = outbox
        self._directory = directory
        self._changing: set[RequestId] = set()
        self.key_of_request: Callable[[RequestId], KeyName | None] = lambda _: None
        """Returns the key that authenticated a request. The process sets it."""
        self.handlers: dict[type[Message], Handler] = {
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
                self._directory.refuse(message, sender, text)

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

    def _on_get_status(self, message: GetRightsStatus, sender: Address, now: float) -> None:
        self._directory.confirm_and_reply(
            message, sender, lambda: self._status(message.request), now
        )

    def _on_list(self, message: ListRights, sender: Address, now: float) -> None:
        def answer() -> RightsAre:
            directory = self._core.directory
            keys, more = rights_page(directory, message.label, message.skip)
            revision = rights_revision(directory)
            if message.label is not None:
                # Changes for other keys must not make a gateway read a tenant's pages again.
                revision = settings_of(directory, message.label).rules_revision
            return RightsAre(message.request, revision, keys, more)

        self._directory.confirm_and_reply(message, sender, answer, now)

    def _on_change(
        self, message: ChangeRights | EnableTenants, sender: Address, now: float
    ) -> None:
        name, directory = self.key_of_request(message.request), self._core.directory
        is_gateway = name is not None and role_of(name) < Role.ADMIN
        if (is_gateway or message.admin) and Role.ADMIN not in valid_roles(
            directory, message.admin
        ):
            text = "a gateway changes rights and quotas only for an admin who has logged in"
            self._directory.refuse(message, sender, text)
        elif isinstance(message, EnableTenants):
            self._directory.send(sender, self._status(message.request))
        else:
            self._change(ChangeKeyRights(message.based_on, message.changes), message, sender, now)

    def _on_mark(self, message: MarkGateway, sender: Address, now: float) -> None:
        command = ChangeMark(message.based_on, message.label, message.marked)
        self._change(command, message, sender, now)

    def _change(
        self, command: ChangeKeyRights | ChangeMark, message: Message, sender: Address, now: float
    ) -> None:
        def done(outcome: ApplyResult | None) -> None:
            self._changing.discard(message.request)
            if outcome is None:
                self._directory.ask_to_retry(message, sender)
            elif outcome.accepted:
                self._out.notify(OrderReceived(message, sender))
                self._directory.send(sender, self._status(message.request))
            else:
                self._directory.refuse(message, sender, outcome.reason)

        directory = self._core.directory
        if message.request in self._changing:
            return
        if not self._directory.admits(message, sender):
            return
        if problem := _NO_KEYS if rules_of(directory) is None else command.problem(directory):
            self._directory.refuse(message, sender, problem)
        else:
            self._changing.add(message.request)
            self._directory.propose(command, done, now)
