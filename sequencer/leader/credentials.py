"""Management of cluster keys and access keys at a replica.

Every replica answers status requests by polling the servers. The leader also executes *orders*
(administrative requests that change something) and distributes the resulting key rules.
Asynchronous, using only the ports. A replica without a cluster key only answers requests.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Hashable
from functools import lru_cache

from msgspec import Struct

from corfu.cluster.layout import Layout, Replica, Unit
from corfu.cluster.rights import Quotas
from corfu.errors import UsageError
from corfu.keys import (
    AccessKey,
    ClusterKeyId,
    KeyName,
    Role,
    ScramHash,
    cluster_key_of,
    number_of,
    role_of,
    signing_key,
)
from corfu.messages import (
    KEYS_MAX,
    NOT_MARKED,
    AbandonArchiveFile,
    ArchivePlacement,
    ChangeRights,
    ChooseArchiveCopies,
    CreateKey,
    DeclareWiped,
    DeleteStream,
    FindLogins,
    GetKeyStatus,
    GetKeyUses,
    GetSigningKeys,
    KeyOrder,
    KeyRules,
    KeyRulesStored,
    KeysAre,
    KeysChanged,
    KeyUse,
    KeyUsesAre,
    ListAllKeys,
    ListedKey,
    Login,
    LoginsFound,
    MarkGateway,
    Message,
    MoveArchive,
    Presence,
    RemoveGroup,
    RequireKeys,
    ReserveServerIds,
    ResetGroup,
    RevokeKey,
    RunArchive,
    ServerKeys,
    SetArchive,
    SetGoal,
    SetKeyRules,
    SetMaintenance,
    SetRetention,
    SetStreamPolicy,
    SigningKey,
    SigningKeysAre,
    Transfer,
    Trim,
)
from corfu.messages.keys import ARCHIVER_PREFIX
from corfu.messages.overloads import (
    ActivateArchiveAsAdmin,
    EraseKeys,
    SetArchivePlacement,
    SetIdleArchive,
)
from corfu.runtime.key_manager import OPEN, REQUIRED, KeyManager
from corfu.sequencer.handlers.requests import RejectedError
from corfu.sequencer.paxos.proposer import majority
from corfu.sequencer.state.archive_placement import placement_of
from corfu.sequencer.state.credentials import (
    KeyInventory,
    KeyPlan,
    describe,
    is_recorded,
    label_of,
    names_of,
    order_id,
    refusal_id,
    revision_of,
    rules_of,
    valid_roles,
)
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.tenants import (
    has_marks,
    is_marked,
    quotas_of,
    rights_revision,
    settings_of,
)
from corfu.sequencer.units.tracker import known_units
from corfu.text.commands import command_text
from corfu.types import Address, Incarnation, Offset, RequestId

from .context import TermContext
from .features import enable_keys

ORDERS = (
    *(Trim, SetGoal, SetMaintenance, Transfer, SetRetention, ResetGroup, RemoveGroup),
    *(CreateKey, RequireKeys, RevokeKey),
    *(SetArchive, SetIdleArchive, SetArchivePlacement, ActivateArchiveAsAdmin),
    *(SetStreamPolicy, DeleteStream, RunArchive, EraseKeys, AbandonArchiveFile),
    *(ChooseArchiveCopies, DeclareWiped, MoveArchive, ReserveServerIds),
)
"""The administrative requests that the leader logs together with the sender's key."""

_ASK_S = 0.5
"""Request timeout; a server that takes longer counts as unreachable."""

_POLL_S = 1.0
_RESEND_S = 30.0
"""How often the rules are resent, since a replica's restart on a new or old folder is invisible."""

_REQUESTS_MAX = 16
_LOGGED_MAX = 256
_STEPS_LOGGED_MAX = 20
_USES_MAX = 4096

Server = Replica | Unit
LeaderKeyRequest = KeyOrder | ListAllKeys | FindLogins | GetSigningKeys


def _named(server: Server) -> str:
    return f"{'unit' if isinstance(server, Unit) else 'replica'} {server.id}"


