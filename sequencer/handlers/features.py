"""A replica's version: reporting it, and holding back what needs it. No I/O.

`leader/features.py` enables the features.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from corfu.cluster.features import NEWEST_VERSION, OLDEST_VERSION, ClusterFeature
from corfu.cluster.version_skew import skew_text
from corfu.messages import Catchup, DirectoryIs, GetDirectory, Message, Rejection
from corfu.sequencer.events import Alarm, PendingEffects, UpgradeRequested
from corfu.sequencer.state.directory import required_version
from corfu.sequencer.state.membership import joining_replicas
from corfu.sequencer.state.model import ApplyResult, enabling_command
from corfu.types import Address, Incarnation, RequestId

from .context import Handler, HandlerContext
from .requests import BusyError

INITIAL_FEATURES = (
    ClusterFeature.DIRECTORY,
    *(each for each in ClusterFeature if each.row and each.version <= OLDEST_VERSION),
)
"""The features that a leader enables before it does anything else.

The other commands also record that keys or gateways are in use, so they wait for that use.
"""


class _HeldCatchup(NamedTuple):
    """A catch-up request that is answered once its sender has replied to `version_request`."""

    version_request: RequestId
    catchup: Catchup
    sender: Address


class FeatureHandler:
    """Reports this replica's version, and keeps requests and old replicas from the directory."""

    def __init__(
        self,
        core: HandlerContext,
        outbox: PendingEffects,
        answer_catchup: Callable[[Catchup, Address, float], None],
    ) -> None:
        self._core = core
        self._out = outbox
        self._answer_catchup = answer_catchup
        self._proposed: set[ClusterFeature] = set()
        self._held: dict[Incarnation, _HeldCatchup] = {}
        self._reported_old: set[Incarnation] = set()
        self.old_replicas: list[str] = []
        """The replicas that this leader waits for, before it enables `INITIAL_FEATURES`."""
        self.upgrade_obstacle = ""
        """Why the last attempt has not enabled the features of this release."""
        self.handlers: dict[type[Message], Handler] = {
            GetDirectory: self._on_get_directory,
            DirectoryIs: self._on_directory_is,
            Catchup: self._on_catchup,
        }

    @property
    def missing(self) -> list[ClusterFeature]:
        """Those of `INITIAL_FEATURES` that are not enabled yet."""
        return [each for each in INITIAL_FEATURES if not self._core.directory.is_enabled(each)]

    def after_enabling(self, handle: Handler) -> Handler:
        """Return a handler that a leader calls only once `INITIAL_FEATURES` are enabled."""

        def check_and_handle(message: Message, sender: Address, now: float) -> None:
            if not (self._core.leads and self.missing):
                handle(message, sender, now)
            elif old := self.old_replicas:
                self._core.reject(message.request, sender, Rejection.BUSY, skew_text(old))
            else:
                # The sender must also try the other replicas: see `OutdatedStateGuard`.
                self._core.not_leader(message.request, sender)

        return check_and_handle

    def require(self, feature: ClusterFeature, now: float) -> None:
        """Unless a feature is enabled, start enabling it, and raise BusyError."""
        if not self._core.directory.is_enabled(feature):
            self.enable(feature, now)
            raise BusyError(f"it is enabling {feature.title}")

    def enable(self, feature: ClusterFeature, now: float) -> None:
        """Propose a feature that waits for its first use. Repeat the call until it is enabled."""
        core = self._core
        assert feature not in INITIAL_FEATURES
        assert feature.version <= OLDEST_VERSION
        if core.leads and not (
            self.missing or feature in self._proposed or core.paxos.is_nearly_full
        ):
            self._proposed.add(feature)
            core.paxos.propose(enabling_command(feature), partial(self._on_result, feature), now)
            core.paxos_changed()

    def _on_result(self, feature: ClusterFeature, _result: ApplyResult | None) -> None:
        # Callers retry, whatever the result is.
        self._proposed.remove(feature)

    async def upgrade(self, message: Message) -> Message:
        """Answer an EnableFeatures at the leader. Until they are enabled, the sender retries."""
        if self._core.directory.is_enabled(ClusterFeature.RELEASE_0_7):
            return self.version(message.request)
        self._out.notify(UpgradeRequested())
        raise BusyError(self.upgrade_obstacle or "it is asking the replicas for their versions")

    def version(self, request: RequestId) -> DirectoryIs:
        """Return the reply with this replica's version."""
        core = self._core
        return DirectoryIs(
            request, core.identity.incarnation, NEWEST_VERSION, core.directory.is_open
        )

    def _on_get_directory(self, message: GetDirectory, sender: Address, _now: float) -> None:
        self._out.send(sender, self.version(message.request), ordered=False)

    def _on_catchup(self, message: Catchup, sender: Address, now: float) -> None:
        """Ask for the version of a replica that has not applied the enabling commands.

        Rule `old-versions-stay-out`. An old replica that was down meanwhile could skip those
        commands by installing an image, and might then lead without knowing their meaning.
        """
        core = self._core
        replicas = (*core.state.replicas, *joining_replicas(core.state))
        if (
            message.from_slot > core.directory.opened_at
            or required_version(core.directory) < OLDEST_VERSION
            or all(each.incarnation != message.incarnation for each in replicas)
        ):
            self._answer_catchup(message, sender, now)
            return
        # The request id is kept, so that a round trip may take longer than the sender's retries.
        held = self._held.get(message.incarnation)
        request = core.paxos.new_request() if held is None else held.version_request
        self._held[message.incarnation] = _HeldCatchup(request, message, sender)
        self._out.send(sender, GetDirectory(request), ordered=False)

    def _on_directory_is(self, message: DirectoryIs, _sender: Address, now: float) -> None:
        held = self._held.get(message.incarnation)
        if held is None or held.version_request != message.request:
            return
        del self._held[message.incarnation]
        if message.version >= required_version(self._core.directory):
            self._answer_catchup(held.catchup, held.sender, now)
        elif message.incarnation not in self._reported_old:
            self._reported_old.add(message.incarnation)
            name = f"replica {held.catchup.replica} at {held.sender}"
            why = f"{name} lacks features that this cluster has enabled: upgrade it"
            if message.version < OLDEST_VERSION:
                why = skew_text([name])
            self._out.notify(Alarm(f"a server is left out: {why}"))
