"""Access keys and key rules in the directory, and the planning of changes to them.

An *order* is an admin's request to create, revoke or require keys. No I/O, and no secrets: the
directory holds only the names of keys.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec import Struct
from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from corfu.errors import UsageError
from corfu.formats import schema
from corfu.keys import (
    FIRST_ADMIN_NUMBER,
    OWN_NUMBER,
    ClusterKeyId,
    KeyName,
    Role,
    cluster_key_of,
    key_name,
    number_of,
    role_of,
    show_key_name,
)
from corfu.messages import (
    KEYS_MAX,
    CreateKey,
    KeyOrder,
    KeyRules,
    KeyUse,
    ListedKey,
    Presence,
    RequireKeys,
    RevokeKey,
    ServerKeys,
    name_problem,
)
from corfu.types import RequestId

from .directory import Directory, DirectoryCommand, Kind
from .gateways import GATEWAYS_WITHOUT_TENANTS, admits_old_gateways

_ORDERS_KEPT = 256
_NAMED_MAX = 20
_OWN_LABEL = "cluster.key"
_FIRST_LABEL = "admin"


class CreatedKey(Struct, frozen=True):
    """An access key's name, its label, and the key that created it (None for a built-in key)."""

    name: KeyName
    label: str
    maker: KeyName | None


class ChangeKeys(DirectoryCommand, frozen=True):
    """Command that replaces the key rules of revision `based_on`, and records `order` as done.

    It also adds the keys in `made`, and removes all keys derived from the cluster keys in
    `forgotten`.
    """

    based_on: int
    rules: KeyRules
    made: tuple[CreatedKey, ...]
    forgotten: tuple[ClusterKeyId, ...]
    order: int

    def apply(self, directory: Directory) -> str | None:
        """Store the rules and keys, unless the rules have changed since `based_on`."""
        if not revision_of(directory) == self.based_on < self.rules.revision:
            return "the keys have changed meanwhile: try again"
        has_tenant = any(role_of(key.name) is Role.TENANT for key in self.made)
        if has_tenant and admits_old_gateways(directory):
            return GATEWAYS_WITHOUT_TENANTS
        directory.put_number(Kind.KEY_RULES, b"revision", self.rules.revision)
        directory.put(Kind.KEY_RULES, b"rules", schema.pack(self.rules))
        for name in list(directory.entries(Kind.KEY)):
            if cluster_key_of(KeyName(name)) in self.forgotten:
                directory.remove(Kind.KEY, name)
        for key in self.made:
            directory.put(Kind.KEY, key.name, schema.pack(key))
        if self.order:
            directory.put(Kind.KEY_ORDER, self.order.to_bytes(8, "little"), b"")
            for name in list(directory.entries(Kind.KEY_ORDER))[:-_ORDERS_KEPT]:
                directory.remove(Kind.KEY_ORDER, name)
        return None


def revision_of(directory: Directory) -> int:
    """Return the revision of the key rules; 0 if there are none yet."""
    return directory.number(Kind.KEY_RULES, b"revision")


def rules_of(directory: Directory) -> KeyRules | None:
    """Return the key rules; None if there are none yet."""
    packed = directory.get(Kind.KEY_RULES, b"rules")
    return None if packed is None else schema.unpack(KeyRules, packed)


def names_of(directory: Directory, label: str, held: Iterable[ClusterKeyId]) -> list[KeyName]:
    """Return the keys with this label, even revoked ones. `held` are the leader's cluster keys."""
    # Any client of a gateway can trigger this, so decode only the rows that may match.
    sought, stored = schema.pack(label), directory.entries(Kind.KEY).values()
    made = (schema.unpack(CreatedKey, packed) for packed in stored if sought in packed)
    names = [key.name for key in made if key.label == label]
    if label == _FIRST_LABEL:
        names += [key_name(id_, Role.ADMIN, FIRST_ADMIN_NUMBER) for id_ in held]
    return list(dict.fromkeys(names))