def _servers(context: TermContext) -> tuple[Server, ...]:
    return (*context.state.replicas, *known_units(context.state))


def _address(context: TermContext, server: Server) -> Address:
    if isinstance(server, Unit):
        return context.locate(server).address
    return context.core.paxos.address_of(server)


def _addresses(layout: Layout) -> list[Address]:
    return [each.address for each in layout.replicas] + [each.address for each in layout.units]


class KeyHandler:
    """Handles a replica's requests about keys, for the lifetime of its process."""

    def __init__(
        self,
        context: TermContext,
        key_manager: KeyManager,
        requester: Callable[[RequestId], KeyName | None],
    ) -> None:
        """Create the handler. `requester` returns the key that authenticated a request."""
        self._context = context
        self._key_manager = key_manager
        self._requester = requester
        self._term: KeyDistributor | None = None
        self._requests: set[RequestId] = set()
        self._logged: dict[Hashable, None] = {}

    def begin_term(self) -> KeyDistributor:
        """Create and return the `KeyDistributor` of a new leader term."""
        self._term = KeyDistributor(self._context, self._key_manager)
        return self._term

    def end_term(self) -> None:
        """End the leader term. Clients that still wait for a reply will retry."""
        if self._term is not None:
            self._term.close()
        self._term = None

    def on_applied(self) -> None:
        """Adopt newer key rules from the directory; errors of the key manager propagate."""
        directory = self._context.core.directory
        if revision_of(directory) > self._key_manager.rules.revision and (
            rules := rules_of(directory)
        ):
            self._key_manager.apply_rules(rules)

    def handle(self, message: Message, sender: Address) -> None:
        """Handle a request that every replica answers, in the background if it takes time."""
        if isinstance(message, SetKeyRules | GetKeyUses):
            self._key_manager.handle(message, sender)
        elif (
            isinstance(message, GetKeyStatus)
            and message.request not in self._requests
            and len(self._requests) < _REQUESTS_MAX
        ):
            self._requests.add(message.request)
            self._context.spawn(self._send_status(message, sender), "asked about keys")

    async def _send_status(self, message: GetKeyStatus, sender: Address) -> None:
        self._context.driver.send(sender, await self._status(message))
        self._requests.remove(message.request)

    async def answer(self, message: LeaderKeyRequest) -> Message:
        """Return the leader's reply to a request about keys."""
        if isinstance(message, ListAllKeys):
            return await self._status(message)
        if isinstance(message, FindLogins):
            return self._find_logins(message)
        if isinstance(message, GetSigningKeys):
            return self._signing_keys(message)
        assert self._term is not None
        return await self._term.execute(message, self._requester(message.request))

    def log_order(self, order: Message, sender: Address) -> None:
        """Log an order with its sender and key, once however often it is retransmitted."""
        what = _order_text(order)
        # A tool resubmits its goal under new request ids to poll the progress.
        once = (sender, what) if isinstance(order, SetGoal) else order.request
        if self._term is None or what is None or once in self._logged:
            return
        self._logged[once] = None
        if len(self._logged) > _LOGGED_MAX:
            del self._logged[next(iter(self._logged))]
        name = self._requester(order.request)
        key = "no key" if name is None else describe(self._context.core.directory, name)
        self._context.log(f"order from {sender} with {key}: {what}")

    def _find_logins(self, message: FindLogins) -> LoginsFound:
        directory, name = self._context.core.directory, message.name
        label = message.label if name is None else label_of(directory, name) or ""
        with_tenants = is_marked(directory, self._requester(message.request))
        salt, logins = self._logins(message, label, with_tenants=with_tenants)
        logins = tuple(each for each in logins if name in (None, each.name))
        revision = rights_revision(directory)
        if not logins:
            asked = message.label if name is None else ""
            return LoginsFound(message.request, revision, asked, self._salt(asked), (), Quotas(), 0)
        is_tenant = any(role_of(each.name) is Role.TENANT for each in logins)
        quotas = quotas_of(directory, label, is_tenant=is_tenant)
        rules_revision = settings_of(directory, label).rules_revision
        return LoginsFound(message.request, revision, label, salt, logins, quotas, rules_revision)

    def _signing_keys(self, message: GetSigningKeys) -> SigningKeysAre:
        directory, requester = self._context.core.directory, self._requester(message.request)
        # Rule `signing-needs-mark`: unlike a verifier, the result lets its holder act as the key.
        if not is_marked(directory, requester):
            label = (requester and label_of(directory, requester)) or "NAME"
            advice = f"an admin can run `{command_text('corfu key gateway add', label)}`"
            raise RejectedError(f"a Kinesis gateway {NOT_MARKED}: {advice}")
        keys = tuple(
            SigningKey(key.name, signing_key(key.text(), message.date, message.region))
            for key in self._valid_keys(message, message.label)
        )
        return SigningKeysAre(message.request, keys)

    def _salt(self, label: str) -> bytes:
        return ScramHash.SHA256.of(self._context.state.cluster + label.encode())[:16]

    def _logins(
        self, message: FindLogins, label: str, *, with_tenants: bool
    ) -> tuple[bytes, tuple[Login, ...]]:
        """Return the salt of a label, and the verifiers of its valid keys."""
        salt = self._salt(label)
        return salt, tuple(
            _login(key, message.hash, salt)
            for key in self._valid_keys(message, label)
            if with_tenants or key.role is not Role.TENANT
        )

    def _valid_keys(self, message: Message, label: str) -> tuple[AccessKey, ...]:
        key_manager = self._key_manager
        names = names_of(self._context.core.directory, label, key_manager.ids)
        # While keys are optional, a request without one counts as an admin's, but gets no logins.
        usable = key_manager.usable(key_manager.rules) if self._requester(message.request) else ()
        return tuple(
            key.key(role_of(name), number_of(name))
            for name in names
            for key in key_manager.keys
            if key.id == cluster_key_of(name)
            and key.id in usable
            and name not in key_manager.rules.revoked
        )

    async def _status(self, message: GetKeyStatus | ListAllKeys) -> KeysAre:
        inventory, rules = await collect_inventory(self._context), self._key_manager.rules
        keys: tuple[ListedKey, ...] = ()
        if isinstance(message, ListAllKeys):
            keys = KeyPlan(
                self._context.core.directory, rules, self._key_manager.ids, inventory
            ).listed()
        retired = tuple(ClusterKeyId(each) for each in rules.revoked if len(each) == 4)
        return KeysAre(
            message.request, rules.required, rules.current, retired,
            inventory.servers, inventory.keyless, inventory.watched_s, keys,
        )  # fmt: skip


