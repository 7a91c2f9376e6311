"""The interface through which request handlers use the replica that they are part of."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from corfu.messages import Rejection
from corfu.sequencer.paxos.node import PaxosNode
from corfu.sequencer.paxos.storage import ReplicaIdentity
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.model import ReplicaState
from corfu.types import Address, Ballot, Offset, RequestId

Handler = Callable[[Any, Address, float], None]
"""A function that handles one message type, given the message, its sender and the time."""


class HandlerContext(Protocol):
    """The replica as its request handlers see it. All calls are synchronous."""

    identity: ReplicaIdentity

    @property
    def paxos(self) -> PaxosNode:
        """This replica's Paxos node."""
        ...

    @property
    def state(self) -> ReplicaState:
        """The applied state."""
        ...

    @property
    def directory(self) -> Directory:
        """The applied directory."""
        ...

    @property
    def ballot(self) -> Ballot:
        """The ballot of the current term if this replica leads, else the promised ballot."""
        ...

    @property
    def log_start(self) -> Offset:
        """The offset at which the log begins for clients."""
        ...

    @property
    def leads(self) -> bool:
        """Whether this replica is the leader."""
        ...

    def new_stream_start(self) -> Offset:
        """Return the `start` for a command that creates a stream; 0 stands for closed_until."""
        ...

    def paxos_changed(self) -> None:
        """Reschedule the timers that depend on the Paxos node; call it after using the node."""
        ...

    def not_leader(self, request: RequestId, to: Address) -> None:
        """Redirect a request to the leader."""
        ...

    def reject(self, request: RequestId, to: Address, reason: Rejection, text: str) -> None:
        """Reply that a request was not carried out, and why."""
        ...
