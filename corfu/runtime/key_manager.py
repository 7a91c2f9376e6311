"""Key rules on a server: applies the leader's rules and stores them in the data folder.

Both replicas and storage units use this, through ports only. The rules are described in
docs/internals/rules-network.md, "Keys in a cluster".
"""

from __future__ import annotations

import hmac
import struct
from collections.abc import Callable

from xxhash import xxh3_64_intdigest

from corfu.errors import CorruptionError, UsageError, WireError
from corfu.formats import schema
from corfu.journal.planner import replace_file
from corfu.keys import ClusterKey, ClusterKeyId, KeyName, derive
from corfu.link import KeyPolicy
from corfu.messages import GetKeyUses, KeyRules, KeyRulesStored, KeyUse, KeyUsesAre, SetKeyRules
from corfu.ports import Disk, DiskOperation, DiskWorker
from corfu.runtime.driver import Driver
from corfu.types import Address, ClusterId, Incarnation

RULES_NAME = "keys"

OPEN = KeyRules(revision=0, required=False, current=None, revoked=())
REQUIRED = KeyRules(revision=0, required=True, current=None, revoked=())
"""Initial rules of a folder that was formatted without a key, and with one."""

_MAGIC, _VERSION = b"CORFUKEY", 1
_HEADER = struct.Struct("<8sHQ")
_REVISION_MAX = 2**63


def rules_operations(rules: KeyRules) -> tuple[DiskOperation, ...]:
    """Return the operations that replace a folder's rules atomically and durably."""
    body = schema.pack(rules)
    return replace_file(RULES_NAME, _HEADER.pack(_MAGIC, _VERSION, xxh3_64_intdigest(body)) + body)


def read_rules(disk: Disk) -> KeyRules | None:
    """Return a folder's rules, or None if they are damaged or missing."""
    data = disk.read(RULES_NAME, 0, disk.size(RULES_NAME)) if RULES_NAME in disk.names() else b""
    body = data[_HEADER.size :]
    if not data.startswith(_HEADER.pack(_MAGIC, _VERSION, xxh3_64_intdigest(body))):
        return None
    try:
        return schema.unpack(KeyRules, body)
    except WireError as error:
        raise CorruptionError(RULES_NAME, str(error)) from error


def check_cluster(keys: tuple[ClusterKey, ...], cluster: ClusterId) -> None:
    """Raise UsageError if the keys belong to another cluster."""
    if keys and keys[0].cluster != cluster:
        raise UsageError(
            f"the key belongs to cluster {keys[0].cluster.hex()}, not to {cluster.hex()}: "
            "use this cluster's cluster.key"
        )