@lru_cache(len(ScramHash) * KEYS_MAX)
def _login(key: AccessKey, hash_: ScramHash, salt: bytes) -> Login:
    """Return the SCRAM verifiers of a key. Cached, as this blocks token requests for 1-2 ms."""
    return Login(key.name, *hash_.verifiers(key.text().encode(), salt))


def _order_text(order: Message) -> str | None:
    """Return a description of an order for the log; None for a dry run."""
    match order:
        case Trim():
            return f"trim below {order.mark}{', despite all holds' if order.is_forced else ''}"
        case SetGoal(dry_run=False):
            return f"{'lift the ' if order.undo else ''}{order.goal}"
        case SetMaintenance(dry_run=False):
            return f"{order.action.name.lower()} the maintenance of units {list(order.units[:64])}"
        case Transfer():
            return f"hand the lead to replica {order.to}"
        case SetRetention():
            return "set the retention"
        case ResetGroup():
            return f"reset the group {order.name[:249]!r}"
        case RemoveGroup():
            return f"remove the group {order.name[:249]!r}"
        case CreateKey(dry_run=False):
            return f"create the {order.role} key {order.label[:249]!r}"
        case RequireKeys(dry_run=False):
            return "stop requiring keys" if order.undo else "require keys"
        case RevokeKey(dry_run=False):
            return f"{'restore' if order.undo else 'revoke'} the key {order.label[:258]!r}"
        case ChangeRights() | MarkGateway():
            return _rights_text(order)
        case _:
            return _server_order_text(order) or _archive_order_text(order)


