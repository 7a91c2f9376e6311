"""What a driver needs of a core, and what more a core may offer it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from corfu.effects import Effect
from corfu.messages import Message
from corfu.ports import DiskOperation
from corfu.runtime.committer import CommitLog
from corfu.types import Address

if TYPE_CHECKING:
    from corfu.fastpath._native import FastPathHandler


class Core(Protocol):
    """A synchronous state machine: events and the time in, effects out, in order."""

    @property
    def journal(self) -> CommitLog | None:
        """Where it appends what must be durable; None for a core without a disk."""
        ...

    @property
    def deadline(self) -> float | None:
        """When `tick` has something to do; None: never."""
        ...

    def handle(self, message: Message, sender: Address, now: float) -> list[Effect]:
        """Take a message."""
        ...

    def tick(self, now: float) -> list[Effect]:
        """Do what is due; afterwards `deadline` is above `now`, or None."""
        ...


@runtime_checkable
class FetchingCore(Core, Protocol):
    """A core that asks for `Fetch`."""

    def fetched(self, ticket: int, data: bytes | None, now: float) -> list[Effect]:
        """Take what a `Fetch` read; None if it could not be read."""
        ...


@runtime_checkable
class CommitAwareCore(Core, Protocol):
    """A core that has something to do when its journal has committed."""

    def durable(self, now: float) -> list[Effect]:
        """Do what waited for a commit."""
        ...


@runtime_checkable
class SchedulingCore(Core, Protocol):
    """A core that does bulk work in steps, between which the driver reads the socket."""

    @property
    def has_queued_work(self) -> bool:
        """True if work waits for its turn. Otherwise `work` only renews the budget."""
        ...

    @property
    def has_work(self) -> bool:
        """True if `work` must be called in a later turn of the event loop."""
        ...

    def work(self, now: float) -> list[Effect]:
        """Do as much queued work as the budget of one turn allows."""
        ...


@runtime_checkable
class CountingCore(Core, Protocol):
    """A core that has something to add to what `GetCounts` asks for."""

    def counts(self, now: float) -> Mapping[str, int]:
        """Return it, by names that stay."""
        ...


@runtime_checkable
class FastPathCore(Core, Protocol):
    """A core of which the compiled path does the plain case."""

    def active_handler(self) -> FastPathHandler | None:
        """Return what may be done without it just now; None: nothing."""
        ...


@runtime_checkable
class CommittingFastPathCore(FastPathCore, Protocol):
    """A core whose role appends to its journal and changes what its handlers look at."""

    @property
    def fast_handler(self) -> FastPathHandler | None:
        """What may hold back answers until their commit, also when nothing is plain any more."""
        ...

    def after_fast_path(self, now: float) -> list[Effect]:
        """Do what follows from what the role has done."""
        ...

    def take_commit_operations(self) -> tuple[DiskOperation, ...]:
        """Return what carries out a commit that the role has begun and left to others."""
        ...