class KeyManager:
    """Holds one server's cluster keys and the newest key rules that it knows."""

    def __init__(
        self,
        keys: tuple[ClusterKey, ...],
        cluster: ClusterId,
        incarnation: Incarnation,
        *,
        disk: Disk,
        worker: DiskWorker,
        log: Callable[[str], None],
        had_rules: bool = False,
    ) -> None:
        """Read the folder's rules. `had_rules` means that the rules file must exist.

        Raises:
            UsageError: The rules do not allow the server to run with these keys, or with none.
        """
        check_cluster(keys, cluster)
        self.keys = keys
        self.ids = tuple(key.id for key in keys)
        self._incarnation = incarnation
        self._worker = worker
        self._log = log
        self._driver: Driver | None = None
        self._began_at = 0.0
        self._saved = read_rules(disk) if had_rules or RULES_NAME in disk.names() else OPEN
        self._saving = self._failure_logged = self._closed = False
        self._waiting: tuple[SetKeyRules, Address] | None = None
        if self._saved is None:
            log("the key rules are damaged: keys are required until the leader restores them")
        self.rules = self._saved or REQUIRED
        self.is_current = self.rules == OPEN
        """False from startup until a leader confirms the rules, since newer ones may exist."""
        self._check_keys(self.rules)

    def attach(self, driver: Driver) -> None:
        """Attach the driver that was opened with `policy`."""
        self._driver, self._began_at = driver, driver.now()

    def close(self) -> None:
        """Start no more disk writes."""
        self._closed = True

    @property
    def policy(self) -> KeyPolicy | None:
        """The policy for the cipher, or None on a server without a key."""
        if not self.keys:
            return None
        rules = self.rules
        preferred = rules.current if rules.current in self.usable(rules) else None
        return KeyPolicy(self.keys, preferred, rules.required, frozenset(rules.revoked))

    def usable(self, rules: KeyRules) -> tuple[ClusterKeyId, ...]:
        """Return this server's cluster keys that are not revoked, oldest first."""
        return tuple(id_ for id_ in self.ids if id_ not in rules.revoked)

    def sign(self, rules: KeyRules) -> tuple[bytes, ...]:
        """Sign `rules` with each cluster key that neither they nor the current rules revoke."""
        packed = schema.pack(rules)
        return tuple(
            hmac.digest(derive(key.secret, b"corfu rules", key.cluster), packed, "sha256")
            for key in self.keys
            if key.id not in (*rules.revoked, *self.rules.revoked)
        )

    def has_valid_signature(self, message: SetKeyRules | KeyRulesStored) -> bool:
        """Return True if a server of this cluster signed the rules (`key-rules-are-signed`)."""
        return message.rules.revision < _REVISION_MAX and any(
            hmac.compare_digest(own, other)
            for own in self.sign(message.rules)
            for other in message.signatures
        )

    def apply_rules(self, rules: KeyRules) -> None:
        """Apply and store `rules`, unless newer ones are known.

        Raises:
            UsageError: The rules leave this server without a usable key.
        """
        before = self.rules
        # The second case is a folder formatted with a key for a cluster that uses none yet.
        if rules.revision > before.revision or (before, rules) == (REQUIRED, OPEN):
            self._check_keys(rules)
            self.rules = rules
            if self._driver is not None and (policy := self.policy) is not None:
                self._driver.set_policy(policy)
            if rules.required and not before.required:
                self._log("keys are required from now on")
            elif before.required and not rules.required:
                self._log(
                    "keys are not required: anyone who can reach this server has full access; "
                    "to change that, run corfu key require"
                )
            self._save()

    def handle(self, message: SetKeyRules | GetKeyUses, sender: Address) -> None:
        """Handle a replica's request to set the rules or to list key usage."""
        assert self._driver is not None
        if isinstance(message, GetKeyUses):
            self._driver.send(sender, self._uses(message, sender, self._driver))
        elif self.has_valid_signature(message):
            self.apply_rules(message.rules)
            self.is_current |= message.rules == self.rules
            self._waiting = message, sender
            self._save()
        else:
            self._confirm(message, sender)

    def _check_keys(self, rules: KeyRules) -> None:
        if rules != OPEN and not self.keys:
            raise UsageError("this cluster uses keys: start the server with --key cluster.key")
        if self.keys and not self.usable(rules):
            raise UsageError("this server's cluster key is revoked: give it the new cluster.key")

    def _save(self) -> None:
        """Write the rules to disk, and confirm them only once they are durable."""
        rules = self.rules

        def saved(error: OSError | None) -> None:
            self._saving = False
            if error is None:
                self._saved = rules
                self._save()
            elif not self._failure_logged:
                # The leader gets no reply and will retry.
                self._log(f"the key rules could not be written: {error}; check the disk space")
            self._failure_logged = error is not None

        if self._saving or self._closed:
            return
        if rules != self._saved:
            self._saving = True
            self._worker.background(rules_operations(rules), saved)
        elif self._waiting is not None:
            self._confirm(*self._waiting)
            self._waiting = None

    def _confirm(self, message: SetKeyRules, sender: Address) -> None:
        assert self._driver is not None
        rules = self.rules
        reply = KeyRulesStored(
            message.request, self._incarnation, self.ids, rules, self.sign(rules)
        )
        self._driver.send(sender, reply)

    def _uses(self, message: GetKeyUses, replica: Address, driver: Driver) -> KeyUsesAre:
        now = driver.now()
        last_seen = [] if driver.handshaker is None else driver.handshaker.last_seen()
        last = {
            name or address: KeyUse(KeyName(name) or None, address, max(0, int(now - at)))
            for name, address, at in sorted(last_seen, key=lambda each: each[2])
            if address != replica
        }
        return KeyUsesAre(
            message.request, self._incarnation, self.ids, self.rules.required,
            int(now - self._began_at), tuple(last.values()),
        )  # fmt: skip