def _rights_text(order: ChangeRights | MarkGateway) -> str:
    if isinstance(order, MarkGateway):
        return f"{'set' if order.marked else 'remove'} the gateway mark of {order.label!r}"
    steps = [
        f"{change.label or 'default'}: {step}"
        for change in order.changes
        for step in change.steps()
    ]
    text = "; ".join(steps[:_STEPS_LOGGED_MAX])
    if omitted := steps[_STEPS_LOGGED_MAX:]:
        labels = ", ".join(dict.fromkeys(step.partition(":")[0] for step in omitted))
        text += f"; and {len(omitted)} more for {labels}"
    return f"change rights{f' for the admin {order.admin!r}' * bool(order.admin)}: {text}"


def _server_order_text(order: Message) -> str | None:
    match order:
        case ReserveServerIds(replicas=replicas, units=units):
            return f"reserve the ids of replicas {list(replicas[:64])} and units {list(units[:64])}"
        case DeclareWiped(units=units, archivers=archivers):
            return f"declare {len(units)} units and {len(archivers)} archivers wiped"
        case _:
            return None


def _archive_order_text(order: Message) -> str | None:
    match order:
        case SetArchive() | SetIdleArchive() | SetArchivePlacement():
            return "configure the archive"
        case SetStreamPolicy(change=change) | DeleteStream(change=change) if change.start:
            return f"delete the records of stream {change.stream} below {change.start}"
        case SetStreamPolicy(change=change):
            return f"set the policy of stream {change.stream}"
        case EraseKeys(erasures=erasures):
            return f"erase {len(erasures)} of the record keys of stream {erasures[0].key.stream}"
        case ActivateArchiveAsAdmin():
            return "activate the archive"
        case RunArchive(run=run):
            return "purge the archive" if run.purges else "apply the archive's policies"
        case AbandonArchiveFile():
            return f"abandon the archive file {order.name[:249]!r}"
        case ChooseArchiveCopies(copies=copies):
            return f"accept {copies} as the number of the archive's copies"
        case MoveArchive(store=store):
            return f"move the archive to {store[:249]!r}" if store else "cancel the archive's move"
        case _:
            return None


def _rights_warnings(directory: Directory, order: KeyOrder, plan: KeyPlan) -> list[str]:
    """Return what an operator should know about the rights and marks that an order affects."""
    if isinstance(order, CreateKey) and not valid_roles(directory, order.label):
        settings = settings_of(directory, order.label)
        if order.role is Role.WRITER and settings.is_gateway:
            return [f"the key takes over the gateway mark of the revoked key {order.label}"]
        if order.role is Role.TENANT and settings.rules_revision:
            return [f"the key takes over any rules of the revoked key {order.label}"]
    is_requiring = isinstance(order, RequireKeys) and not order.undo and bool(plan.steps)
    if (
        is_requiring
        and directory.has_policies
        and directory.has_gateways
        and not has_marks(directory)
    ):
        return ["gateways can no longer set what topics keep: run `corfu key gateway add NAME`"]
    return []


async def collect_inventory(context: TermContext) -> KeyInventory:
    """Ask all servers which cluster keys they hold, and which keys clients have used."""
    servers = _servers(context)
    needed = (*context.state.replicas, *context.state.active.chain_units(Offset(0)))
    answers, archivers = await asyncio.gather(
        asyncio.gather(*(_ask_server(context, each) for each in servers)), _ask_archivers(context)
    )
    found = tuple(each for each, _ in answers)
    heard = [uses for _, uses in answers if uses is not None and uses.cluster_keys]
    # Servers, including former ones, send the same requests as clients and must not be counted.
    past = (at for each in context.state.history for at in _addresses(each))
    own = set(
        map(context.driver.resolve, dict.fromkeys((*(each.address for each in found), *past)))
    )
    own |= {context.driver.resolve(each.address) for each in archivers if each.cluster_keys}
    last: dict[KeyName | str, KeyUse] = {}
    for use in sorted((use for each in heard for use in each.uses), key=lambda use: use.ago_s):
        if use.address not in own:
            last.setdefault(use.name or use.address.host, use)
    spares = (each for who, each in zip(servers, found, strict=True) if who not in needed)
    return KeyInventory(
        (*found, *archivers),
        frozenset((*spares, *archivers)),
        tuple(last.values())[:_USES_MAX],
        max((each.watched_s for each in heard), default=0),
    )


