"""Enabling of cluster features: at the start of a new cluster, and otherwise at their first use.

An older replica drops an unknown command and applies nothing after it, so every replica must first
report its support (rule `all-know-the-directory`). No I/O.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from corfu.cluster_features import NEWEST_VERSION, ClusterFeature
from corfu.messages import DirectoryIs, GetDirectory, Message
from corfu.sequencer.events import PendingEffects
from corfu.sequencer.state.directory import OpenDirectory, required_version
from corfu.sequencer.state.idle_archive import OpenIdleArchive
from corfu.sequencer.state.membership import joining_replicas
from corfu.sequencer.state.model import ApplyResult, enabling_command
from corfu.types import Address, Incarnation, RequestId

from .context import Handler, HandlerContext

SUPPORT_VALID_S = 2.0
"""How long a replica's reported version stays valid, since it may be downgraded at any time."""

_POLL_S = 0.25
"""Minimum interval between the polls of a replica of a new cluster."""

INITIAL_FEATURES = (ClusterFeature.DIRECTORY, *(each for each in ClusterFeature if each.row))
"""The features whose commands a new cluster applies at its start.

The other commands also record that keys or gateways are in use, so they wait for that use. They
then need no poll, because the cluster already requires a higher version.
"""


class _VersionPoll(NamedTuple):
    """A poll for some features, and when each replica last reported supporting them."""

    request: RequestId
    supported_at: dict[Incarnation, float]


class FeatureHandler:
    """Reports this replica's version, polls the others, and proposes the enabling commands."""

    def __init__(
        self, core: HandlerContext, outbox: PendingEffects, *, enables_all: bool, idle_archive: bool
    ) -> None:
        """`enables_all` must be False for a replica that has voted before.

        After a restart, its applied state may predate the first epoch of an existing cluster.
        """
        self._core = core
        self._out = outbox
        self._polls: dict[tuple[ClusterFeature, ...], _VersionPoll] = {}
        self._proposed: set[ClusterFeature] = set()
        self._enables_all = enables_all
        self._idle_archive = idle_archive
        self._is_new_cluster = False
        self._poll_at = 0.0
        self._polled_as_leader = False
        self.handlers: dict[type[Message], Handler] = {
            GetDirectory: self.send_version,
            DirectoryIs: self._on_directory_is,
        }

    @property
    def admission_version(self) -> int:
        """The version that a new replica needs, which includes the commands still in flight."""
        return max([required_version(self._core.directory), *(e.version for e in self._proposed)])

    def is_enabling(self, feature: ClusterFeature) -> bool:
        """Return True if one of `INITIAL_FEATURES` will be enabled without a further request."""
        return feature in self._proposed or (self._enables_all and self._is_new_cluster)

    def enable(self, feature: ClusterFeature, now: float) -> None:
        """Start enabling a feature, as the leader. Repeat the call until the feature is enabled."""
        self._enable((feature,), now)

    def enable_in_new_cluster(self, now: float) -> None:
        """Take the next step towards `INITIAL_FEATURES`. Call it whenever Paxos may have advanced.

        Followers poll too, so that they notice an older replica before it is upgraded.
        """
        if not self._enables_all:
            return
        core = self._core
        if not core.state.active.epoch:
            # A blank replica of an existing cluster learns of its epochs before it votes.
            self._is_new_cluster = core.paxos.votes
            # A restored cluster keeps the mode of its backup.
            self._idle_archive &= not core.state.reserved_until
        elif not self._is_new_cluster or all(map(core.directory.is_enabled, INITIAL_FEATURES)):
            self._enables_all = False
            return
        # The first leader does not wait, so that it finishes before it grants tokens.
        if self._is_new_cluster and (now >= self._poll_at or core.leads != self._polled_as_leader):
            self._poll_at = now + _POLL_S
            self._polled_as_leader = core.leads
            self._enable(INITIAL_FEATURES, now)

    def on_deposed(self) -> None:
        """Abandon the polls of the term that has ended."""
        self._polls.clear()

    def _enable(self, features: tuple[ClusterFeature, ...], now: float) -> None:
        """Enable features, which are ordered by version, after a poll if one is needed."""
        if features[-1].version <= required_version(self._core.directory):
            self._propose(features, now)
        else:
            self.poll(*features)

    def poll(self, *features: ClusterFeature) -> None:
        """Ask all replicas for their version, and enable the features once all support them."""
        if features not in self._polls:
            self._polls[features] = _VersionPoll(self._core.paxos.new_request(), {})
        for address in self._replicas().values():
            self._out.send(address, GetDirectory(self._polls[features].request), ordered=False)

    def _replicas(self) -> dict[Incarnation, Address]:
        """Return the replicas, including any that may already have passed its admission check."""
        core = self._core
        joining = {each.incarnation: each.address for each in joining_replicas(core.state)}
        return joining | {e.incarnation: core.paxos.address_of(e) for e in core.state.replicas}

    def send_version(self, message: Message, sender: Address, _now: float) -> None:
        """Answer a request with this replica's version."""
        core = self._core
        own = core.identity.incarnation
        reply = DirectoryIs(message.request, own, NEWEST_VERSION, core.directory.is_open)
        self._out.send(sender, reply, ordered=False)

    def _on_directory_is(self, message: DirectoryIs, _sender: Address, now: float) -> None:
        replicas = self._replicas()
        for features, (request, supported_at) in list(self._polls.items()):
            if message.request != request or message.incarnation not in replicas:
                continue
            if message.version < features[-1].version:
                # A cluster of mixed releases must remain free to return to the older one.
                self._enables_all = False
                self._polls.pop(INITIAL_FEATURES, None)
                supported_at.pop(message.incarnation, None)
                continue
            supported_at[message.incarnation] = now
            recent = {each for each, at in supported_at.items() if now - at < SUPPORT_VALID_S}
            if recent.issuperset(replicas):
                del self._polls[features]
                self._propose(features, now)

    def _propose(self, features: tuple[ClusterFeature, ...], now: float) -> None:
        core = self._core
        for feature in features:
            is_needed = feature not in self._proposed and not core.directory.is_enabled(feature)
            if is_needed and core.leads and not core.paxos.is_nearly_full:
                self._proposed.add(feature)
                core.paxos.propose(
                    self._command_for(feature), partial(self._on_result, feature), now
                )
                core.paxos_changed()

    def _command_for(self, feature: ClusterFeature) -> OpenDirectory:
        is_new = self._enables_all and self._is_new_cluster
        if is_new and self._idle_archive and feature is OpenIdleArchive.feature:
            return OpenIdleArchive(feature.version)
        return enabling_command(feature)

    def _on_result(self, feature: ClusterFeature, _result: ApplyResult | None) -> None:
        # Callers retry, whatever the result is.
        self._proposed.remove(feature)