def label_of(directory: Directory, name: KeyName) -> str | None:
    """Return the label of a key, even a revoked one; None if it has none."""
    if (packed := directory.get(Kind.KEY, name)) is not None:
        return schema.unpack(CreatedKey, packed).label
    is_first = name == key_name(cluster_key_of(name), Role.ADMIN, FIRST_ADMIN_NUMBER)
    return _FIRST_LABEL if is_first else None


def _unrevoked(rules: KeyRules | None, names: Iterable[KeyName]) -> Iterator[KeyName]:
    revoked = frozenset(() if rules is None else rules.revoked)
    return (name for name in names if revoked.isdisjoint((name, cluster_key_of(name))))


def valid_roles(directory: Directory, label: str) -> set[Role]:
    """Return the roles of the unrevoked keys with this label."""
    rules = rules_of(directory)
    current = () if rules is None or rules.current is None else (rules.current,)
    return set(map(role_of, _unrevoked(rules, names_of(directory, label, current))))


def has_tenants(directory: Directory) -> bool:
    """Return True if an unrevoked tenant key exists."""
    tenants = [KeyName(name) for name in directory.entries(Kind.KEY) if name[4] == Role.TENANT]
    return bool(tenants) and any(_unrevoked(rules_of(directory), tenants))


def order_id(request: RequestId) -> int:
    """Return the number that identifies an order when it is retransmitted."""
    return xxh3_64_intdigest(request.client + request.sequence.to_bytes(8)) or 1


def refusal_id(request: RequestId) -> int:
    """Return the number under which the refusal of an order is recorded."""
    return xxh3_64_intdigest(request.client + request.sequence.to_bytes(8), seed=1) or 1


def is_recorded(directory: Directory, number: int) -> bool:
    """Return True if the directory has an order or refusal id: rule `key-orders-count-once`."""
    return directory.get(Kind.KEY_ORDER, number.to_bytes(8, "little")) is not None


def number_for(order: CreateKey) -> int:
    """Return the number of the key that an order creates, derived from its random request id."""
    return max(order_id(order.request) % 2**32, FIRST_ADMIN_NUMBER + 1)


class KeyInventory(Struct, frozen=True):
    """The result of polling all servers for their cluster keys and recent key use.

    Attributes:
        servers: The replicas, followed by the units and the archivers.
        spares: The servers whose absence blocks nothing.
        uses: The last use of each key, and of each host without a key, most recent first.
        watched_s: How many seconds back `uses` reaches.
    """

    servers: tuple[ServerKeys, ...] = ()
    spares: frozenset[ServerKeys] = frozenset()
    uses: tuple[KeyUse, ...] = ()
    watched_s: int = 0

    @property
    def keyless(self) -> tuple[KeyUse, ...]:
        """The uses by clients that have no key."""
        return tuple(use for use in self.uses if use.name is None)

    def lacking(self, key: ClusterKeyId | None, *, away: bool) -> str:
        """Return advice about the servers that lack a cluster key; "" if none does.

        With `away`, unreachable servers count as lacking it too.
        """
        found: dict[str, list[str]] = {}
        for each in self.servers:
            if each.presence is Presence.AWAY:
                if not away or each in self.spares:
                    continue
                advice = "start or replace {} (no answer)"
            elif key not in each.cluster_keys:
                advice = f"restart {{}} with {'the same ' if each.cluster_keys else ''}cluster.key"
            else:
                continue
            found.setdefault(advice, []).append(each.server)
        return "; ".join(advice.format(_abbreviated(servers)) for advice, servers in found.items())