async def _ask_archivers(context: TermContext) -> list[ServerKeys]:
    """Return the cluster keys of the archivers that send heartbeats or hold files.

    An archiver without a cluster key is left out, because it counts as a client without a key.
    """
    driver, core = context.driver, context.core
    addresses = {each.id: each.address for each in core.archive_handler.archivers(context.now())}
    for member in (placement_of(core.directory) or ArchivePlacement()).active:
        addresses.setdefault(member.id, member.address)

    async def ask(at: Address) -> ServerKeys:
        name = f"{ARCHIVER_PREFIX}{at}"
        uses = await context.ask(at, GetKeyUses(driver.new_request()), _ASK_S)
        if isinstance(uses, KeyUsesAre):
            return ServerKeys(name, at, Presence.ANSWERS, uses.cluster_keys, uses.required)
        return ServerKeys(name, at, Presence.AWAY, (), required=False)

    found = await asyncio.gather(*map(ask, sorted(set(addresses.values()), key=str)))
    return [each for each in found if each.cluster_keys or each.presence is Presence.AWAY]


async def _ask_server(context: TermContext, server: Server) -> tuple[ServerKeys, KeyUsesAre | None]:
    at = _address(context, server)
    uses = await context.ask(at, GetKeyUses(context.driver.new_request()), _ASK_S)
    if isinstance(uses, KeyUsesAre) and uses.incarnation == server.incarnation:
        keys = uses.cluster_keys
        return ServerKeys(_named(server), at, Presence.ANSWERS, keys, uses.required), uses
    return ServerKeys(_named(server), at, Presence.AWAY, (), required=False), None


class _RulesDelivery(Struct, frozen=True):
    """The rules last sent to a server, with its session, the time and its reply."""

    rules: KeyRules
    session: Incarnation | None
    at: float
    answer: KeyRulesStored | None


