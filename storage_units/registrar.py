"""Registration of a unit with the sequencer: periodic requests, to each replica in turn.

A serving unit registers so that a wrong address is reported to the operator, and to learn that it
was dropped from the layout. A unit that must not serve registers until its incarnation has left
the layout, after which it can start a new one.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping

from corfu.cluster.addresses import is_unspecified
from corfu.cluster.generations import generation_of, is_other_generation
from corfu.cluster.layout import Unit
from corfu.config import LAYOUT_POLL_S
from corfu.errors import UsageError
from corfu.messages import Register, Registered, Rejected
from corfu.ports import (
    UnansweredError,
)
from corfu.runtime.driver import Driver
from corfu.types import Address, Epoch, Offset

from .settings import UnitSettings

_UNPROBED_WARNING_S = 15.0
"""A unit logs a warning if no replica has probed it within this time after its start."""

_REGISTER_ALL_S = 60.0
"""For this long after its start, a unit keeps trying to register with every replica in turn."""


def is_unlisted(members: Mapping[Address, bool], replicas: int) -> bool:
    """Return True if a majority of replicas replied, and none has the unit in its layout.

    Args:
        members: For each replica that replied, whether its layout lists the unit.
        replicas: The number of replicas.
    """
    # A single replica that lists the unit may know a newer layout than all the others.
    return not any(members.values()) and len(members) > replicas // 2


class Registrar:
    """Registers one incarnation of a unit with the replicas, and reports when it has left."""

    def __init__(
        self,
        driver: Driver,
        settings: UnitSettings,
        own: Callable[[], Unit],
        *,
        replicas: Callable[[], tuple[Address, ...]],
        save_replicas: Callable[[tuple[Address, ...]], Awaitable[None]],
        log: Callable[[str], None],
    ) -> None:
        """Create a registrar.

        Args:
            driver: Sends the requests.
            settings: Registration intervals.
            own: Returns the unit's id, incarnation and address.
            replicas: Returns the addresses of the currently known replicas.
            save_replicas: Stores the addresses of the current replicas.
            log: Logs one line for the operator.
        """
        self._driver = driver
        self._settings = settings
        self._describe_unit = own
        self._replicas = replicas
        self._save_replicas = save_replicas
        self._log = log
        self._turn = 0
        self._members: tuple[Address, ...] = ()
        self._members_epoch = Epoch(0)
        self._started_at = driver.now()
        self._registered_with: set[Address] = set()
        self._last_reply: Registered | Rejected | None = None
        self._warned_unprobed = False

    async def until_left(
        self, probed_at: Callable[[], float | None], sealed: Callable[[], Epoch]
    ) -> Offset | None:
        """Register a serving unit periodically, until a replica reports that it has left.

        Args:
            probed_at: Returns the time of the last probe, or None if there was none.
            sealed: Returns the epoch for which the unit is sealed.

        Returns:
            The offset below which the unit's records remain valid, or None if none are.
        """
        while True:
            answer = await self._register_once()
            if answer is None:
                continue
            _, reply = answer
            if is_other_generation(sealed(), generation_of(reply.epoch)):
                if reply.epoch > sealed():
                    # Rule `unfenced-stay-out`.
                    return None
                # A replica from before a recovery has no say any more.
                await self._driver.sleep(self._settings.register_s / 4)
                continue
            if isinstance(reply, Registered):
                await self._save_replicas(self._members)
            if isinstance(reply, Registered) and reply.left:
                return reply.bound
            self._log_reply(reply)
            if isinstance(reply, Registered):
                self._warn_if_unprobed(probed_at())
                await self._wait_until_due(probed_at, member=reply.member)
            else:
                await self._driver.sleep(self._settings.register_s)

    async def until_dropped(self) -> Offset | None:
        """Register a unit that must not serve, until its incarnation is out of the layout.

        Returns:
            The offset below which the unit's records remain valid, or None if none are.
        """
        driver, settings = self._driver, self._settings
        since = driver.now()
        members: dict[Address, bool] = {}
        alarmed = False
        while True:
            answer = await self._register_once()
            if answer is None:
                continue
            replica, reply = answer
            if isinstance(reply, Registered):
                if reply.left:
                    return reply.bound
                members[replica] = reply.member
                # A spare is in no layout, so no replica will ever report that it left, and no entry
                # depends on it. If the majority lags behind a layout that added the unit, only the
                # folder's contents are lost: this incarnation never serves again in either case.
                listed_by = {at: listed for at, listed in members.items() if at in self._members}
                # Replicas without an epoch may have lost their state, and know of no later unit.
                if reply.epoch and is_unlisted(listed_by, len(self._members)):
                    return Offset(0)
                if reply.member and not alarmed and driver.now() - since >= settings.undropped_s:
                    alarmed = True
                    self._log(
                        f"ALARM: the cluster does not drop unit {self._describe_unit().id}: "
                        "a chain of it has no other unit that serves. Start the others; if all of "
                        "them may have lost entries, keep their folders and run corfu recover "
                        "chains"
                    )
            else:
                self._log_reply(reply)
            await driver.sleep(settings.register_s)

    async def _register_once(self) -> tuple[Address, Registered | Rejected] | None:
        """Send a Register to the next replica. Return None, after a pause, if there is no reply."""
        driver, settings = self._driver, self._settings
        replicas = self._candidates()
        if not replicas:
            await driver.sleep(settings.register_s)
            return None
        to = replicas[self._turn % len(replicas)]
        self._turn += 1
        own = self._describe_unit()
        try:
            message = Register(driver.new_request(), own)
            reply = await driver.ask(to, message, settings.register_s)
        except UnansweredError:
            # Try the next replica soon. Nothing depends on this registration yet.
            await driver.sleep(settings.register_s / 4)
            return None
        if isinstance(reply, Registered) and reply.epoch >= self._members_epoch:
            self._members, self._members_epoch = reply.replicas, reply.epoch
        if isinstance(reply, Rejected) and is_unspecified(own.address):
            # The unit is in no layout, and cannot be added to one without a reachable address.
            raise UsageError(reply.detail)
        if isinstance(reply, Registered | Rejected):
            self._registered_with.add(to)
            return to, reply
        await driver.sleep(settings.register_s)
        return None

    def _candidates(self) -> tuple[Address, ...]:
        """Return the replicas to ask: those in the latest reply first, then other known ones.

        The latter may have been replaced since this unit was last in a layout. Any remaining
        replica reports the addresses of the current ones.
        """
        return tuple(dict.fromkeys((*self._members, *self._replicas())))

    async def _wait_until_due(self, probed_at: Callable[[], float | None], *, member: bool) -> None:
        """Wait until the next registration is due, which is soon if no replica knows the unit."""
        settings, driver = self._settings, self._driver
        since = driver.now()
        if (probed_at() is None and not member) or not self._registered_with_all():
            # The reply may have come from a follower, but only the leader records a new unit. Also,
            # any replica may become leader, and would look for the unit at its old address.
            await driver.sleep(settings.register_s / 4)
            return
        # A spare gets no layouts, so only registrations tell it of new replicas.
        again_s = min(settings.register_again_s, math.inf if member else LAYOUT_POLL_S / 2)
        known = {*self._candidates()}
        while known.issuperset(self._replicas()):
            unprobed_at = max(since, probed_at() or since) + settings.unprobed_s
            if (left_s := min(unprobed_at, since + again_s) - driver.now()) <= 0:
                return
            await driver.sleep_coalesced(max(left_s, settings.register_s))

    def _registered_with_all(self) -> bool:
        """Return True if every replica has replied, or the time to try them all has passed."""
        tried_s = self._driver.now() - self._started_at
        return tried_s >= _REGISTER_ALL_S or self._registered_with.issuperset(self._members)

    def _warn_if_unprobed(self, probed_at: float | None) -> None:
        """Log once that replicas reply to this unit but have never probed it."""
        late = self._driver.now() - self._started_at >= _UNPROBED_WARNING_S
        if probed_at is None and late and not self._warned_unprobed:
            self._warned_unprobed = True
            self._log(
                f"no replica has reached this unit at {self._describe_unit().address}: "
                "if others find it at another address, name that one with --advertise"
            )

    def _log_reply(self, reply: Registered | Rejected) -> None:
        """Log the outcome of a registration, once for each change."""
        before, self._last_reply = self._last_reply, reply
        if isinstance(reply, Rejected):
            if not isinstance(before, Rejected) or before.detail != reply.detail:
                self._log(f"the sequencer rejects this unit: {reply.detail}")
            return
        known = (reply.member, reply.address_differs)
        if isinstance(before, Registered) and known == (before.member, before.address_differs):
            return
        if reply.address_differs:
            self._log(
                f"this unit reports the address {self._describe_unit().address}, but the cluster "
                "reaches it at another one: name that one with --advertise; or, if the folder "
                "was copied, stop the copy"
            )
        elif not reply.member and reply.epoch > 0:
            self._log("this unit is in no chain of the active layout: it is a spare")
