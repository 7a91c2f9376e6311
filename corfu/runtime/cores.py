"""The interface that the driver requires of a core, and its optional extensions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from corfu.core.effects import Effect
from corfu.messages import Message
from corfu.ports import DiskOperation
from corfu.runtime.committer import CommitLog
from corfu.types import Address

if TYPE_CHECKING:
    from corfu.fastpath._native import FastPathHandler


class Core(Protocol):
    """A synchronous state machine that turns messages and time into an ordered list of effects."""

    @property
    def journal(self) -> CommitLog | None:
        """The core's journal, or None if it has no disk."""
        ...

    @property
    def deadline(self) -> float | None:
        """The time at which `tick` must be called next, or None if no timer is pending."""
        ...

    def handle(self, message: Message, sender: Address, now: float) -> list[Effect]:
        """Handle a message."""
        ...

    def tick(self, now: float) -> list[Effect]:
        """Run the timers that are due. Afterwards `deadline` is later than `now`, or None."""
        ...


@runtime_checkable
class FetchingCore(Core, Protocol):
    """A core that reads files with `Fetch` effects."""

    def fetched(self, ticket: int, data: bytes | None, now: float) -> list[Effect]:
        """Handle the result of a `Fetch`. `data` is None if the read failed."""
        ...


@runtime_checkable
class CommitAwareCore(Core, Protocol):
    """A core that is notified after each commit of its journal."""

    def durable(self, now: float) -> list[Effect]:
        """Run the work that was waiting for a commit."""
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
    """A core that adds its own counters to the reply to `GetCounts`."""

    def counts(self, now: float) -> Mapping[str, int]:
        """Return the core's counters. Their names must remain stable."""
        ...


@runtime_checkable
class FastPathCore(Core, Protocol):
    """A core whose common messages are handled by the fast path."""

    def active_handler(self) -> FastPathHandler | None:
        """Return the fast-path handler, or None if Python must currently handle everything."""
        ...


@runtime_checkable
class CommittingFastPathCore(FastPathCore, Protocol):
    """A core whose fast path appends to its journal and changes state that Python handlers read."""

    @property
    def fast_handler(self) -> FastPathHandler | None:
        """The fast-path handler, even while inactive: it may still hold replies for a commit."""
        ...

    def after_fast_path(self, now: float) -> list[Effect]:
        """Run the follow-up work for the messages that the fast path has handled."""
        ...

    def take_commit_operations(self) -> tuple[DiskOperation, ...]:
        """Return the operations of a commit that the fast path started but does not execute."""
        ...