class KeyDistributor:
    """Executes key orders and distributes the key rules to all servers, for one leader term."""

    def __init__(self, context: TermContext, key_manager: KeyManager) -> None:
        self._context = context
        self._key_manager = key_manager
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._in_flight: set[tuple[Incarnation, int]] = set()
        self._deliveries: dict[Incarnation, _RulesDelivery] = {}
        self._deciding = asyncio.Lock()
        self._chosen: KeyRules | None = None
        self._forgotten: KeyRules | None = None
        """Rules that a server has but the directory lacks, after a restore from backup."""
        self._logged: set[str] = set()
        if key_manager.keys:
            self._track_task(context.spawn(self._run(), "keys"))

    def _track_task(self, task: asyncio.Task[None]) -> None:
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)

    def close(self) -> None:
        """Cancel all tasks, at the end of the term."""
        for task in self._tasks:
            task.cancel()

    @property
    def _rules(self) -> KeyRules:
        """The rules chosen by Paxos; before the first, those this folder was formatted with."""
        directory = self._context.core.directory
        if revision_of(directory) != (self._chosen or OPEN).revision:
            self._chosen = rules_of(directory)
        return self._chosen or (REQUIRED if self._key_manager.rules.required else OPEN)

    # Admission of new servers: rule `all-have-the-key`.

    def may_join(self, spare: Unit) -> bool:
        """Return True if a spare has the cluster key that it needs to serve in a chain."""
        rules, delivery = self._rules, self._deliveries.get(spare.incarnation)
        if rules.current is None:
            return True
        if delivery is None or delivery.answer is None:
            # If keys are required, the spare's probe replies prove that it has one.
            return rules.required
        return rules.current in delivery.answer.cluster_keys

    async def refusal(self, newcomer: Replica) -> str | None:
        """Send the rules to a joining replica; return why it cannot join, or None if it can."""
        if not self._key_manager.keys:
            return None
        answer, current = await self._send_rules(newcomer), self._rules.current
        if current is None or (answer is not None and current in answer.cluster_keys):
            return None
        return f"replica {newcomer.id} lacks the cluster key: start it with --key cluster.key"

    # Distributing the rules.

    def distribute_rules(self) -> None:
        """Send the current rules to every server that may not have them."""
        if not self._key_manager.keys:
            return
        context, rules = self._context, self._rules
        for server in _servers(context):
            delivery_key = server.incarnation, rules.revision
            if delivery_key not in self._in_flight and self._is_due(server):
                self._in_flight.add(delivery_key)
                self._track_task(context.spawn(self._deliver(server, rules), "tell key rules"))

    def _session(self, server: Server) -> Incarnation | None:
        seen = self._context.core.tracker.last_reply(server) if isinstance(server, Unit) else None
        return None if seen is None else seen.probed.session

    def _is_due(self, server: Server) -> bool:
        delivery = self._deliveries.get(server.incarnation)
        return (
            delivery is None
            or (delivery.rules, delivery.session) != (self._rules, self._session(server))
            or self._context.now() - delivery.at >= (_RESEND_S if delivery.answer else _ASK_S / 2)
        )

    async def _deliver(self, server: Server, rules: KeyRules) -> None:
        await self._send_rules(server)
        self._in_flight.discard((server.incarnation, rules.revision))
        self.distribute_rules()

    async def _send_rules(self, server: Server) -> KeyRulesStored | None:
        context, rules = self._context, self._rules
        session, at = self._session(server), context.now()
        message = SetKeyRules(context.driver.new_request(), rules, self._key_manager.sign(rules))
        answer = await context.ask(_address(context, server), message, _ASK_S)
        if not isinstance(answer, KeyRulesStored) or answer.incarnation != server.incarnation:
            answer = None
        if rules != self._rules:
            return answer
        self._deliveries[server.incarnation] = _RulesDelivery(rules, session, at, answer)
        if answer is None:
            return None
        if rules.current not in (None, *answer.cluster_keys) and self._is_first_time(
            _named(server)
        ):
            context.log(f"{_named(server)} lacks the cluster key in use: give it cluster.key")
        if answer.rules != rules and self._key_manager.has_valid_signature(answer):
            if answer.rules.revision >= max(1, rules.revision):
                self._forgotten = answer.rules
            elif isinstance(server, Replica):
                # Perhaps only this replica was formatted with a key, which must not make keys
                # required everywhere.
                self._key_manager.apply_rules(answer.rules)
        return answer

    def _is_first_time(self, text: str) -> bool:
        is_first = text not in self._logged
        self._logged.add(text)
        return is_first

    # Changing the rules.

    async def _run(self) -> None:
        while True:
            known = {server.incarnation for server in _servers(self._context)}
            self._deliveries = {
                who: delivery for who, delivery in self._deliveries.items() if who in known
            }
            self.distribute_rules()
            rules = self._rules
            has_newer = rules != OPEN and self._key_manager.usable(rules)[-1:] != (rules.current,)
            if has_newer or self._forgotten is not None:
                await self._renew()
            await self._context.driver.sleep_coalesced(_POLL_S)

    async def _renew(self) -> None:
        """Make the changes that need no order: a new cluster's first rules, and key rotation."""
        context, inventory = self._context, await collect_inventory(self._context)
        async with self._deciding:
            before, plan = self._rules, self._plan(inventory)
            replicas = inventory.servers[: len(context.state.replicas)]
            if self._forgotten is not None and plan.rules.current is not None:
                plan.merge(self._forgotten)
                self._forgotten = None
            elif plan.rules == before:
                for newest in self._key_manager.usable(before)[-1:]:
                    lacking = inventory.lacking(newest, away=True)
                    if lacking and self._is_first_time(lacking):
                        context.log(f"the cluster key {newest.hex()} is not in use yet: {lacking}")
                return
            elif not before.revision and (
                before == OPEN or sum(each.required for each in replicas) < majority(len(replicas))
            ):
                return
            # If the command is rejected, the next poll tries again.
            await self._decide(plan)

    def _plan(self, inventory: KeyInventory) -> KeyPlan:
        plan = KeyPlan(self._context.core.directory, self._rules, self._key_manager.ids, inventory)
        if inventory.servers:
            plan.choose_cluster_key()
        return plan

    async def _decide(self, plan: KeyPlan, order: int = 0) -> str:
        """Have Paxos choose a plan; return why it was rejected, or "" if it was accepted."""
        context, before, current = self._context, self._rules.current, plan.rules.current
        await enable_keys(context)
        outcome = await context.decide(plan.command(order))
        if outcome.accepted and current is not None and current != before:
            context.log(f"the servers use the cluster key {current.hex()}")
        return outcome.reason

    async def execute(self, order: KeyOrder, requester: KeyName | None) -> KeysChanged:
        """Execute an order, and wait until all reachable servers have stored the new rules."""
        try:
            plan = await self._order(order, requester)
            key = "" if order.dry_run else self._key_text(plan, order, requester)
        except UsageError as refusal:
            return KeysChanged(order.request, str(refusal), (), (), (), "")
        pending: tuple[str, ...] = ()
        if not order.dry_run and not isinstance(order, CreateKey):
            servers, revision = _servers(self._context), self._rules.revision
            answers = await asyncio.gather(*map(self._send_rules, servers))
            pending = tuple(
                _named(server)
                for server, answer in zip(servers, answers, strict=True)
                if answer is None or answer.rules.revision < revision
            )
        return KeysChanged(order.request, "", tuple(plan.steps), tuple(plan.warnings), pending, key)

    async def _order(self, order: KeyOrder, requester: KeyName | None) -> KeyPlan:
        context = self._context
        # A leaked access key must be revoked immediately, even while some server is unreachable.
        is_urgent = (
            isinstance(order, RevokeKey)
            and self._rules.current is not None
            and not re.fullmatch("[0-9a-f]{8}", order.label)
        )
        inventory = KeyInventory() if is_urgent else await collect_inventory(context)
        async with self._deciding:
            plan = self._plan(inventory)
            if is_recorded(context.core.directory, order_id(order.request)):
                plan.steps.append(f"done: {_order_text(order)}")
                return plan
            was_refused = is_recorded(context.core.directory, refusal_id(order.request))
            try:
                plan.execute(order, requester)
            except UsageError:
                # Record the refusal, because its reason may be gone when a late duplicate arrives.
                if requester and self._rules.revision and not (order.dry_run or was_refused):
                    await self._decide(self._plan(inventory), refusal_id(order.request))
                raise
            if was_refused:
                raise UsageError("the leader refused this order at first: try again")
            plan.warnings += _rights_warnings(context.core.directory, order, plan)
            # Record the order even if it changes nothing, so that a late duplicate changes nothing
            # either.
            counts = not order.dry_run and (plan.steps or self._rules.revision)
            if counts and (refusal := await self._decide(plan, order_id(order.request))):
                raise UsageError(refusal)
            return plan

    def _key_text(self, plan: KeyPlan, order: KeyOrder, requester: KeyName | None) -> str:
        if not isinstance(order, CreateKey):
            return ""
        name = None if requester is None else plan.made_by(order, requester)
        for cluster_key in self._key_manager.keys:
            if name is not None and cluster_key.id == cluster_key_of(name):
                return cluster_key.key(role_of(name), number_of(name)).text()
        raise UsageError(
            f"the key {order.label} cannot be delivered: revoke it and create it again"
        )
