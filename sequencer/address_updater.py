"""Address changes of replicas.

A replica that has moved announces its new address, and each receiver verifies it before using it.
The two can then communicate, so a cluster can elect a leader even if most replicas have moved.
The leader then proposes the new address for the membership list, from which clients and units
learn it.
"""

from __future__ import annotations

from collections.abc import Callable

from corfu.cluster.addresses import is_name, is_unspecified
from corfu.cluster.layout import Replica
from corfu.messages import GetStatus, Moved, StatusIs
from corfu.ports import UnansweredError
from corfu.types import Address, Ballot, ReplicaId

from .leader.context import ReplicaDriver
from .replica import ReplicaCore
from .state.membership import find_replica
from .state.model import MoveReplica

_VERIFY_S = 1.0
"""Timeout of the request that checks whether a replica is at an address."""

_LOST_S = 3.0
"""A replica that has found no leader this long after its start assumes that it may have moved."""

_FINDING_S = 3.0
"""How long a leader that has moved looks for the other replicas before it hands over."""

_AGAIN_S_MIN = 0.5

_AGAIN_S_MAX = 10.0
"""Bounds of the exponential backoff between announcements of a new address."""


class AddressUpdater:
    """Announces this replica's new address, and verifies those that other replicas announce."""

    def __init__(
        self,
        core: ReplicaCore,
        driver: ReplicaDriver,
        *,
        bound: Address,
        advertise: Address | None,
        sequencers: tuple[Address, ...],
        source_towards: Callable[[Address], str | None] | None,
        log: Callable[[str], None],
    ) -> None:
        """Store the dependencies.

        Args:
            core: This replica's core.
            driver: Sends its requests.
            bound: The address on which it listens.
            advertise: The address at which others reach it, if that is not the bound one.
            sequencers: Addresses of other replicas, in addition to the membership list.
            source_towards: Returns the local IP address used to reach an address. None if the
                machine has only one.
            log: Writes one line to the operator's log.
        """
        self._port = bound.port
        self._source_towards = source_towards
        self._core = core
        self._driver = driver
        self._advertise = advertise
        self._own = advertise or (None if is_unspecified(bound) else bound)
        self._sequencers = sequencers
        self._log = log
        self._verifying: set[ReplicaId] = set()

    async def announce(self) -> None:
        """Announce this replica's address until the membership list has it."""
        core, driver = self._core, self._driver
        if self._own is None:
            # The replica listens on all interfaces, so it knows only its listed address.
            await driver.sleep(_LOST_S)
            if core.paxos.leader is None:
                self._own = self._source()
        again_s = _AGAIN_S_MIN
        ballot: Ballot | None = None
        while (own := self._own_entry()) is None or self._differs(own):
            is_new = core.ballot != ballot
            if is_new:
                # Announce to the new leader immediately.
                ballot, again_s = core.ballot, _AGAIN_S_MIN
            if own is not None and len(core.state.replicas) == 1:
                # It cannot become leader while it sends its own votes to its old address.
                await self.verify_move(own)
            elif own is not None and core.leads:
                if is_name(own.address):
                    await self.verify_move(own)
                elif is_new:
                    # Only another replica can check whether the old address still works, so hand
                    # over. Wait to find the others first, or the next leader would have to hand
                    # over too.
                    await driver.sleep(_FINDING_S)
                    if core.leads and core.ballot == ballot:
                        driver.run(core.hand_over(driver.now()))
            elif own is not None:
                for to in self._others():
                    driver.send(to, Moved(driver.new_request(), own))
            await driver.sleep(again_s)
            again_s = min(2 * again_s, _AGAIN_S_MAX)

    def _others(self) -> tuple[Address, ...]:
        """Return the addresses at which other replicas may be."""
        core = self._core
        others = [each for each in core.state.replicas if each.id != core.identity.replica]
        return tuple(dict.fromkeys((*map(core.paxos.address_of, others), *self._sequencers)))

    def _source(self) -> Address | None:
        """Return the source address that the other replicas see for this one."""
        to = next(filter(None, map(self._driver.resolve, self._others())), None)
        if self._source_towards is None or to is None:
            return None
        host = self._source_towards(to)
        return None if host is None else Address(host, self._port)

    def _own_entry(self) -> Replica | None:
        """Return this replica as it should be listed; None while it is not in the cluster."""
        identity = self._core.identity
        listed = find_replica(self._core.state, identity.replica)
        if listed is None or listed.incarnation != identity.incarnation:
            return None
        return Replica(listed.id, listed.incarnation, self._own or listed.address)

    def _differs(self, own: Replica) -> bool:
        listed = self._core.state.replica(own.id)
        # A listed host name is resolved again anyway, so only a new advertised address is a change.
        by_name = is_name(listed.address) and self._advertise is None
        return listed.address != own.address and not by_name

    async def verify_move(self, moved: Replica) -> None:
        """Verify that a replica is at its new address and not at its old one, and record that."""
        if moved.id in self._verifying:
            return
        self._verifying.add(moved.id)
        try:
            if await self._has_moved(moved):
                self._core.paxos.record_address(moved)
                if self._core.leads:
                    self._log(f"replica {moved.id} has moved to {moved.address}")
                    self._release(moved)
                    self._propose_move(moved, moved.address)
        finally:
            self._verifying.discard(moved.id)

    def _release(self, moved: Replica) -> None:
        """Free the new address of `moved` if a replica that has moved too is still listed there.

        No two replicas may be listed at one address, so two that have exchanged theirs would block
        each other. Port 0 takes its place until the other replica's next announcement.
        """
        core = self._core
        for other in core.state.replicas:
            if other.id != moved.id and other.address == moved.address:
                is_own = other.id == core.identity.replica
                current = self._own if is_own else core.paxos.address_of(other)
                if current not in (None, other.address):
                    self._propose_move(other, Address(other.address.host, 0))

    def _propose_move(self, replica: Replica, to: Address) -> None:
        command = MoveReplica(replica.id, replica.incarnation, to)
        self._driver.run(self._core.propose(command, lambda _: None, self._driver.now()))

    async def _has_moved(self, moved: Replica) -> bool:
        listed = find_replica(self._core.state, moved.id)
        if listed is None or listed.incarnation != moved.incarnation:
            return False
        # A host name is the operator's explicit choice. A numeric address may be the private side
        # of a NAT, which others cannot reach.
        if not is_name(moved.address) and await self._replies_at(listed):
            return False
        return await self._replies_at(moved)

    async def _replies_at(self, member: Replica) -> bool:
        ask = GetStatus(self._driver.new_request())
        try:
            answer = await self._driver.ask(member.address, ask, _VERIFY_S)
        except UnansweredError:
            return False
        return isinstance(answer, StatusIs) and (
            (answer.replica, answer.incarnation) == (member.id, member.incarnation)
        )