class KeyPlan:
    """A working copy of the keys and rules, which is edited and then proposed as a command.

    A method refuses an order by raising UsageError, and the plan is then discarded.
    """

    def __init__(
        self,
        directory: Directory,
        rules: KeyRules,
        held: tuple[ClusterKeyId, ...],
        inventory: KeyInventory,
    ) -> None:
        """Start from the current `rules`. `held` are the leader's cluster keys, oldest first."""
        self.rules = self._before = rules
        self.steps: list[str] = []
        self.warnings: list[str] = []
        self._directory = directory
        self._inventory = inventory
        self._held = held
        self._revoked = frozenset(rules.revoked)
        self._usable = [id_ for id_ in held if id_ not in rules.revoked]
        stored = directory.entries(Kind.KEY)
        self._keys = [schema.unpack(CreatedKey, packed) for packed in stored.values()]
        self._stored = len(stored)
        first = (key_name(id_, Role.ADMIN, FIRST_ADMIN_NUMBER) for id_ in self._usable)
        self._keys += [CreatedKey(name, _FIRST_LABEL, None) for name in first if name not in stored]

    def command(self, order: int = 0) -> ChangeKeys:
        """Return the command that carries out the plan, and records an order or refusal id."""
        rules = self.rules
        known = {cluster_key_of(key.name) for key in self._keys}
        gone = sorted(id_ for id_ in known if id_ in rules.revoked and id_ not in self._held)
        revoked = tuple(each for each in rules.revoked if each in gone or each[:4] not in gone)
        return ChangeKeys(
            self._before.revision,
            replace(rules, revision=rules.revision + 1, revoked=revoked),
            tuple(self._keys[self._stored :]),
            tuple(gone),
            order,
        )

    def listed(self) -> tuple[ListedKey, ...]:
        """Return all keys. One superseded under a newer cluster key is labelled `name@id`."""
        uses = {use.name: use for use in self._inventory.uses}
        newest = {key.label: key for key in self._keys if self._is_accepted(key)}
        labels = {
            key.name: f"{key.label}@{cluster_key_of(key.name).hex()}"
            if self._is_accepted(key) and newest[key.label] is not key
            else key.label
            for key in self._keys
        }
        return tuple(
            ListedKey(
                labels[key.name],
                key.name,
                "" if key.maker is None else labels.get(key.maker) or _unlisted(key.maker),
                not self._is_accepted(key),
                uses.get(key.name),
            )
            for key in self._keys
        )

    def made_by(self, order: CreateKey, requester: KeyName) -> KeyName | None:
        """Return the key that an order created, unless it has been revoked."""
        wanted = order.label, number_for(order), requester
        for key in filter(self._is_accepted, self._keys):
            if (key.label, number_of(key.name), key.maker) == wanted:
                return key.name
        return None

    def choose_cluster_key(self) -> None:
        """Switch to the newest cluster key that all servers have: rule `all-have-the-key`."""
        rules = self.rules
        # A cluster that was formatted with a key has never had a server without it.
        away = bool(rules.revision) or not rules.required
        for id_ in reversed(self._usable):
            if id_ == rules.current:
                return
            if not self._inventory.lacking(id_, away=away):
                self.rules = replace(rules, current=id_)
                return

    def merge(self, other: KeyRules) -> None:
        """Add the restrictions of `other`, a set of rules that the replicas have lost."""
        rules = self.rules
        self.rules = KeyRules(
            max(rules.revision, other.revision),
            rules.required or other.required,
            other.current if rules.current in other.revoked else rules.current,
            tuple(dict.fromkeys((*rules.revoked, *other.revoked))),
        )

    def execute(self, order: KeyOrder, requester: KeyName | None) -> None:
        """Add an order, authenticated by the key `requester`, to the plan."""
        if not self._usable:
            raise UsageError(
                "the leader has no key: run `corfu key init`, and restart each server with "
                "--key cluster.key"
            )
        if requester is None:
            raise UsageError("this requires an admin key: set CORFU_KEY=admin.key")
        if not self._revoked.isdisjoint((requester, cluster_key_of(requester))):
            raise UsageError("the key of this order was revoked while the order waited")
        if isinstance(order, RequireKeys) and order.undo and not self.rules.required:
            return
        if self.rules.current is None:
            self._need_everywhere(self._usable[-1], away=True)
        if isinstance(order, CreateKey):
            self._create(order, requester)
        elif isinstance(order, RevokeKey):
            self._revoke(order, requester)
        elif order.undo:
            self._open()
        else:
            self._require()
        self._check_tenants()
        if not self._before.revision and not self._before.required:
            self.steps.append("from now on every server needs cluster.key to start or to join")

    def _check_tenants(self) -> None:
        """Refuse a plan that leaves tenants in a cluster that is open: rule `no-way-around`."""
        labels = {key.name: key.label for key in self._keys if role_of(key.name) is Role.TENANT}
        tenants = dict.fromkeys(labels[name] for name in _unrevoked(self.rules, labels))
        if self.rules.required or not tenants:
            return
        if self._before.required:
            raise UsageError(
                f"keys stay required while tenants exist: first revoke {_abbreviated(tenants)}"
            )
        raise UsageError("a tenant could connect without its key: first run `corfu key require`")

    def _is_accepted(self, key: CreatedKey) -> bool:
        """Return True if a key was valid before this plan."""
        return self._revoked.isdisjoint((key.name, cluster_key_of(key.name)))

    def _need_everywhere(self, key: ClusterKeyId | None, *, away: bool = False) -> None:
        if lacking := self._inventory.lacking(key, away=away):
            raise UsageError(f"not every server has the cluster key: {lacking}")

    def _create(self, order: CreateKey, requester: KeyName) -> None:
        label, current = order.label, self.rules.current
        if problem := name_problem(label, "key"):
            raise UsageError(problem)
        if label == _OWN_LABEL or label in map(bytes.hex, self._held):
            raise UsageError(f"{label!r} names a cluster key: choose another name")
        if order.role is Role.SERVER:
            raise UsageError(
                "a key's role is tenant, reader, writer or admin; servers use cluster.key"
            )
        if order.role is Role.TENANT and admits_old_gateways(self._directory):
            raise UsageError(GATEWAYS_WITHOUT_TENANTS)
        self._need_everywhere(current)
        if current is None or current not in self._usable:
            raise UsageError("the leader lacks the cluster key in use: restart it with that key")
        if len(self._keys) >= KEYS_MAX:
            raise UsageError(
                f"a cluster can have at most {KEYS_MAX:,} keys, revoked ones included: change to "
                "a new cluster key, revoke the old one and remove its line"
            )
        key = CreatedKey(key_name(current, order.role, number_for(order)), label, requester)
        if key.name in (*self.rules.revoked, *(each.name for each in self._keys)):
            raise UsageError("the new key's random number is taken: try again")
        self._need_free(key)
        self._keys.append(key)
        self.steps.append(f"the {order.role} key {label} is made")
        self.warnings += [
            f"the older key {each.label} works until it or its cluster key is revoked"
            for each in self.listed()
            if each.label.startswith(f"{label}@")
        ]

    def _need_free(self, key: CreatedKey) -> None:
        for each in filter(self._is_accepted, self._keys):
            if (each.label, cluster_key_of(each.name)) == (key.label, cluster_key_of(key.name)):
                raise UsageError(
                    f"there is a key named {key.label} already: revoke it, or choose another name"
                )
            # Rules are stored by label, and a gateway has one set of rights for each.
            is_tenant = role_of(key.name) is Role.TENANT
            if each.label == key.label and (role_of(each.name) is Role.TENANT) != is_tenant:
                raise UsageError(
                    f"the older key {key.label} has the role {role_of(each.name)}: use that role, "
                    "revoke the older key, or choose another name"
                )

    def _require(self) -> None:
        if self.rules.required:
            return
        self._need_everywhere(self.rules.current)
        self.rules = replace(self.rules, required=True)
        self.steps += [
            "servers refuse programs without a key",
            "servers encrypt everything that they send",
        ]
        self.warnings += [
            f"this locks out a program at {use.address.host}, last heard {_ago(use)}"
            for use in self._inventory.keyless
        ]

    def _open(self) -> None:
        self.rules = replace(self.rules, required=False)
        self.steps.append("servers accept programs without a key again")
        self.warnings.append("anyone who can reach a server can read and delete the log")

    def _revoke(self, order: RevokeKey, requester: KeyName) -> None:
        known = {cluster_key_of(key.name) for key in self._keys}
        named = [
            key
            for key in self._keys
            if order.label in (key.label, f"{key.label}@{cluster_key_of(key.name).hex()}")
        ]
        if order.label in map(bytes.hex, known):
            self._revoke_cluster_key(ClusterKeyId(bytes.fromhex(order.label)), order, requester)
        elif order.label in map(bytes.hex, self.rules.revoked):
            if order.undo:
                raise UsageError(f"{order.label} was removed permanently: create a new key")
        elif not named:
            raise UsageError(f"there is no key {order.label[:40]!r}: see `corfu key ls`")
        elif order.undo:
            self._restore(named[-1])
        else:
            self._revoke_keys({key.name for key in named if self._is_accepted(key)}, requester)
        if not order.undo and not self.rules.required:
            self.warnings.append(
                "programs without a key are still accepted: run `corfu key require`"
            )

    def _revoke_keys(self, names: set[KeyName], requester: KeyName) -> None:
        if requester in names:
            raise UsageError(
                "a key cannot revoke itself: use another admin's key, or cluster.key on a server"
            )
        exposed = set(names)
        for key in self._keys:
            if key.maker in exposed:
                exposed.add(key.name)
        live = [each for each in self.listed() if not each.revoked]
        self.steps += [f"servers refuse the key {e.label}" for e in live if e.name in names]
        if made := [each.label for each in live if each.name in exposed - names]:
            self.warnings.append(
                "its holder can recover the keys that it created from recorded traffic; "
                f"revoke these too: {', '.join(made)}"
            )
        self.rules = replace(self.rules, revoked=(*self.rules.revoked, *sorted(names)))

    def _restore(self, key: CreatedKey) -> None:
        if cluster_key_of(key.name) in self.rules.revoked:
            raise UsageError(f"the cluster key of {key.label} is revoked: create the key again")
        if not self._is_accepted(key):
            self._need_free(key)
            self._accept_again(key.name, f"the key {key.label}")

    def _accept_again(self, revoked: bytes, what: str) -> None:
        rest = tuple(each for each in self.rules.revoked if each != revoked)
        self.rules = replace(self.rules, revoked=rest)
        self.steps.append(f"servers accept {what} again")

    def _revoke_cluster_key(self, id_: ClusterKeyId, order: RevokeKey, requester: KeyName) -> None:
        current, what = self.rules.current, f"the cluster key {id_.hex()}"
        if (id_ in self.rules.revoked) != order.undo:
            return
        if id_ == current:
            lacking = self._usable[-1] != id_ and self._inventory.lacking(
                self._usable[-1], away=True
            )
            advice = lacking or "append a new one to cluster.key, and restart each server with it"
            raise UsageError(f"the servers still need {what}: {advice}")
        if cluster_key_of(requester) != current:
            raise UsageError(
                "this requires an admin key of the current cluster key: see `corfu key ls`"
            )
        if order.undo:
            self._accept_again(id_, what)
            return
        if lacking := self._inventory.lacking(current, away=False):
            raise UsageError(f"a server still needs {what}: {lacking}")
        self.steps.append(f"servers refuse {what}, and all keys derived from it")
        self.warnings += [
            f"this locks out the key {each.label}"
            + (f", last heard {_ago(each.last_use)}" if each.last_use else "")
            for each in self.listed()
            if not each.revoked and cluster_key_of(each.name) == id_
        ]
        self.warnings += [
            f"no answer from {each.server}: this locks it out unless it has the new cluster.key"
            for each in self._inventory.servers
            if each.is_archiver and each.presence is Presence.AWAY
        ]
        self.rules = replace(self.rules, revoked=(*self.rules.revoked, id_))


def describe(directory: Directory, name: KeyName) -> str:
    """Return a description of a key for the server log."""
    packed = directory.get(Kind.KEY, name)
    label = _unlisted(name) if packed is None else schema.unpack(CreatedKey, packed).label
    return f"the key {label} ({show_key_name(name)})"


def _unlisted(name: KeyName) -> str:
    return {OWN_NUMBER: _OWN_LABEL, FIRST_ADMIN_NUMBER: "admin"}.get(number_of(name), "?")


def _abbreviated(names: Iterable[str]) -> str:
    each = list(names)
    more = f" and {len(each) - _NAMED_MAX} more" if len(each) > _NAMED_MAX else ""
    return ", ".join(each[:_NAMED_MAX]) + more


def _ago(use: KeyUse) -> str:
    for unit, seconds in (("days", 86_400), ("hours", 3600), ("minutes", 60)):
        if use.ago_s >= 2 * seconds:
            return f"{use.ago_s // seconds} {unit} ago"
    return f"{use.ago_s} s ago"
